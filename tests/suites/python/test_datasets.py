"""Loading, refreshing and waiting for uploads, with the key of a client (protocol DS25)."""

import os
import subprocess

import penstock
import pytest


@pytest.fixture
def lake(tmp_path):
    """A client of a cluster of its own, the directory that is its bucket, and its mount."""
    data, key = tmp_path / "data", tmp_path / "user.toml"

    def command(*words):
        selected = {"PENSTOCK_DATA": str(data), "PENSTOCK_CLUSTER": str(data / "cluster.toml")}
        subprocess.run([os.environ["PENSTOCK_BIN"], *words], env=os.environ | selected, check=True, timeout=60)

    command("dev", "up", "--storage", "1", "--bucket")
    try:
        command("admin", "dataset", "add", "s3://local/run", "/run", "--upload", "--mode", "0666")
        command("admin", "access", "create", "user", key)
        with penstock.Client(key) as client:
            yield client, data / "bucket", data / "mnt"
    finally:
        command("dev", "down")


def test_a_job_loads_its_samples_and_continues_from_the_bucket(lake):
    client, bucket, mount = lake
    loaded = client.load("/bucket/samples")
    assert loaded.files > 0 and loaded.loaded_bytes == loaded.bytes
    with pytest.raises(PermissionError, match="only an admin"):
        client.refresh("/bucket")

    (bucket / "run").mkdir()
    (bucket / "run/latest").write_text("1")
    assert client.refresh("/run") == (1, 0, 0, 0)
    with client.open("/run/latest", "a") as file:
        file.write("2")
    (mount / "run/link").symlink_to("latest")
    with pytest.warns(UserWarning, match="link"):
        assert client.wait_for_upload("/run") == 1
    assert (bucket / "run/latest").read_text() == "12"
