"""A cluster, the controller, and nodes with the two pods of the driver. A pod is a group of processes in namespaces of its own."""

import itertools
import os
import signal
import subprocess
from pathlib import Path

from plugin import EPHEMERAL, Plugin
from suite import PROGRAM, PYTHON, TOP, admin, fileset, run, start_cluster, until

DRIVER = Path(PROGRAM).with_name("penstock-csi")
TOOLS = Path(os.environ["SUITE_TOOLS"])
NUMBERS = itertools.count(1)
PRIVATE_RUN = "mount -t tmpfs run /run && mkdir /run/penstock"


def share(directory):
    """Makes mounts below a directory appear in all namespaces that have it, as in the directory of a kubelet."""
    directory.mkdir(parents=True, exist_ok=True)
    run("mount", "--bind", directory, directory)
    run("mount", "--make-shared", directory)


def compile_c(source, program):
    run("gcc", "-O1", "-Wall", "-Werror", "-D_GNU_SOURCE", TOP / source, "-o", program, f"-I{TOOLS}/include", f"-L{TOOLS}/lib", "-lpenstock", f"-Wl,-rpath,{TOOLS}/lib")
    return program


def fails_with(number, action, *arguments):
    try:
        action(*arguments)
    except OSError as error:
        assert error.errno == number, f"{arguments}: {error}"
    else:
        raise AssertionError(f"{arguments} did not fail with {os.strerror(number)}")


class Pod:
    def __init__(self, name, command, namespaces=(), prepare="true"):
        self.log = Path(f"data/logs/{name}-{next(NUMBERS)}.log")
        self.has_own_pids = "--pid" in namespaces
        forks = ["--fork", "--kill-child", "--mount-proc"] if self.has_own_pids else []
        command = ["unshare", "--mount", "--propagation", "unchanged", *namespaces, *forks, "sh", "-c", f'{prepare} && exec "$@"', "sh", *command]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([str(word) for word in command], stdout=log, stderr=log, start_new_session=True)

    def signal_all(self, number):
        os.killpg(self.process.pid, number)

    def kill(self):
        """As when its control group has no memory left."""
        self.signal_all(signal.SIGKILL)

    def terminate(self, number=signal.SIGTERM):
        """Sends SIGTERM to its first process, as a kubelet does."""
        pid = self.process.pid
        if self.has_own_pids:
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        os.kill(pid, number)

    def stop(self):
        self.terminate()
        assert self.process.wait(40) == 0, self.log.read_text()

    def until_logged(self, words):
        until(f"{words!r} in {self.log}", lambda: words in self.log.read_text())


def leave_unsynced(path, text):
    """A command that writes a file and keeps it open. A shell would close a copy of the descriptor, which waits until the data is stored."""
    code = f"file = os.open({path!r}, os.O_WRONLY | os.O_CREAT); os.write(file, {text.encode()!r}); print('written', flush=True); time.sleep(600)"
    return [PYTHON, "-c", f"import os, time; {code}"]


class Node:
    def __init__(self, key, options=(), mount_options=()):
        self.key, self.options, self.kubelet = key, options, Path(f"kubelet{next(NUMBERS)}").absolute()
        share(self.kubelet)
        self.directory, self.socket = self.kubelet / "plugin", self.kubelet / "socket/csi.sock"
        (self.directory / "rings").mkdir(parents=True)
        self.socket.parent.mkdir()
        self.mount = self.start_mount(options=mount_options)
        self.start_driver()
        self.until_ready()

    def start_mount(self, program=PROGRAM, key=None, prepare="true", options=()):
        ready = Path(f"ready{next(NUMBERS)}").absolute()
        command = [program, "mount", self.directory / "mount", "--foreground", "--holders", self.directory / "holders"]
        command += ["--ready-file", ready, "--cluster", key or self.key, *options]
        pod = Pod("mount", command, prepare=f"{PRIVATE_RUN} && mount --bind {self.directory}/rings /run/penstock && {prepare}")
        pod.ready = ready
        return pod

    def start_driver(self):
        command = [DRIVER, "node", "--endpoint", f"unix://{self.socket}", "--node-id", self.kubelet.name, "--directory", self.directory]
        self.driver = Pod("node", [*command, *self.options], ["--pid", "--net"])
        self.driver.until_logged("listening")
        self.csi = Plugin(self.socket)

    def until_ready(self):
        until("the mount", self.mount.ready.exists)
        until("the driver's copy of the mount", self.csi.is_ready)

    def target(self):
        parent = self.kubelet / f"pods/{next(NUMBERS)}"
        parent.mkdir(parents=True)
        return parent / "mount"

    def publish(self, volume, **fields):
        return self.csi.publish(volume, self.target(), **fields)

    def start_program(self, target, command, prepare="true", has_rings=True):
        """It sees the volume at /mnt, and of the mount otherwise only the socket for rings."""
        rings = self.publish("csi-inline", volume_context=EPHEMERAL) if has_rings else "/run/penstock"
        mounts = f"mount --make-rprivate / && {PRIVATE_RUN} && mount --bind {rings} /run/penstock && mount --bind {target} /mnt"
        return Pod("program", command, ["--pid", "--ipc", "--net"], f"{mounts} && umount --lazy {self.kubelet} && {prepare}")


class World:
    def __init__(self, *options):
        os.environ["PENSTOCK_CLUSTER"] = start_cluster(os.path.abspath("data"), *options)
        admin("tree", "create", "/kubernetes")
        # The same tree, through a mount of another client.
        self.top = Path("data/mnt/kubernetes").absolute()
        self.key = self.make_key("--tree", "/kubernetes", "--keep-root")
        self.controller, self.csi = self.start_controller(self.key)

    def dev(self, *arguments):
        run(PROGRAM, "dev", *arguments, "--data", "data")

    def make_key(self, *options):
        """Its name is the stem of the file."""
        file = Path(f"key{next(NUMBERS)}.toml").absolute()
        admin("access", "create", file.stem, file, *options)
        return file

    def start_controller(self, key):
        socket = Path(f"controller{next(NUMBERS)}.sock").absolute()
        pod = Pod("controller", [DRIVER, "controller", "--endpoint", f"unix://{socket}", "--cluster", key])
        pod.until_logged("listening")
        return pod, Plugin(socket)

    def quotas(self):
        return {it["limits"]["path"]: it["limits"] for it in fileset("list", "--quotas")}
