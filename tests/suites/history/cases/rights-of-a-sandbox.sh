# A command needs each right of Landlock that the same work would need (protocol HI4).
# Only on the chains
up --storage 1
mkdir -p lab/source
echo old > lab/source/file
chown -R 1000:1000 lab
as 1000 'penstock snapshot create lab before && echo new > lab/source/file'

# without RIGHT COMMAND: runs the command as a user who has this right everywhere but in the mount (landlock(7)).
without() {
  python3 -c 'import ctypes, os, struct, sys
libc, right = ctypes.CDLL(None), 1 << int(sys.argv[1])
rules = libc.syscall(444, struct.pack("Q", right), 8, 0)
assert rules >= 0, "this kernel has no Landlock"
for path in "/usr", "/etc", "/proc", "/sys", "/dev", os.environ["PATH"].split(":")[0]:
    assert libc.syscall(445, rules, 1, struct.pack("=Qi", right, os.open(path, os.O_PATH)), 0) == 0
assert libc.syscall(446, rules, 0) == 0
os.execvp("setpriv", "setpriv --reuid 1000 --regid 1000 --clear-groups penstock".split() + sys.argv[2:])' "$@"
}
write_file=1 read_file=2 remove_directory=4 remove_file=5 make_file=8 make_fifo=10 make_symlink=12
for right in $write_file $read_file $remove_directory $remove_file $make_file $make_symlink; do
  fails_with 'needs the permission to create, write and remove files' without $right snapshot restore lab before
  without $right snapshot list lab | grep before
done
fails_with 'needs the permission to read files' without $read_file clone lab/.snapshots/before lab/copy
[ "$(cat lab/source/file)" = new ] && [ "$(ls -A lab)" = source ] || wrong "a refused command has changed something"
without $make_fifo snapshot restore lab before
[ "$(cat lab/source/file)" = old ] || wrong "the file was not restored"
