"""What the tests share: a client, the mount of the same cluster, and a directory for each test."""

import os
import pathlib
import uuid

import penstock
import pytest


@pytest.fixture(scope="session")
def cluster():
    """The cluster file."""
    return os.environ["PENSTOCK_CLUSTER"]


@pytest.fixture(scope="session")
def client(cluster):
    with penstock.Client(cluster) as client:
        yield client


@pytest.fixture
def directory(client):
    """The path of a new directory in the cluster."""
    path = f"/{uuid.uuid4().hex}"
    client.mkdir(path)
    return path


@pytest.fixture(scope="session")
def mount():
    return pathlib.Path(os.environ["PENSTOCK_DATA"], "mnt")


@pytest.fixture
def mounted(mount, directory):
    """The same directory in the mount."""
    return mount / directory[1:]


@pytest.fixture(params=["wheel", "mount"])
def checkpoint(request, directory, mounted):
    """The path of `latest` in the same directory, in both forms that `penstock.torch` accepts."""
    return f"penstock://{directory}/latest" if request.param == "wheel" else str(mounted / "latest")
