"""Stands in for the kubelet and the sidecars: runs the commands of pods in the files of the image, in namespaces and with their rights.

It applies no seccomp profile and no limits of resources, and all pods share one network, in which each has an address.
"""

import base64
import itertools
import os
import re
import shlex
import signal
import subprocess
import threading
import time
import traceback
import urllib.request
from pathlib import Path

from control_plane import CERTIFICATE, HOST, PORT, api
from plugin import EPHEMERAL, Plugin, Refused, capability
from world import share

NUMBERS = itertools.count(1)
# What container runtimes give to root.
CAPABILITIES = "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service net_raw sys_chroot mknod audit_write setfcap".split()
UNITS = {"Mi": 1 << 20, "Gi": 1 << 30, "Ti": 1 << 40}


class Waiting(Exception):
    """What a pod needs does not exist yet."""


def needed(found, what):
    if not found:
        raise Waiting(what)
    return found


def size(text):
    return int(text[:-2]) * UNITS[text[-2:]] if text[-2:] in UNITS else int(text)


def option(container, name):
    return next(word.split("=", 1)[1] for word in container["args"] if word.startswith(f"--{name}="))


class Container:
    def __init__(self, pod, spec):
        self.pod, self.spec, self.process, self.starts, self.next_start = pod, spec, None, 0, 0
        self.log = Path(f"pods/logs/{pod.name}-{spec['name']}-{pod.number}.log")

    def environment(self):
        found = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": str(PORT)}
        fields = {"metadata.name": self.pod.name, "spec.nodeName": self.pod.node, "status.podIP": self.pod.ip}
        for it in self.spec.get("env", []):
            if secret := it["valueFrom"].get("secretKeyRef"):
                found[it["name"]] = base64.b64decode(needed(self.pod.get("secrets", secret["name"]), secret["name"])["data"][secret["key"]]).decode()
            else:
                found[it["name"]] = fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        return found

    def rights(self, context):
        if context.get("privileged"):
            return []
        changes = context.get("capabilities", {})
        kept = ([] if "ALL" in changes.get("drop", []) else CAPABILITIES) + [name.lower() for name in changes.get("add", [])]
        groups = f"--groups={context['fsGroup']}" if "fsGroup" in context else "--clear-groups"
        ids = [f"--reuid={context.get('runAsUser', 0)}", f"--regid={context.get('runAsGroup', 0)}", groups]
        return ["setpriv", *ids, "--no-new-privs", "--bounding-set=" + ",+".join(["-all", *kept])]

    def start(self):
        environment, pod = self.environment(), self.pod
        context = pod.spec.get("securityContext", {}) | self.spec.get("securityContext", {})
        own = Path(f"pods/c{next(NUMBERS)}").absolute()
        script = [f"mkdir -p {own}/root {own}/upper {own}/work", f"cd {own}"]
        script += [f"mount -t overlay -o lowerdir={pod.kubelet.image},upperdir=upper,workdir=work image root", "cd root"]
        script += ["mount -t proc proc proc", "mount --rbind /dev dev", "mount --rbind /sys sys", f"touch etc/hosts; mount --bind {pod.kubelet.hosts} etc/hosts"]
        for it in self.spec.get("volumeMounts", []):
            at = re.sub("^/(var/(?=run/))?", "", it["mountPath"])
            script.append(f"mkdir -p {at}; mount --rbind {pod.volumes[it['name']]} {at}")
            script += [f"mount --make-rprivate {at}"] * (it.get("mountPropagation") != "Bidirectional")
            script += [f"mount -o remount,bind,ro {at}"] * it.get("readOnly", False)
        script += ["mount -o remount,bind,ro ."] * context.get("readOnlyRootFilesystem", False)
        words = [re.sub(r"\$\((\w+)\)", lambda it: environment[it[1]], word) for word in self.spec["command"] + self.spec.get("args", [])]
        words = [word.replace("=127.0.0.1:", f"={pod.loopback}:") for word in words]
        script.append(shlex.join(["exec", "chroot", ".", *self.rights(context), *words]))
        pids = [] if pod.spec.get("hostPID") else ["--pid", "--fork"]
        with self.log.open("a") as log:
            command = ["unshare", "--mount", "--ipc", "--propagation", "unchanged", *pids, "sh", "-ec", "\n".join(script)]
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
        self.starts += 1
        self.next_start = time.monotonic() + 3

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def pid(self):
        pid = self.process.pid
        return pid if self.pod.spec.get("hostPID") else int(Path(f"/proc/{pid}/task/{pid}/children").read_text())

    def execute(self, command):
        return subprocess.run(["nsenter", f"--target={self.pid()}", "--mount", "--pid", "--root", *command], env=self.environment(), capture_output=True, text=True)

    def is_ready(self):
        probe = self.spec.get("readinessProbe", {})
        if not self.is_running():
            return False
        if "exec" in probe:
            # Until then, it has the root of this machine.
            return not os.path.samefile(f"/proc/{self.pid()}/root", "/") and self.execute(probe["exec"]["command"]).returncode == 0
        if "httpGet" in probe:
            port = next(it["containerPort"] for it in self.spec["ports"] if it["name"] == probe["httpGet"]["port"])
            host = {None: self.pod.ip, "127.0.0.1": self.pod.loopback}[probe["httpGet"].get("host")]
            urllib.request.urlopen(f"http://{host}:{port}{probe['httpGet']['path']}", timeout=probe["timeoutSeconds"]).close()
        return True

    def signal(self, number):
        try:
            os.killpg(self.process.pid, number) if number == signal.SIGKILL else os.kill(self.pid(), number)
        except (OSError, ValueError, AttributeError):
            pass  # It has ended, or has never begun.


