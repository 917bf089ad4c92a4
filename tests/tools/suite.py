"""What the suites and benchmarks share: the program, clusters, namespaces and waiting."""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", TOP / "target")).resolve()
PROGRAM = os.path.abspath(os.environ.get("PENSTOCK_BIN") or TARGET / "release/penstock")
# All time limits and the leases of storage nodes are multiplied by this. It is 1 except on an emulated processor.
FACTOR = int(os.environ.get("SUITE_FACTOR", "1"))
LEASE_MS = 2000
IS_LONG = os.environ.get("PENSTOCK_EFFORT") == "long"
# Only long runs try new seeds, so that a failure in CI comes from its commit.
SEED = int(os.environ.get("PENSTOCK_SEED", random.randrange(10**6) if IS_LONG else 904213))
# Debian's interpreter, because all users can start it.
PYTHON = "/usr/bin/python3"


def run(*command):
    """The output of a command that must succeed."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command[1:4])}: {done.stderr.strip()}")
    return done.stdout


def penstock(*words):
    return run(PROGRAM, *words)


def admin(*words):
    """The decoded result of `penstock admin`."""
    return json.loads(penstock("admin", "--json", *words))


def fileset(*words):
    """The decoded result of `penstock fileset`."""
    return json.loads(penstock("fileset", "--json", *words))


def works(*words):
    """Whether a command of `penstock` succeeds."""
    return subprocess.run([PROGRAM, *map(str, words)], capture_output=True).returncode == 0


def status(*options):
    """The output of `penstock status`, also if the cluster is not healthy."""
    return subprocess.run([PROGRAM, "status", *options], capture_output=True, text=True).stdout


def seconds(function, *arguments):
    began = time.monotonic()
    function(*arguments)
    return time.monotonic() - began


def until(what, look, limit=60, pause=0.002):
    """Calls `look` until it returns something true, and returns that."""
    deadline = time.monotonic() + limit * FACTOR
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited {limit * FACTOR} s for {what}"
        time.sleep(pause)
    return found


def start_foundationdb(directory, server=TOP / "tests/tools/foundationdb"):
    """Starts FoundationDB for all programs that are started later. It is the substitute unless a real server is installed."""
    subprocess.Popen([server, directory], env=os.environ | {"PENSTOCK_BIN": PROGRAM})
    until("FoundationDB", (directory / "fdb.cluster").exists)
    os.environ.update(FDB_CLUSTER_FILE=str(directory / "fdb.cluster"), LD_LIBRARY_PATH=str(directory))


def start_substitute(directory):
    """Starts the substitute for FoundationDB, for tests that inject its faults. Returns the file of its settings."""
    start_foundationdb(directory, Path(PROGRAM).with_name("penstock-fdb-substitute"))
    return directory / "settings"


def start_cluster(data, *options):
    """Runs `penstock dev up` in a new directory. Returns the cluster file.

    With SUITE_STORE=chains or fdb, it has three metadata servers. FoundationDB is that of FDB_CLUSTER_FILE, or else a new one.
    A `--kv` among the options takes precedence.
    """
    store = None if "--kv" in options else os.environ.get("SUITE_STORE")
    if store:
        options += ("--kv", store, "--meta", "3")
    if store == "fdb" and "FDB_CLUSTER_FILE" not in os.environ:
        start_foundationdb(Path(f"{data}-fdb"))
    up = [PROGRAM, "dev", "up", "--data", data, *options]
    if FACTOR > 1:
        # The first start only writes the configuration.
        subprocess.run([*up, "--timeout", "1"], capture_output=True)
        run(PROGRAM, "dev", "down", "--data", data)
        config = Path(data, "mgmtd-1/config.toml")
        config.write_text(f"lease_ms = {LEASE_MS * FACTOR}\n{config.read_text()}")
    run(*up, "--timeout", 30 * FACTOR)
    return os.path.join(data, "cluster.toml")


class Cluster:
    """A cluster whose servers a test stops and starts one by one.

    Use it with `with`. After a failure it stays, so that its logs can be shown.
    """

    def __init__(self, *options):
        self.dir = Path(tempfile.mkdtemp(prefix="cluster."))
        self.file = start_cluster(self.dir, *options)
        self.mount = self.dir / "mnt"

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if not failure:
            self.kill_all()
            run("rm", "-rf", "--one-file-system", self.dir)

    def dev(self, *words):
        return penstock("dev", *words, "--data", self.dir)

    def admin(self, *words):
        return admin(*words, "--cluster", self.file)

    def services(self):
        return {service["name"]: service for service in json.loads(self.dev("status", "--json"))}

    def begin_start(self, name):
        """Starts a service. The returned process waits until it is ready, and can be killed before."""
        command = [PROGRAM, "dev", "start", name, "--data", self.dir]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    def kill_all(self):
        """No process notices the end of another one."""
        pids = [service["pid"] for service in self.services().values() if service["pid"]]
        children = subprocess.run(["ps", "-o", "pid=", "--ppid", ",".join(map(str, pids))], capture_output=True).stdout
        pids += map(int, children.split())
        for number in signal.SIGSTOP, signal.SIGKILL:
            for pid in pids:
                try:
                    os.kill(pid, number)
                except ProcessLookupError:
                    pass
        subprocess.run(["umount", "--lazy", self.mount], capture_output=True)
        until("the processes to end", lambda: all(has_ended(pid) for pid in pids))


def has_ended(pid):
    """Whether all threads of a process have closed their files."""
    try:
        return len(os.listdir(f"/proc/{pid}/task")) == 1 and Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1][0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


def put(path, content, offset=0):
    """Writes and syncs."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    assert os.pwrite(file, content, offset) == len(content)
    os.fsync(file)
    os.close(file)


