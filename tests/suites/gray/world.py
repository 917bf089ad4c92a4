"""A protected cluster whose hosts are network namespaces on one or two bridges, and the means to break its parts."""

import json
import os
import re
import shlex
import signal
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from suite import PROGRAM, PYTHON, TOP, admin, penstock, run, status, until, works

COUNTS = {"mgmtd": 3, "meta": 2, "storage": 4, "gpu": 2}
CHAINS = 8


def commands_of(page, replacements):
    """The arguments of each `penstock` command in the example of a page for operators."""
    text = (TOP / "docs/operate" / page).read_text().split("```sh\n")[1].split("```")[0]
    for old, new in replacements.items():
        text = text.replace(old, new)
    return [shlex.split(line, comments=True)[1:] for line in text.splitlines()]


class Host:
    def __init__(self, role, number, repairs, networks):
        self.role, self.name, self.repairs = role, f"{role}{number}", repairs
        self.ip = f"10.78.{list(COUNTS).index(role) + 1}.{number}"
        self.dir = Path(self.name).resolve()
        self.enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        run("ip", "netns", "add", self.name)
        self.ports = [f"{self.name}-{it}" for it in range(networks)]
        for index, port in enumerate(self.ports):
            card, ip = f"eth{index}", self.ip.replace("78", str(78 + index))
            run("ip", "link", "add", port, "type", "veth", "peer", "name", card, "netns", self.name)
            run("ip", "link", "set", port, "master", f"switch{index}", "up")
            run(*self.enter, "sh", "-ec", f"ip link set lo up; ip link set {card} up; ip addr add {ip}/16 dev {card}")

    def restart(self, *options):
        self.process.terminate()
        self.process.wait()
        self.start(self.role, "--data", self.dir, *options)

    def start(self, *words, token=None):
        with open(f"{self.name}.log", "a") as log:
            environment = os.environ | ({"PENSTOCK_JOIN": token} if token else {})
            self.process = subprocess.Popen([*self.enter, PROGRAM, *words], env=environment, stdout=log, stderr=log)

    def limit(self, megabits):
        """Limits both directions of each link."""
        bucket = ["root", "tbf", "rate", f"{megabits}mbit", "burst", "16k", "latency", "100ms"]
        for place, device in [([], it) for it in self.ports] + [(self.enter, f"eth{it[-1]}") for it in self.ports]:
            run(*place, "tc", "qdisc", "add", "dev", device, *bucket)
            self.repairs.callback(run, *place, "tc", "qdisc", "del", "dev", device, "root")

    def received(self, network=0):
        """The bytes that the host has received, without the headers of Ethernet, IP and TCP."""
        port = json.loads(run("ip", "-json", "-stats", "link", "show", self.ports[network]))[0]["stats64"]
        return port["tx"]["bytes"] - 66 * port["tx"]["packets"]

    def make_disk(self):
        self.disk = Path(f"{self.name}-disk").resolve()
        self.disk.mkdir()
        run("truncate", "-s", "4G", f"{self.disk}.img")
        run("mkfs.ext4", "-q", f"{self.disk}.img")
        run("mount", "-o", "loop,noinit_itable", f"{self.disk}.img", self.disk)

    def throttle(self, **limits):
        """Limits its disk with keys of the file `io.max` of cgroups, such as `riops`."""
        number = self.disk.stat().st_dev
        device, old = f"{os.major(number)}:{os.minor(number)}", Path("/sys/fs/cgroup/blkio")
        group = Path(tempfile.mkdtemp(prefix="penstock-", dir=old if old.exists() else old.parent))
        self.repairs.callback(group.rmdir)
        for key, value in limits.items():
            if old.exists():
                (group / f"blkio.throttle.{'read' if key[0] == 'r' else 'write'}_{key[1:]}_device").write_text(f"{device} {value}")
            else:
                (group / "io.max").write_text(f"{device} {key}={value}")
        (group / "cgroup.procs").write_text(str(self.process.pid))
        self.repairs.callback((group.parent / "cgroup.procs").write_text, str(self.process.pid))

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)
        self.repairs.callback(self.process.send_signal, signal.SIGCONT)

    def children(self):
        """The process that serves a mount."""
        return run("ps", "-o", "pid=", "--ppid", self.process.pid).split()

    def freeze(self):
        """Writes to its disk hang."""
        assert self.disk.is_mount()
        self.repairs.callback(run, "fsfreeze", "--unfreeze", self.disk)
        run("fsfreeze", "--freeze", self.disk)


