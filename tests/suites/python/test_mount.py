"""TR16: the wheel uses a mount of the host. The tests with the fixtures `route` and `routed` cover the rest."""

import contextlib
import ctypes
import errno
import json
import os
import pickle
import re
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import fsspec
import penstock
import penstock.filesystem
import pytest
import suite
from namespaces import bind, detach, isolated
from penstock._mount import system
from penstock.kv import Store
from suite import run

USER = 4321


@contextlib.contextmanager
def as_user(user=USER):
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


@contextlib.contextmanager
def fails(number, text=None):
    with pytest.raises(OSError, match=text) as raised:
        yield
    assert raised.value.errno == number, raised.value


def write(client, path, content=b"content"):
    with client.open(path, "wb") as file:
        file.write(content)


def read(client, path):
    return client.read_ranges([(path, None, None)])[0]


def pretend(point, user):
    """Makes a FUSE mount that has the type of Penstock, and no process."""
    os.mkdir(point)
    with open("/dev/fuse", "r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id={user},group_id={user},allow_other"
        assert ctypes.CDLL(None).mount(b"/other.toml", os.fsencode(point), b"fuse.penstock", 0, options.encode()) == 0


def test_16_processes_fetch_a_file_once(client, directory, mount):
    (service,) = [it for it in json.loads(suite.penstock("dev", "status", "--json")) if it["kind"] == "mount"]

    def fetched():
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{service['admin_address']}/metrics") as reply:
            found = re.search(r'^client_bytes_total\{direction="read"\} (\d+)$', reply.read().decode(), re.MULTILINE)
        return int(found[1]) if found else 0

    length = 16 << 20
    write(client, f"{directory}/weights", b"w" * length)
    program = """
import sys, fsspec
fs = fsspec.filesystem("penstock")
print(flush=True), sys.stdin.read()
with fs.open(sys.argv[1]) as file:
    print(file.read().count(b"w"))
"""
    command = [sys.executable, "-c", program, f"penstock://{directory}/weights"]
    settings = os.environ | {"PENSTOCK_CLUSTER": "", "PENSTOCK_MOUNT": str(mount)}
    before = fetched()
    with contextlib.ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        readers = [stack.enter_context(subprocess.Popen(command, env=settings, **pipes)) for _ in range(16)]
        # All of them read at the same time.
        for reader in readers:
            reader.stdout.readline()
        for reader in readers:
            reader.stdin.close()
        assert [int(reader.stdout.read()) for reader in readers] == [length] * 16
    assert length <= fetched() - before < 1.5 * length


PATHS = [
    *"file file/ file/. file/.. file/x full full/ full/. full/.. full/../file".split(),
    *"empty missing missing/x missing/..".split(),
    *"to-file to-full to-full/inner to-full/.. dangling loop absolute absolute/x up up/.. fifo".split(),
    "x" * 256,
    "nul\0",
]
OPERATIONS = {
    "stat": lambda client, path: client.stat(path).st_mode,
    "lstat": lambda client, path: client.stat(path, follow_symlinks=False).st_mode,
    "list": lambda client, path: bool(client.listdir(path)),
    "read": read,
    "write": write,
    "create": lambda client, path: client.open(path, "x").close(),
    "mkdir": penstock.Client.mkdir,
    "makedirs": lambda client, path: client.makedirs(path, exist_ok=True),
    "rmdir": penstock.Client.rmdir,
    "remove": penstock.Client.remove,
    "remove_tree": penstock.Client.remove_tree,
    "rename": lambda client, path: client.rename(path, f"{path.partition('/case/')[0]}/case/new"),
    "replace": lambda client, path: client.rename(f"{path.partition('/case/')[0]}/case/file", path),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_results_and_errors_are_those_of_a_connection(client, directory, mount, mounted, operation):
    def names(top):
        return sorted(os.path.relpath(f"{at}/{it}", top) for at, inner, files in os.walk(top) for it in inner + files)

    def prepare(top):
        (top / "full").mkdir(parents=True), (top / "empty").mkdir()
        (top / "file").write_bytes(b"file"), (top / "full/inner").write_bytes(b"inner")
        links = {"to-file": "file", "to-full": "full", "dangling": "nothing", "loop": "loop", "absolute": top / "full"}
        for name, target in (links | {"up": f"{'../' * 9}{top.relative_to(mount)}/full"}).items():
            (top / name).symlink_to(target)
        os.mkfifo(top / "fifo")

    def outcomes(client, side):
        found, top = {}, None
        for number, name in enumerate(PATHS):
            if top is None:
                prepare(top := mounted / f"{side}-{number}/case")
                fresh = names(top)
            path = f"/{top.relative_to(mount)}/{name}"
            try:
                found[name] = OPERATIONS[operation](client, path)
            except OSError as error:
                found[name] = type(error), errno.errorcode[error.errno], error.filename is not None
            if (now := names(top)) != fresh:
                found[name], top = (found[name], now), None
        return found

    with penstock.Client(mount) as through_mount:
        assert outcomes(through_mount, "mount") == outcomes(client, "key")


def test_what_needs_a_key_says_so(mount, directory, mounted):
    with penstock.Client(mount) as client:
        for call in client.snapshots, client.trash, client.load, client.refresh, client.wait_for_upload:
            with fails(errno.ENOTSUP, "give a cluster file"):
                call(directory)
    with fails(errno.ENOTSUP, "give a cluster file"):
        Store(f"{directory}/cache", mount, max_bytes=1 << 20)
    assert os.listdir(mounted) == []


def test_a_fifo_is_refused_at_once(mount, directory, mounted):
    os.mkfifo(mounted / "fifo")
    for mode in "rw":
        with fails(errno.EINVAL, "no regular file"):
            penstock.Client(mount).open(f"{directory}/fifo", mode)


def test_a_closed_file_is_synced_once_and_a_committed_name_too(mount, directory, mounted, monkeypatch):
    """TR3"""
    synced, fsync = [], os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: (fsync(file), synced.append(os.fstat(file).st_size)))
    fs = fsspec.filesystem("penstock", cluster=str(mount))
    fs.pipe_file(f"{directory}/one", b"1")
    write(fs.client, f"{directory}/two", b"22")
    assert fs.cat(f"{directory}/two") == b"22" and synced == [1, 2]
    with fs.transaction:
        fs.pipe_file(f"{directory}/three", b"333")
    assert synced == [1, 2, 3, mounted.stat().st_size]


def test_a_store_in_a_cache_outlives_its_directory(client, mount, directory):
    client.set_cache(directory, max_bytes=1 << 20)
    with Store(f"{directory}/values", mount) as store:
        client.rmdir(f"{directory}/values")
        assert store.set(["key"], [b"old"]) == store.set(["key"], [b"new"]) == [True]
    assert client.listdir(f"{directory}/values") == ["key"] and read(client, f"{directory}/values/key") == b"new"


def test_ranges_are_read_at_the_end_of_a_program(client, mount, directory):
    write(client, f"{directory}/file")
    program = """
import atexit, sys, penstock
atexit.register(lambda: print(*penstock.Client(sys.argv[1]).read_ranges([(sys.argv[2], 0, 1), (sys.argv[2], 1, 2)])))
"""
    assert run(sys.executable, "-c", program, mount, f"{directory}/file") == "b'c' b'o'\n"


@isolated
def test_an_ordinary_user_needs_no_key(cluster, directory):
    os.chmod(f"all{directory}", 0o777)
    Path(f"all{directory}/secret").touch(0o600)
    fsspec.get_filesystem_class("penstock")
    with as_user():
        with fsspec.open(f"penstock://{directory}/file", "wb") as file:
            file.write(b"content")
        with pytest.raises(PermissionError):
            read(penstock.Client(), f"{directory}/secret")
    assert Path(f"all{directory}/file").read_bytes() == b"content" and os.stat(f"all{directory}/file").st_uid == USER
    # The user may not even look for `penstock-data` here.
    os.mkdir("closed", 0o700), os.chdir("closed")
    with as_user():
        assert penstock.Client().exists(directory)


@isolated
def test_a_cluster_file_wins_over_a_mount(cluster, directory):
    def has_key(*arguments):
        return b"#" in pickle.dumps(penstock.Client(*arguments)).partition(b"Connection")[2]

    assert not has_key() and has_key(cluster)
    os.environ["PENSTOCK_DATA"] = "stopped"
    with pytest.raises(ValueError, match="no cluster is selected: stopped/cluster.toml"):
        penstock.Client()
    del os.environ["PENSTOCK_DATA"]
    os.mkdir("penstock-data"), shutil.copy(cluster, "penstock-data")
    assert has_key()
    os.environ["PENSTOCK_MOUNT"] = "all"
    assert not has_key()
    os.environ["PENSTOCK_CLUSTER"] = cluster
    assert has_key() and not has_key("all")
    with as_user(), pytest.raises(PermissionError, match="PENSTOCK_MOUNT"):
        penstock.Client()


@isolated
def test_a_default_file_that_is_unreadable_selects_only_its_own_mount(cluster, directory):
    os.mkdir("penstock-data"), shutil.copy(cluster, "penstock-data")
    with as_user(), pytest.raises(PermissionError, match="PENSTOCK_MOUNT"):
        penstock.Client()
    shutil.rmtree("penstock-data"), os.symlink(os.path.dirname(cluster), "penstock-data")
    pretend("other", 0)
    with as_user():
        assert penstock.Client().exists(directory)


@isolated
def test_only_mounts_of_root_and_of_this_user_count(cluster, directory):
    pretend("theirs", USER)
    assert penstock.Client().exists(directory)
    with as_user(USER + 1):
        assert penstock.Client().exists(directory)
    os.environ["PENSTOCK_MOUNT"] = "theirs"
    with pytest.raises(ValueError, match="usable mount points are: .*/all$"):
        penstock.Client()
    del os.environ["PENSTOCK_MOUNT"]
    with as_user(), pytest.raises(ValueError, match="different clusters"):
        penstock.Client()
    detach("all")
    with pytest.raises(ValueError, match="no cluster"):
        penstock.Client()


@isolated
def test_a_mount_with_a_grant_has_the_paths_of_its_key(cluster, directory):
    admin = ["admin", "--cluster", cluster]
    suite.penstock(*admin, "tree", "create", f"{directory}/team")
    suite.penstock(*admin, "access", "create", directory[1:], "team.toml", "--tree", f"{directory}/team")
    os.chmod(f"all{directory}/team", 0o777), os.mkdir("team")
    suite.penstock("mount", "team", "--cluster", "team.toml", "--log-file", os.path.abspath("log"))
    try:
        with pytest.raises(ValueError, match="/all, .*/team may belong to different clusters; .* PENSTOCK_MOUNT"):
            penstock.Client()
        write(client := penstock.Client("team"), "/../file")
        with penstock.Client("team.toml") as with_key:
            assert with_key.listdir("/") == client.listdir("/..") == ["file"]
        assert read(penstock.Client("all"), f"{directory}/team/file") == b"content"
    finally:
        # This fails if a client has kept a descriptor.
        suite.penstock("umount", "team")


@isolated
def test_bind_mounts_keep_the_paths_of_the_cluster(cluster, directory):
    odd = "a b\t\n\\040 - \udcff"
    for name in f"{odd}/inputs", "outputs", "hidden":
        os.makedirs(f"all{directory}/{name}")
    bind(f"all{directory}/{odd}", odd)
    bind(f"{odd}/inputs", f"{odd}/inputs", "-o", "ro")
    bind(f"all{directory}/outputs", "out")
    os.symlink("../outputs/new/file", f"{odd}/across"), os.symlink("../hidden", f"{odd}/outside")
    assert penstock.Client().exists(f"{directory}/hidden")
    detach("all")
    client, top = penstock.Client(), f"{directory}/{odd}"
    client.makedirs(f"{directory}/outputs/new")
    write(client, f"{top}/across")
    assert Path("out/new/file").read_bytes() == read(client, f"{top}/inputs/../../outputs/new/file") == b"content"
    assert client.exists("/") and client.exists(directory) and client.listdir(f"{top}/inputs") == []
    with fails(errno.EROFS):
        write(client, f"{top}/inputs/file")
    with fails(errno.EXDEV, "different mounts"):
        client.rename(f"{directory}/outputs/new", f"{top}/new")
    for path in "/file", f"{directory}/hidden/file", f"{top}/../file", f"{top}/outside/file":
        with fails(errno.ENOTSUP, "has mounts only of"):
            write(client, path)
    with fails(errno.ENOTSUP, "has mounts only of"):
        penstock.Client("out").listdir(top)
    with fails(errno.EINVAL):
        client.remove_tree(f"{directory}/outputs")
    assert sorted(os.listdir()) == sorted([odd, "all", "out"])


@isolated
def test_a_writable_mount_is_preferred(cluster, directory):
    bind("all", "view", "-o", "ro"), bind(f"all{directory}", "own")
    detach("all")
    write(penstock.Client(), f"{directory}/file")
    with fails(errno.EROFS):
        write(penstock.Client("view"), f"{directory}/file")


@isolated
def test_other_file_systems_inside_of_a_mount_are_not_touched(cluster, directory):
    os.makedirs(f"all{directory}/tree/local"), os.mkdir("local"), Path("local/file").touch()
    bind("local", f"all{directory}/tree/local")
    client = penstock.Client()
    with fails(errno.ENOTSUP, "another mount hides"):
        write(client, f"{directory}/tree/local/new")
    with fails(errno.EBUSY, "contains the mount point"):
        client.remove_tree(f"{directory}/tree")
    assert os.listdir("local") == ["file"]


@isolated
def test_nothing_is_written_below_a_mount_that_is_gone(cluster, directory):
    # The second value is what Linux before 6.8 answers.
    for system.STATX_MNT_ID_UNIQUE in system.STATX_MNT_ID_UNIQUE, 0:
        bind(f"all{directory}", "data")
        client, store = penstock.Client("data"), Store(directory, "data")
        write(client, f"{directory}/file")
        # Not lazily: an idle client does not keep the mount busy.
        run("umount", "--internal-only", "data")
        for other in None, "all":
            if other:
                bind(other, "data")
            for user in client, pickle.loads(pickle.dumps(client)):
                with fails(errno.ENOTCONN, "is gone; mount it again"):
                    write(user, f"{directory}/new")
            assert store.set(["key"], [b"value"]) == [False]
        detach("data")
        assert os.listdir("data") == [] and os.listdir(f"all{directory}") == ["file"]
        bind(f"all{directory}", "data")
        assert read(client, f"{directory}/file") == b"content"
        store.close(), detach("data")
