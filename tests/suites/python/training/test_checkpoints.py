"""`penstock.torch` in one process: what happens at each step of a save or load, and which tensors can be loaded."""

import functools
import itertools
import os
import pickle
import queue
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
import ranks
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from penstock.client import RawFile
from penstock.torch import CheckpointReader, CheckpointWriter, _reader, _staging, load_file
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.filesystem import SerializationFormat
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItem, WriteItemType
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

# Any other warning is an error, such as that of DCP about a file that it cannot sync.
pytestmark = pytest.mark.filterwarnings("error", "ignore:torch.distributed is disabled")


def state(step):
    return {"step": step, "a": torch.full((1000,), step), "b": torch.full((1000,), -step)}


def writer(path):
    return CheckpointWriter(path, thread_count=1)


def save(step, storage):
    dcp.save(state(step), storage_writer=storage, no_dist=True)


def load(reader):
    """The step of a checkpoint. All tensors must be those of this step."""
    loaded = state(0)
    dcp.load(loaded, storage_reader=reader, no_dist=True)
    torch.testing.assert_close(loaded, state(loaded["step"]))
    return loaded["step"]


class Watched:
    """Calls a function before each operation on the files of a writer or reader."""

    def __init__(self, storage, before):
        self.files, self.before = storage.fs, before
        storage.fs = self

    def __getattr__(self, name):
        if name not in ("concat_path", "refresh"):
            self.before(name)
        return getattr(self.files, name)


def interrupt(storage, moment, action):
    """Calls `action` once, before the operation with this number or name. The returned list has its result then."""
    numbers, results = itertools.count(), []

    def before(name):
        if moment in (next(numbers), name) and not results:
            results.append(action())

    Watched(storage, before)
    return results


def save_and_die(path, step, moment):
    dying = writer(path)
    interrupt(dying, moment, lambda: os.kill(os.getpid(), signal.SIGKILL))
    save(step, dying)


def test_a_coordinator_dies_at_each_step(checkpoint, mounted):
    """TR1"""
    found = []
    for moment in itertools.count():
        save(1, writer(checkpoint))
        assert os.listdir(mounted) == ["latest"]
        [failure] = ranks.attempt(1, save_and_die, checkpoint, 2, moment)
        if not failure:
            break
        assert failure.args == (-signal.SIGKILL,)
        found.append(load(CheckpointReader(checkpoint)))
    assert found == sorted(found) and set(found) == {1, 2}


def test_the_first_checkpoint_appears_as_a_whole(checkpoint, mounted):
    """TR1"""
    first, seen = writer(f"{checkpoint}/below/first"), set()
    path = mounted / "latest/below/first"
    Watched(first, lambda _: seen.add(load(CheckpointReader(path)) if path.exists() else None))
    save(1, first)
    assert seen == {None, 1}


def test_another_job_saves_at_each_step(checkpoint, mounted):
    """TR1: a save that returns has published its checkpoint, and one that fails has changed nothing."""
    failures = 0
    save(1, writer(checkpoint))
    for moment in itertools.count():
        first = writer(checkpoint)
        interrupted = interrupt(first, moment, lambda: (load(CheckpointReader(checkpoint)), save(1, writer(checkpoint))))
        try:
            save(2, first)
        except CheckpointException as error:
            assert "no other job saves to this path" in str(error)
            failures += 1
            assert load(CheckpointReader(checkpoint)) == 1
        else:
            if not interrupted:
                break
            # The one that has published later wins.
            assert {interrupted[0][0], load(CheckpointReader(checkpoint))} == {1, 2}
        assert os.listdir(mounted) == ["latest"]
        save(1, writer(checkpoint))
    assert 0 < failures < moment


def test_a_staging_directory_is_not_published_while_it_is_removed(checkpoint, mounted):
    """TR1: the other job has removed one file when the first one is about to publish."""

    def remove_one_file(directory):
        next((mounted / directory.name).glob("*.distcp")).unlink()
        raise OSError("interrupted")

    def begin_other_save():
        other = writer(checkpoint)
        other.fs.remove_tree = remove_one_file
        with pytest.warns(UserWarning, match="cannot remove"):
            other.prepare_global_plan([])

    save(1, writer(checkpoint))
    first = writer(checkpoint)
    interrupt(first, "exchange", begin_other_save)
    with pytest.raises(CheckpointException, match="staging directory is gone"):
        save(2, first)
    assert load(CheckpointReader(checkpoint)) == 1


