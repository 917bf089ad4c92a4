# Other programs and users can neither lose data by a restore, nor redirect or block it (protocol HI2, HI3).
up --storage 1
mkdir -p "$T/other" lab/{ann/thesis,bob}
penstock mount "$T/other"
penstock fileset set lab --trash 1d
cd lab
echo old | tee log bob/file
penstock snapshot create . old

# A child closes its copy of the descriptor just after the open.
for point in "$M" "$T/other" "$T/other" "$T/other"; do
  { /bin/echo new >&3 && fails_with 'open for writing' penstock snapshot restore . old; } 3>>"$point/lab/log"
done

echo new >bob/file
rmdir ann/thesis
ln -s ../bob ann/thesis
fails_with 'symbolic link' penstock snapshot restore ann/thesis/file old
penstock snapshot restore ann/thesis/ old
[ ! -L ann/thesis ] && grep new bob/file || wrong "the restore has followed a link"

ln -s bob planted
chown -h 1000 planted bob
fails_with 'link of user 1000' penstock trash empty planted
as 1000 'penstock trash list planted/../planted && penstock snapshot create bob old'
penstock snapshot diff bob old | grep file || wrong "a user has hidden the snapshot of root"

python3 -c 'import os
for _ in range(70): os.mkdir("x" * 250), os.chdir("x" * 250)'
fails_with 'longer than' penstock snapshot restore . old
grep old bob/file
penstock trash empty .

install -d -o 1000 -g 1000 locked
as 1000 'touch $(seq -f locked/%g 300) && chmod 555 locked'
penstock snapshot create locked old
as 1000 'chmod 700 locked && rm locked/* && penstock snapshot restore locked old'
same locked/.snapshots/old locked

# A job closes its file between the listing and the removal.
mkdir out
touch out/{a,z}{1..200} out/results
while echo more | dd of=out/results conv=nocreat status=none; do sleep 0.02; done &
rm -rf out
wait
penstock trash restore out
[ -e out/results ] || wrong "the results count as a temporary file"

# A program cleans up and works on, as Git does after a rebase.
mkdir -p repository/state
rmdir repository/state
sleep 2
echo later >repository/commit
rm -r repository
penstock trash restore repository
[ "$(ls repository)" = commit ] || wrong "an earlier cleanup was undone"
