//! Rings: reads and writes past the kernel, through the memory that a program shares with the
//! mount.

mod budgets;
mod death;
mod hostile;
mod random_deaths;
mod survival;
pub(super) mod zero_copy;

use std::{
    fs::{self, File},
    io::Read as _,
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, symlink},
    },
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use common::env::{Env, WallTime};
use ring::{Completion, Direction, Errno, FORBID_HOLES, Io, Memory, Ring, RingOptions, Session};
use tests::{cluster::Cluster, second_mount::SecondMount, wait};

const MIB: usize = 1 << 20;
/// The size of the memory of each program.
const MEMORY: usize = 16 * MIB;

/// A program that uses rings.
pub(super) struct Program {
    session: Session,
    memory: Memory,
    reads: Ring,
    writes: Ring,
}

impl Program {
    pub(super) fn new(mount: &Path) -> Self {
        Self::connect(mount).expect("the mount has rings")
    }

    /// # Errors
    /// There is no mount, or it ends meanwhile.
    fn connect(mount: &Path) -> Result<Self, Errno> {
        let session = Session::at(mount)?;
        let ring = |direction| session.ring(&RingOptions::new(direction));
        Ok(Self {
            memory: session.allocate(MEMORY, None)?,
            reads: ring(Direction::Read)?,
            writes: ring(Direction::Write)?,
            session,
        })
    }

    pub(super) fn register(&self, file: &File) -> ring::File {
        self.session.register(file.as_fd()).expect("a file")
    }

    /// Reads from `offset` on into the start of the memory, and returns the bytes.
    pub(super) fn read(
        &self,
        file: &ring::File,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, i64> {
        let read = perform(&self.reads, &self.memory, 0, file, offset, length);
        let mut bytes = vec![0; usize::try_from(read).map_err(|_| read)?];
        self.memory.read(0, &mut bytes).expect("it fits");
        Ok(bytes)
    }

    pub(super) fn write(&self, file: &ring::File, offset: u64, bytes: &[u8]) -> i64 {
        self.memory.write(0, bytes).expect("it fits");
        perform(&self.writes, &self.memory, 0, file, offset, bytes.len())
    }
}

/// Performs one I/O and returns its result.
fn perform(
    ring: &Ring,
    memory: &Memory,
    memory_offset: u64,
    file: &ring::File,
    file_offset: u64,
    length: usize,
) -> i64 {
    let io = Io {
        memory,
        memory_offset,
        file,
        file_offset,
        length: length as u64,
    };
    let id = ring.prepare(&io).expect("the I/O is valid");
    ring.submit().expect("the mount lives");
    let mut done = Vec::new();
    ring.wait(&mut done, 1, 1, None).expect("the mount lives");
    assert_eq!(done[0].id, id);
    done[0].result
}

fn minus(errno: Errno) -> i64 {
    -i64::from(errno.raw_os_error())
}

/// The end of a time limit that begins now, for `Ring::wait`.
fn deadline(limit: Duration) -> SystemTime {
    let WallTime(now) = Env::real().wall();
    UNIX_EPOCH + Duration::from_nanos(now) + limit
}

/// Bytes that differ from their neighbours.
fn content(length: usize) -> Vec<u8> {
    let byte = |at: usize| u8::try_from(at * 7 / 5 % 251).expect("less than 251");
    (0..length).map(byte).collect()
}

fn create(path: &Path) -> File {
    let mut options = File::options();
    let created = options.read(true).write(true).create_new(true).open(path);
    created.expect("a file can be created")
}

#[test]
fn programs_read_and_write_through_rings() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "3"]);
    let (mount, other) = (cluster.mount(), SecondMount::new(&cluster));
    let program = Program::new(&mount);
    the_length_is_right_from_a_rename_on(&program, &mount, other.path());
    files_stay_open_for_rings(&program, &mount, other.path());
    reads_end_with_the_file(&program, &mount, other.path());
    the_kernel_shows_what_rings_have_written(&program, &mount);
    mistakes_are_errors(&program, &mount);
    ios_end_in_any_order(&program, &mount);
    batches_wait_until_they_are_complete(&program, &mount);
    memory_can_be_registered_with_a_link(&program, &mount);
}