def test_a_staging_directory_that_lacks_a_file_is_not_published(checkpoint, mounted):
    """TR1"""
    save(1, writer(checkpoint))
    damaged = writer(checkpoint)
    interrupt(damaged, "rename", lambda: next(mounted.glob(".*.saving/*.distcp")).unlink())
    with pytest.raises(CheckpointException, match="is missing in"):
        save(2, damaged)
    assert load(CheckpointReader(checkpoint)) == 1


def test_one_writer_has_two_saves_at_the_same_time(checkpoint):
    """TR1: a program has not waited for its asynchronous save."""
    storage, planner = writer(checkpoint), dcp.DefaultSavePlanner()

    def save_another(plan):
        with ThreadPoolExecutor(1) as thread:
            other = {"checkpoint_id": f"{checkpoint}-2", "storage_writer": storage, "no_dist": True}
            thread.submit(dcp.save, state(2), **other).result()
        return plan

    planner.finish_plan = save_another
    dcp.save(state(1), storage_writer=storage, planner=planner, no_dist=True)
    assert [load(CheckpointReader(path)) for path in (checkpoint, f"{checkpoint}-2")] == [1, 2]


def test_a_save_keeps_its_checkpoint_id_when_a_later_one_overtakes_it(checkpoint):
    """TR1: otherwise the earlier state would replace the later checkpoint."""
    storage, planner = writer(checkpoint), dcp.DefaultSavePlanner()
    create_local_plan = planner.create_local_plan

    def start(step, **options):
        path = f"{checkpoint}-{step}"
        return dcp.async_save(state(step), checkpoint_id=path, storage_writer=storage, no_dist=True, **options)

    planner.create_local_plan = lambda: (start(2).result(), create_local_plan())[1]
    start(1, planner=planner).result()
    assert [load(CheckpointReader(f"{checkpoint}-{step}")) for step in (2, 1)] == [2, 1]


def test_a_save_that_has_skipped_items_is_not_published(checkpoint):
    """TR1: DCP takes `queue.Empty` for the end of its work."""

    def fail(_item):
        raise queue.Empty

    save(1, writer(checkpoint))
    planner = dcp.DefaultSavePlanner()
    planner.resolve_data = fail
    with pytest.raises(CheckpointException, match="ended early"):
        dcp.save(state(2), storage_writer=writer(checkpoint), planner=planner, no_dist=True)
    assert load(CheckpointReader(checkpoint)) == 1


def test_everything_is_synced_before_it_is_published(checkpoint, mounted, monkeypatch):
    """TR1, TR3"""
    synced = []
    fsync, sync = os.fsync, RawFile.sync
    monkeypatch.setattr(os, "fsync", lambda fd: (fsync(fd), synced.append((os.fstat(fd).st_ino, os.fstat(fd).st_size))))
    monkeypatch.setattr(RawFile, "sync", lambda file: (sync(file), synced.append((inode(file), file.tell()))))
    second = CheckpointWriter(checkpoint)

    def inode(file):
        return (mounted / file.name.parent.name / file.name.name).stat().st_ino

    save(1, writer(checkpoint))
    before = interrupt(second, "exchange", synced.copy)
    save(2, second)
    files = [file.stat() for file in (mounted / "latest").iterdir()]
    assert len(files) == 5 and {(file.st_ino, file.st_size) for file in files} <= set(before[0])


def test_the_new_name_is_synced_before_the_earlier_checkpoint_is_removed(checkpoint, mounted):
    """TR1"""
    save(1, writer(checkpoint))
    second, synced = writer(checkpoint), []
    sync = second.fs.sync_directory
    second.fs.sync_directory = lambda path: (sync(path), synced.append((path.suffix, load(CheckpointReader(checkpoint)))))
    before = interrupt(second, "remove_tree", synced.copy)
    save(2, second)
    assert before == [[(".saving", 1), ("", 2)]]


