"""The image, and the chart on a real API server, with the commands of the book (protocol KU19, KU21, KU23, KU25)."""

import ctypes
import errno
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import time
import types
from pathlib import Path

import control_plane
from control_plane import api
from kubelet import Kubelet
from suite import PROGRAM, TOP, run, until
from world import TOOLS, compile_c

BOOK = "".join((TOP / f"docs/operate/{page}.md").read_text() for page in ["kubernetes", "kubernetes-operations"])
CHART = TOP / "deploy/helm/penstock"
CLONE_NEWNET = 0x40000000


def buildah(*arguments):
    return run("buildah", "--storage-driver=vfs", f"--root={os.getcwd()}/images", f"--runroot={os.getcwd()}/images-run", *arguments).strip()


def build_image():
    """Returns its files. No registry is asked: the base is a minimal Debian from the mirrors of this machine."""
    base = TOOLS / "debian"
    if not (base / "complete").exists():
        shutil.rmtree(base, ignore_errors=True)
        run("debootstrap", "--variant=minbase", "bookworm", base)
        (base / "complete").touch()
    container = buildah("from", "scratch")
    buildah("copy", container, base, "/")
    buildah("commit", container, "base")
    os.mkdir("built")
    for name in ["penstock", "penstock-mover", "penstock-csi", "penstock-meta-fdb"]:
        shutil.copy(Path(PROGRAM).with_name(name), "built")
    shutil.copy(Path(PROGRAM).parent / "examples/libfdb_c.so", "built/libfdb_c.so")
    arguments = ["--build-arg=BASE=localhost/base", "--build-arg=FOUNDATIONDB=libfdb_c.so", "--isolation=chroot", "--pull-never"]
    buildah("build", *arguments, "--file", TOP / "deploy/Containerfile", "--tag", "penstock", "built")
    return Path(buildah("mount", buildah("from", "--pull-never", "penstock")))


def start():
    image = build_image()
    # What a job would have in its own image.
    shutil.copytree(TOOLS / "lib", image / "usr/lib", dirs_exist_ok=True)
    compile_c("tests/suites/capi/example.c", image / "usr/local/bin/read-through-rings")
    compile_c("tests/suites/kubernetes/program.c", image / "usr/local/bin/program")
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    control_plane.start()
    return types.SimpleNamespace(image=image, kubelet=Kubelet(image, nodes=4))


def wait(world, what, look, limit=240):
    def is_there():
        assert not world.kubelet.failures, world.kubelet.failures[0]
        return look() or time.sleep(0.5)

    try:
        return until(what, is_there, limit)
    except AssertionError:
        for pod in list(world.kubelet.pods.values()):
            if not pod.is_deleted and "True" not in str(pod.status):
                print(f"{pod.name}: {pod.status}; {pod.waits_for!r}")
                for log in [it.log for it in pod.containers.values() if it.log.exists()]:
                    print(*log.read_text().splitlines()[-4:], sep="\n")
        raise


def shell(world, line):
    """Runs a command. The script answers `kubectl exec` itself."""
    words = shlex.split(line)
    if "exec" not in words[:4]:
        return run("sh", "-c", f"cd {TOP} && {line}")
    pod = world.kubelet.find(words[words.index("exec") + 1])
    done = next(iter(pod.containers.values())).execute(words[words.index("--") + 1 :])
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def documented(world, words, **values):
    """Runs the command of the book that has these words."""
    line = next(line[2:] for line in BOOK.replace("\\\n", "").splitlines() if line.startswith("$ ") and words in line)
    for name, value in ({"IMAGE": "penstock:1"} | values).items():
        line = re.sub(rf"\b{name}\b", str(value), line)
    return shell(world, line)


def admin(world, command, pod="penstock-mgmtd-1"):
    return json.loads(shell(world, f"kubectl exec {pod} -- penstock {command} --json"))


def apply(words, **changes):
    """Applies the manifest of the book that has these words, in the namespace `jobs`."""
    text = next(text for text in re.findall("```yaml\n(.*?)```", BOOK, re.DOTALL) if words in text)
    for old, new in changes.items():
        text = re.sub(rf"(?m)^( *(?:- )?{old}:) .*$", lambda it: f"{it[1]} {new}", text, count=1)
    subprocess.run(["kubectl", "-n", "jobs", "apply", "--warnings-as-errors", "-f", "-"], input=text, text=True, check=True, stdout=subprocess.DEVNULL)


