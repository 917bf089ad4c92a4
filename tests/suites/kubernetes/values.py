"""The values of the chart for priorities and networks, on a real API server without a kubelet (protocol KU28, KU29)."""

import ctypes
import json
import os
import re
import shlex
import socket
import subprocess
from pathlib import Path

import control_plane
from control_plane import HOST, api
from suite import PROGRAM, TOP, Cluster, run, until

CHART = TOP / "deploy/helm/penstock"
PAGE = (TOP / "docs/operate/kubernetes.md").read_text()
CLONE_NEWNET = 0x40000000
SYSTEM_CLASSES = ["system-cluster-critical", "system-node-critical"]
# As on GKE, a pod can have these classes only in a namespace with a quota for them.
LIMITED = {"resource": "pods", "matchScopes": [{"scopeName": "PriorityClass", "operator": "In", "values": SYSTEM_CLASSES}]}
DEFAULT_CLASSES = {role: "system-cluster-critical" for role in ["mgmtd", "meta", "storage", "controller"]}
DEFAULT_CLASSES |= {role: "system-node-critical" for role in ["mount", "node"]}


def start():
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    quotas = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "ResourceQuotaConfiguration", "limitedResources": [LIMITED]}
    admission = {"apiVersion": quotas["apiVersion"], "kind": "AdmissionConfiguration", "plugins": [{"name": "ResourceQuota", "configuration": quotas}]}
    Path("admission.json").write_text(json.dumps(admission))
    control_plane.start("--admission-control-config-file=admission.json")
    api("/api/v1/nodes", {"metadata": {"name": "node1", "labels": {"kubernetes.io/os": "linux"}}})


def render(*options):
    """The objects of the chart as the API server would store them."""
    text = run("helm", "template", "penstock", CHART, "--set", "image=x", *options)
    command = ["kubectl", "create", "--dry-run=server", "--warnings-as-errors", "--output=jsonpath={@}{'\\n'}", "-f", "-"]
    return [json.loads(line) for line in subprocess.run(command, input=text, text=True, check=True, stdout=subprocess.PIPE).stdout.splitlines()]


def role_of(it):
    return it["metadata"]["labels"]["app.kubernetes.io/component"]


def pods_of(objects):
    return {role_of(it): it["spec"]["template"]["spec"] for it in objects if "template" in it.get("spec", {})}


def classes_of(objects):
    return {role: pod.get("priorityClassName") for role, pod in pods_of(objects).items()}


def quotas_of(objects):
    return [it["spec"]["scopeSelector"]["matchExpressions"][0]["values"] for it in objects if it["kind"] == "ResourceQuota"]


def install(name, values):
    """Returns the notes of the chart."""
    return run("helm", "install", name, CHART, "--namespace", name, "--create-namespace", "--set", f"image=x,driverName={name}.io,{values}")


def roles_with_pods(namespace):
    return {role_of(pod) for pod in api(f"/api/v1/namespaces/{namespace}/pods")["items"]}


def documented_options():
    """The options of the book's command for RDMA."""
    (line,) = [line for line in PAGE.replace("\\\n", "").splitlines() if line.startswith("$ helm") and "storage.networks" in line]
    words = shlex.split(line)
    return words[words.index("--set") :]


def test_all_pods_are_created_where_the_system_classes_need_a_quota(_):
    install("usual", "")
    until("a pod of each role", lambda: roles_with_pods("usual") == set(DEFAULT_CLASSES), pause=0.2)


def test_without_the_quota_only_other_classes_are_admitted(_):
    install("refused", "priority.quota=false")
    until("the refusal", lambda: "insufficient quota to match these scopes" in str(api("/api/v1/namespaces/refused/events")), pause=0.2)
    assert not roles_with_pods("refused")
    api("/apis/scheduling.k8s.io/v1/priorityclasses", {"metadata": {"name": "high"}, "value": 1000})
    install("other", "priority.quota=false,priority.nodeClass=high,priority.clusterClass=")
    until("a pod of each role", lambda: roles_with_pods("other") == set(DEFAULT_CLASSES), pause=0.2)


