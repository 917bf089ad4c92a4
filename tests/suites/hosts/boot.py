"""Mounts whose cluster is not there (protocol HS2, HS20)."""

import os
import signal
import subprocess
import time

from aging import Measured
from machine import Mount, as_user, attempt
from suite import IS_LONG, PROGRAM, penstock, run, until


def waiting(*command):
    process = subprocess.Popen(command)
    until("a request", lambda: any(it in open(f"/proc/{process.pid}/wchan").read() for it in ("request_wait", "fuse")))
    return process


def cluster_boots_late():
    with Measured("--storage", "1") as cluster:
        cluster.mount.chmod(0o1777)
        penstock("admin", "access", "create", "gone", "gone.toml")
        penstock("admin", "access", "remove", "gone")
        penstock("admin", "tree", "create", "/tree")
        (cluster.mount / "tree/file").write_text("inside")
        penstock("admin", "access", "create", "tree", "tree.toml", "--tree", "/tree", "--keep-root")
        os.mkdir("refused")
        assert attempt(PROGRAM, "mount", "refused", "--cluster", "gone.toml", "-o", "wait=forever")[0] == 1
        cluster.dev("down")
        patient, hasty, unmounted, stopped = (Mount("-o", f"wait={it}") for it in ("forever", 1, "forever", "forever"))
        limited = Mount("--cluster", "tree.toml", "-o", "wait=forever")
        killed = waiting("cat", patient.point / "file")
        killed.kill()
        killed.wait(5)
        jobs = [waiting(*as_user(user), "sh", "-c", f"echo done >{patient.point}/{user}") for user in (1000, 0)]
        penstock("mount", "--replace", patient.point)
        os.kill(hasty.serving(), signal.SIGKILL)
        assert str(patient.point) in attempt("df", "--all", limit=5)[1]
        assert "Input/output error" in attempt("touch", hasty.point / "file", limit=10)[1]
        unmounted.end()
        stopped.holder.terminate()
        assert stopped.holder.wait(10) == 0 and not stopped.point.is_mount()
        if IS_LONG:
            time.sleep(300)
        # The managers alone are not enough.
        cluster.dev("start", "mgmtd-1")
        time.sleep(20)
        assert str(patient.point) in attempt("df", "--all", limit=5)[1]
        assert "Input/output error" in attempt("touch", hasty.point / "file", limit=10)[1]
        assert [job.poll() for job in jobs] == [None, None]
        cluster.dev("up")
        assert [job.wait(60) for job in jobs] == [0, 0]
        until("the other mount", lambda: attempt("cat", hasty.point / "1000") == (0, "done\n"), pause=0.5)
        assert attempt("cat", limited.point / "file", limit=60) == (0, "inside")
        patient.check_ring()
        for mount in patient, hasty, limited:
            mount.end()
            assert not os.listdir(mount.point) and " ERROR " not in patient.log.read_text()


def holder_of_an_unmounted_mount():
    with Measured("--storage", "1") as cluster:
        mount = Mount()
        cluster.dev("down")
        os.kill(mount.serving(), signal.SIGKILL)
        run("umount", "-icl", mount.point)
        assert mount.holder.wait(80) == 1
        assert "without a serving process" in mount.log.read_text()


ALL = [cluster_boots_late, holder_of_an_unmounted_mount]
