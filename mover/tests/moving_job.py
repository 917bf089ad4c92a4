#!/usr/bin/env python3
"""Trains a small model, from the checkpoint that RUN/latest names up to a step. Prints each loss, and then waits to be killed.

usage: moving_job.py plain|torch SAMPLES RUN STEP

It saves every ten steps, and keeps two checkpoints. With `torch` it also replaces RUN/last each time, and continues from that.
"""

import json
import random
import shutil
import sys
from pathlib import Path


class Plain:
    """Linear regression with momentum."""

    def __init__(self):
        self.weights, self.speed = [0.0] * 16, [0.0] * 16

    def step(self, sample):
        inputs = [byte / 255 for byte in sample[:16]]
        error = sum(weight * value for weight, value in zip(self.weights, inputs)) - sample[-1] / 255
        self.speed = [0.9 * speed + error * value for speed, value in zip(self.speed, inputs)]
        self.weights = [weight - 0.01 * speed for weight, speed in zip(self.weights, self.speed)]
        return error**2

    def save(self, directory):
        directory.mkdir()
        (directory / "state").write_text(json.dumps([self.weights, self.speed]))

    def load(self, directory):
        self.weights, self.speed = json.loads((directory / "state").read_text())


class Torch:
    """Two layers with dropout."""

    def __init__(self):
        torch.manual_seed(0)
        torch.set_num_threads(1)
        layers = torch.nn.Linear(4096, 256), torch.nn.Dropout(0.1), torch.nn.Linear(256, 1)
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0001)

    def step(self, sample):
        inputs = torch.frombuffer(bytearray(sample[:4096]), dtype=torch.uint8) / 255
        loss = (self.model(inputs) - sample[-1] / 255).square().sum()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return loss.item()

    def state(self):
        return {"model": self.model.state_dict(), "random": torch.get_rng_state()}

    def save(self, directory):
        for path in (directory, directory.with_name("last")):
            dcp.save(self.state(), storage_writer=CheckpointWriter(path))

    def load(self, directory):
        states = self.state(), self.state()
        for state, path in zip(states, (directory, directory.with_name("last"))):
            dcp.load(state, storage_reader=CheckpointReader(path))
        assert states[0]["random"].equal(states[1]["random"])
        torch.set_rng_state(states[0]["random"])


def main(model, samples, run, last):
    run.mkdir(parents=True, exist_ok=True)
    first = int((run / "latest").read_text()) if (run / "latest").exists() else 0
    if first:
        model.load(run / f"step-{first}")
    paths = sorted(samples.iterdir())
    for step in range(first + 1, last + 1):
        print(step, repr(model.step(random.Random(step).choice(paths).read_bytes())), flush=True)
        if step % 10 == 0:
            model.save(run / f"step-{step}")
            with open(run / "log", "a", encoding="ascii") as log:
                log.write(f"{step}\n")
            (run / "latest").write_text(str(step))
            if step > 20:
                shutil.rmtree(run / f"step-{step - 20}")
    print("waiting", flush=True)
    sys.stdin.read()


if sys.argv[1] == "torch":
    import torch
    import torch.distributed.checkpoint as dcp
    from penstock.torch import CheckpointReader, CheckpointWriter

main(Torch() if sys.argv[1] == "torch" else Plain(), Path(sys.argv[2]), Path(sys.argv[3]), int(sys.argv[4]))
