# A restore gives back the exact tree, changes only what differs, and can be interrupted (protocol HI3, SN11).
up --storage 1
odd=$'-a\nb\xff'
mkdir -p lab/{src,became-file,became-link,many} "$T/outside"
for name in kept src/{a,"$odd"} became-file/a became-link/a became-directory; do echo "$name" >"lab/$name"; done
touch lab/many/{1..300}
ln lab/src/a lab/b
ln lab/kept lab/src/kept
head -c 7M /dev/urandom >lab/large
python3 -c 'import os; os.setxattr("lab/src", "user.a", b"old")'
chown -R 1000:1000 lab
penstock fileset set /lab --max-bytes 10MiB
penstock snapshot create lab good
cp -a lab "$T/good"
inode=$(stat -c %i lab/kept)

cd lab
rm -r "src/$odd" src/kept became-* many
as 1000 "echo new | tee b became-file; ln -s $T/outside became-link; mkdir -p became-directory/a; head -c 7M /dev/zero > large; chmod 500 src"
python3 -c 'import os; os.setxattr("src", "user.b", b"new")'
penstock snapshot diff . good --null | tr '\0\n\377' '\nNX' | grep -x -- '- src/-aNbX'
penstock snapshot diff . good --json | grep path_bytes

exec 3>>b
fails_with 'open for writing' penstock snapshot restore . good
exec 3>&-
[ ! -e many ] && [ "$(ls .snapshots)" = good ] || wrong "a refused restore has changed something"
fails_with 'does not have it' penstock snapshot restore became-directory/a good

penstock snapshot restore . good &
until [ -e many ] || ! kill -0 $!; do :; done
kill -KILL $! || true
wait
as 1000 'penstock snapshot restore . good'
same "$T/good" .
[ "$(stat -c %i src/kept)" = "$inode" ] && [ -z "$(ls "$T/outside")" ] || wrong "more has changed than differed"

# A clone and its source do not get in the way. What the user may not remove stays.
penstock fileset set . --max-bytes 1GiB
as 1000 'penstock clone src try'
mkdir -m 700 private
touch private/file
fails_with 'private was not restored' as 1000 'penstock snapshot restore . good'
[ -e private/file ] && [ ! -e try ] || wrong "$(ls)"
penstock admin check

# A file without any layer keeps its hard links too (seed 7 of the driver).
echo data >hole; ln hole link; penstock snapshot create . data; : >hole; truncate -s 1M hole
penstock snapshot create . hole; rm hole link; penstock snapshot restore . hole; [ hole -ef link ]
