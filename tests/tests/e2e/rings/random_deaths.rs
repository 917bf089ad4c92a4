//! Programs, the mount and storage nodes are killed at random while programs read and write through
//! rings.
//!
//! Each program has a file of its own, and writes blocks that tell where and when they were
//! written. It notes what it has written in a local file, so its file can be checked after its
//! death, too. These rules are checked:
//!
//! - A completed write is there, whatever dies later (protocol U6). A write without a result is
//!   there or not, in each block.
//! - When the mount dies, all I/Os under way end at once. They have succeeded or return ENOTCONN
//!   (protocol U9). The programs continue with the next mount.
//! - When a storage node dies, I/Os take longer, but none fails.
//! - The mount keeps no descriptor, socket or memory of a dead program, and nothing of a dead mount
//!   is left.
//!
//! The files have their full length from the beginning. Otherwise the length would be uncertain for
//! a minute after the death of a mount (protocol L2 and M7).

mod notes;
mod program;

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::Write as _,
    iter, mem,
    path::{Path, PathBuf},
    time::Duration,
};

use common::testing::{by_effort, seed_or};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use ring::Session;
use tests::{cluster::Cluster, run, wait};

use self::{
    notes::{BLOCK, BLOCKS, Notes, content},
    program::Running,
};
use super::{
    Program, create,
    death::{nothing_is_left, open_in},
};

/// `PENSTOCK_SEED` changes it. It determines which processes are killed and the pauses between the
/// deaths, but not the timing of the processes.
const SEED: u64 = 22;
/// The programs that run at the same time.
const PROGRAMS: usize = 3;
/// Everything is checked after this many deaths, and at the end.
const CHECK_INTERVAL: u64 = 50;
/// The longest pause before a death.
const PAUSE_MAX_MICROS: u64 = 100_000;
/// How long it may take until all programs have seen the end of the mount.
const END_SEEN_MAX: Duration = Duration::from_secs(5);
/// How long it may take until a program performs I/Os again after a death.
const RECOVERY_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Victim {
    Program,
    Mount,
    StorageNode,
}

/// The victims of 20 deaths, in random order. A program is replaced in a tenth of a second, a mount
/// in about a second, and a storage node in several seconds.
const VICTIMS: [(Victim, usize); 3] = [
    (Victim::Program, 17),
    (Victim::Mount, 2),
    (Victim::StorageNode, 1),
];

/// The cluster and the programs that use it.
struct Deaths {
    /// Killed before the cluster stops.
    programs: Vec<Running>,
    cluster: Cluster,
    /// The files of dead programs.
    files_of_dead: Vec<u32>,
    next_file: u32,
    next_victims: Vec<Victim>,
    /// How many processes were killed.
    number: u64,
    seed: u64,
    rng: SmallRng,
    /// What the mount has open without programs.
    open_alone: (Vec<String>, usize),
    /// What the mount has open while all programs use it.
    open_in_use: (Vec<String>, usize),
}

fn seed() -> u64 {
    seed_or(SEED)
}

/// Each mount removes the sockets of killed mounts at the same place.
fn no_other_socket_is_left(mount: &Path) {
    let socket = fs::read_link(mount.join("3fs-virt/socket")).expect("the mount has rings");
    let name = socket.file_name().and_then(OsStr::to_str);
    let (of_this_place, _) = name
        .and_then(|name| name.split_once('-'))
        .expect("the name begins with a hash of the mount point");
    let directory = socket.parent().expect("the path is absolute");
    let files = fs::read_dir(directory).expect("the directory of the socket");
    let names = files.flatten().map(|file| file.file_name());
    let same: Vec<_> = names
        .filter(|name| name.to_string_lossy().starts_with(of_this_place))
        .collect();
    assert_eq!(same.len(), 1, "{same:?}");
}

impl Deaths {
    fn new() -> Self {
        let cluster = Cluster::up(&["--storage", "3", "--replicas", "3"]);
        fs::create_dir_all(cluster.local("notes")).expect("a directory can be made");
        // This process checks files through rings, too. Its connection stays open until the mount
        // ends.
        let session = Session::at(&cluster.mount());
        drop(session.expect("the mount has rings"));
        let open = open_in(cluster.serving_pid());
        let seed = seed();
        let mut deaths = Self {
            programs: Vec::new(),
            cluster,
            files_of_dead: Vec::new(),
            next_file: 0,
            next_victims: Vec::new(),
            number: 0,
            seed,
            rng: SmallRng::seed_from_u64(seed),
            open_alone: open.clone(),
            open_in_use: open,
        };
        for _ in 0..PROGRAMS {
            deaths.start_program();
        }
        deaths.wait_for_progress();
        deaths.open_in_use = open_in(deaths.cluster.serving_pid());
        deaths
    }

    fn path(&self, file: u32) -> PathBuf {
        self.cluster.mount().join(file.to_string())
    }

    fn notes(&self, file: u32) -> PathBuf {
        self.cluster.local("notes").join(file.to_string())
    }