/// LMCache writes a new file through the ring, renames it, and then closes it.
fn the_length_is_right_from_a_rename_on(program: &Program, mount: &Path, other: &Path) {
    let bytes = content(3 * MIB + 123);
    let file = create(&mount.join("new"));
    let registered = program.register(&file);
    assert_eq!(program.write(&registered, 0, &bytes), bytes.len() as i64);
    fs::rename(mount.join("new"), mount.join("renamed")).expect("files can be renamed");
    let found = fs::read(other.join("renamed")).expect("the other mount has it");
    assert!(found == bytes, "{} bytes, not {}", found.len(), bytes.len());
    // Across the borders of chunks and pieces.
    for (offset, length) in [(0, 1), (MIB - 3, 7), (5, 3 * MIB), (2 * MIB, MIB)] {
        let read = program.read(&registered, offset as u64, length);
        assert!(
            read == Ok(bytes[offset..offset + length].to_vec()),
            "{offset}"
        );
    }
}

fn files_stay_open_for_rings(program: &Program, mount: &Path, other: &Path) {
    let (path, seen) = (mount.join("closed"), other.join("closed"));
    let file = create(&path);
    let registered = program.register(&file);
    drop(file);
    let bytes = content(70_000);
    assert_eq!(program.write(&registered, 0, &bytes), 70_000);
    assert_eq!(program.write(&registered, 70_000, &bytes), 70_000);
    // Also without its name.
    fs::hard_link(&path, mount.join("kept")).expect("files can have two names");
    fs::remove_file(&path).expect("open files can be removed");
    assert_eq!(
        program.read(&registered, 60_000, 5),
        Ok(bytes[60_000..60_005].to_vec())
    );
    drop(registered);
    wait::until(
        "the other mount to see the length",
        Duration::from_secs(5),
        || {
            let length = fs::metadata(other.join("kept")).map_or(0, |found| found.len());
            if length == 140_000 {
                Ok(())
            } else {
                Err(length.to_string())
            }
        },
    );
    assert!(!seen.exists());
}

fn reads_end_with_the_file(program: &Program, mount: &Path, other: &Path) {
    let path = mount.join("growing");
    fs::write(&path, "short").expect("files can be written");
    let file = File::open(&path).expect("the file is there");
    let registered = program.register(&file);
    assert_eq!(program.read(&registered, 2, 100), Ok(b"ort".to_vec()));
    assert_eq!(program.read(&registered, 5, 100), Ok(Vec::new()));
    // Another host makes the file longer.
    let appended = File::options().write(true).open(other.join("growing"));
    let appended = appended.expect("the other mount has it");
    appended
        .write_all_at(b"end", 4 * MIB as u64)
        .expect("files can be written");
    drop(appended);
    let read = program.read(&registered, 4 * MIB as u64 - 2, 2 * MIB);
    assert_eq!(read, Ok(b"\0\0end".to_vec()));
    // The chunks between are a hole.
    let strict = RingOptions {
        flags: FORBID_HOLES,
        ..RingOptions::new(Direction::Read)
    };
    let strict = program.session.ring(&strict).expect("a ring");
    let read = |offset, length| perform(&strict, &program.memory, 0, &registered, offset, length);
    assert_eq!(read(0, 5), 5);
    assert_eq!(read(2 * MIB as u64, 5), minus(Errno::NODATA));
}

fn the_kernel_shows_what_rings_have_written(program: &Program, mount: &Path) {
    let path = mount.join("cached");
    fs::write(&path, content(8192)).expect("files can be written");
    let mut options = File::options();
    let mut file = options.read(true).write(true).open(&path).expect("a file");
    let mut before = Vec::new();
    file.read_to_end(&mut before).expect("files can be read");
    let registered = program.register(&file);
    for round in 1..20_u8 {
        let length = 4000 + 100 * u64::from(round);
        assert_eq!(program.write(&registered, length - 100, &[round; 100]), 100);
        let mut now = [0; 100];
        file.read_exact_at(&mut now, length - 100)
            .expect("the bytes are there");
        assert_eq!(now, [round; 100]);
        let end = 8192 + u64::from(round);
        assert_eq!(program.write(&registered, end - 1, &[round]), 1);
        assert_eq!(fs::metadata(&path).expect("it exists").len(), end);
    }
    // And rings see what was written through the kernel, before it is on the chains.
    file.write_all_at(b"kernel", 100)
        .expect("files can be written");
    assert_eq!(program.read(&registered, 100, 6), Ok(b"kernel".to_vec()));
}

