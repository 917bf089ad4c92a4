//! Opens, small reads and the small writes of rings share no lock in the mount if their files
//! differ, so that it can use many processors (protocol BA9). This counts how often each lock is
//! taken.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    thread,
};

use rustix::fs::{Advice, OFlags, fadvise};
use tests::{cluster::Cluster, metrics, run, second_mount::SecondMount};

use super::rings::Program;

const PROGRAMS: usize = 32;
const FILES: usize = 8;
const ROUNDS: usize = 64;
const CONTENT: &[u8] = b"content";

/// A mount with 16 threads of each kind.
struct Counting {
    mount: SecondMount,
    admin_address: String,
}

impl Counting {
    fn path(&self, program: usize, file: usize) -> PathBuf {
        self.mount.path().join(format!("{program}/{file}"))
    }

    /// Runs the programs, each of which makes `ROUNDS` operations. Returns the types of locks that
    /// they all use, with the share of the busiest lock of each type.
    fn shared_locks(&self, name: &str, program: impl Fn(usize) + Sync) -> BTreeMap<String, f64> {
        let run_all = || {
            thread::scope(|scope| {
                for number in 0..PROGRAMS {
                    let program = &program;
                    scope.spawn(move || program(number));
                }
            });
            metrics::page(&self.admin_address)
        };
        // The first run fills the caches.
        run_all();
        let page = run_all();
        let counts = |metric| {
            let found = page.lines().filter_map(|line: &str| {
                let (kind, count) = line.strip_prefix(metric)?.rsplit_once(' ')?;
                Some((kind.to_owned(), count.parse::<f64>().ok()?))
            });
            BTreeMap::from_iter(found)
        };
        let (all, mut busiest) = (
            counts("process_locks_taken"),
            counts("process_busiest_lock_taken"),
        );
        busiest.retain(|kind, count| {
            let is_frequent = *count >= (PROGRAMS * ROUNDS) as f64 / 2.0;
            *count /= all[kind];
            is_frequent
        });
        run::note(&format!("{name}: {busiest:#.2?}"));
        busiest.retain(|_, share| *share > 0.75);
        busiest
    }
}

fn read_past_the_cache(path: &Path, flags: OFlags) {
    let file = File::options()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(path);
    let (file, mut bytes) = (file.expect("it exists"), [0; CONTENT.len()]);
    for _ in 0..ROUNDS {
        fadvise(&file, 0, None, Advice::DontNeed).expect("it is a file");
        file.read_exact_at(&mut bytes, 0).expect("it can be read");
        assert_eq!(bytes, CONTENT);
    }
}

#[test]
fn opens_and_small_ios_of_different_files_share_no_lock() {
    let cluster = Cluster::up(&["--storage", "1"]);
    for program in 0..PROGRAMS {
        let dir = cluster.mount().join(program.to_string());
        fs::create_dir(&dir).expect("it can be made");
        for file in 0..FILES {
            fs::write(dir.join(file.to_string()), CONTENT).expect("it can be written");
        }
    }
    let free = TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr());
    let admin_address = free.expect("a port is free").to_string();
    let counting = Counting {
        mount: SecondMount::counting_locks(&cluster, "threads=16,ring_threads=16", &admin_address),
        admin_address,
    };
    let open = |path: &dyn Fn(usize) -> PathBuf| {
        for round in 0..ROUNDS {
            assert_eq!(fs::read(path(round % FILES)).expect("it exists"), CONTENT);
        }
    };
    let rings = Vec::from_iter((0..PROGRAMS).map(|_| Program::new(counting.mount.path())));
    let read_ring = |program: usize| {
        let file = File::open(counting.path(program, 0)).expect("it exists");
        let (ring, file) = (&rings[program], rings[program].register(&file));
        for _ in 0..ROUNDS {
            assert_eq!(ring.read(&file, 0, CONTENT.len()).as_deref(), Ok(CONTENT));
        }
    };
    let write_ring = |program: usize| {
        let file = File::options().write(true).open(counting.path(program, 1));
        let (ring, file) = (&rings[program], file.expect("it exists"));
        let registered = ring.register(&file);
        for _ in 0..ROUNDS {
            let written = ring.write(&registered, 0, CONTENT);
            assert_eq!(usize::try_from(written), Ok(CONTENT.len()));
        }
    };
    let read = |program, flags| read_past_the_cache(&counting.path(program, 0), flags);
    // All rings of one process use the two tables of its session, and its counts of usage. Other
    // processes have their own (protocol BA9.5).
    let mut of_rings = counting.shared_locks("reads of rings", read_ring);
    of_rings.extend(counting.shared_locks("writes of rings", write_ring));
    of_rings.retain(|kind, _| {
        !kind.contains("ring_server::tables::") && !kind.contains("client::usage::")
    });
    let shared = [
        counting.shared_locks("opens", |it| open(&|file| counting.path(it, file))),
        counting.shared_locks("direct reads", |it| read(it, OFlags::DIRECT)),
        counting.shared_locks("buffered reads", |it| read(it, OFlags::empty())),
        of_rings,
    ];
    assert!(shared.iter().all(BTreeMap::is_empty), "{shared:#?}");
    // So a lock that all of them need would be found.
    let of_one_file = counting.shared_locks("one file", |_| open(&|_| counting.path(0, 0)));
    assert!(!of_one_file.is_empty());
}
