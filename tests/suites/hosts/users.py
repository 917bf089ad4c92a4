"""What users and operators do (protocol HS5, HS18, HS19, HS21, DS28)."""

import json
import os
import re
import time
from pathlib import Path
from subprocess import DEVNULL, Popen

from aging import Measured
from machine import Mount, as_user, attempt
from suite import admin, penstock, run, status, until


def capabilities_within_the_grant():
    with Measured("--storage", "1") as cluster:
        for owner in 0, 1001, 3000:
            run("install", "-m", "600", "-o", owner, "-g", 3000, "/etc/passwd", cluster.mount / str(owner))
        penstock("admin", "access", "create", "team", "team.toml", "--users", "1000-1999", "--groups", "1000-1999")
        checked, unchecked = (Mount("--cluster", "team.toml", "-o", it) for it in ("default_permissions", "nodefault_permissions"))

        def works(capability, script, user=1000, mount=checked):
            flags = [f"--{kind}-caps=+{capability}" for kind in ("inh", "ambient")]
            return attempt(*as_user(user, *flags), "sh", "-ec", f"cd {mount.point}; {script}")[0] == 0

        assert works("dac_read_search", "cat 1001") and not works("dac_read_search", "echo >>1001")
        assert not works("dac_read_search", "cat 1001", user=2000) and not works("dac_read_search", "cat 1001", mount=unchecked)
        for foreign in 0, 3000:
            assert not works("dac_override", f"cat {foreign}") and not works("fowner", f"chmod 4777 {foreign}")
            assert not any(works("chown", f"chown {it}") for it in (f"1000 {foreign}", f"{foreign} 1001", f":{foreign + 1} 1001"))
        assert works("fowner,+fsetid", "chmod 2755 1001") and (cluster.mount / "1001").stat().st_mode & 0o7777 == 0o755
        assert works("chown", "chown 1002:1002 1001")
        # The kernel does not check the ioctl of this command.
        run("install", "-d", "-o", 1001, "-g", 1001, cluster.mount / "lab")
        snapshot = f"{Path.cwd()}/penstock snapshot create lab first"
        assert not works("fowner,+dac_override", snapshot) and works("fowner,+dac_override", snapshot, user=1001)
        checked.end(), unchecked.end()


def logs_are_uploaded():
    patterns = ["new", "continued", "re*", "*.out", "latest"]
    with Measured("--storage", "1", "--bucket", mover=dict(upload_after_s=1, upload_logs=patterns, upload_logs_s=2)) as cluster:
        bucket, top = cluster.dir / "bucket/run", cluster.mount / "run"
        bucket.mkdir()
        for name in "continued", "restarted", "removed":
            (bucket / name).write_text("first run\n")
        penstock("admin", "dataset", "add", "s3://local/run", "/run", "--upload")
        for name in "step-1", "48151":
            (top / name).mkdir()
        modes = {"new": "a", "continued": "a", "restarted": "w", "latest": "a", "model": "a", "step-1/shard": "a", "48151/job.out": "a"}
        files = {name: open(top / name, mode) for name, mode in modes.items()}
        (top / "continued").chmod(0o600)

        def write_until(what, look):
            def write():
                for file in files.values():
                    print(time.time(), file=file, flush=True)
                    os.fsync(file)
                with open(top / "reopened", "a") as file:
                    file.write("line\n")

            until(what, lambda: write() or look(), pause=0.2)

        uploaded = lambda name: (bucket / name).read_text() if (bucket / name).exists() else ""
        write_until("the first lines", lambda: True)
        (top / "removed").unlink()
        for _ in range(2):
            written = {name: (top / name).read_text() for name in ("new", "continued", "restarted", "reopened", "48151/job.out")}
            write_until("the logs", lambda: all(uploaded(name).startswith(text) for name, text in written.items()))
            penstock("admin", "dataset", "refresh", "/run")
        assert status().startswith("healthy")
        assert [uploaded(it) for it in ("removed", "latest", "model", "step-1/shard")] == ["first run\n"] + [""] * 3
        for file in files.values():
            file.close()
        penstock("admin", "dataset", "wait", "/run")
        until("all files", lambda: all(uploaded(it) == (top / it).read_text() for it in files) and not uploaded("removed"), pause=0.5)

        # An old object replaces a private file, and another one arrives in a new directory.
        (top / "made").mkdir()
        for name in "continued", "made/old":
            (bucket / name).parent.mkdir(exist_ok=True)
            (bucket / name).write_text("from elsewhere")
        os.utime(bucket / "made/old", (2000, 2000))
        until("the objects", lambda: penstock("admin", "dataset", "refresh", "/run") and (top / "continued").read_text() == "from elsewhere", pause=1)
        assert (top / "continued").stat().st_mode & 0o777 == 0o600 and os.listdir(top / "made") == ["old"] and (top / "made").stat().st_mtime > 10**9


