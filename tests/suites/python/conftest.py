"""What the tests share: a client, the mount of the same cluster, and a directory for each test."""

import collections
import contextlib
import http.client
import os
import pathlib
import re
import uuid

import penstock
import pytest
import suite
from penstock._cluster import tomllib


@pytest.fixture(scope="session")
def cluster():
    """The cluster file."""
    return os.environ["PENSTOCK_CLUSTER"]


@pytest.fixture(scope="session")
def client(cluster):
    with penstock.Client(cluster) as client:
        yield client


@pytest.fixture
def local_namespace(tmp_path, monkeypatch):
    """Selects a cluster of its own, whose names need no storage node. Returns its cluster file."""
    monkeypatch.setenv("PENSTOCK_DATA", str(tmp_path / "data"))
    file = suite.start_cluster(tmp_path / "data", "--kv", "embedded")
    monkeypatch.setenv("PENSTOCK_CLUSTER", file)
    yield file
    suite.penstock("dev", "down")


@pytest.fixture
def metrics():
    """A function that returns the metrics of the metadata server, by their names with labels."""
    config = tomllib.loads(pathlib.Path(os.environ["PENSTOCK_DATA"], "meta-1/config.toml").read_text())

    def fetch():
        with contextlib.closing(http.client.HTTPConnection(config["admin_listen"])) as server:
            server.request("GET", "/metrics")
            counts = re.findall(r"^(\S+) (\d+)$", server.getresponse().read().decode(), re.MULTILINE)
        return collections.Counter({name: int(count) for name, count in counts})

    return fetch


@pytest.fixture
def requests(metrics):
    """A function that returns how many requests of each method the metadata server has answered so far."""
    start = 'net_request_seconds_count{method="meta.'
    return lambda: collections.Counter(
        {name[len(start) : -2]: count for name, count in metrics().items() if name.startswith(start)}
    )


@pytest.fixture
def directory(client):
    """The path of a new directory in the cluster."""
    path = f"/{uuid.uuid4().hex}"
    client.mkdir(path)
    return path


@pytest.fixture(scope="session")
def mount():
    return pathlib.Path(os.environ["PENSTOCK_DATA"], "mnt")


@pytest.fixture(params=["key", "mount"])
def route(request, cluster, mount):
    """Both values of the argument `cluster`: the cluster file, and the mount point."""
    return cluster if request.param == "key" else str(mount)


@pytest.fixture
def routed(route):
    """A client with a key, and one that uses the mount."""
    with penstock.Client(route) as client:
        yield client


@pytest.fixture
def mounted(mount, directory):
    """The same directory in the mount."""
    return mount / directory[1:]


@pytest.fixture(params=["wheel", "mount"])
def checkpoint(request, directory, mounted):
    """The path of `latest` in the same directory, in both forms that `penstock.torch` accepts."""
    return f"penstock://{directory}/latest" if request.param == "wheel" else str(mounted / "latest")