class World:
    """Each fault lasts until `repairs` is closed."""

    def __init__(self, networks):
        self.repairs = ExitStack()
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        for it in range(networks):
            run("sh", "-ec", f"ip link add switch{it} type bridge; ip link set switch{it} up; ip addr add 10.{78 + it}.0.1/16 dev switch{it}")
        run("nft", "add table bridge faults; add chain bridge faults lost { type filter hook forward priority 0; }")
        hosts = ([Host(role, number + 1, self.repairs, networks) for number in range(count)] for role, count in COUNTS.items())
        self.managers, self.metas, self.storage, self.mounts = hosts
        self.start_servers(["--advertise", "10.78.0.0/15"] if networks > 1 else [])
        admin("chain", "create", "--replicas", 3, "--count", CHAINS)
        admin("chain", "create", "--code", "2+1", "--table", 2, "--count", 4)
        self.until_healthy()
        for host in self.mounts:
            host.dir.mkdir()
            token = admin("access", "invite", "client", "--name", host.name, "--keep-root")["token"]
            host.start("mount", host.dir, "--foreground", "--cluster", f"{host.dir}.toml", token=token)
            until("the mount", host.dir.is_mount)

    def start_servers(self, advertise):
        first, *others = self.managers + self.storage + self.metas
        first.start("mgmtd", "--data", first.dir, "--name", first.name, "--listen", "0.0.0.0:7400", "--advertise", "10.78.0.0/15", "--bootstrap")
        os.environ["PENSTOCK_CLUSTER"] = str(first.dir / "admin.toml")
        until("the first manager", lambda: works("admin", "node", "list"), pause=0.1)
        for host in others:
            options = ["--data", host.dir, "--name", host.name, *advertise]
            if host.role == "storage":
                host.make_disk()
                options += ["--disk", host.disk]
            host.start(host.role, *options, token=admin("access", "invite", host.role)["token"])
        for host in self.managers + self.storage:
            until(host.name, lambda: self.id_of(host), pause=0.2)

    def id_of(self, host):
        return next((it["id"] for it in admin("node", "list") if it["addresses"][0].startswith(f"{host.ip}:")), None)

    def leader(self):
        address = next(it["address"] for it in admin("manager", "list") if it["part"] == "leader")
        return next(host for host in self.managers if address.startswith(f"{host.ip}:"))

    def serving_meta(self):
        serving = next(it["node"] for it in json.loads(status("--json"))["metadata_servers"] if not it["stands_by"])
        return next(host for host in self.metas if self.id_of(host) == serving)

    def chain(self):
        """The hosts of the first chain, from its head on."""
        hosts = {self.id_of(host): host for host in self.storage}
        return [hosts[it["node"]] for it in admin("chain", "list")[0]["targets"]]

    def metrics(self):
        """Those of the leader, which the dashboard shows."""
        host = self.leader()
        address = re.findall(r"admin_address=(\S+)", Path(f"{host.name}.log").read_text())[-1]
        return run(*host.enter, PYTHON, "-I", "-c", f"import http.client; it = http.client.HTTPConnection('{address}'); it.request('GET', '/metrics'); print(it.getresponse().read().decode())")

    def problems(self):
        checks = json.loads(status("--json") or '{"checks": [{"id": "silent", "severity": "error", "text": ""}]}')["checks"]
        return [f"{it['id']}: {it['text']}" for it in checks if it["severity"] != "note"]

    def until_healthy(self):
        try:
            until("a healthy cluster", lambda: not self.problems(), limit=150, pause=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.problems()}") from None

    def drop(self, *matches):
        """The switch loses the packets that match these expressions of nft(8). The suite itself still reaches all hosts."""
        self.repairs.callback(run, "nft", "flush chain bridge faults lost")
        run("nft", "; ".join(f"add rule bridge faults lost {it} drop" for it in matches))

    def cut(self, one, *others):
        for other in others:
            self.drop(f"ip saddr {one.ip} ip daddr {other.ip}", f"ip saddr {other.ip} ip daddr {one.ip}")

    def deafen(self, host):
        self.drop(f"ip daddr {host.ip} tcp dport 7400-7403")

    def drop_large_packets(self, host):
        self.drop(f"ip saddr {host.ip} ip length > 1400", f"ip daddr {host.ip} ip length > 1400")

    def code(self, directory):
        penstock("fileset", "set", directory, "--table", 2, "--after", "1s")
        until("the conversion", lambda: "MiB converted, 0 B waiting" in penstock("fileset", "show", directory), pause=0.5)
