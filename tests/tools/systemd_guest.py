"""A virtual machine with Debian 12 and systemd, without Rust. Its network is that of the caller, who has a namespace without routes."""

import shutil
import socket
import subprocess
import sys
from pathlib import Path

from suite import TARGET, run, script, until

ROOT = TARGET / "suites/systemd-guest"
PACKAGES = "systemd-sysv udev dbus kmod fuse3 iproute2 procps needrestart plocate python3 containerd runc containernetworking-plugins"
PORT = 7022
FILES = {
    "etc/fstab": "",
    "etc/hostname": "guest\n",
    "etc/systemd/network/all.network": "[Match]\nType=ether\n[Network]\nAddress=10.0.2.15/24\nGateway=10.0.2.2\nLinkLocalAddressing=no\n",
    "etc/systemd/system/commands.socket": f"[Socket]\nListenStream={PORT}\nAccept=yes\n[Install]\nWantedBy=sockets.target\n",
    "etc/systemd/system/commands@.service": "[Service]\nExecStart=-/bin/bash\nStandardInput=socket\nKillMode=process\nUser=root\n",
}


def install():
    """Needs the network. The files are kept for the next run."""
    script("packages", "qemu-system-x86_64:qemu-system-x86", "mmdebstrap:mmdebstrap", "mkfs.ext4:e2fsprogs")
    stamp, wanted = ROOT / "installed", repr([PACKAGES, FILES])
    if stamp.exists() and stamp.read_text() == wanted:
        return
    shutil.rmtree(ROOT, ignore_errors=True)
    ROOT.parent.mkdir(parents=True, exist_ok=True)
    # This kernel has NVMe and ext4 built in. The smallest tool for an initramfs satisfies its package.
    run("unshare", "--mount", "mmdebstrap", "--variant=apt", f"--include={PACKAGES} tiny-initramfs linux-image-cloud-amd64", "bookworm", ROOT)
    for name, text in FILES.items():
        (ROOT / name).write_text(text)
    run("chroot", ROOT, "sh", "-c", "systemctl enable commands.socket systemd-networkd; systemctl disable containerd; systemctl mask timers.target getty.target")
    stamp.write_text(wanted)


class Guest:
    """Has copies of `files` in /opt. With `counts_instructions`, its clock is slow when it is, so that nothing in it times out."""

    def __init__(self, files, counts_instructions):
        run("cp", "-a", ROOT, "guest")
        run("cp", "-rL", *files, "guest/opt")
        run("mkfs.ext4", "-q", "-d", "guest", "disk", "24G")
        shutil.rmtree("guest")
        processors = "-icount shift=0,sleep=on" if counts_instructions else "-accel tcg,thread=multi -smp 2"
        options = f"""{processors} -cpu max -m 4096 -nodefaults -no-user-config -display none -no-reboot -serial file:console.log
            -drive file=disk,format=raw,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=1
            -nic user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{PORT}-:{PORT}"""
        kernel = "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet loglevel=5 panic=-1 mitigations=off tsc=reliable random.trust_cpu=on"
        self.command = ["qemu-system-x86_64", *options.split(), "-kernel", next(Path(ROOT, "boot").glob("vmlinuz-*")), "-append", kernel]
        self.boot()

    def boot(self):
        def answers():
            assert self.machine.poll() is None, "the guest has ended"
            # In about one boot of ten, the NVMe disk of qemu 7.2 does not answer when the kernel mounts the root.
            if b"QID 1 timeout" in console.read_bytes():
                print("the emulated disk hangs, so the guest boots again")
                self.machine.kill(), self.machine.wait(), start()
            try:
                return self.attempt("true", limit=10)[0]
            except OSError:
                return False

        def start():
            console.write_text("")
            self.machine = subprocess.Popen(self.command, stdin=subprocess.DEVNULL)

        console = Path("console.log")
        start()
        until("the guest", answers, 900, 1)

    def reboot(self):
        self.attempt("systemctl --no-block reboot")
        self.machine.wait(900)
        self.boot()

    def attempt(self, commands, limit=900):
        """Whether all commands have succeeded, and their output."""
        with socket.create_connection(("127.0.0.1", PORT), limit) as connection:
            connection.sendall(f"(set -e\n{commands}\n) </dev/null >/run/out.$$ 2>&1; code=$?; cat /run/out.$$; echo ~$code; exit\n".encode())
            output, _, code = connection.makefile(errors="replace").read().rpartition("~")
        return code == "0\n", output

    def run(self, commands):
        is_done, output = self.attempt(commands)
        if not is_done:
            sys.exit(f"this has failed in the guest:\n{commands}\n{output}\n{self.attempt('journalctl --lines 40')[1]}")
        return output

    def until(self, command):
        self.run(f"for attempt in $(seq 120); do ({command}) >/dev/null 2>&1 && exit; sleep 1; done; {command}")

    def write(self, path, text):
        self.run(f"mkdir -p $(dirname {path}); cat >{path} <<'END_OF_FILE'\n{text}\nEND_OF_FILE")
