"""Seeded copies of small trees, and the trees that each of their prefixes leaves."""

import os
import random
from collections import namedtuple
from pathlib import Path

from hosts import RECOVERY_PREFIX

# The largest files exceed the limit of 1 MiB for private files.
LENGTHS, WEIGHTS = [0, 100, 8192, 70_000, 1_100_000], [5, 40, 45, 9, 1]
# A copy never uses a file with this suffix again, so another host may remove it.
SPARE = ".spare"
DIRECTORY, SYMLINK = "directory", "symlink"

# `step` is the index of the step that creates, writes and closes the file.
File = namedtuple("File", "seed step length")
# `source` is the file of a `write`, or the existing path of a `rename` or a `link`.
Step = namedtuple("Step", "verb path source", defaults=[None])


def content(file):
    return random.Random(f"{file.seed}-{file.step}").randbytes(file.length)


def plan(seed, count):
    """At least `count` steps. Their paths are relative to the top of the copy."""
    choices, steps, directories, files = random.Random(seed), [], [""], []

    def write(path):
        steps.append(Step("write", path, File(seed, len(steps), choices.choices(LENGTHS, WEIGHTS)[0])))

    while len(steps) < count:
        path = os.path.join(choices.choice(["", *directories[-2:]]), f"n{len(steps)}")
        kind = choices.choices(["file", "spare", "renamed", "mkdir", "link", "symlink", "unlink", "rmdir", "replace"], [35, 10, 25, 8, 6, 4, 8, 3, 1])[0]
        if kind == "mkdir":
            steps.append(Step("mkdir", path))
            directories.append(path)
        elif kind == "rmdir":
            steps += [Step("mkdir", path), Step("rmdir", path)]
        elif kind == "symlink":
            steps.append(Step("symlink", path))
        elif kind == "spare":
            write(path + SPARE)
        elif kind == "file" or not files:
            write(path)
            files.append(path)
        elif kind == "unlink":
            steps.append(Step("unlink", files.pop(choices.randrange(len(files)))))
        elif kind == "link":
            steps.append(Step("link", path, choices.choice(files[-5:])))
            files.append(path)
        else:
            write(f"{path}.tmp")
            steps.append(Step("rename", choices.choice(files) if kind == "replace" else path, f"{path}.tmp"))
            files += [path] if kind == "renamed" else []
    return steps


def perform(step, top):
    path = top / step.path
    if step.verb == "write":
        path.write_bytes(content(step.source))
    elif step.verb in ("rename", "link"):
        getattr(os, step.verb)(top / step.source, path)
    elif step.verb == "symlink":
        os.symlink("target", path)
    else:
        getattr(os, step.verb)(path)


def trees(steps):
    """The tree before the first step and after each step. It maps paths to files, `DIRECTORY` or `SYMLINK`."""
    found = [{}]
    for verb, path, source in steps:
        tree = dict(found[-1])
        if verb in ("unlink", "rmdir"):
            del tree[path]
        elif verb in ("rename", "link"):
            tree[path] = tree.pop(source) if verb == "rename" else tree[source]
        else:
            tree[path] = {"write": source, "mkdir": DIRECTORY, "symlink": SYMLINK}[verb]
        found.append(tree)
    return found


def load(top):
    """Returns the tree below `top` with the bytes of its files, and the bytes of the files in its recovery directories by path."""
    tree, saved = {}, {}
    for directory, directories, names in os.walk(top, onerror=reraise):
        for path in (Path(directory, name) for name in directories + names):
            name = str(path.relative_to(top))
            found = SYMLINK if path.is_symlink() else DIRECTORY if path.is_dir() else path.read_bytes()
            if RECOVERY_PREFIX not in name:
                tree[name] = found
            elif "/files/" in name and isinstance(found, bytes):
                saved[name] = found
    return tree, saved


def reraise(error):
    raise error


def differences(expected, found, closed, removed):
    """Compares two trees. The files of steps from `closed` on may be incomplete, and the paths in `removed` may be missing."""
    for path in sorted(expected.keys() | found.keys()):
        want, have = expected.get(path), found.get(path)
        if want is None or have is None:
            if path not in removed:
                yield f"{path} is {'missing' if want else 'unexpected'}"
        elif not isinstance(want, File) or not isinstance(have, bytes):
            if want != have:
                yield f"{path} has the wrong type"
        elif want.step < closed and have != content(want):
            yield f"the closed file {path} has {len(have)} of {want.length} bytes, {'a prefix' if content(want).startswith(have) else 'and wrong ones'}"


def match(candidates, found, closed, removed):
    """Returns the index of the candidate that is nearest to the tree that was found, and the differences. The later one wins a tie."""
    distances = {index: len((tree.keys() ^ found.keys()) - removed) for index, tree in candidates.items()}
    nearest = [index for index, distance in distances.items() if distance == min(distances.values())]
    results = [(index, list(differences(candidates[index], found, closed, removed))) for index in reversed(nearest)]
    return min(results, key=lambda it: len(it[1]))
