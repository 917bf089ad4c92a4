"""A directory that is open stays usable after it was replaced or removed (hanwen/go-fuse#55)."""

import os
import shutil
import time

from case import W, end

saw = []
for how in ["replaced", "removed"]:
    path = os.path.join(W, "dir")
    os.mkdir(path)
    file = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    child = None
    if how == "replaced":
        os.mkdir(path + "2")
        os.rename(path + "2", path)
    else:
        os.rmdir(path)
    for wait in [0, 1.5]:
        time.sleep(wait)
        for name, step in [("fstat", lambda: os.fstat(file)), ("listing", lambda: os.listdir(file))]:
            try:
                step()
            except OSError as error:
                saw.append(f"{name} of a {how} directory{' later' if wait else ''}: {error.strerror}")
    os.close(file)
    shutil.rmtree(path, ignore_errors=True)
end(not saw, f"{len(saw)} of 8 steps failed, such as {saw[0]}" if saw else "still there for those who have it open")
