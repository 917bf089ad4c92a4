"""The pods of a node under a real kubelet and containerd, in a virtual machine (protocol HS16).

The control plane, the cluster and the driver's controller run outside, and this script stands in for the provisioner.
"""

import ctypes
import json
import os
import shutil
import subprocess
from pathlib import Path

import chart
import control_plane
import systemd_guest
from control_plane import api
from suite import run, until
from world import World

IMAGE = "localhost/penstock:1"
PODS = "/api/v1/namespaces/default/pods"
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "makeIPTablesUtilChains": False,
    "runtimeRequestTimeout": "10m",
}
# Each start of the container has a file of its own, which stays open.
WRITER = "exec >$(mktemp -p /data); n=0; while echo $((n += 1)); do sync /data/*; sleep 1; done"


def start():
    chart.build_image()
    # The image is also that of the sandbox.
    container = chart.buildah("from", "--pull-never", "penstock")
    chart.buildah("config", "--cmd", "sleep infinity", "--env", "PATH=/usr/local/bin:/usr/bin", container)
    chart.buildah("commit", container, f"docker-archive:image.tar:{IMAGE}")
    assert ctypes.CDLL(None).unshare(chart.CLONE_NEWNET) == 0
    control_plane.start()
    world = World("--storage", "1", "--replicas", "1")
    Path("kubeconfig").write_text(run("kubectl", "config", "view", "--flatten"))
    world.guest = guest = systemd_guest.Guest(["image.tar", "kubeconfig", shutil.which("kubelet")], counts_instructions=False)
    # The servers listen on the loopback address, which is 10.0.2.2 for the guest.
    for node in json.loads(run(chart.PROGRAM, "admin", "node", "list", "--json")):
        port = node["addresses"][0].split("127.0.0.1:")[1][:5]
        guest.write(f"/etc/systemd/system/to{port}.socket", f"[Socket]\nListenStream=127.0.0.1:{port}\n[Install]\nWantedBy=sockets.target")
        guest.write(f"/etc/systemd/system/to{port}.service", f"[Service]\nExecStart=/lib/systemd/systemd-socket-proxyd 10.0.2.2:{port}")
    guest.write("/etc/containerd/config.toml", f'version = 2\n[plugins."io.containerd.grpc.v1.cri"]\nsandbox_image = "{IMAGE}"\ncni = {{bin_dir = "/usr/lib/cni"}}')
    network = {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}
    guest.write("/etc/cni/net.d/pods.conf", json.dumps(network))
    guest.write("/opt/config", json.dumps(KUBELET))
    service = "ExecStart=/opt/kubelet --config /opt/config --kubeconfig /opt/kubeconfig\nRestart=always"
    guest.write("/etc/systemd/system/kubelet.service", f"[Unit]\nAfter=containerd.service\n[Service]\n{service}\n[Install]\nWantedBy=multi-user.target")
    guest.run("cd /etc/systemd/system; systemctl enable --now to*.socket containerd; ctr -n k8s.io images import /opt/image.tar; systemctl enable --now kubelet")
    return world


def wait(world, what, look):
    try:
        until(what, look, 600, 2)
    except AssertionError:
        print(run("kubectl", "get", "pods,events"), world.guest.attempt("journalctl -u kubelet -n 30; tail /var/log/pods/*/*/*")[1])
        raise


def until_written(world, starts):
    """Waits for more lines, and checks that no start of the container has lost one."""
    read = lambda: [it.read_text().split() for it in world.top.glob("claims/data/part/*")]
    before = sum(map(len, read()))
    wait(world, "the writer", lambda: sum(map(len, read())) > before + 3)
    files = read()
    assert len(files) == starts and all(lines == [str(it + 1) for it in range(len(lines))] for lines in files), files


def test_a_pod_writes_with_fs_group_and_sub_path(world):
    run("kubectl", "create", "secret", "generic", "key", f"--from-file=cluster.toml={world.key}")
    run("helm", "install", "penstock", chart.CHART, "--set", f"image={IMAGE},servers=false,keySecret=key,controller.nodeSelector.runs=outside,mount.requests.memory=1Gi")
    common, size = {"accessModes": ["ReadWriteOncePod"], "storageClassName": ""}, {"storage": "1Gi"}
    source = {"driver": "csi.penstock.io", "volumeHandle": world.csi.create("data").volume_id}
    api("/api/v1/persistentvolumes", {"metadata": {"name": "data"}, "spec": {"capacity": size, "csi": source, **common}})
    api("/api/v1/namespaces/default/persistentvolumeclaims", {"metadata": {"name": "data"}, "spec": {"resources": {"requests": size}, **common}})
    container = {"name": "job", "image": IMAGE, "command": ["bash", "-ec", WRITER], "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "part"}]}
    spec = {"securityContext": {"runAsUser": 1000, "fsGroup": 2000}, "terminationGracePeriodSeconds": 1, "containers": [container]}
    api(PODS, {"metadata": {"name": "job"}, "spec": spec | {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}})
    until_written(world, 1)
    assert [os.stat(it).st_gid for it in world.top.glob("claims/data/part/*")] == [2000]


def test_both_pods_are_replaced_and_the_kubelet_restarts(world):
    for name in "penstock-mount", "penstock-node":
        old = [it["metadata"]["name"] for it in api(PODS)["items"] if it["metadata"]["name"].startswith(name)]
        run("kubectl", "rollout", "restart", "daemonset", name)
        wait(world, "the end of the old pod", lambda: not api(f"{PODS}/{old[0]}"))
        subprocess.run(["kubectl", "rollout", "status", "--timeout=10m", "daemonset", name], check=True, capture_output=True)
        until_written(world, 1)
    world.guest.run("systemctl restart kubelet")
    world.guest.until("test $(cat /var/log/pods/*/driver/* | grep -c 'registered with') -ge 2")
    until_written(world, 1)


def test_the_pod_runs_again_after_a_reboot_and_leaves_no_mounts(world):
    world.guest.reboot()
    until_written(world, 2)
    run("kubectl", "delete", "pod", "job", "--timeout=10m")
    world.guest.until("test $(grep -c fuse.penstock /proc/mounts) = 1")
    run("helm", "uninstall", "penstock")
    world.guest.until("! grep fuse.penstock /proc/mounts")
