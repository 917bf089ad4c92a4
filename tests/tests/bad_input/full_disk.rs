//! A full disk: writers get an error, reads continue, nothing is lost, and removing files frees the
//! space.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    process::Command,
    time::Duration,
};

use tests::{binary, cluster::Cluster, run, second_mount::SecondMount, wait};

/// Space for chunks on each disk.
const CAPACITY: u64 = 96 << 20;
const PIECE: usize = 1 << 20;

/// Programs write files until the cluster is full, and continue for a while. A file is complete
/// unless a write, an fsync or the close of its descriptor has failed. A failed fsync reports the
/// error once. Prints the names of the complete files and the number of others.
const REPORTED: &str = r"
import errno, os, sys
directory, LENGTH, REFUSED = sys.argv[1], 1_500_000, 12
def attempt(errors, name, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == errno.ENOSPC, (name, error)
        errors.append(name)
def write(file, data, offset):
    # The kernel splits a write. If only a later part finds no space, it returns a short count.
    while data:
        count = os.pwrite(file, data, offset)
        data, offset = data[count:], offset + count
complete, refused, number = [], 0, 0
while refused < REFUSED:
    number += 1
    assert number < 500, 'the cluster is never full'
    name = f'file-{number}'
    path, errors = os.path.join(directory, name), []
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    other = os.open(path, os.O_WRONLY)
    for offset in range(0, LENGTH, LENGTH // 5):
        attempt(errors, 'write', write, file, b'%05d' % number * (LENGTH // 25), offset)
    if number % 3:
        attempt(errors, 'fsync', os.fsync, file)
        # The same error is not reported again, neither here nor to the other program.
        before = len(errors)
        attempt(errors, 'second fsync', os.fsync, file)
        assert len(errors) == before, (name, errors)
        others = []
        attempt(others, 'fsync', os.fsync, other)
        attempt(others, 'second fsync', os.fsync, other)
        assert len(others) < 2, (name, others)
    attempt(errors, 'close', os.close, file)
    attempt([], 'close', os.close, other)
    refused += bool(errors)
    if not errors:
        complete.append(number)
print(*complete)
";

/// Reads the complete files through another mount.
const READ: &str = r"
import os, sys
directory, LENGTH = sys.argv[1], 1_500_000
for number in map(int, sys.argv[2:]):
    found = open(os.path.join(directory, f'file-{number}'), 'rb').read()
    assert found == b'%05d' % number * (LENGTH // 5), (number, len(found))
";

/// Each file has a chunk. When the cluster is full, a write can still add to it, but finds no space
/// for the next chunk. After that, the file grows in one of several ways.
const FAILED_IN_PART: &str = r"
import errno, os, sys
here, there = sys.argv[1:]
CHUNK, KEPT = 1 << 20, (1 << 20) - 8192
def is_refused(file, data, offset):
    try:
        os.pwrite(file, data, offset)
        os.fsync(file)
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
        return True
names = ['open', 'closed', 'elsewhere']
files = [os.open(os.path.join(here, name), os.O_RDWR | os.O_CREAT) for name in names]
assert not any(is_refused(file, b'k' * KEPT, 0) for file in files)
# Its chunks are as large as those of the later writes, so that no space is left for one of these.
filler, offset, refusals = os.open(os.path.join(here, 'filler'), os.O_WRONLY | os.O_CREAT), 0, 0
while refusals < 8:
    refusals = refusals + 1 if is_refused(filler, b'f' * (CHUNK // 2), offset) else 0
    offset += CHUNK
    assert offset < 400 * CHUNK, 'the cluster is never full'
partial = 0
for name, file in zip(names, files):
    assert is_refused(file, b'x' * (CHUNK // 2), KEPT), name
    path = os.path.join(there if name == 'elsewhere' else here, name)
    if name != 'open':
        os.close(file)
    length = os.stat(path).st_size
    os.truncate(path, 2 * CHUNK)
    found = open(path, 'rb').read()
    assert found[:KEPT] == b'k' * KEPT and found[length:] == bytes(2 * CHUNK - length), (name, length, found.count(b'x'))
    partial += length > KEPT
assert partial, 'no write has failed in part'
";

/// Checks protocol DU13.
#[test]
fn a_write_that_fails_in_part_leaves_no_bytes_behind_the_end() {
    let cluster = small_cluster();
    let second = SecondMount::new(&cluster);
    let [here, there] = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    run::ok("python3", ["-c", FAILED_IN_PART, &here, &there]);
}

/// A cluster whose disks are soon full.
fn small_cluster() -> Cluster {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "3"]);
    cluster.dev(&["down"]).expect_ok("dev down");
    for node in 1..=3 {
        cluster.configure(
            &format!("storage-{node}"),
            "capacity_bytes",
            &CAPACITY.to_string(),
        );
    }
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster
}

#[test]
fn data_without_space_is_reported_to_its_writer() {
    if !run::installed("python3") {
        return;
    }
    let cluster = small_cluster();
    let second = SecondMount::new(&cluster);
    let mount = cluster.mount().display().to_string();
    let complete = run::ok("python3", ["-c", REPORTED, &mount]).stdout;
    let complete: Vec<&str> = complete.split_whitespace().collect();
    assert!(complete.len() > 20, "only {complete:?} are complete");
    let second = second.path().display().to_string();
    run::ok("python3", [&["-c", READ, &second], &complete[..]].concat());
}

#[test]
fn ordinary_programs_on_a_full_cluster_store_their_data_or_fail() {
    if !run::installed("python3") || !run::installed("rsync") || !run::installed("git") {
        return;
    }
    let cluster = small_cluster();
    let local = cluster.local("files");
    fs::create_dir_all(&local).expect("a directory can be made");
    let file = cluster.dir().join("cluster.toml");
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("full_cluster.py")]);
    python.args([cluster.mount(), local, binary::path(), file]);
    let ended = run::run(&mut python).expect_ok("python3");
    run::note(ended.stdout.trim());
}

#[test]
fn a_full_disk_is_an_error_for_the_writer_only() {
    let cluster = small_cluster();
    let before = vec![5; 3 * PIECE];
    let kept = cluster.mount().join("kept");
    fs::write(&kept, &before).expect("there is room");

    let filler = cluster.mount().join("filler");
    let (written, error) = fill(&filler);
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    assert!(written >= PIECE as u64, "only {written} bytes fitted");
    assert!(
        fs::read(&kept).expect("readers go on") == before,
        "the old file has changed"
    );
    cluster.remount();
    assert!(
        fs::read(&kept).expect("readers go on") == before,
        "the old file has changed"
    );
    let filled = fs::read(&filler).expect("what was written can be read");
    let whole = usize::try_from(written).expect("small");
    assert!(
        filled.len() >= whole && filled[..whole].iter().all(|byte| *byte == 9),
        "lost bytes"
    );

    fs::remove_file(&filler).expect("files can be removed from a full disk");
    let again = cluster.mount().join("again");
    wait::until("the space to come back", Duration::from_secs(60), || {
        // `fs::write` ignores the errors of close.
        let written = File::create(&again).and_then(|mut file| {
            file.write_all(&before)?;
            file.sync_all()
        });
        written.map_err(|error| error.to_string())
    });
    assert!(
        fs::read(&again).expect("it can be read") == before,
        "other bytes"
    );
}

/// Writes and syncs until the disk is full. Returns the number of synced bytes, and the error.
fn fill(path: &Path) -> (u64, io::Error) {
    let mut file = File::create(path).expect("a file can be made");
    let piece = vec![9; PIECE];
    let mut written = 0;
    for _ in 0..4 * CAPACITY / PIECE as u64 {
        match file.write_all(&piece).and_then(|()| file.sync_data()) {
            Ok(()) => written += PIECE as u64,
            Err(error) => return (written, error),
        }
    }
    panic!("{written} bytes fitted on a disk of {CAPACITY}");
}