fn mistakes_are_errors(program: &Program, mount: &Path) {
    let path = mount.join("mistakes");
    fs::write(&path, "x").expect("files can be written");
    let file = File::open(&path).expect("the file is there");
    let registered = program.register(&file);
    let io = Io {
        memory: &program.memory,
        memory_offset: MEMORY as u64 - 10,
        file: &registered,
        file_offset: 0,
        length: 10,
    };
    assert_eq!(program.writes.prepare(&io), Err(Errno::ACCESS));
    for (length, file_offset) in [(11, 0), (u64::MAX, 0), (10, i64::MAX as u64)] {
        let wrong = Io {
            length,
            file_offset,
            ..io
        };
        assert_eq!(program.reads.prepare(&wrong), Err(Errno::INVAL));
    }
    let entries = program.reads.entries();
    for id in 0..entries {
        assert!(program.reads.prepare(&io).is_ok(), "{id}");
    }
    assert_eq!(program.reads.prepare(&io), Err(Errno::AGAIN));
    let mut done = Vec::new();
    let all = entries as usize;
    program
        .reads
        .wait(&mut done, all, all, None)
        .expect("the mount lives");
    assert_eq!(done.len(), all);
    assert!(done.iter().all(|io| io.result == 1), "{done:?}");
    let directory = File::open(mount).expect("the mount can be opened");
    let refused = program.session.register(directory.as_fd());
    assert_eq!(refused.err(), Some(Errno::BADF));
    let elsewhere = File::open("/proc/self/exe").expect("a file");
    for errno in [
        program.session.register(elsewhere.as_fd()).err(),
        Session::of(elsewhere.as_fd()).err(),
    ] {
        assert_eq!(errno, Some(Errno::NOTTY));
    }
    assert!(Session::is_on_mount(file.as_fd()) && Session::is_on_mount(directory.as_fd()));
    let past = program.reads.wait(&mut done, 1, 1, Some(UNIX_EPOCH));
    assert_eq!((past, done.len()), (Ok(()), all));
}

fn ios_end_in_any_order(program: &Program, mount: &Path) {
    let path = mount.join("large");
    fs::write(&path, content(MEMORY)).expect("files can be written");
    let file = File::open(&path).expect("the file is there");
    let registered = program.register(&file);
    let read = |length| {
        let io = Io {
            memory: &program.memory,
            memory_offset: 0,
            file: &registered,
            file_offset: 0,
            length,
        };
        program.reads.prepare(&io).expect("the I/O is valid")
    };
    // The small read may have to wait for a slow machine, but not every time.
    let overtakes = (0..20).filter(|_| {
        let (large, small) = (read(MEMORY as u64), read(1));
        let mut done: Vec<Completion> = Vec::new();
        program
            .reads
            .wait(&mut done, 2, 2, None)
            .expect("the mount lives");
        let mut ids = [done[0].id, done[1].id];
        let is_small_first = ids == [small, large];
        ids.sort_unstable();
        assert!(ids == [small.min(large), small.max(large)]);
        is_small_first
    });
    assert!(overtakes.count() > 0);
}

