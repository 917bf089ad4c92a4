//! A program that reads and writes its file through rings until it is killed. If the mount ends,
//! the program waits for the next one.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io,
    ops::Range,
    os::{fd::AsFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use ring::{Errno, Io, Ring};
use rustix::process::{Signal, set_parent_process_death_signal};
use tests::wait;

use super::{
    END_SEEN_MAX, RECOVERY_MAX,
    notes::{BLOCK, BLOCKS, Notes, content},
    seed,
};
use crate::e2e::rings::{Program, deadline, minus};

/// The file on the mount, for a program that is started.
const FILE: &str = "PENSTOCK_TEST_RING_FILE";
/// Its notes.
const NOTES: &str = "PENSTOCK_TEST_RING_NOTES";

/// The blocks of the longest I/O. This is more than the mount treats as a small one.
const LONG: usize = 64;
/// The blocks of the longest I/O in most rounds.
const SHORT: usize = 4;
/// The I/Os of a round, which are under way at the same time.
const DEPTH: usize = BLOCKS / LONG - 1;
/// How long an I/O may take. After the death of a storage node, it is about 3 s.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// A program that was started. Dropping this kills it.
pub(super) struct Running {
    pub(super) file: u32,
    notes: PathBuf,
    process: Child,
}

impl Running {
    /// Starts a program that uses the file at `path`. Notes about the file must exist.
    pub(super) fn start(path: &Path, notes: PathBuf) -> Self {
        let this_program = env::current_exe().expect("a program knows its file");
        let process = Command::new(this_program)
            .args(["random_io_process", "--include-ignored", "--nocapture"])
            .env(FILE, path)
            .env(NOTES, &notes)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn();
        Self {
            file: Notes::load(&notes).file(),
            notes,
            process: process.expect("a program can be started"),
        }
    }

    /// What it has noted until now. Panics if it has ended by itself. It has printed the reason.
    pub(super) fn notes(&mut self) -> Notes {
        let ended = self.process.try_wait();
        let ended = ended.expect("this process has started it");
        assert_eq!(ended, None, "the program with file {} has ended", self.file);
        Notes::load(&self.notes)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let killed = self.process.kill();
        let _ended = killed.and_then(|()| self.process.wait()).is_ok();
    }
}

/// This is not a test: the programs run in it.
#[test]
#[ignore = "another test starts it as a process"]
fn random_io_process() {
    let [path, notes] = [FILE, NOTES].map(|name| PathBuf::from(env::var_os(name).expect(name)));
    // Also when the test is killed.
    let set = set_parent_process_death_signal(Some(Signal::KILL));
    set.expect("the signal is valid");
    let mut notes = Notes::load(&notes);
    let mut rng = SmallRng::seed_from_u64(seed().wrapping_add(notes.file().into()));
    let mut round = 1;
    loop {
        let connection = wait::until("the mount", RECOVERY_MAX, || {
            Connection::new(&path).map_err(|error| error.to_string())
        });
        notes.set_connected(true);
        while connection.transfer(round, &mut notes, &mut rng).is_ok() {
            round += 1;
        }
        // Some writes of this round have succeeded, so others must not have the same content.
        round += 1;
        drop(connection);
        notes.set_connected(false);
    }
}

/// The use of a mount.
struct Connection {
    program: Program,
    file: File,
    registered: ring::File,
}

/// The mount has ended.
struct MountEnded;

/// What an I/O reads or writes.
struct Part {
    blocks: Range<usize>,
    memory_offset: usize,
}

impl Part {
    fn length(&self) -> usize {
        self.blocks.len() * BLOCK
    }
}

/// Parts of the file that do not overlap.
fn random_parts(rng: &mut SmallRng) -> Vec<Part> {
    let longest = if rng.random_ratio(1, 4) { LONG } else { SHORT };
    // So that some parts lie in both chunks.
    let shift = rng.random_range(0..=LONG);
    let part = |index: usize| {
        let length = rng.random_range(1..=longest);
        let start = shift + index * LONG + rng.random_range(0..=LONG - length);
        Part {
            blocks: start..start + length,
            memory_offset: index * LONG * BLOCK,
        }
    };
    (0..DEPTH).map(part).collect()
}

impl Connection {
    /// # Errors
    /// There is no mount, or it ends meanwhile.
    fn new(path: &Path) -> io::Result<Self> {
        let mount = path.parent().expect("the file lies in the mount");
        let program = Program::connect(mount)?;
        let file = File::options().read(true).write(true).open(path)?;
        Ok(Self {
            registered: program.session.register(file.as_fd())?,
            program,
            file,
        })
    }

    /// Reads and writes random parts of the file at the same time, and checks what was read.
    fn transfer(
        &self,
        round: u32,
        notes: &mut Notes,
        rng: &mut SmallRng,
    ) -> Result<(), MountEnded> {
        let program = &self.program;
        let (mut reads, mut writes) = (BTreeMap::new(), BTreeMap::new());
        for part in random_parts(rng) {
            if rng.random() && notes.are_known(&part.blocks) {
                let bytes = content(notes.file(), part.blocks.clone(), round);
                let copied = program.memory.write(part.memory_offset, &bytes);
                copied.expect("it fits");
                notes.write_starts(&part.blocks, round);
                writes.insert(self.prepare(&program.writes, &part)?, part);
            } else {
                reads.insert(self.prepare(&program.reads, &part)?, part);
            }
        }
        // The reads start before this waits for the writes. If the mount has ended, the results say
        // so.
        let _started = program.reads.submit().is_ok();
        let written = successes(&program.writes, writes);
        for part in &written {
            notes.write_is_complete(&part.blocks, round);
        }
        let read = successes(&program.reads, reads);
        for part in &read {
            let mut bytes = vec![0; part.length()];
            let copied = program.memory.read(part.memory_offset, &mut bytes);
            copied.expect("it fits");
            notes.check("a ring", part.blocks.start, &bytes);
        }
        if written.len() + read.len() < DEPTH {
            return Err(MountEnded);
        }
        self.read_through_kernel(notes, rng)?;
        notes.round_is_complete(round);
        Ok(())
    }

    fn prepare(&self, ring: &Ring, part: &Part) -> Result<u32, MountEnded> {
        let io = Io {
            memory: &self.program.memory,
            memory_offset: part.memory_offset as u64,
            file: &self.registered,
            file_offset: (part.blocks.start * BLOCK) as u64,
            length: part.length() as u64,
        };
        ring.prepare(&io).map_err(|errno| {
            assert_eq!(errno, Errno::NOTCONN, "the I/O is valid");
            MountEnded
        })
    }

    /// Completed writes must be visible in the kernel's cache of the file, too.
    fn read_through_kernel(&self, notes: &Notes, rng: &mut SmallRng) -> Result<(), MountEnded> {
        let first = rng.random_range(0..=BLOCKS - SHORT);
        let mut bytes = [0; SHORT * BLOCK];
        let read = self.file.read_exact_at(&mut bytes, (first * BLOCK) as u64);
        if let Err(error) = read {
            // The kernel has several errors for the end of a mount, so the ring has to confirm it.
            wait::until("the ring to end, too", END_SEEN_MAX, || {
                let waited = self.program.reads.wait(&mut Vec::new(), 1, 0, None);
                match waited {
                    Err(Errno::NOTCONN) => Ok(()),
                    _ => Err(format!("the file returns {error}, the ring {waited:?}")),
                }
            });
            return Err(MountEnded);
        }
        notes.check("the kernel", first, &bytes);
        Ok(())
    }
}

/// Waits for all I/Os of a ring, and returns those that have succeeded. They may fail only because
/// the mount has ended.
fn successes(ring: &Ring, mut parts: BTreeMap<u32, Part>) -> Vec<Part> {
    let (count, mut done) = (parts.len(), Vec::new());
    if count > 0 {
        let waited = ring.wait(&mut done, count, count, Some(deadline(PAUSE_MAX)));
        waited.expect("each I/O has a result");
    }
    assert_eq!(
        done.len(),
        count,
        "the other I/Os have no result after {PAUSE_MAX:?}"
    );
    let mut successes = Vec::new();
    for io in done {
        let part = parts.remove(&io.id).expect("each I/O has one result");
        if io.result == part.length() as i64 {
            successes.push(part);
        } else {
            let blocks = part.blocks;
            assert_eq!(io.result, minus(Errno::NOTCONN), "blocks {blocks:?}");
        }
    }
    successes
}
