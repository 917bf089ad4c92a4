"""A directory is renamed. A file that another machine then makes under the old path must not land in it (juicedata/juicefs#6597)."""

import glob
import os

from case import V, W, end

lost = 0
for n in range(10):
    active, other = os.path.join(W, "active"), os.path.join(V, "active")
    os.mkdir(active)
    os.listdir(other)  # the other machine has seen it
    os.rename(active, os.path.join(W, f"to-be-deleted-{n}"))
    try:
        open(os.path.join(other, "result"), "w").close()
    except FileNotFoundError:
        pass
    for path in glob.glob(os.path.join(W, "to-be-deleted-*", "result")):
        lost += 1
        os.unlink(path)
end(lost == 0, f"{lost} of 10 files made under a path that was gone landed in the directory that had been renamed")
