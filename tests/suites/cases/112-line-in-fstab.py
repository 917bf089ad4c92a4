"""mount(8) treats a line in fstab as it treats one for NFS (protocol HS3)."""

import ctypes
import os
import subprocess

from case import CLUSTER, PROGRAM, end, put, run, scratch, undo

CLONE_NEWNS = 0x20000
top, point, sbin = scratch(), scratch(), os.path.realpath("/sbin")
assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
run("mount", "--make-rprivate", "/")
os.symlink(PROGRAM, f"{top}/mount.penstock")
run("mount", "-t", "overlay", "-o", f"lowerdir={top}:{sbin}", "overlay", sbin)
for directory in "/var/log", "/run":
    run("mount", "-t", "tmpfs", "tmpfs", directory)


def mounts():
    return [line.split()[3][:2] for line in open("/proc/self/mounts") if line.split()[1] == point]


def clear():
    while mounts():
        run("umount", "-il", point)


def mount(options, *words, expected, refusal=""):
    put(f"{top}/fstab", f"{CLUSTER} {point} penstock {options} 0 0\n".encode())
    done = subprocess.run(["mount", "-T", f"{top}/fstab", *words], capture_output=True, text=True)
    assert bool(done.returncode) == bool(refusal) and refusal in done.stderr and mounts() == expected, f"{words}: {mounts()} {done.stderr}"


undo.append(clear)
USUAL = "_netdev,wait=forever,noatime,nodiratime,readahead=256"
mount(USUAL, "--fake", point, expected=[])
for _ in range(3):
    mount(USUAL, "-a", expected=["rw"])
mount(USUAL, "-o", "remount,ro", point, expected=["ro"])
mount(USUAL, "-o", "remount,soft=5", point, expected=["ro"], refusal="changes only")
mount(USUAL, "-o", "remount", point, expected=["rw"])
clear()
mount("unknown", point, expected=[], refusal="unknown mount option")
run("mount", "-t", "tmpfs", "below", point)
mount("noauto,x-systemd.automount,unknown", "-s", point, expected=["rw", "rw"])
end(True, "all uses of mount(8) work")