class Pod:
    def __init__(self, kubelet, pod):
        self.kubelet, self.spec, self.number, self.uid = kubelet, pod["spec"], next(NUMBERS), pod["metadata"]["uid"]
        self.name, self.namespace, self.node = pod["metadata"]["name"], pod["metadata"]["namespace"], self.spec["nodeName"]
        self.path, self.root = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}", Path(self.node).absolute()
        self.ip = f"10.77.1.{self.node[4:]}" if self.spec.get("hostNetwork") else f"10.77.{2 + self.number // 250}.{1 + self.number % 250}"
        # All machines share one network namespace, so each has another loopback address.
        self.loopback = f"127.0.1.{self.node[4:]}"
        self.sidecars = {it["name"]: it for it in self.spec["containers"] if "/sig-storage/" in it["image"]}
        self.containers = {it["name"]: Container(self, it) for it in self.spec["containers"] if it["name"] not in self.sidecars}
        self.volumes, self.published, self.status, self.is_deleted, self.waits_for = {}, [], None, False, None

    def get(self, kind, name):
        return api(f"/api/v1/namespaces/{self.namespace}/{kind}/{name}")

    def token(self):
        request = {"spec": {"expirationSeconds": 3600}}
        return needed(api(f"/api/v1/namespaces/{self.namespace}/serviceaccounts/{self.spec['serviceAccountName']}/token", request), "the account")["status"]["token"]

    def files(self, volume):
        if "secret" in volume:
            name = volume["secret"]["secretName"]
            secret = needed(self.get("secrets", name) or volume["secret"].get("optional") and {"data": {}}, name)
            return {name: base64.b64decode(text) for name, text in secret["data"].items()}
        if "configMap" in volume:
            return {name: text.encode() for name, text in needed(self.get("configmaps", volume["configMap"]["name"]), "the map")["data"].items()}
        if "projected" in volume:
            return {"token": self.token().encode(), "ca.crt": CERTIFICATE.read_bytes(), "namespace": self.namespace.encode()}
        assert "emptyDir" in volume, volume
        return {}

    def write_files(self, volume):
        directory, group = Path(f"pods/v{self.number}/{volume['name']}").absolute(), self.spec.get("securityContext", {}).get("fsGroup", 0)
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o777 if "emptyDir" in volume else 0o755)
        for name, content in self.files(volume).items():
            (directory / ".new").write_bytes(content)
            os.chown(directory / ".new", 0, group)
            os.chmod(directory / ".new", volume.get("secret", {}).get("defaultMode", 0o644))
            os.rename(directory / ".new", directory / name)
        return directory

    def publish(self, name, source, handle, options, context):
        driver = needed(self.kubelet.drivers.get((self.node, source["driver"])), "the driver")
        target = f"/var/lib/kubelet/pods/{self.uid}/volumes/kubernetes.io~csi/{name}/mount"
        (self.root / target[1:]).parent.mkdir(parents=True, exist_ok=True)
        how = capability(mount_flags=options, volume_mount_group=str(self.spec.get("securityContext", {}).get("fsGroup", "")))
        driver.publish(handle, target, volume_capability=how, volume_context=context, readonly=source.get("readOnly", False))
        self.published.append((source["driver"], handle, target))
        return self.root / target[1:]

    def prepare(self, volume):
        if host := volume.get("hostPath"):
            directory = self.root / host["path"][1:]
            if host["type"] == "DirectoryOrCreate":
                directory.mkdir(parents=True, exist_ok=True)
            return needed(directory.is_dir() and directory, host["path"])
        if "csi" in volume:
            return self.publish(volume["name"], volume["csi"], f"csi-{self.uid}", [], EPHEMERAL)
        if claim := volume.get("persistentVolumeClaim"):
            spec = api("/api/v1/persistentvolumes/" + self.get("persistentvolumeclaims", claim["claimName"])["spec"]["volumeName"])["spec"]
            if "hostPath" in spec:
                return Path(spec["hostPath"]["path"])
            return self.publish(volume["name"], spec["csi"], spec["csi"]["volumeHandle"], spec.get("mountOptions", []), {})
        return self.write_files(volume)

    def report(self, phase, is_ready):
        status = {"phase": phase, "podIP": self.ip, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        if status != self.status:
            api(f"{self.path}/status", {"metadata": {"uid": self.uid}, "status": status}, "PATCH")
            self.status = status

    def step(self):
        for volume in self.spec.get("volumes", []):
            if volume["name"] not in self.volumes or "secret" in volume or "configMap" in volume:
                self.volumes[volume["name"]] = self.prepare(volume)
        for container in self.containers.values():
            if container.is_running():
                continue
            container.signal(signal.SIGKILL)
            if container.starts and self.spec["restartPolicy"] == "Never":
                return self.report("Failed" if container.process.returncode else "Succeeded", False)
            if time.monotonic() >= container.next_start:
                container.start()
        try:
            self.report("Running", all(container.is_ready() for container in self.containers.values()))
        except OSError:
            self.report("Running", False)
        if (first := self.spec["containers"][0]).get("command") == ["penstock-csi", "node"]:
            socket = self.root / option(first, "endpoint").removeprefix("unix:///")
            if socket.exists() and (self.node, self.spec["containers"][0]["args"][1].split("=")[1]) not in self.kubelet.drivers:
                driver = Plugin(socket)
                assert driver.call("NodeGetInfo").node_id == self.node
                self.kubelet.drivers[self.node, driver.call("GetPluginInfo").name] = driver
        if "provisioner" in self.sidecars:
            self.provision()

    def socket_of(self, sidecar):
        address = Path(option(sidecar, "csi-address"))
        return next(self.volumes[it["name"]] / address.name for it in sidecar["volumeMounts"] if it["mountPath"] == str(address.parent))

    def provision(self):
        """Does what the provisioner and the resizer do, with the account of their pod."""
        if not hasattr(self, "controller"):
            self.controller = Plugin(needed(self.socket_of(self.sidecars["provisioner"]).exists(), "the socket") and self.socket_of(self.sidecars["resizer"]))
            self.account, self.driver = self.token(), self.controller.call("GetPluginInfo").name
            api(f"/apis/coordination.k8s.io/v1/namespaces/{self.namespace}/leases", {"metadata": {"name": self.uid}}, token=self.account)
        csi, token, volumes = self.controller, self.account, "/api/v1/persistentvolumes"
        for claim in api("/api/v1/persistentvolumeclaims", token=token)["items"]:
            about, spec = claim["metadata"], claim["spec"]
            if about.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") != self.driver:
                continue
            name, wanted = f"pvc-{about['uid']}", {"storage": spec["resources"]["requests"]["storage"]}
            volume = api(f"{volumes}/{name}", token=token)
            if not volume:
                kind = api(f"/apis/storage.k8s.io/v1/storageclasses/{spec['storageClassName']}", token=token)
                assert "--extra-create-metadata" in self.sidecars["provisioner"]["args"]
                parameters = kind.get("parameters", {}) | {f"csi.storage.k8s.io/pvc/{key}": about[key] for key in ["name", "namespace"]}
                source = {"driver": self.driver, "volumeHandle": csi.create(name, size(wanted["storage"]), parameters=parameters).volume_id}
                more = {"csi": source, "persistentVolumeReclaimPolicy": kind["reclaimPolicy"], "mountOptions": kind.get("mountOptions", [])}
                api(volumes, volume_for(claim, more), token=token)
            elif volume["spec"]["capacity"] != wanted:
                csi.expand(name, size(wanted["storage"]))
                api(f"{volumes}/{name}", {"spec": {"capacity": wanted}}, "PATCH", token)
                api(f"/api/v1/namespaces/{about['namespace']}/persistentvolumeclaims/{about['name']}/status", {"status": {"capacity": wanted}}, "PATCH", token)
        for volume in api(volumes, token=token)["items"]:
            if volume["spec"].get("csi", {}).get("driver") == self.driver and volume["status"]["phase"] in ["Released", "Failed"]:
                csi.delete(volume["spec"]["csi"]["volumeHandle"])
                api(f"{volumes}/{volume['metadata']['name']}", method="DELETE", token=token)

    def run(self):
        while not self.is_deleted:
            try:
                self.step()
            except (Waiting, Refused, RuntimeError) as error:
                self.waits_for = error
            time.sleep(1)
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        for container in self.containers.values():
            container.signal(signal.SIGTERM)
        for container in self.containers.values():
            while container.is_running():
                assert time.monotonic() < deadline, f"{self.name} does not end"
                time.sleep(0.05)
            container.signal(signal.SIGKILL)
        for driver, handle, target in self.published:
            self.kubelet.drivers[self.node, driver].unpublish(handle, target)
        api(self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}, "DELETE")