def run_scenarios(functions):
    """Runs those that the arguments name, or all."""
    known = {it.__name__.replace("_", "-"): it for it in functions}
    if not set(sys.argv[1:]) <= set(known):
        sys.exit(f"{sys.modules['__main__'].__doc__}\nThe scenarios are {' '.join(known)}.")
    for name in sys.argv[1:] or known:
        print(f"{name:32} ok {seconds(known[name]):5.1f} s")


def script(name, *arguments):
    """Runs one of the project's scripts, and shows its output."""
    subprocess.run([TOP / "scripts" / name, *arguments], check=True)


def prepare():
    """Installs what the suites need, and builds the program unless PENSTOCK_BIN names it."""
    script("packages", "fusermount3:fuse3", "ps:procps", "unshare:util-linux", "fincore:util-linux-extra", "mkfs.ext4:e2fsprogs", "ip:iproute2", f"{PYTHON}:python3")
    if "PENSTOCK_BIN" not in os.environ:
        script("build", "penstock", "penstock-mover", "penstock-meta-fdb", "penstock-fdb-substitute")
    os.environ["PENSTOCK_BIN"] = PROGRAM


def isolate(environment=None, has_own_network=False):
    """Starts this script again as root in a temporary directory, and in namespaces with which all its processes and mounts end. Returns only there.

    There it has the packages of `environment` (see scripts/environment), and none of the system.
    """
    if "SUITE_IS_ISOLATED" in os.environ:
        random.seed(SEED)
        if has_own_network:
            run("ip", "link", "set", "lo", "up")
        return
    prepare()
    python = [PYTHON, "-S"]
    if environment:
        python = [run("env", f"PYTHON={PYTHON}", TOP / "scripts/environment", environment).strip() + "/bin/python"]
    again = [*python, "-B", "-u", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
    if os.geteuid() != 0:
        os.execvp("sudo", ["sudo", "--preserve-env", *again])
    # The guest of tests/suites/rdma has only this file system with O_DIRECT.
    with tempfile.TemporaryDirectory(dir="/disks" if os.path.exists("/run/guest/command") else "/var/tmp") as work:
        os.chmod(work, 0o755)
        settings = {"SUITE_IS_ISOLATED": "1", "TMPDIR": work, "PYTHONPATH": str(TOP / "tests/tools"), "PYTHONDONTWRITEBYTECODE": "1"}
        network = ["--net"] if has_own_network else []
        # The shell is process 1, and collects the servers that have ended.
        unshare = ["unshare", *network, "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", '"$@"; exit', "sh"]
        code = subprocess.run([*unshare, *again], cwd=work, env=os.environ | settings).returncode
        for log in sorted([*Path(work).glob("*.log"), *Path(work).glob("*/logs/*.log")]) if code else []:
            lines = log.read_text(errors="replace").splitlines()
            for line in [line for line in lines if " INFO " not in line and "slow request" not in line][-5:]:
                print(f"{log.relative_to(work)}: {line}")
    sys.exit(code)
