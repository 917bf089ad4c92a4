"""Lets a `DataLoader` ask for all files of a batch at once."""

import contextlib
import os
from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import Dataset

# A process can usually have 1,024 descriptors.
FILES_MAX = 512


class Announcing(Dataset[Any]):  # type: ignore[misc]
    """A `Dataset` that tells the mount which files a batch needs, before the first one is read.

    So they are fetched at the same time. This helps most in the first epoch over a data set whose bucket is far away.

        samples = Announcing(images, lambda index: images.samples[index][0])
        loader = DataLoader(samples, batch_size=64, shuffle=True, num_workers=4)

    `path_of` returns the file of a sample. Where workers are not forked, it must be possible to pickle it.
    """

    def __init__(self, dataset: Any, path_of: Callable[[Any], str | os.PathLike[str]]) -> None:
        self.dataset = dataset
        self.path_of = path_of

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: Any) -> Any:
        return self.dataset[index]

    def __getitems__(self, indices: Sequence[Any]) -> list[Any]:
        with contextlib.ExitStack() as opened:
            for index in indices[:FILES_MAX]:
                # The dataset reports what is wrong with a file.
                with contextlib.suppress(OSError):
                    descriptor = os.open(self.path_of(index), os.O_RDONLY)
                    opened.callback(os.close, descriptor)
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_WILLNEED)
            if batched := getattr(self.dataset, "__getitems__", None):
                return list(batched(indices))
            return [self.dataset[index] for index in indices]
