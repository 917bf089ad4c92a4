//! A program that writes random values into everything that it shares with the mount, while I/Os
//! are under way. It may damage only its own files and memory, and must not slow other programs
//! down without a bound.

use std::{
    fs::{self, File},
    io::Write as _,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use common::testing::{by_effort, seed_or};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use ring::{
    Direction, RingOptions,
    protocol::{
        control::{Registration, register},
        layout::size_for,
        message::{Answer, Command, LENGTH, VERSION, decode_reply},
        socket::{Waiting, receive_reply, send_message, wake},
    },
};
use rustix::{
    io::{Errno, pwrite},
    net::{
        AddressFamily, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, send,
        socket_with,
    },
};
use tests::{cluster::Cluster, process, run, wait};

use super::{MIB, Program, content, death};

/// `PENSTOCK_SEED` changes it.
const SEED: u64 = 21;
const ENTRIES: u32 = 64;
const MEMORY: u64 = 8 << 20;
/// The longest read of another program. Without the hostile program, each takes less than a
/// millisecond.
const READ_MAX: Duration = Duration::from_secs(5);
/// The most additional memory of the mount: the buffers of large I/Os, and the write buffer.
const MOUNT_BYTES_MAX: u64 = 1 << 30;
/// The attack pauses above this. A closed ring stays until its writes are done (protocol U9), so on
/// a slow disk it would reach the limit of rings, and leave work for a minute.
const DESCRIPTORS_MAX: usize = 256;

/// A connection to the mount that follows the rules only as far as it likes.
struct Session(OwnedFd);

impl Session {
    fn new(socket: &Path) -> Result<(Self, [u8; 16]), Errno> {
        let flags = SocketFlags::CLOEXEC;
        let connection = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        connect(&connection, &SocketAddrUnix::new(socket)?)?;
        let session = Self(connection);
        let (answer, _) = session.ask(&Command::Hello { version: VERSION })?;
        Ok((session, answer.id))
    }

    fn ask(&self, command: &Command) -> Result<(Answer, [Option<OwnedFd>; 2]), Errno> {
        send_message(&self.0, &command.encode(), &[], Waiting::Allowed)?;
        let received = receive_reply(&self.0)?.ok_or(Errno::NOTCONN)?;
        Ok((decode_reply(&received.bytes)?, received.descriptors))
    }
}

/// A number that may cause trouble.
fn number(rng: &mut SmallRng) -> u64 {
    match rng.random_range(0..8) {
        0 => rng.random(),
        1 => u64::MAX - rng.random_range(0..10),
        2 => i64::MAX.unsigned_abs() - rng.random_range(0..10),
        3 => 1 << rng.random_range(0..64),
        4 => MEMORY - rng.random_range(0..10),
        5 => rng.random_range(0..MEMORY),
        _ => rng.random_range(0..5),
    }
}

/// Writes random values into a ring until the mount ends it, or for a while.
fn scribble(
    rng: &mut SmallRng,
    session: &Session,
    direction: Direction,
    is_over: impl Fn() -> bool,
) -> Result<u64, Errno> {
    let options = RingOptions {
        entries: ENTRIES,
        depth: rng.random_range(-3..4),
        timeout: Duration::from_millis(rng.random_range(0..3)),
        flags: rng.random(),
        ..RingOptions::new(direction)
    };
    let (_, descriptors) = session.ask(&Command::MakeRing(options))?;
    let [Some(memory), Some(socket)] = descriptors else {
        return Err(Errno::PROTO);
    };
    let size = size_for(ENTRIES)? as u64;
    let (mut writes, mut submitted) = (0, 0_u32);
    while !is_over() && writes < 2000 {
        writes += 1;
        match rng.random_range(0..10) {
            // Nearly always a plausible request, so that the ring lives for some time.
            0..=6 => {
                let slot = 256 + u64::from(submitted % ENTRIES) * 64;
                let file = rng.random_range(0..4_u32);
                let mut fields = [rng.random::<u32>(), rng.random_range(0..3), file]
                    .map(u32::to_le_bytes)
                    .concat();
                fields.extend([0; 4]);
                fields.extend([(); 3].map(|()| number(rng).to_le_bytes()).concat());
                pwrite(&memory, &fields, slot)?;
                submitted = submitted.wrapping_add(1);
                pwrite(&memory, &submitted.to_le_bytes(), 0)?;
            }
            7 => {
                let at = rng.random_range(0..size / 8) * 8;
                pwrite(&memory, &number(rng).to_le_bytes(), at)?;
            }
            8 => {
                // The counts and the words for sleeping.
                let at = rng.random_range(1..64) * 4;
                pwrite(&memory, &rng.random::<u32>().to_le_bytes(), at)?;
            }
            _ => {
                let _full = send(
                    &socket,
                    &[0; 500],
                    SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
                );
            }
        }
        if wake(&socket).is_err() {
            // The mount has ended the ring.
            return Ok(writes);
        }
    }
    Ok(writes)
}

/// Attacks the mount until `is_over`. Returns how many random values were written.
fn attack(mount: &Path, pid: u32, own: &File, seed: u64, is_over: &AtomicBool) -> u64 {
    let socket = fs::read_link(mount.join("3fs-virt/socket")).expect("the mount has rings");
    let (mut rng, mut writes) = (SmallRng::seed_from_u64(seed), 0);
    let is_over = || is_over.load(Ordering::Relaxed);
    while !is_over() {
        let open = fs::read_dir(format!("/proc/{pid}/fd")).expect("the mount lives");
        if open.count() > DESCRIPTORS_MAX {
            wait::pause(Duration::from_millis(10));
            continue;
        }
        let (session, id) = Session::new(&socket).expect("the mount accepts programs");
        let memory = Command::MakeMemory {
            id: rng.random(),
            size: MEMORY,
        };
        session.ask(&memory).expect("the user has little memory");
        let registration = Registration {
            session: id,
            is_synchronous: rng.random(),
        };
        for _ in 0..2 {
            register(own.as_fd(), &registration).expect("the file is open");
        }
        for _ in 0..rng.random_range(1..20) {
            let direction = if rng.random() {
                Direction::Read
            } else {
                Direction::Write
            };
            match scribble(&mut rng, &session, direction, is_over) {
                Ok(count) => writes += count,
                Err(errno) => panic!("the session was used correctly: {errno}"),
            }
        }
        // The last message of the session is nonsense.
        let message: [u8; LENGTH] = rng.random();
        let length = rng.random_range(0..=LENGTH);
        let _ended = send(&session.0, &message[..length], SendFlags::NOSIGNAL);
    }
    writes
}

#[test]
fn a_hostile_program_harms_only_itself() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (mount, pid) = (cluster.mount(), cluster.serving_pid());
    let (seconds, seed) = (by_effort(3, 10, 600), seed_or(SEED));
    let bytes = content(MIB);
    let (path, own) = (mount.join("victim"), mount.join("own"));
    let mut victim = super::create(&path);
    victim.write_all(&bytes).expect("files can be written");
    let own_file = super::create(&own);
    let program = Program::new(&mount);
    let (registered, over) = (program.register(&victim), AtomicBool::new(false));
    let before = (death::open_in(pid), process::memory_bytes(pid));
    let (longest, reads, writes) = std::thread::scope(|scope| {
        let attacker = scope.spawn(|| attack(&mount, pid, &own_file, seed, &over));
        let (begin, mut longest, mut reads) = (wait::now(), Duration::ZERO, 0);
        while wait::now() - begin < Duration::from_secs(seconds) && !attacker.is_finished() {
            let (started, offset) = (wait::now(), reads * 4096 % MIB);
            let read = program.read(&registered, offset as u64, 4096);
            assert!(
                read == Ok(bytes[offset..offset + 4096].to_vec()),
                "at {offset}"
            );
            longest = longest.max(wait::now() - started);
            reads += 1;
        }
        over.store(true, Ordering::Relaxed);
        let writes = attacker.join().expect("the mount answers");
        (longest, reads, writes)
    });
    run::note(&format!(
        "{writes} random values with PENSTOCK_SEED={seed}; {reads} reads, the longest {longest:?}"
    ));
    assert!(longest < READ_MAX, "a read took {longest:?}");
    assert_eq!(cluster.serving_pid(), pid, "the mount lives");
    assert!(fs::read(&path).expect("the file is there") == bytes);
    let names = fs::read_dir(&mount).expect("a directory").count();
    assert_eq!(names, 2);
    let memory = process::memory_bytes(pid).saturating_sub(before.1);
    assert!(memory < MOUNT_BYTES_MAX, "{memory} bytes more");
    drop(own_file);
    death::nothing_is_left(pid, &before.0);
}