def test_the_quota_names_the_classes_of_the_pods(_):
    objects = render("--set", "priority.nodeClass=high,priority.clusterClass=")
    assert classes_of(objects) == dict.fromkeys(DEFAULT_CLASSES) | {"mount": "high", "node": "high"} and quotas_of(objects) == [["high"]]
    assert quotas_of(render("--set", "priority.nodeClass=,priority.clusterClass=")) == []
    assert quotas_of(render("--set", "servers=false,keySecret=key")) == [SYSTEM_CLASSES]


def test_the_values_of_an_earlier_release_give_the_defaults(_):
    # `helm upgrade --reuse-values` does not add the defaults of new values.
    absent = ["priority", "storage.networks", *(f"{role}.env" for role in ["mgmtd", "meta", "storage", "mount"])]
    objects = render("--set", ",".join(f"{name}=null" for name in absent))
    assert classes_of(objects) == DEFAULT_CLASSES and quotas_of(objects) == [SYSTEM_CLASSES]
    assert pods_of(objects) == pods_of(render())


def test_each_role_gets_its_own_variables(_):
    roles = ["mgmtd", "meta", "storage", "mount"]
    pods = pods_of(render("--set", ",".join(f"{role}.env.PENSTOCK_RDMA={role}_0\\,mlx5_1:1" for role in roles)))
    for role in roles:
        assert [it for it in pods[role]["containers"][0]["env"] if "value" in it] == [{"name": "PENSTOCK_RDMA", "value": f"{role}_0,mlx5_1:1"}]


def test_helm_refuses_wrong_networks_and_variables(_):
    nine = ",".join(f"10.{number}.0.0/16" for number in range(9))
    for words, values in [
        ("networks", "storage.networks={10.1.0.7}"),
        ("networks", "storage.networks={10.1.0.0/33}"),
        ("networks", "storage.networks={10.256.0.0/16}"),
        ("networks", "storage.networks={10.1.0.0/16,10.1.0.0/16}"),
        ("networks", f"storage.networks={{{nine}}}"),
        ("storage.networks", "storage.env.IP=10.1.0.7"),
        # YAML reads an `off` without quotes as this.
        ("PENSTOCK_RDMA", "mount.env.PENSTOCK_RDMA=false"),
    ]:
        done = subprocess.run(["helm", "template", "penstock", CHART, "--set", f"image=x,{values}"], capture_output=True, text=True)
        assert done.returncode and words in done.stderr, (values, done.stderr)


def test_the_notes_warn_of_rdma_without_its_network(_):
    def notes(*options):
        return run("helm", "install", "notes", CHART, "--dry-run=client", "--set", "image=x", *options).split("NOTES:")[1]

    assert "storage.networks" in notes("--set", "rdma=true") and "storage.networks" not in notes() + notes(*documented_options())


def test_a_storage_node_serves_in_the_chosen_networks_and_returns_from_them(_):
    for address in "10.1.0.7/16", "10.2.0.7/16":
        run("ip", "address", "add", address, "dev", "lo")
    with Cluster("--storage", "1") as cluster:
        invitation = re.search(r"\w+@[^\s']+", run(PROGRAM, "admin", "access", "invite", "storage", "--cluster", cluster.file))
        fields = {"POD": "penstock-storage-0", "IP": HOST, "PENSTOCK_JOIN": invitation[0]}
        os.makedirs("pod/disks/0")

        def is_registered_at(expected):
            nodes = [it for it in cluster.admin("node", "list") if fields["POD"] in it.values()]
            return sorted(re.findall(r"([\d.]+):7502", str(nodes))) == expected

        # The node keeps its directory, in which it has stored the options of its last start.
        cards = ["10.1.0.7", "10.2.0.7"]
        for options, expected in (documented_options(), cards), ([], [HOST]), (documented_options(), cards):
            container = pods_of(render(*options, "--set", "storage.port=7502,storage.disks=1"))["storage"]["containers"][0]
            words = [re.sub(r"\$\((\w+)\)", lambda it: fields[it[1]], word).replace("=/", "=pod/") for word in container["args"]]
            with open("storage.log", "a") as log:
                node = subprocess.Popen([PROGRAM, *container["command"][1:], *words], env=os.environ | fields, stdout=log, stderr=log)
            until(f"a node at {expected}", lambda: node.poll() is not None or is_registered_at(expected), pause=0.2)
            assert node.poll() is None
            for address in expected:
                socket.create_connection((address, 7502)).close()
            node.terminate()
            node.wait()