    /// Makes a file, and starts a program that uses it.
    fn start_program(&mut self) {
        let number = self.next_file;
        self.next_file += 1;
        let (path, notes) = (self.path(number), self.notes(number));
        let mut file = create(&path);
        let written = file.write_all(&content(number, 0..BLOCKS, 0));
        written.expect("files can be written");
        file.sync_all().expect("files can be synced");
        drop(file);
        Notes::create(&notes, number);
        self.programs.push(Running::start(&path, notes));
    }

    /// Kills a random process at a random moment, and replaces it.
    fn kill_one(&mut self) {
        self.number += 1;
        let pause = self.rng.random_range(0..PAUSE_MAX_MICROS);
        wait::pause(Duration::from_micros(pause));
        match self.choose() {
            Victim::Program => {
                self.kill_program();
                // The next process may die while the mount still releases this program, or while
                // the new one starts.
                if self.rng.random() {
                    return;
                }
            }
            Victim::Mount => self.kill_mount(),
            Victim::StorageNode => self.kill_storage_node(),
        }
        self.wait_for_progress();
    }

    fn choose(&mut self) -> Victim {
        if self.next_victims.is_empty() {
            let victims = VICTIMS.into_iter();
            let victims = victims.flat_map(|(victim, count)| iter::repeat_n(victim, count));
            self.next_victims = victims.collect();
        }
        let index = self.rng.random_range(0..self.next_victims.len());
        self.next_victims.swap_remove(index)
    }

    fn kill_program(&mut self) {
        let index = self.rng.random_range(0..self.programs.len());
        let program = self.programs.swap_remove(index);
        let file = program.file;
        drop(program);
        let found = fs::read(self.path(file)).expect("the file is there");
        Notes::load(&self.notes(file)).check_all("the kernel", &found);
        self.files_of_dead.push(file);
        self.start_program();
    }

    fn kill_mount(&mut self) {
        self.cluster.kill("mount");
        wait::until("the programs to see the end", END_SEEN_MAX, || {
            let programs = self.programs.iter_mut();
            let waiting: Vec<u32> = programs
                .filter_map(|program| program.notes().is_connected().then_some(program.file))
                .collect();
            if waiting.is_empty() {
                Ok(())
            } else {
                Err(format!("those with the files {waiting:?} have not"))
            }
        });
        self.cluster.dev_up(&[]).expect_ok("dev up");
    }

    fn kill_storage_node(&mut self) {
        // The other nodes must have all data, so that the chains can continue with them.
        self.cluster.wait_all_serving();
        let node = format!("storage-{}", self.rng.random_range(1..=3));
        self.cluster.kill(&node);
        if self.rng.random() {
            // Nothing has to wait until the node returns.
            self.wait_for_progress();
        }
        self.cluster.start(&node);
    }

    /// Waits until each program has completed I/Os that have begun after this call.
    fn wait_for_progress(&mut self) {
        for program in &mut self.programs {
            // The next round may have begun before.
            let round = program.notes().round() + 2;
            wait::until("a program to continue", RECOVERY_MAX, || {
                match program.notes().round() {
                    now if now >= round => Ok(()),
                    now => Err(format!("round {now} is complete, not {round}")),
                }
            });
        }
    }

    /// Checks and removes the files of dead programs, and checks what the mount keeps.
    fn check(&mut self) {
        self.cluster.wait_all_serving();
        self.wait_for_progress();
        let mount = self.cluster.mount();
        let reader = Program::new(&mount);
        for file in mem::take(&mut self.files_of_dead) {
            let (path, notes) = (self.path(file), self.notes(file));
            let known = Notes::load(&notes);
            let registered = reader.register(&File::open(&path).expect("the file is there"));
            let found = reader.read(&registered, 0, BLOCKS * BLOCK);
            known.check_all("a ring", &found.expect("files can be read"));
            let found = fs::read(&path).expect("files can be read");
            known.check_all("the kernel", &found);
            fs::remove_file(path).expect("files can be removed");
            fs::remove_file(notes).expect("notes can be removed");
        }
        drop(reader);
        let expected = if self.programs.is_empty() {
            &self.open_alone
        } else {
            &self.open_in_use
        };
        nothing_is_left(self.cluster.serving_pid(), expected);
        no_other_socket_is_left(&mount);
        run::note(&format!(
            "{} processes killed with PENSTOCK_SEED={}",
            self.number, self.seed
        ));
    }

    fn kill_all_programs(&mut self) {
        let programs = self.programs.drain(..);
        self.files_of_dead
            .extend(programs.map(|program| program.file));
    }
}

impl Drop for Deaths {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (number, seed) = (self.number, self.seed);
            run::note(&format!("failed at death {number}, PENSTOCK_SEED={seed}"));
        }
    }
}

#[test]
fn random_deaths_lose_nothing_and_leave_nothing() {
    let count = by_effort::<u64>(5, 20, 1000);
    let mut deaths = Deaths::new();
    for number in 1..=count {
        deaths.kill_one();
        if number % CHECK_INTERVAL == 0 {
            deaths.check();
        }
    }
    deaths.kill_all_programs();
    deaths.check();
}
