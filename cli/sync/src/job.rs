//! What all passes and threads of a run share.

use std::{
    collections::BTreeSet,
    ffi::{CStr, CString},
    hash::{BuildHasher as _, RandomState},
    path::{Path, PathBuf},
    sync::atomic::AtomicUsize,
};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::{
    args::SyncArgs, attributes::User, report::Reporter, system::Stat, temporary::Temporary,
    tops::Tops, volume::Volumes,
};

/// Each level of a tree needs descriptors and a part of the stack. A deeper tree is most likely a
/// loop of mounts.
pub(crate) const DEPTH_MAX: usize = 1000;
/// How many files can wait for the removal of a directory. A further run copies the others.
const OBSTRUCTED_MAX: usize = 10_000;

/// One walk through the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    Copy,
    Delete,
    /// Unless the copy is complete, only the files that look equal are compared. The others were
    /// reported already.
    Verify {
        is_complete: bool,
    },
}

/// The limits that tests lower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// A large file is made durable after each so many bytes. A crash loses no more of it.
    pub(crate) checkpoint_bytes: u64,
    /// So many whole files wait for one `syncfs`. A crash loses no more of them.
    pub(crate) batch_files: usize,
    /// Waiting files keep their directories open, so a batch also ends at so many open ones.
    pub(crate) open_directories: usize,
}

impl Limits {
    /// Raises the limit for open files as far as the user may.
    pub(crate) fn of_process() -> Self {
        let mut limit = getrlimit(Resource::Nofile);
        let before = std::mem::replace(&mut limit.current, limit.maximum);
        let descriptors = setrlimit(Resource::Nofile, limit).map_or(before, |()| limit.current);
        let descriptors = descriptors.and_then(|it| usize::try_from(it).ok());
        Self {
            checkpoint_bytes: 256 << 20,
            batch_files: 4096,
            // A directory has two descriptors, and the threads need the other half.
            open_directories: descriptors.unwrap_or(usize::MAX) / 4,
        }
    }
}

pub(crate) struct Job<'a> {
    pub(crate) args: &'a SyncArgs,
    pub(crate) limits: Limits,
    pub(crate) tops: Tops,
    pub(crate) reporter: Reporter<'a>,
    pub(crate) user: User,
    pub(crate) volumes: Volumes,
    pub(crate) open_directories: AtomicUsize,
    id: u64,
    /// The files in whose place the destination has a directory with content, by their directories.
    /// They wait for the pass that deletes.
    obstructed: Mutex<BTreeSet<(PathBuf, CString)>>,
}

impl<'a> Job<'a> {
    pub(crate) fn new(
        args: &'a SyncArgs,
        limits: Limits,
        tops: Tops,
        reporter: Reporter<'a>,
    ) -> Self {
        Self {
            args,
            limits,
            tops,
            reporter,
            user: User::of_process(),
            volumes: Volumes::default(),
            open_directories: AtomicUsize::new(0),
            id: RandomState::new().hash_one(std::process::id()),
            obstructed: Mutex::default(),
        }
    }

    /// The temporary name of this run for the copy of a name.
    pub(crate) fn temporary(&self, name: &CStr, source: &Stat) -> Temporary {
        Temporary::new(self.args.shard, self.id, name, source)
    }

    /// Leaves a file to the pass that deletes. Returns false if too many wait already.
    pub(crate) fn add_obstructed(&self, directory: &Path, name: &CStr) -> bool {
        let mut all = self.obstructed.lock();
        all.len() < OBSTRUCTED_MAX && all.insert((directory.to_owned(), name.to_owned()))
    }

    /// Takes the names of one directory that wait for the pass that deletes.
    pub(crate) fn take_obstructed(&self, directory: &Path) -> Vec<CString> {
        let mut all = self.obstructed.lock();
        let first = (directory.to_owned(), CString::default());
        let found = all.range(first..).take_while(|it| it.0 == directory);
        let found = Vec::from_iter(found.cloned());
        let taken = found.iter().filter_map(|it| all.take(it));
        taken.map(|(_, name)| name).collect()
    }

    /// Takes all names that still wait for the pass that deletes.
    pub(crate) fn take_all_obstructed(&self) -> BTreeSet<(PathBuf, CString)> {
        std::mem::take(&mut self.obstructed.lock())
    }
}
