"""Fills a cluster with the old release, and compares what any release shows later with what the old one has shown."""

import files
import policies

TREES = ["contents", "names", "attributes", *policies.TREES]


def differences(expected, found, path):
    """A later release may add keys to the output of a command, but must keep all others."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return [line for key, value in expected.items() for line in differences(value, found.get(key, "nothing"), f"{path} {key}")]
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return [line for index, pair in enumerate(zip(expected, found)) for line in differences(*pair, f"{path} {index}")]
    return [] if expected == found else [f"{path}: {found!r} instead of {expected!r}"]


class Inventory:
    def __init__(self, world):
        self.world = world
        files.make(world.mount)
        policies.make(world)
        self.files, self.policies = files.describe(world.mount, TREES), policies.describe(world)
        world.check()
        print(f"the old release has made {len(self.files)} names")

    def compare(self, when, mount=None):
        found = files.describe(mount or self.world.mount, TREES)
        wrong = [f"{path} is new" for path in found.keys() - self.files.keys()]
        wrong += differences(self.files, found, "file") + differences(self.policies, policies.describe(self.world), "policy")
        assert not wrong, "\n".join([f"{len(wrong)} differences {when}:", *wrong[:40]])
        print(f"all files and policies are the same {when}")

    def use(self):
        """Changes files and policies, so `compare` cannot follow."""
        files.use(self.world.mount)
        policies.use(self.world)
        self.world.check()
        print("all files can be changed, and all policies have their effect")
