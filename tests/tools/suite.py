"""What the suites with real processes share (tests/suites/cases, tests/suites/durability): the program, a cluster, and namespaces for both."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
PROGRAM = os.path.abspath(os.environ.get("PENSTOCK_BIN") or Path(os.environ.get("CARGO_TARGET_DIR", TOP / "target"), "release/penstock"))
# All time limits and the leases of storage nodes are multiplied by this. It is 1 except on an emulated processor.
FACTOR = int(os.environ.get("SUITE_FACTOR", "1"))
LEASE_MS = 2000
# Debian's interpreter, because all users can start it.
PYTHON = "/usr/bin/python3"


def run(*command):
    """The output of a command that must succeed."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command[1:4])}: {done.stderr.strip()}")
    return done.stdout


def until(what, look, limit=60):
    """Calls `look` until it returns something true, and returns that."""
    deadline = time.monotonic() + limit * FACTOR
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited {limit * FACTOR} s for {what}"
        time.sleep(0.002)
    return found


def start_substitute(directory):
    """Starts the substitute for FoundationDB, for all programs that are started later. Returns the file of its settings."""
    subprocess.Popen([Path(PROGRAM).with_name("penstock-fdb-substitute"), directory])
    until("the substitute", (directory / "fdb.cluster").exists)
    os.environ.update(FDB_CLUSTER_FILE=str(directory / "fdb.cluster"), LD_LIBRARY_PATH=str(directory))
    return directory / "settings"


def start_cluster(data, *options):
    """Runs `penstock dev up` in a new directory. Returns the cluster file.

    With SUITE_STORE=chains or fdb, it has three metadata servers. FoundationDB is that of FDB_CLUSTER_FILE, or else the substitute.
    """
    if store := os.environ.get("SUITE_STORE"):
        options += ("--kv", store, "--meta", "3")
    if store == "fdb" and "FDB_CLUSTER_FILE" not in os.environ:
        start_substitute(Path(f"{data}-fdb"))
    up = [PROGRAM, "dev", "up", "--data", data, *options]
    if FACTOR > 1:
        # The first start only writes the configuration.
        subprocess.run([*up, "--timeout", "1"], capture_output=True)
        run(PROGRAM, "dev", "down", "--data", data)
        config = Path(data, "mgmtd-1/config.toml")
        config.write_text(f"lease_ms = {LEASE_MS * FACTOR}\n{config.read_text()}")
    run(*up, "--timeout", 30 * FACTOR)
    return os.path.join(data, "cluster.toml")


def prepare():
    """Installs what the suites need, and builds the program unless PENSTOCK_BIN names it."""
    packages = ["fusermount3:fuse3", "ps:procps", "unshare:util-linux", "mkfs.ext4:e2fsprogs", f"{PYTHON}:python3"]
    subprocess.run([TOP / "scripts/packages", *packages], check=True)
    if "PENSTOCK_BIN" not in os.environ:
        subprocess.run([TOP / "scripts/build", "penstock", "penstock-mover", "penstock-meta-fdb", "penstock-fdb-substitute"], check=True)
        os.environ["PENSTOCK_BIN"] = PROGRAM


def isolate(environment=None):
    """Starts this script again as root in a temporary directory, and in namespaces with which all its processes and mounts end. Returns only there.

    There it has the packages of `environment` (see scripts/environment), and none of the system.
    """
    if "SUITE_IS_ISOLATED" in os.environ:
        return
    prepare()
    python = [PYTHON, "-S"]
    if environment:
        python = [run("env", f"PYTHON={PYTHON}", TOP / "scripts/environment", environment).strip() + "/bin/python"]
    script = [*python, "-B", "-u", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
    if os.geteuid() != 0:
        os.execvp("sudo", ["sudo", "--preserve-env", *script])
    # The guest of tests/suites/rdma has only this file system with O_DIRECT.
    with tempfile.TemporaryDirectory(dir="/disks" if os.path.exists("/run/guest/command") else "/var/tmp") as work:
        os.chmod(work, 0o755)
        settings = {"SUITE_IS_ISOLATED": "1", "TMPDIR": work, "PYTHONPATH": str(TOP / "tests/tools"), "PYTHONDONTWRITEBYTECODE": "1"}
        # The shell is process 1, and collects the servers that have ended.
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", '"$@"; exit', "sh"]
        code = subprocess.run([*unshare, *script], cwd=work, env=os.environ | settings).returncode
        for log in sorted(Path(work).glob("*/logs/*.log")) if code else []:
            lines = log.read_text(errors="replace").splitlines()
            for line in [line for line in lines if " INFO " not in line and "slow request" not in line][-5:]:
                print(f"{log.relative_to(work)}: {line}")
    sys.exit(code)
