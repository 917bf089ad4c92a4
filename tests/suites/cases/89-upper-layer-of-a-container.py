"""The shared file system is the upper layer of an overlay, so a container keeps its changes on another machine."""

import os
import subprocess

from case import V, W, end, get, put, scratch, undo
from suite import run

image, point = scratch(), scratch()
os.mkdir(os.path.join(image, "etc"))
for name in ["changed", "removed", "renamed"]:
    put(os.path.join(image, "etc", name), b"old")
for name in ["upper", "work"]:
    os.mkdir(os.path.join(W, name))


def start(place):
    done = subprocess.run(
        ["mount", "-t", "overlay", "none", "-o", f"lowerdir={image},upperdir={place}/upper,workdir={place}/work", point],
        capture_output=True,
        text=True,
    )
    if done.returncode:
        end(False, "the overlay cannot be mounted: " + done.stderr.replace(point + ": ", "").splitlines()[0])
    undo.append(lambda: run("umount", "-l", point))


start(W)
at = lambda name: os.path.join(point, "etc", name)
put(at("changed"), b" and new", "ab")
os.unlink(at("removed"))
os.rename(at("renamed"), at("moved"))
run("umount", point)
start(V)  # the next day, on another machine
found = {name: get(at(name)) for name in os.listdir(at(""))}
end(found == {"changed": b"old and new", "moved": b"old"}, f"on the other machine the container has {found}")
