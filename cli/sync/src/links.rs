//! Remembers the copies of files that have several names, so that the other names become links.

use std::{
    collections::{HashMap, HashSet},
    ffi::{CStr, CString},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, Mode, OFlags},
    io::{Errno, Result},
};

use crate::{directory::Destination, system::FileId, temporary::Temporary};

/// Where the copy of a file is.
#[derive(Debug)]
pub(crate) struct Original {
    /// Relative to the top. A descriptor for each file would exceed the limit of the process.
    pub(crate) directory: PathBuf,
    pub(crate) name: CString,
    /// The name that it has until its batch is committed.
    pub(crate) temporary: Option<Temporary>,
    /// It is missing in a dry run that would copy the file.
    pub(crate) id: Option<FileId>,
}

impl Original {
    /// Gives the copy a further name. `top` is that of the destination.
    pub(crate) fn link(&self, top: BorrowedFd<'_>, to: &Destination, name: &CStr) -> Result<()> {
        let mut below: Option<OwnedFd> = None;
        for part in &self.directory {
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let above = below.as_ref().map_or(top, |it| it.as_fd());
            below = Some(fs::openat(above, part, flags, Mode::empty())?);
        }
        let from = below.as_ref().map_or(top, |it| it.as_fd());
        let link = |old: &CStr| to.change(|it| fs::linkat(from, old, it, name, AtFlags::empty()));
        // In this order, because another thread may rename the copy between the two calls.
        match self.temporary.map(|it| link(&it.name())) {
            None | Some(Err(Errno::NOENT)) => link(&self.name),
            Some(result) => result,
        }
    }
}

/// The files with several names that a pass has met.
#[derive(Debug, Default)]
pub(crate) struct Links {
    by_source: Mutex<HashMap<FileId, Arc<Mutex<Option<Original>>>>>,
    claimed: Mutex<HashSet<FileId>>,
}

impl Links {
    /// The copy of a file of the source, if it has one. The thread that makes it holds the lock.
    pub(crate) fn copy_of(&self, source: FileId) -> Arc<Mutex<Option<Original>>> {
        self.by_source.lock().entry(source).or_default().clone()
    }

    /// Takes a file of the destination as the copy of one file. Returns false if it is the copy of
    /// another one already, which can have the same length and time.
    pub(crate) fn claim(&self, copy: FileId) -> bool {
        self.claimed.lock().insert(copy)
    }
}
