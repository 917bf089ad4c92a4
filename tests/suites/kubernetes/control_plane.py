"""The real control plane of Kubernetes on this machine: etcd, the API server, the controllers and the scheduler."""

import json
import os
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

from suite import run, until

HOST, PORT, ADMIN = "10.77.0.1", 6443, "token-of-the-admin"
CERTIFICATE = Path("control/apiserver.crt").absolute()


def api(path, body=None, method=None, token=ADMIN):
    """None if there is no such object. A PATCH merges."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers, data = {"Authorization": f"Bearer {token}", "Content-Type": kind}, body and json.dumps(body).encode()
    request = urllib.request.Request(f"https://{HOST}:{PORT}{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60, context=ssl.create_default_context(cafile=CERTIFICATE)) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise RuntimeError(f"{path}: {error.read().decode()}") from None


def start_program(*command):
    with open(f"control/{command[0]}.log", "w") as log:
        subprocess.Popen(command, stdout=log, stderr=log)


def start(*options):
    """Needs a network namespace of its own. The API server gets the options."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            del os.environ[name]
    run("ip", "link", "set", "lo", "up")
    # All addresses of this network are local then.
    run("ip", "address", "add", f"{HOST}/16", "dev", "lo")
    os.mkdir("control")
    run("openssl", "genrsa", "-out", "control/accounts.key", "2048")
    Path("control/tokens").write_text(f"{ADMIN},admin,1,system:masters\n")
    start_program("etcd", "--data-dir=control/etcd", "--unsafe-no-fsync")
    keys = [f"--service-account-{kind}-file=control/accounts.key" for kind in ["key", "signing-key"]]
    start_program(
        *["kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=control", f"--advertise-address={HOST}", *keys],
        *["--service-account-issuer=https://kubernetes", "--token-auth-file=control/tokens", "--authorization-mode=RBAC", "--allow-privileged"],
        *["--service-cluster-ip-range=10.96.0.0/24", "--disable-admission-plugins=TaintNodesByCondition", *options],
    )
    config = os.environ["KUBECONFIG"] = os.path.abspath("control/config")
    os.environ["HOME"] = os.path.abspath("control")
    until("the certificate", CERTIFICATE.exists)
    run("kubectl", "config", "set-cluster", "test", f"--server=https://{HOST}:{PORT}", f"--certificate-authority={CERTIFICATE}")
    run("kubectl", "config", "set-credentials", "test", f"--token={ADMIN}")
    run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=test")
    run("kubectl", "config", "use-context", "test")
    until("the API server", lambda: subprocess.run(["kubectl", "get", "--raw", "/readyz"], capture_output=True).returncode == 0)
    common = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
    # The nodes send no heartbeats.
    start_program("kube-controller-manager", *common, "--controllers=*,-node-lifecycle-controller", f"--root-ca-file={CERTIFICATE}")
    start_program("kube-scheduler", *common)