def until_ready(world, namespace="penstock"):
    def is_ready(it):
        status = it["status"]
        wanted = status.get("desiredNumberScheduled", it["spec"].get("replicas"))
        counts = [status.get("numberReady", status.get("readyReplicas")), status.get("updatedNumberScheduled", status.get("updatedReplicas"))]
        return status.get("observedGeneration") == it["metadata"]["generation"] and counts == [wanted] * 2 and wanted

    def are_ready():
        kinds = [api(f"/apis/apps/v1/namespaces/{namespace}/{kind}")["items"] for kind in ["statefulsets", "daemonsets", "deployments"]]
        wanted = sum(it["status"].get("desiredNumberScheduled", it["spec"].get("replicas")) for kind in kinds for it in kind)
        return all(is_ready(it) for kind in kinds for it in kind) and len(api(f"/api/v1/namespaces/{namespace}/pods")["items"]) == wanted

    wait(world, f"all pods of {namespace}", are_ready, 400)


def until_healthy(world):
    def is_healthy():
        done = world.kubelet.find("penstock-mgmtd-1").containers["mgmtd"].execute(["penstock", "status"])
        world.status = done.stdout + done.stderr
        return done.returncode == 0

    try:
        wait(world, "a healthy cluster", is_healthy)
    except AssertionError:
        print(world.status)
        raise


def start_job(world, name, script, claim="data"):
    apply("kind: Pod", name=name, command=json.dumps(["sh", "-ec", script]), persistentVolumeClaim=f"{{claimName: {claim}}}")


def until_ended(world, name):
    pod = wait(world, f"the pod {name}", lambda: world.kubelet.find(name))
    wait(world, f"the end of {name}", lambda: pod.status and pod.status["phase"] != "Running")
    output = next(iter(pod.containers.values())).log.read_text()
    assert pod.status["phase"] == "Succeeded", output[-500:]
    shell(world, f"kubectl -n {pod.namespace} delete pod {name}")
    return output


def job(world, name, script, claim="data"):
    start_job(world, name, script, claim)
    return until_ended(world, name)


def secrets():
    return {it["metadata"]["name"]: it for it in api("/api/v1/namespaces/penstock/secrets")["items"] if it["type"] == "Opaque"}


def uninstall(world):
    documented(world, "helm uninstall")
    wait(world, "the end of all pods", lambda: not api("/api/v1/namespaces/penstock/pods")["items"])


def empty_volume(name):
    directory = Path("volumes", api(f"/api/v1/namespaces/penstock/persistentvolumeclaims/state-{name}")["metadata"]["uid"])
    shutil.rmtree(directory / "mgmtd")


def test_the_programs_of_the_image_run(world):
    for command in ["penstock --version", "penstock-csi --version", "penstock mover --print-config", "penstock-meta-fdb --print-config"]:
        assert run("unshare", "--mount", f"--root={world.image}", "--mount-proc", "sh", "-c", f"PATH=/usr/local/bin {command}")
    assert list(world.image.glob("usr/lib/*/libibverbs/libmlx5*"))


