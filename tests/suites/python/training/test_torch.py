"""Samples that the workers of a PyTorch DataLoader read."""

import io

import numpy
import torch

SAMPLES = 4000
LENGTH = 1024


class Samples(torch.utils.data.Dataset):
    """One file with all samples. The workers use the client and the open file of the main process."""

    def __init__(self, client, path):
        self.client, self.file = client, client.open(path, "rb")

    def __len__(self):
        return SAMPLES

    def __getitems__(self, indexes):
        samples = torch.empty((len(indexes), LENGTH), dtype=torch.int32)
        ranges = zip(indexes, samples.numpy(), strict=True)
        self.client.read_ranges_into((self.file, 4 * LENGTH * index, sample) for index, sample in ranges)
        return list(samples)


class Files(torch.utils.data.Dataset):
    """A file for each sample."""

    def __init__(self, client, directory):
        self.client = client
        self.paths = [f"{directory}/{name}" for name in sorted(client.listdir(directory))]

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        with self.client.open(self.paths[index], "rb") as file:
            return torch.load(io.BytesIO(file.read()))


def test_workers_read_samples_of_one_file(client, directory):
    expected = numpy.random.default_rng(1).integers(0, 2**31, (SAMPLES, LENGTH), dtype=numpy.int32)
    with client.open(f"{directory}/samples", "wb") as file:
        file.write(expected)
    samples = Samples(client, f"{directory}/samples")
    loader = torch.utils.data.DataLoader(samples, batch_size=50, num_workers=4, persistent_workers=True)
    for _epoch in range(3):
        assert (torch.cat(list(loader)).numpy() == expected).all()


def test_workers_read_files(client, directory):
    for number in range(200):
        with client.open(f"{directory}/{number:03}", "wb") as file:
            torch.save(torch.full((100,), number), file)
    loader = torch.utils.data.DataLoader(Files(client, directory), batch_size=10, num_workers=4)
    assert torch.cat(list(loader))[:, 0].tolist() == list(range(200))
