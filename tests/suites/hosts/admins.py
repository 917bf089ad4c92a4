"""Each command of `penstock admin` runs 16 times at once, as Ansible or pdsh would run it."""

import json
import os
import re
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aging import Measured
from machine import attempt
from suite import PROGRAM, TOP, admin, penstock, put, run, start_foundationdb, status, until

lines_run = []


def at_once(line, count=16):
    """`{0}` is the number of the call, and `{node}` one of the five storage nodes."""
    lines = [line.format(it, node=it % 5 + 1).split() for it in range(count)]
    lines_run.append(" ".join(lines[0]) + " ")
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(lambda it: attempt(PROGRAM, "admin", *it, limit=120), lines))


def compete(line, refusal, least=1, most=1):
    """So many calls succeed, and the others say why they do not. Returns the output of the former."""
    results = at_once(line)
    won = [said for code, said in results if code == 0]
    assert least <= len(won) <= most and all(code == 0 or code == 1 and re.search(refusal, said) for code, said in results), (line, set(results))
    return won


def all_succeed(lines):
    for line in re.split("[;\n]", lines):
        compete(line, "", 16, 16)


def until_healthy():
    until("a healthy cluster", lambda: status().startswith("healthy") and all(it["state"] == "serving" for it in admin("target", "list")), pause=0.3)


def stop(cluster, name):
    cluster.dev("kill", name, "--signal", "TERM")
    until(f"the end of {name}", lambda: not cluster.services()[name]["pid"], pause=0.1)


def settings_and_lists(_):
    all_succeed(";".join(f"{it} list" for it in "node client job target chain table manager config upgrade access tree disk dataset".split()))
    all_succeed(f"""config set storage.resync_percent 30; config get storage.resync_percent; config keys; config unset storage.resync_percent
        upgrade next; upgrade finish; events; trace; net check {admin("node", "list")[0]["addresses"][0]}""")


def keys(cluster):
    invited = [json.loads(said) for _, said in at_once("access invite storage --json", 64)]
    assert len({it["name"] for it in invited}) == len({it["node"] for it in invited}) == 64
    all_succeed("""access invite meta; access invite storage --many; access invite mgmtd; access invite mover; access invite client --name c{0}
        access create k{0} k{0}.toml; access change k{0} --read-only; access remove k{0}; access renew storage-{node}
        access encrypt all; access encrypt names; access open; access require""")
    all_succeed(f"access recover {cluster.dir}/mgmtd-1 recovered{{0}}.toml")
    compete("access create same same{0}.toml", "is taken")
    compete("access start first{0}.toml", "has a list of keys already", 0, 0)


def files(cluster):
    for number in range(16):
        for directory in cluster.dir / f"bucket/{number}", cluster.mount / f"d{number}":
            directory.mkdir()
            put(directory / directory.name, b"content")
    all_succeed("""tree create /t{0}; tree remove /t{0}; file show /d{0}; file usage /; file set-layout /d{0} --stripe 2; file lost
        dataset add s3://local/{0} /s{0}; dataset refresh /s{0}; dataset load /s{0}; dataset show /s{0}; dataset evict /s{0}; dataset remove /s{0}
        dataset upload /d{0} s3://local/{0}; dataset wait /d{0}; dataset upload /d{0} --off; file accept-loss /d{0}/d{0}; file remove-tree /d{0}""")
    assert all((cluster.dir / f"bucket/{it}/d{it}").read_text() == "content" for it in range(16))
    # A server allows only four readers of the whole namespace.
    for line in "check", "backup create backup{0}", "file orphans --remove":
        compete(line, "4 backups are being made", 4, 16)