def volume_for(claim, more):
    about, spec = claim["metadata"], claim["spec"]
    owner = {key: about[key] for key in ["name", "namespace", "uid"]}
    same = {key: spec[key] for key in ["accessModes", "storageClassName"]}
    return {"metadata": {"name": f"pvc-{about['uid']}"}, "spec": {"capacity": spec["resources"]["requests"], "claimRef": owner, **same, **more}}


class Kubelet:
    """It acts for all nodes. Claims of the classes `local` and `local-nvme` become directories."""

    def __init__(self, image, nodes):
        self.image, self.hosts, self.pods, self.drivers, self.failures = image, Path("hosts").absolute(), {}, {}, []
        Path("pods/logs").mkdir(parents=True)
        self.hosts.touch()
        for name in ["local", "local-nvme"]:
            default = {"storageclass.kubernetes.io/is-default-class": str(name == "local").lower()}
            api("/apis/storage.k8s.io/v1/storageclasses", {"metadata": {"name": name, "annotations": default}, "provisioner": "test/local"})
        for name in [f"node{number + 1}" for number in range(nodes)]:
            share(Path(name, "var/lib/kubelet").absolute())
            Path(name, "var/lib/kubelet/plugins_registry").mkdir()
            status = {"capacity": {"cpu": "64", "memory": "512Gi", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]}
            api("/api/v1/nodes", {"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}}, "status": status})
        self.start_thread(self.run)

    def start_thread(self, work):
        def guarded():
            try:
                work()
            except BaseException:
                self.failures.append(traceback.format_exc())

        threading.Thread(target=guarded, daemon=True).start()

    def run(self):
        while True:
            for claim in api("/api/v1/persistentvolumeclaims")["items"]:
                directory = Path(f"volumes/{claim['metadata']['uid']}").absolute()
                if claim["spec"].get("storageClassName", "").startswith("local") and not directory.exists():
                    # As on a new file system.
                    (directory / "lost+found").mkdir(parents=True)
                    api("/api/v1/persistentvolumes", volume_for(claim, {"hostPath": {"path": str(directory)}}))
            listed = {pod["metadata"]["uid"]: pod for pod in api("/api/v1/pods")["items"] if pod["spec"].get("nodeName")}
            for uid in listed.keys() - self.pods.keys():
                self.pods[uid] = Pod(self, listed[uid])
                self.start_thread(self.pods[uid].run)
            for uid, pod in self.pods.items():
                pod.is_deleted = uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]
            named = [self.pods[uid] for uid in listed if "subdomain" in self.pods[uid].spec]
            hosts = "".join(f"{pod.ip} {pod.name}.{pod.spec['subdomain']}.{pod.namespace}.svc.cluster.local\n" for pod in named)
            if hosts != self.hosts.read_text():
                self.hosts.write_text(hosts)
            time.sleep(0.5)

    def find(self, name):
        """The newest pod with this name."""
        return next((pod for pod in reversed(list(self.pods.values())) if pod.name == name), None)
