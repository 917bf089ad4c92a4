"""TR16: checkpoints at `penstock://` without a cluster file."""

import os
import pickle

import pytest
import safetensors.torch
import torch
from penstock.torch import CheckpointReader, load_file
from test_checkpoints import load, save, writer

pytestmark = pytest.mark.filterwarnings("error", "ignore:torch.distributed is disabled")


def test_a_checkpoint_is_saved_replaced_and_loaded_through_the_mount(cluster, directory, mount, mounted, monkeypatch):
    monkeypatch.delenv("PENSTOCK_CLUSTER")
    monkeypatch.setenv("PENSTOCK_MOUNT", str(mount))
    url = f"penstock://{directory}/run/latest"
    save(1, writer(url))
    save(2, pickle.loads(pickle.dumps(writer(url))))
    assert load(CheckpointReader(url)) == load(CheckpointReader(url, cluster)) == 2
    assert os.listdir(mounted / "run") == ["latest"]
    safetensors.torch.save_file({"a": torch.arange(5)}, mounted / "model")
    assert load_file(f"penstock://{directory}/model")["a"].tolist() == [0, 1, 2, 3, 4]
