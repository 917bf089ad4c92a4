# The commands can do nothing that the same program could not do with system calls (protocol HI4).
up --storage 1
mkdir -m 1777 lab
mkdir "$T/ro" "$T/plain"
penstock fileset set lab --trash 1d
penstock snapshot create lab empty
echo results | tee lab/f lab/gone
rm lab/gone
mount -o bind,ro lab "$T/ro"

# Runs a command under a Landlock rule that forbids all changes (landlock(7)).
sandboxed() {
  python3 -c 'import ctypes, os, struct, sys
libc = ctypes.CDLL(None)
rules = libc.syscall(444, struct.pack("Q", 0x1FF2), 8, 0)
assert rules >= 0 and libc.syscall(446, rules, 0) == 0, "this kernel has no Landlock"
os.execvp(sys.argv[1], sys.argv[1:])' "$@"
}
changes=('snapshot create . new' 'snapshot schedule . --daily 1' 'clone f copy' 'trash restore gone' 'trash empty .'
  'snapshot restore . empty' 'snapshot remove . empty' 'fileset set . --trash off')
for change in "${changes[@]}" 'fileset remove .'; do
  (cd "$T/ro" && fails_with 'read-only mount' penstock $change)
  (cd lab && fails_with 'permission to write' sandboxed penstock $change)
done
(cd "$T/ro" && penstock snapshot diff . empty | grep '+ f' && penstock trash list | grep gone)

# A program that leaves out the checks, or only claims them, cannot remove the snapshot either.
python3 - "$T/ro" <<'END'
import errno, fcntl, os, sys
size = (16 << 10) - 8
for claims, expected in (b"\0\0", errno.EPERM), (b"\1\1", errno.EAGAIN):
    request = bytearray(b"\7" + claims + bytes([111, 6, 5]) + b"empty\0").ljust(size, b"\0")
    try:
        fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 3 << 30 | size << 16 | ord("p") << 8 | 0xF6, request)
        sys.exit("the mount has taken the request")
    except OSError as error:
        assert error.errno == expected, error
END
fails_with 'not permitted' rmdir lab/.snapshots/empty
fails_with 'not permitted' mkdir lab/.snapshots/new

install -m 600 -o 1001 lab/f key
fails_with 'may not be read' setpriv --bounding-set=-all --inh-caps=-all penstock clone key copy
for change in 'clone --owner 0:0 key copy' 'snapshot remove lab empty' 'fileset set lab --trash off'; do
  fails_with CAP_SYS_ADMIN contained "penstock $change"
done
contained 'penstock snapshot create lab own && penstock snapshot remove lab own'

penstock mount "$T/plain" -o nohistory
fails_with nohistory penstock snapshot list "$T/plain/lab"
fails_with 'No such file' ls "$T/plain/lab/.snapshots"

# The directory is sticky, and belongs to another user.
cd lab
as 1000 'echo own > own && penstock clone own again && rm own && penstock trash restore own'
for change in "${changes[@]}"; do penstock $change; done
[ -z "$(ls -A)" ] || wrong "the checks have left names: $(ls -A)"