def chains(cluster):
    made = [json.loads(it) for it in compete("chain create --replicas 3 --count 1 --table 2 --json", "", 16, 16)]
    assert len({it["chains"][0] for it in made}) == len({it["table_version"] for it in made}) == 16
    all_succeed("table append 2 1 2 3; table replicas 1 3; chain show; chain losses")
    until_healthy()
    first_chain = lambda: admin("chain", "list")[0]["targets"]
    targets = first_chain()
    all_succeed(f"chain order 1 {' '.join(str(it['id']) for it in reversed(targets))}")
    compete("chain rotate 1", "During a rotation", 1, 16)
    until_healthy()
    spare = min({1, 2, 3, 4, 5} - {it["node"] for it in targets})
    compete(f"target add --chain 1 --node {spare} --disk 0", "already has target")
    until_healthy()
    compete(f"chain force-last-serving 1 {targets[0]['id']} --accept-loss", "nothing to force", 0, 0)
    stop(cluster, f"storage-{spare}")
    added = until("the offline target", lambda: [it["id"] for it in first_chain() if it["state"] == "offline"], pause=0.3)
    compete(f"target remove {added[0]} --fewer-replicas", "there is no target")
    compete(f"disk check {cluster.dir}/storage-{spare}/data/disk-0 --repair", "is in use", 1, 16)
    compete("disk init disk", "is in use", 1, 16)
    cluster.dev("start", f"storage-{spare}")


def nodes(_):
    all_succeed("node ok-to-stop {node}; job pause")
    away = {int(said.split()[1]) for said in compete("node maintenance {node} --for 1h", "together with the nodes in maintenance", 2, 13)}
    assert all({it["node"] for it in chain["targets"]} - away for chain in admin("chain", "list")), away
    all_succeed("node maintenance {node} --off; node drain {node} --no-wait")
    compete(f"job cancel {admin('job', 'list')[-1]['id']}", "has ended", 1, 16)
    all_succeed("node undrain {node}; disk drain {node}/0 --no-wait; disk undrain {node}/0; job resume; rebalance")
    all_succeed(f"job wait {admin('job', 'list')[-1]['id']}; node remove 5; node drain 4; node undrain 4; node replace 3 4")


def namespace(cluster):
    server = cluster.dir / "meta-1"
    mount = next(it["id"] for it in admin("client", "list") if it["mount_point"])
    compete(f"client evict {mount} --accept-loss", "no such client", 1, 16)
    cluster.dev("kill", "mount")
    penstock("admin", "backup", "create", "last")
    cluster.configure("meta", fdb_cluster_file=json.dumps(os.environ["FDB_CLUSTER_FILE"]))
    all_succeed(f"backup verify last; namespace check {server}")
    stop(cluster, "meta-1")
    shutil.rmtree(server / "data")
    compete(f"backup restore last --to {server}", "exists")
    compete(f"backup continue {server}", "is in use", 1, 16)
    cluster.dev("start", "meta-1")
    penstock("admin", "check")
    stop(cluster, "meta-1")
    compete(f"namespace move --to fdb {server}", "is in use", 1, 16)
    cluster.dev("up")


def managers(cluster):
    address, refusal = admin("manager", "list")[2]["address"], "is not a manager|another change|remaining managers"
    compete("manager remove 203", refusal, 1, 16)
    cluster.dev("kill", "mgmtd-3")
    shutil.rmtree(cluster.dir / "mgmtd-3/data")
    starting = cluster.begin_start("mgmtd-3")
    until("the empty manager", lambda: address.split("#")[0] in run("ss", "--listening", "--tcp", "--numeric"), pause=0.2)
    compete(f"manager add 203 {address}", "another change", 1, 16)
    assert starting.wait() == 0 and len(admin("manager", "list")) == 3


def admins_at_once():
    start_foundationdb(Path(tempfile.mkdtemp()))
    with Measured("--storage", "5", "--bucket", "--mgmtd", "3", mover=dict(upload_after_s=1)) as cluster:
        put(cluster.mount / "kept", content := os.urandom(20 << 20))
        for step in settings_and_lists, keys, files, chains, nodes, namespace, managers:
            step(cluster)
            until_healthy()
        assert (cluster.mount / "kept").read_bytes() == content
        penstock("admin", "check", "--data")
    pages = "".join(it.read_text() for it in TOP.glob("docs/reference/commands/penstock-admin-*.md"))
    commands = re.findall(r"(?m)^Usage: penstock admin ([a-z -]+?) \[OPTIONS\](?! <COMMAND>)", pages)
    left_out = [it for it in commands if not any(line.startswith(it + " ") for line in lines_run)]
    assert commands and not left_out, left_out


ALL = [admins_at_once]
