"""Root of a container without privileges unpacks an image, and has no rights to the files of other users (protocol HS21)."""

import ctypes
import os
import signal

from case import W, end, put

CLONE_NEWUSER = 0x10000000
STEPS = [
    "mkdir -m 555 bin && echo x >bin/sh",
    "echo x >shadow && chmod 0 shadow && sync shadow && cat shadow",
    "echo x >sudoers && chmod 440 sudoers && sync sudoers && echo y >>sudoers",
    "mkdir -p go/pkg && touch go/pkg/a && chmod -R a-w go && rm -rf go",
    "touch mail && chown 8:8 mail && chmod 2755 mail && touch -d 2001-01-01 mail && test -g mail",
    "mkdir -m 1777 tmp && touch tmp/a && chown -R 8 tmp && rm tmp/a",
    "! cat foreign && ! chmod 666 foreign && ! chown 0 foreign",
]


def works(command):
    if (child := os.fork()) == 0:
        os.setgroups([]), os.setgid(4711), os.setuid(4711)
        # The mount has seen this process without its capabilities.
        os.listdir()
        assert ctypes.CDLL(None).unshare(CLONE_NEWUSER) == 0
        os.kill(os.getpid(), signal.SIGSTOP)
        os.execv("/bin/sh", ["sh", "-c", command])
    os.waitpid(child, os.WUNTRACED)
    for name in "uid_map", "gid_map":
        put(f"/proc/{child}/{name}", b"0 4711 1\n1 200000 1000\n")
    os.kill(child, signal.SIGCONT)
    return os.waitpid(child, 0)[1] == 0


os.chdir(W)
os.chown(W, 4711, 4711)
put("foreign", b"secret")
os.chmod("foreign", 0o600)
failed = [it for it in STEPS if not works(it)]
end(not failed, failed or f"all {len(STEPS)} steps work")
