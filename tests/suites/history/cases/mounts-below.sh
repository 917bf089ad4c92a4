# A command reaches nothing that a mount below its directory closes to its program (protocol HI11).
# Only on the chains
up --storage 1
mkdir -p teams/lab/{inputs,private} teams/copies "$T/work" "$T/empty"
echo old | tee teams/lab/{notes,config,inputs/gone,private/secret}
chown -R 1000:1000 teams
penstock fileset set teams/lab --trash 1d
as 1000 'cd teams/lab && penstock snapshot create . before && rm inputs/gone && echo new | tee notes config inputs/file'

# As a container has them: only a part of the file system, with a read-only directory and file in it.
mount -o bind teams/lab "$T/work"
for name in inputs config; do mount -o bind,ro "$T/work/$name" "$T/work/$name"; done
contained_user() { unshare --mount sh -c 'umount -l "$M" && cd "$T/work" && setpriv --reuid 1000 --regid 1000 --clear-groups sh -c "$0"' "$1"; }
cd "$T/work"
fails_with "$T/work/inputs is a read-only mount" contained_user 'penstock snapshot restore . before'
[ "$(cat notes config inputs/file)" = $'old\nnew\nnew' ] || wrong "the restore has left: $(grep -r . .)"
fails_with "$T/work/config is a read-only mount" penstock snapshot restore . before
contained_user 'penstock trash restore . --since 1h; penstock trash empty .'
[ "$(ls inputs)" = file ] || wrong "a file has come back in a read-only mount"
contained_user 'penstock trash list inputs' | grep gone || wrong "the trash of a read-only mount was emptied"
contained_user 'penstock snapshot create . own && penstock snapshot remove . own'

# A sandbox hides a directory under an empty one.
rm private/secret
mount -o bind "$T/empty" private
for command in 'snapshot create . own' 'snapshot schedule . --daily 1' 'snapshot diff . before' "clone . $M/teams/copies/own"; do
  fails_with "the mount at $T/work/private hides" as 1000 "penstock $command"
done
! as 1000 'penstock trash list .' | grep secret || wrong "the trash shows a hidden name"
penstock snapshot create . by-root
umount private

# The mount table of a program in a chroot lacks these mounts.
fails_with 'mount table' python3 -c 'import ctypes, os, sys
work = os.open(".", os.O_RDONLY)
os.chroot(sys.argv[1])
os.fchdir(work)
os.setuid(1000)
size = (16 << 10) - 8
# Lists the trash of `private`, without any claim.
request = bytearray(b"\7\0\0" + bytes([116, 10, 1, 7]) + b"private\0\0").ljust(size, b"\0")
ctypes.CDLL(None).ioctl(work, 3 << 30 | size << 16 | ord("p") << 8 | 0xF6, (ctypes.c_char * size).from_buffer(request))
sys.exit(str(bytes(request).rstrip(b"\0")))' "$T/empty"