@pytest.mark.parametrize("name", ["notes.txt", "__0_0.distcp/notes.txt"])
def test_other_content_is_never_replaced(checkpoint, mounted, name):
    """TR1"""
    save(1, writer(checkpoint))
    foreign = mounted / "latest" / name
    foreign.parent.mkdir(exist_ok=True)
    foreign.write_text("mine")
    with pytest.raises(CheckpointException, match="is no part of a checkpoint"):
        save(2, writer(checkpoint))
    assert (foreign.read_text(), load(CheckpointReader(checkpoint)), os.listdir(mounted)) == ("mine", 1, ["latest"])


def test_files_and_symlinks_are_never_replaced(checkpoint, mounted):
    """TR1"""
    (mounted / "latest-file").write_text("mine")
    save(1, writer(f"{checkpoint}-1"))
    (mounted / "latest-link").symlink_to("latest-1")
    for kind in ("file", "link"):
        with pytest.raises(CheckpointException, match="is a file or a symlink"):
            save(2, writer(f"{checkpoint}-{kind}"))
    assert ((mounted / "latest-file").read_text(), load(CheckpointReader(f"{checkpoint}-link"))) == ("mine", 1)


def test_content_that_arrives_at_the_last_moment_is_kept(checkpoint, mounted):
    """TR1"""
    save(1, writer(checkpoint))
    second = writer(checkpoint)
    interrupt(second, "exchange", lambda: (mounted / "latest/notes.txt").write_text("mine"))
    for step, storage in [(2, second), (3, writer(checkpoint))]:
        with pytest.warns(UserWarning, match="is kept, because 'notes.txt'"):
            save(step, storage)
        assert [file.read_text() for file in mounted.glob(".*/notes.txt")] == ["mine"]


def test_staging_directories_of_other_names_are_removed_after_a_day(checkpoint, mounted, monkeypatch):
    """TR1"""
    writer(f"{checkpoint}.1").prepare_global_plan([])
    (mounted / ".latest.mine.saving").mkdir()
    save(1, writer(checkpoint))
    assert len(os.listdir(mounted)) == 3
    monkeypatch.setattr(_staging, "ABANDONED_AFTER", -60)
    save(2, writer(checkpoint))
    assert sorted(os.listdir(mounted)) == [".latest.mine.saving", "latest"]


def test_a_private_checkpoint_stays_private(checkpoint, mounted):
    (mounted / "latest").mkdir(0o700)
    for step in (1, 2):
        save(step, writer(checkpoint))
        assert (mounted / "latest").stat().st_mode & 0o777 == 0o700


def test_checkpoints_of_pytorch_are_loaded_and_replaced(checkpoint, mounted):
    """TR1, TR2"""
    save(1, dcp.FileSystemWriter(mounted / "latest"))
    assert load(CheckpointReader(checkpoint)) == 1
    save(2, writer(checkpoint))
    assert (load(dcp.FileSystemReader(mounted / "latest")), os.listdir(mounted)) == (2, ["latest"])


def test_a_checkpoint_id_selects_another_path(cluster, directory, mounted):
    storage = CheckpointWriter(f"{directory}/unused", cluster)
    dcp.save(state(1), checkpoint_id=f"{directory}/one", storage_writer=storage, no_dist=True)
    loaded = state(0)
    dcp.load(loaded, checkpoint_id=mounted / "one", storage_reader=CheckpointReader("unused"), no_dist=True)
    assert (loaded["step"], os.listdir(mounted)) == (1, ["one"])


def test_the_checkpoint_id_of_a_writer_or_reader_leads_to_its_checkpoint(checkpoint):
    """TR1: without `penstock://`, it would be a path on the disk of this host."""
    assert writer(checkpoint).checkpoint_id == CheckpointReader(checkpoint).checkpoint_id == checkpoint