def servers_of_another_user():
    with Measured("--storage", "1") as cluster:
        cluster.dev("down")
        run("chown", "-R", 4002, cluster.dir)
        servers = [Popen([*as_user(4002), "./penstock", it, "--config", cluster.dir / f"{it}-1/config.toml"], stderr=DEVNULL) for it in ("mgmtd", "meta", "storage")]
        for user, transport in (0, "shm"), (4003, "tcp"):
            run("install", "-m", "600", "-o", user, cluster.file, f"{user}.toml")
            doctor = [*as_user(user), "./penstock", "doctor", "--cluster", f"{user}.toml"]
            assert until("the storage node", lambda: re.search(r"ok +storage.* over (\w+)", attempt(*doctor)[1]))[1] == transport
        for server in servers:
            server.kill(), server.wait()
        run("chown", "-R", 0, cluster.dir)


def doctor_names_a_slow_node():
    with Measured("--storage", "4", "--replicas", "2", "--transport", "tcp") as cluster:
        node = next(it for it in admin("node", "list") if it["kind"] == "storage")
        port = re.search(r"127\.0\.0\.1:(\d+)", node["addresses"][0])[1]
        run("sh", "-ec", f"""tc qdisc add dev lo root handle 1: htb; tc class add dev lo parent 1: classid 1:1 htb rate 50mbit
            tc filter add dev lo parent 1: u32 match ip dport {port} 0xffff flowid 1:1""")
        found = {it["check"]: it for it in json.loads(penstock("doctor", "--json", "--accept", cluster.mount, "--seconds", 10, "--disk", "."))}
        run("tc", "qdisc", "delete", "dev", "lo", "root")
        assert found["I/O"]["verdict"] == found["O_DIRECT"]["verdict"] == "ok"
        assert re.findall(r"node (\d+)", found["slow nodes"]["found"]) == [str(node["id"])], found["slow nodes"]
        assert not os.listdir(cluster.mount)


def bundle_has_no_secrets():
    with Measured("--storage", "1") as cluster:
        token = admin("access", "invite", "storage", "--many")["token"]
        (cluster.dir / "logs/careless.log").write_text(f"PENSTOCK_JOIN={token}\n")
        (cluster.mount / "file").write_text("a private sample")
        files = [it for pattern in ("*.toml", "*-1/*") for it in cluster.dir.glob(pattern) if it.is_file()]
        keys = set(re.findall("[0-9a-f]{64}", token + "".join(it.read_text(errors="replace") for it in files)))
        assert len(keys) >= 5
        for name, expected in ("up", ["healthy", "net_requests_total"]), ("down", ["are they running"]):
            penstock("doctor", "--bundle", name)
            text = Path(name).read_text()
            assert all(it in text for it in [*expected, "storage-1.log", "PENSTOCK_JOIN="]) and "Usage:" not in text
            # The id of a client begins like its public key.
            assert not any(it[-16:] in text for it in [*keys, "a private sample"])
            cluster.dev("down")


ALL = [capabilities_within_the_grant, logs_are_uploaded, servers_of_another_user, doctor_names_a_slow_node, bundle_has_no_secrets]
