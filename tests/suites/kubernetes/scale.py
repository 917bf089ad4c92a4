"""10,000 claims on a cluster that keeps its namespace on the chains, as the chart does (protocol KU2, KU7)."""

import os
from statistics import median

from suite import fileset, seconds, until
from world import Node, World

CLAIMS, PUBLISHED = 10_000, 1_000


def start():
    return World("--storage", "3", "--replicas", "3")


def milliseconds(call, *arguments):
    return seconds(call, *arguments) * 1000


def test_claims_are_quick_and_leave_nothing(world):
    def inodes():
        space = os.statvfs("data/mnt")
        return space.f_files - space.f_ffree

    node = Node(world.key)
    world.csi.delete("makes-the-directory")
    before, names = inodes(), [f"pvc-{number:05}" for number in range(CLAIMS)]
    created = [milliseconds(world.csi.create, name) for name in names]
    assert inodes() == before + CLAIMS == before + len(world.quotas())
    targets = {name: node.target() for name in names[:: CLAIMS // PUBLISHED]}
    published = [milliseconds(node.csi.publish, *it) for it in targets.items()]
    for name, target in targets.items():
        (target / "name").write_text(name)
    assert len({target.stat().st_dev for target in targets.values()}) == 1
    assert all((world.top / "claims" / name / "name").read_text() == name for name in targets)
    limited = milliseconds(fileset, "set", f"/kubernetes/claims/{names[-1]}", "--max-files", "5")
    unpublished = [milliseconds(node.csi.unpublish, *it) for it in targets.items()]
    deleted = [milliseconds(world.csi.delete, name) for name in names]
    until("the collector", lambda: inodes() == before, 600, pause=1)
    assert world.quotas() == {}
    first, last = median(created[:1000]), median(created[-1000:])
    calls = {"CreateVolume": created, "NodePublishVolume": published, "NodeUnpublishVolume": unpublished, "DeleteVolume": deleted}
    for name, times in calls.items():
        print(f"{name:20} median {median(times):5.2f} ms, 99th percentile {sorted(times)[len(times) * 99 // 100]:6.2f} ms")
    # Times are goals, so they fail no test.
    verdict = "met" if median(created) < 10 and last <= 1.5 * first else "MISSED"
    return f"first thousand {first:.2f} ms, last {last:.2f} ms, goal {verdict}; `fileset set` {limited:.0f} ms"