def test_what_cannot_be_saved_safely_is_refused(checkpoint, mounted):
    with pytest.raises(ValueError, match="use_collectives=False"):
        dcp.save(state(1), storage_writer=writer(checkpoint), no_dist=True, use_collectives=False)
    shards = [WriteItem(MetadataIndex("a", [offset]), WriteItemType.SHARD) for offset in (0, 5)]
    with pytest.raises(ValueError, match="2 shards of a"):
        CheckpointWriter(checkpoint, serialization_format=SerializationFormat.SAFETENSORS).prepare_local_plan(SavePlan(shards))
    for path in ("s3://bucket/latest", "penstock:/latest"):
        with pytest.raises(ValueError, match="starts with penstock://"):
            CheckpointWriter(path)
    assert os.listdir(mounted) == []


def replace_by_renaming(path):
    """Both checkpoints are written by DCP itself, so their files have the same names."""
    save(2, dcp.FileSystemWriter(f"{path}-new"))
    os.rename(path, f"{path}-{os.stat(path).st_ino}")
    os.rename(f"{path}-new", path)


@pytest.mark.parametrize("way", ["save", "rename"])
def test_a_checkpoint_is_replaced_at_each_step_of_a_load(checkpoint, mounted, monkeypatch, way):
    """TR2: `load` checks that it has no mixture."""
    monkeypatch.setattr(_reader, "BATCH_ITEMS", 1)
    path = mounted / "latest"
    replace = (lambda: save(2, writer(path))) if way == "save" else functools.partial(replace_by_renaming, path)
    failures = 0
    for moment in itertools.count():
        save(1, dcp.FileSystemWriter(f"{path}-old"))
        if path.exists():
            os.rename(path, f"{path}-{path.stat().st_ino}")
        os.rename(f"{path}-old", path)
        reader = CheckpointReader(checkpoint)
        interrupted = interrupt(reader, moment, replace)
        try:
            load(reader)
        except CheckpointException as error:
            assert "was replaced or removed during the load" in str(error)
            failures += 1
        if not interrupted:
            break
    assert failures >= 3


def test_the_reader_of_pytorch_cannot_mix_two_checkpoints(checkpoint, mounted):
    """TR1: the files of the new checkpoint have other names."""
    save(1, writer(checkpoint))
    reader = dcp.FileSystemReader(mounted / "latest")
    reader.prepare_local_plan = lambda plan: (save(2, writer(checkpoint)), plan)[1]
    with pytest.raises(CheckpointException, match="FileNotFoundError"):
        load(reader)


def test_a_tensor_that_is_smaller_than_its_metadata_is_an_error(checkpoint):
    """TR2: otherwise the bytes of the next tensor would be loaded."""
    planner = dcp.DefaultSavePlanner()
    planner.transform_object = lambda _item, tensor: tensor[:5]
    storage = CheckpointWriter(checkpoint, thread_count=1, serialization_format=SerializationFormat.SAFETENSORS)
    dcp.save({"a": torch.zeros(10), "b": torch.ones(10)}, storage_writer=storage, planner=planner, no_dist=True)
    with pytest.raises(CheckpointException, match="too few rows"):
        dcp.load({"a": torch.zeros(10)}, storage_reader=CheckpointReader(checkpoint), no_dist=True)


def test_a_short_file_is_an_error(checkpoint, mounted):
    """TR2"""
    save(1, writer(checkpoint))
    [file] = mounted.glob("latest/*.distcp")
    os.truncate(file, file.stat().st_size - 1)
    with pytest.raises(CheckpointException, match="is damaged"):
        load(CheckpointReader(checkpoint))


@pytest.mark.parametrize("form", SerializationFormat)
def test_all_kinds_of_tensors(checkpoint, monkeypatch, form):
    """TR2"""
    monkeypatch.setattr(_reader, "BATCH_BYTES", 1000)
    numbers = torch.rand(30, 7) * 100
    saved = {str(dtype): numbers.to(dtype, copy=True) for dtype in _reader._safetensors.TYPES.values()}
    saved |= {"scalar": torch.tensor(3.5), "empty": torch.zeros(0, 3), "odd": torch.arange(3, dtype=torch.int8)}
    saved |= {"transposed": numbers.clone().t(), "narrower": numbers.clone(), "text": "abc"}
    dcp.save(saved, storage_writer=CheckpointWriter(checkpoint, serialization_format=form), no_dist=True)
    loaded = {name: torch.zeros_like(value) if name != "text" else "" for name, value in saved.items()}
    loaded["narrower"] = torch.zeros(30, 7, dtype=torch.bfloat16)
    dcp.load(loaded, storage_reader=CheckpointReader(checkpoint), no_dist=True)
    assert loaded.pop("text") == saved.pop("text")
    for name, tensor in saved.items():
        assert loaded[name].tolist() == tensor.to(loaded[name].dtype).tolist(), name


