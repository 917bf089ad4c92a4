"""Saves and loads the checkpoints of `torch.distributed.checkpoint` (DCP). Needs PyTorch 2.16 or newer.

    dcp.save(state, storage_writer=CheckpointWriter("penstock://runs/latest"))
    dcp.load(state, storage_reader=CheckpointReader("penstock://runs/latest"))
    weights = load_file("penstock://models/model.safetensors")

A path is in a cluster if it starts with `penstock://`, or if `cluster` is given. The cluster is then selected as in
`penstock.Client`. Every other path is a path of this host, usually in a mount.

`Announcing` wraps a `Dataset`, so that the files of a batch are fetched at the same time.
"""

from penstock.torch._announcing import Announcing
from penstock.torch._reader import CheckpointReader, load_file
from penstock.torch._writer import CheckpointWriter

__all__ = ["Announcing", "CheckpointReader", "CheckpointWriter", "load_file"]
