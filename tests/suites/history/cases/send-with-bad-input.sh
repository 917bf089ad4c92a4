# A copy is exact with any names, and each failure leaves the base as it is (protocol CP4 to CP7).
up --storage 1
send() { penstock snapshot send lab far "$@" -- penstock-rsync "$T/far/copy"; }
mkdir -p lab/{d/e,moved} "$T"/{far,etc/e}; mount -t tmpfs -o size=4m none "$T/far"
echo 1 | tee lab/{-rf,$'a\nb',$'\xff','#c','*',d/e/passwd,moved/f} "$T/etc/e/passwd"; ln lab/moved/f lab/link
fails_with "is not empty" penstock snapshot send lab far -- penstock-rsync "$T/etc"
send; same lab "$T/far/copy"
rm -r lab/{d,$'a\nb','*'}; ln -s "$T/etc" lab/d; mv lab/moved lab/elsewhere; echo 2 | tee lab/{-rf,$'\xff','#c'}
fails_with "cannot run" penstock snapshot send lab far -- missing
fails_with "has failed" penstock snapshot send lab far -- sh -c 'penstock-rsync "$T/far/copy"; false'
send; same lab "$T/far/copy"; [ -e "$T/etc/e/passwd" ]
rm lab/d; mkdir -p lab/d/e; head -c 8M /dev/urandom >lab/d/e/large
fails_with "not complete" send
rm lab/d/e/large lab/link; penstock snapshot remove lab "$(ls lab/.snapshots | tail -1)"
PENSTOCK_OVERWRITE=1 send 2>"$T/said"; grep "all files are compared" "$T/said"; same lab "$T/far/copy"; [ "$(ls "$T/etc/e")" = passwd ]
rm -r lab/d; ln lab/elsewhere/f lab/d; send; same lab "$T/far/copy"
rm -r "$T"/far/copy/*; send; same lab "$T/far/copy"
# Names that become files of their own, but stay equal, are separated in the copy too (seed 7 of the driver).
mkdir -p lab/s/e; ln -s x lab/s/e/passwd; mkfifo lab/s/pipe; ln lab/s/{e/passwd,pipe} lab; send; [ "$T/far/copy/pipe" -ef "$T/far/copy/s/pipe" ]
rm lab/{passwd,pipe}; ln -s x lab/passwd; mkfifo -m 600 lab/pipe; send
[ "$(stat -c %h "$T"/far/copy/{passwd,pipe} | xargs)" = "1 1" ]; same lab "$T/far/copy"
ln -s "$T/etc" lab/t; send; rm lab/t; mv lab/{s,t}; send; same lab "$T/far/copy"; [ "$(cat "$T/etc/e/passwd")" = 1 ]
ln -f "$T"/far/copy/{t/pipe,pipe}; PENSTOCK_OVERWRITE=1 send; [ "$(stat -c %h "$T/far/copy/pipe")" = 1 ]
mkdir lab/.penstock-copy; ln -s x lab/.penstock-copy/l; echo 1 >lab/.penstock-copy/f; send; [ -f "$T/far/copy/.penstock-copy" ]; rm -r lab/.penstock-copy; send
mkdir fake; for to in a b; do ln -sfn $to fake/l; penstock snapshot send fake far -- penstock-rsync "$T/fake" -M--fake-super; done
mkdir long; long() { penstock snapshot send long far -- penstock-rsync "$T/long"; }; long
(cd long; for _ in {1..16}; do mkdir "$(printf %0250d 0)"; cd -P 0*; done; echo 1 >"$(printf %060d 0)"); long
# A path that no program can copy stops only the runs that see it.
(cd lab; for _ in {1..20}; do mkdir "$(printf %0250d 0)"; cd -P 0*; done); fails_with "4096 bytes" send; rm -r lab/0*; send
other() { penstock snapshot send other far -- penstock-rsync "$T/disk" "$@"; }
mkdir -p "$T/disk/lost+found/12" other/x/y/z; touch other/x/{g,y/z/f}; fails_with "not empty" other; rmdir "$T/disk/lost+found/12"; other
rm -r "$T/disk/x"; echo 1 >other/x/y/z/f; other; same other "$T/disk"
for option in --exclude=y -m -n -zq; do fails_with "are allowed" other $option; done; other -z -v --bwlimit=9m; same other "$T/disk"
echo >>"$T/disk/.penstock-copy"; fails_with "damaged mark" other
# Neither another source nor an older copy passes for the right one.
mkdir empty; fails_with "not the last copy" penstock snapshot send empty far -- penstock-rsync "$T/far/copy"
cp -a "$T/far/copy" "$T/older"; send; fails_with "not the last copy" penstock snapshot send lab far -- penstock-rsync "$T/older"
# The command keeps the lock after its parent was killed.
penstock snapshot send lab far -- sh -c 'kill -9 $PPID; sleep 5' || fails_with "holds the lock" send
within 20 'send --expect-every 1s'; [ "$(ls lab/.snapshots | wc -l)" = 1 ]
within 30 'penstock status | grep "has been behind"'; penstock status | grep "^send .*to far: complete"
mkdir lab/kv; penstock fileset set lab/kv --cache 1GiB; fails_with "lab/kv is a cache" send; send --allow-left-out
mkdir -p own/closed; chown 1000 own; chmod 700 own/closed; fails_with own/closed as 1000 'TMPDIR=own penstock snapshot send own far -- true'