def test_what_the_reader_cannot_load_does_not_replace_a_checkpoint(checkpoint):
    """TR1: safetensors has a type of four bits, which the reader does not know."""
    save(1, writer(checkpoint))
    storage = CheckpointWriter(checkpoint, serialization_format=SerializationFormat.SAFETENSORS)
    packed = torch.ones(4, 4, dtype=torch.uint8).view(torch.float4_e2m1fn_x2)
    with pytest.raises(CheckpointException, match="cannot save packed"):
        dcp.save({**state(2), "packed": packed}, storage_writer=storage, no_dist=True)
    assert load(CheckpointReader(checkpoint)) == 1


@pytest.mark.parametrize("form", SerializationFormat)
def test_views_are_saved_and_loaded_by_their_values(checkpoint, form):
    """TR1, TR2: the memory of a conjugate has the other sign, and one element is contiguous with any stride."""
    saved = {"conjugate": torch.tensor([1 + 2j, 3 - 4j]).conj(), "single": torch.ones(1)}
    dcp.save(saved, storage_writer=CheckpointWriter(checkpoint, serialization_format=form), no_dist=True)
    table = torch.zeros(2, 2)
    loaded = {"conjugate": torch.zeros(2, dtype=torch.complex64), "single": table[1:, 0]}
    dcp.load(loaded, storage_reader=CheckpointReader(checkpoint), no_dist=True)
    assert (loaded["conjugate"].tolist(), table.tolist()) == ([1 - 2j, 3 + 4j], [[0, 0], [1, 0]])


class Packed(torch.Tensor):
    """Like some quantized tensors, it can be copied but not sliced."""

    def __new__(cls, inner):
        return cls._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)

    def __init__(self, inner):
        self.inner = inner

    @classmethod
    def __torch_dispatch__(cls, function, types, arguments, options):
        if function.overloadpacket.__name__ not in ("is_pinned", "detach", "clone", "copy_"):
            return NotImplemented
        result = function(*(argument.inner for argument in arguments))
        return cls(result) if isinstance(result, torch.Tensor) else result


def test_a_tensor_that_cannot_be_sliced_is_loaded_as_a_whole(checkpoint):
    """TR2"""
    dcp.save({"a": Packed(torch.ones(2, 3))}, storage_writer=writer(checkpoint), no_dist=True)
    loaded = {"a": Packed(torch.zeros(2, 3))}
    with torch.serialization.safe_globals([Packed]):
        dcp.load(loaded, storage_reader=CheckpointReader(checkpoint), no_dist=True)
    assert loaded["a"].inner.tolist() == [[1] * 3] * 2


def test_tied_weights(checkpoint):
    """TR2"""
    storage = CheckpointWriter(checkpoint, serialization_format=SerializationFormat.SAFETENSORS)
    dcp.save({"a": torch.ones(5), "b": torch.ones(5)}, storage_writer=storage, no_dist=True)
    tied = torch.zeros(5)
    dcp.load({"a": tied, "b": tied}, storage_reader=CheckpointReader(checkpoint), no_dist=True)
    assert tied.tolist() == [1] * 5


class Part(dcp.DefaultLoadPlanner):
    """Loads a block of the tensor "a" into "a" of the state, as a rank does whose shard is that block."""

    def __init__(self, offsets):
        super().__init__()
        self.offsets = offsets

    def create_local_plan(self):
        block = ChunkStorageMetadata(torch.Size(self.offsets), self.state_dict["a"].shape)
        return dcp.LoadPlan(create_read_items_for_chunk_list("a", self.metadata.state_dict_metadata["a"], [block]))

    def lookup_tensor(self, index):
        return self.state_dict["a"]