def test_helm_refuses_wrong_values_and_renders_no_secret(world):
    for words, values in [
        ("build one", "image="),
        ("needs a node", "storage.nodes=2"),
        ("color", "color=red"),
        ("nodez", "storage.nodez=4"),
        ("replicas", "mgmtd.replicas=2"),
        ("keySecret", "servers=false"),
        ("cannot store", "storage.class=penstock"),
    ]:
        done = subprocess.run(["helm", "template", "penstock", CHART, "--set", f"image=x,{values}"], capture_output=True, text=True)
        assert done.returncode and words in done.stderr, done.stderr
    values = "image=x,rdma=true,trustedNetwork=true,backup.claim=b,mount.options=threads=2,storageClass.parameters.bytesPerFile=16777216"
    first, second = [run("helm", "template", "all", CHART, "--set", values) for _ in range(2)]
    assert first == second and "kind: Secret" not in first and "helm.sh/hook" not in first and 'bytesPerFile: "16777216"' in first
    subprocess.run(["kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "-f", "-"], input=first, text=True, check=True, stdout=subprocess.DEVNULL)
    assert "--bootstrap --no-start --trusted-network" in first
    assert first.count("kind: NetworkPolicy") == first.count('from: [{"podSelector":{}}]') == 2
    assert "--admin-listen=$(IP):7412" in run("helm", "template", "all", CHART, "--set", "image=x,storage.openAdminPort=true")
    with_snapshots = run("helm", "template", "all", CHART, "--set", "image=x,snapshots=true")
    for part in ["name: snapshotter", "volumesnapshotcontents", "kind: VolumeSnapshotClass"]:
        assert part in with_snapshots and part not in first, part


def test_install(world):
    documented(world, "create namespace penstock")
    documented(world, "label namespace penstock")
    documented(world, "helm install penstock deploy/helm/penstock -n penstock --set image")
    until_ready(world)
    until_healthy(world)
    assert "healthy" in documented(world, "penstock status")
    assert len(admin(world, "admin manager list")) == 3 and len(admin(world, "admin disk list", "penstock-mgmtd-2")) == 6
    assert sorted(secrets()) == ["penstock-key", "penstock-meta-invitation", "penstock-mgmtd-invitation", "penstock-storage-invitation"]
    restarted = [it.log.name for pod in world.kubelet.pods.values() for it in pod.containers.values() if it.starts > 1]
    assert not restarted, restarted


def test_the_network_does_not_reach_the_admin_port_of_a_storage_node(world):
    pod = world.kubelet.find("penstock-storage-0")
    for address, expected in (pod.loopback, 0), (pod.ip, errno.ECONNREFUSED):
        with socket.socket() as connection:
            assert connection.connect_ex((address, 7412)) == expected


def test_an_invitation_that_is_gone_is_replaced(world):
    def invitation():
        return secrets()["penstock-storage-invitation"]["data"]["invitation"]

    old, names = invitation(), [it["name"] for it in admin(world, "admin access list")]
    admin(world, "admin access remove " + next(it for it in names if it.startswith("kubernetes-storage-invitation")))
    wait(world, "a new invitation", lambda: invitation() != old)


def test_a_restricted_pod_reads_through_rings(world):
    shell(world, "kubectl create namespace jobs && kubectl label namespace jobs pod-security.kubernetes.io/enforce=restricted")
    wait(world, "the account", lambda: api("/api/v1/namespaces/jobs/serviceaccounts/default"))
    apply("kind: PersistentVolumeClaim")
    apply("kind: Pod")
    assert until_ended(world, "train") == "the first sample\n"
    assert "jobs/data" in documented(world, "fileset list --quotas")
    documented(world, "patch pvc")
    wait(world, "the larger quota", lambda: admin(world, "fileset list --quotas")[0]["limits"]["bytes"] == 2 << 40)
    assert job(world, "look", "df --output=size -BG /data | tail -1; stat -c %g /data").split() == ["2048G", "2000"]
    volume = api("/api/v1/namespaces/jobs/persistentvolumeclaims/data")["spec"]["volumeName"]
    assert f"only /kubernetes/claims/{volume}" in documented(world, "--tree /kubernetes/claims/", VOLUME=volume)


def test_a_program_runs_while_the_cluster_grows_and_is_upgraded(world):
    script = "cd /data; mkdir -p scratch/inner; touch scratch/inner/marker; exec program /data/stop /data"
    start_job(world, "steady", script)
    log = wait(world, "the pod", lambda: world.kubelet.find("steady")).containers["train"].log
    wait(world, "the program", lambda: log.exists() and log.read_text())
    servers = {pod.uid for pod in world.kubelet.pods.values() if pod.namespace == "penstock"}
    documented(world, "storage.nodes=4")
    until_ready(world)
    assert len(admin(world, "admin disk list")) == 8 and not any(world.kubelet.pods[uid].is_deleted for uid in servers)
    documented(world, "--reuse-values --set image", IMAGE="penstock:2")
    until_ready(world)
    assert all(world.kubelet.pods[uid].is_deleted for uid in servers)
    until_healthy(world)
    documented(world, "upgrade finish")
    job(world, "stop", "touch /data/stop")
    times = [float(line) for line in until_ended(world, "steady").split()]
    return f"{len(times)} rounds; longest pause {max(later - earlier for earlier, later in zip(times, times[1:])):.1f} s"


def test_backups_are_made(world):
    claim = {"metadata": {"name": "backups"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}
    directory = Path("volumes", api("/api/v1/namespaces/penstock/persistentvolumeclaims", claim)["metadata"]["uid"])
    documented(world, "backup.claim")
    shell(world, "kubectl -n penstock create job now --from=cronjob/penstock-backup")
    pod = wait(world, "its pod", lambda: next((pod for pod in list(world.kubelet.pods.values()) if pod.name.startswith("now-")), None))
    wait(world, "the backup", lambda: pod.status and pod.status["phase"] == "Succeeded")
    run(PROGRAM, "admin", "backup", "verify", *directory.glob("backup-*"))
    shell(world, "kubectl -n penstock delete job now")


def test_a_second_installation_has_only_the_driver(world):
    shell(world, "kubectl exec penstock-mgmtd-1 -- penstock admin tree create /team")
    shell(world, "kubectl exec penstock-mgmtd-1 -- penstock admin access create team /tmp/team.toml --tree /team --keep-root")
    Path("team.toml").write_text(shell(world, "kubectl exec penstock-mgmtd-1 -- cat /tmp/team.toml"))
    shell(world, "kubectl create namespace team")
    documented(world, "create secret", FILE=os.path.abspath("team.toml"))
    documented(world, "servers=false")
    until_ready(world, "team")
    apply("kind: PersistentVolumeClaim", name="of-team", storageClassName="team")
    assert job(world, "team", "ls /data; echo written >/data/file; cat /data/file", "of-team") == "written\n"
    shell(world, "kubectl -n jobs delete pvc of-team")
    wait(world, "the removal", lambda: [it["limits"]["path"] for it in admin(world, "fileset list --quotas")] == ["jobs/data"])
    shell(world, "helm uninstall team -n team")
    wait(world, "the end of its pods", lambda: not api("/api/v1/namespaces/team/pods")["items"])


def test_uninstall_install_again_and_read(world):
    before = {name: it["data"] for name, it in secrets().items()}
    uninstall(world)
    documented(world, "helm install penstock deploy/helm/penstock -n penstock --set image")
    documented(world, "storage.nodes=4")
    until_ready(world)
    until_healthy(world)
    assert job(world, "again", "read-through-rings /data/sample") == "the first sample\n"
    assert before == {name: it["data"] for name, it in secrets().items()}


def test_an_empty_volume_of_the_first_manager_makes_no_second_cluster(world):
    cluster = secrets()["penstock-key"]["metadata"]["annotations"]
    old = world.kubelet.find("penstock-mgmtd-0")
    # Without its files, it must not start again in the old pod.
    old.containers["mgmtd"].next_start = old.containers["setup"].next_start = float("inf")
    for container in old.containers.values():
        container.signal(9)
    wait(world, "its end", lambda: not any(container.is_running() for container in old.containers.values()))
    empty_volume("penstock-mgmtd-0")
    shell(world, "kubectl -n penstock delete pod penstock-mgmtd-0")
    log = wait(world, "the new pod", lambda: (pod := world.kubelet.find("penstock-mgmtd-0")) is not old and pod).containers["mgmtd"].log
    wait(world, "its entry", lambda: log.exists() and "joined as" in log.read_text())
    assert "creating a new cluster" not in log.read_text()
    documented(world, "manager list")
    documented(world, "manager remove", ID=1)
    until_ready(world)
    until_healthy(world)
    assert len(admin(world, "admin manager list")) == 3
    setup = world.kubelet.find("penstock-mgmtd-0").containers["setup"].log
    wait(world, "the setup", lambda: "nothing is missing" in setup.read_text())
    assert secrets()["penstock-key"]["metadata"]["annotations"] == cluster and len(admin(world, "fileset list --quotas", "penstock-mgmtd-0")) == 1
    assert job(world, "still", "cat /data/sample") == "the first sample\n"


def test_the_secrets_of_another_cluster_are_not_changed(world):
    uninstall(world)
    empty_volume("penstock-mgmtd-0")
    shell(world, "kubectl -n penstock delete secret penstock-mgmtd-invitation")
    before, old = secrets(), world.kubelet.find("penstock-mgmtd-0")
    documented(world, "helm install penstock deploy/helm/penstock -n penstock --set image")
    log = wait(world, "the new pod", lambda: (pod := world.kubelet.find("penstock-mgmtd-0")) is not old and pod).containers["setup"].log
    wait(world, "the refusal", lambda: log.exists() and "belongs to another cluster" in log.read_text())
    assert secrets() == before