fn batches_wait_until_they_are_complete(program: &Program, mount: &Path) {
    let path = mount.join("batch");
    fs::write(&path, "x").expect("files can be written");
    let file = File::open(&path).expect("the file is there");
    let registered = program.register(&file);
    let ring = |timeout| {
        let options = RingOptions {
            depth: 4,
            timeout,
            ..RingOptions::new(Direction::Read)
        };
        program.session.ring(&options).expect("a ring")
    };
    let io = Io {
        memory: &program.memory,
        memory_offset: 0,
        file: &registered,
        file_offset: 0,
        length: 1,
    };
    let (complete, mut done) = (ring(Duration::ZERO), Vec::new());
    for _ in 0..3 {
        complete.prepare(&io).expect("the I/O is valid");
    }
    let soon = deadline(Duration::from_millis(200));
    assert_eq!(complete.wait(&mut done, 9, 1, Some(soon)), Ok(()));
    assert!(done.is_empty(), "{done:?}");
    complete.prepare(&io).expect("the I/O is valid");
    assert_eq!(complete.wait(&mut done, 9, 4, None), Ok(()));
    assert_eq!(done.len(), 4);
    let late = ring(Duration::from_millis(20));
    late.prepare(&io).expect("the I/O is valid");
    assert_eq!(late.wait(&mut done, 9, 1, None), Ok(()));
    assert_eq!(done.len(), 5);
}

/// Programs that were written for 3FS make the memory, link to it, and remove its name at once.
fn memory_can_be_registered_with_a_link(program: &Program, mount: &Path) {
    let shared = tempfile::NamedTempFile::new_in("/dev/shm").expect("shared memory");
    shared.as_file().set_len(8192).expect("it can grow");
    let links = mount.join("3fs-virt/iovs");
    let link = links.join("000102030405060708090a0b0c0d0e0f.b4096");
    symlink(shared.path(), &link).expect("memory can be registered");
    assert_eq!(fs::read_link(&link).expect("a link"), shared.path());
    let memory = shared.as_file().try_clone().expect("a descriptor");
    drop(shared);
    let id = std::array::from_fn(|at| u8::try_from(at).expect("16 numbers"));
    let wrapped = program.session.wrap(program.memory.base(), id, 8192);
    let path = mount.join("linked");
    fs::write(&path, "linked").expect("files can be written");
    let registered = program.register(&File::open(&path).expect("a file"));
    assert_eq!(
        perform(&program.reads, &wrapped, 4000, &registered, 0, 100),
        6
    );
    let mut bytes = [0; 6];
    memory
        .read_exact_at(&mut bytes, 4000)
        .expect("shared memory can be read");
    assert_eq!(&bytes, b"linked");
    let names = |path: &Path| fs::read_dir(path).expect("a directory").count();
    assert_eq!(
        (names(&links), names(&mount.join("3fs-virt"))),
        (0, 2),
        "ids are secrets"
    );
    let at_top = fs::read_dir(mount).expect("a directory").flatten();
    assert!(
        at_top
            .map(|entry| entry.file_name())
            .all(|name| name != "3fs-virt")
    );
    fs::remove_file(&link).expect("links can be removed");
    assert_eq!(program.session.open(id, 8192).err(), Some(Errno::NOENT));
    let refused = symlink("/etc/passwd", links.join("0".repeat(32)));
    let refused = refused.expect_err("this is not shared memory");
    assert_eq!(refused.raw_os_error(), Some(Errno::INVAL.raw_os_error()));
    for path in ["3fs-virt/x", "3fs-virt/iovs/x"] {
        assert!(File::create(mount.join(path)).is_err(), "{path}");
    }
}

/// Checks protocol AU11.
#[test]
fn rings_work_with_the_grant_of_their_mount() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let tree = cluster.command(&["admin", "tree", "create", "/team"]);
    tree.expect_ok("tree create");
    let everyone = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    fs::set_permissions(cluster.mount().join("team"), everyone).expect("root may");
    let mount = SecondMount::invited(&cluster, "gpu-7", &["--tree", "/team"], &[]);
    let program = Program::new(mount.path());
    let open = File::create_new(mount.path().join("a")).expect("a file can be made");
    let file = program.register(&open);
    assert_eq!(program.write(&file, 0, b"first"), 5);
    open.sync_all().expect("it can be synced");
    let change = [
        "admin",
        "access",
        "change",
        "gpu-7",
        "--tree",
        "/team",
        "--read-only",
    ];
    cluster.command(&change).expect_ok("access change");
    assert_eq!(program.read(&file, 0, 9), Ok(b"first".to_vec()));
    let written = program.write(&file, 0, b"later");
    assert!(written < 0 || open.sync_all().is_err());
    assert_eq!(
        fs::read(cluster.mount().join("team/a")).ok(),
        Some(b"first".to_vec())
    );
}