@pytest.mark.parametrize("form", SerializationFormat)
@pytest.mark.parametrize("rows", [6, 6000])
def test_blocks_of_a_tensor(checkpoint, form, rows):
    """TR2"""
    saved = torch.rand(rows, 5, 4)
    dcp.save({"a": saved}, storage_writer=CheckpointWriter(checkpoint, serialization_format=form), no_dist=True)
    for (i, j, k), (x, y, z) in [((2, 0, 0), (3, 5, 4)), ((0, 1, 0), (6, 2, 4)), ((1, 2, 3), (2, 3, 1))]:
        loaded = {"a": torch.zeros(x, y, z)}
        dcp.load(loaded, storage_reader=CheckpointReader(checkpoint), planner=Part((i, j, k)), no_dist=True)
        assert torch.equal(loaded["a"], saved[i : i + x, j : j + y, k : k + z])


def test_large_tensors_with_any_order_of_their_elements(checkpoint):
    """TR2"""
    numbers = torch.rand(400, 300)
    saved = {"plain": numbers, "transposed": numbers.clone().t(), "conjugate": torch.complex(numbers, numbers).conj()}
    dcp.save(saved | {"packed": Packed(numbers.clone())}, storage_writer=writer(checkpoint), no_dist=True)
    loaded = {name: torch.zeros(tensor.shape, dtype=tensor.dtype) for name, tensor in saved.items()}
    packed = Packed(torch.zeros(400, 300))
    with torch.serialization.safe_globals([Packed]):
        dcp.load(loaded | {"packed": packed}, storage_reader=CheckpointReader(checkpoint), no_dist=True)
    torch.testing.assert_close([loaded, packed.inner], [saved, numbers], rtol=0, atol=0)


def test_all_checkpoints_of_a_process_share_a_client(directory):
    first, second = writer(f"penstock://{directory}/a").fs, CheckpointReader(f"penstock://{directory}/b").fs
    assert first.client is second.client is pickle.loads(pickle.dumps(first)).client


def test_load_file_returns_what_safetensors_returns(checkpoint, mounted):
    saved = {str(dtype): (torch.rand(30, 7) * 100).to(dtype) for dtype in (torch.bfloat16, torch.int64, torch.bool)}
    saved |= {"scalar": torch.tensor(3.5), "empty": torch.zeros(0, 3), "large": torch.rand(1500, 1000)}
    safetensors.torch.save_file(saved, mounted / "blob", metadata={"format": "pt"})
    (mounted / "latest").symlink_to("blob")
    torch.testing.assert_close(load_file(checkpoint), saved, rtol=0, atol=0)
    os.truncate(mounted / "blob", (mounted / "blob").stat().st_size - 1)
    with pytest.raises(EOFError, match="is damaged"):
        load_file(checkpoint)
    for content in b"\xff" * 8 + b"{}", b"":
        (mounted / "blob").write_bytes(content)
        with pytest.raises(ValueError, match="does not have the format"):
            load_file(checkpoint)


@pytest.mark.parametrize(("form", "length"), [(SerializationFormat.SAFETENSORS, 100), (SerializationFormat.TORCH_SAVE, 70_000)])
def test_bytes_are_read_into_their_tensors_at_once(checkpoint, form, length):
    """TR2"""
    saved = {str(number): torch.rand(length) for number in range(50)}
    storage = CheckpointWriter(checkpoint, serialization_format=form)
    dcp.save(saved, storage_writer=storage, no_dist=True)
    reader, calls = CheckpointReader(checkpoint), []
    read_into = reader.fs.read_into
    reader.fs.read_into = lambda ranges: (calls.append(ranges), read_into(ranges))[1]
    loaded = {name: torch.zeros(length) for name in saved}
    dcp.load(loaded, storage_reader=reader, no_dist=True)
    torch.testing.assert_close(loaded, saved)
    places = [(file, offset) for file, offset, _ in calls[-1]]
    addresses = {torch.frombuffer(memory, dtype=torch.uint8).data_ptr() for _, _, memory in calls[-1]}
    assert (places, addresses) == (sorted(places), {tensor.data_ptr() for tensor in loaded.values()})
