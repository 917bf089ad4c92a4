//! A directory of the source, and its counterpart in the destination.
//!
//! The counterpart gets its attributes when the last user drops the `Directory`, because each
//! change of a name sets its time. Each shard that has opened it does that, so the last one leaves
//! it right. A shard opens only the counterparts that it needs, because even a listing takes the
//! delegation from another host (protocol DG3).

use std::{
    ffi::{CStr, CString},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags},
    io::{Errno, Result},
};

use crate::{
    attributes::{DEFAULT_ACL, Handle, Wanted},
    job::{DEPTH_MAX, Job, Pass},
    problem::{OrProblem as _, Problem, Side, Tried},
    report::Change,
    system::{self, Listed, PAGE_NAMES, Stat},
    temporary::Temporary,
    volume::Volume,
};

/// How often a step is tried that another shard can undo, by making a directory read-only.
const ATTEMPTS_MAX: usize = 16;
/// A run leaves at most one partial file for each thread. More of them in a directory are removed.
const PARTIAL_FILES_MAX: usize = 1024;
/// The rights of the group and of all others to find the files of a directory.
const OTHERS_READ_AND_SEARCH: u32 = 0o055;

pub(crate) struct Directory<'a> {
    job: &'a Job<'a>,
    pass: Pass,
    parent: Option<Arc<Self>>,
    name: CString,
    /// Relative to the top.
    pub(crate) path: PathBuf,
    pub(crate) depth: usize,
    source: OwnedFd,
    stat: Stat,
    /// Whether it has more names than one page.
    pub(crate) is_large: bool,
    listing: Mutex<Listing>,
    counterpart: OnceLock<Counterpart>,
}

/// The names that no thread has taken yet.
struct Listing {
    page: std::vec::IntoIter<Listed>,
    has_more: bool,
}

/// What the destination has for a directory of the source.
pub(crate) enum Counterpart {
    Open(Destination),
    /// It does not exist, and this pass does not make it.
    Missing,
    /// The failure was reported.
    Failed,
}

/// An open directory of the destination.
pub(crate) struct Destination {
    directory: OwnedFd,
    pub(crate) volume: Arc<Volume>,
    /// This pass has made it, so it has none of the names that this shard copies.
    pub(crate) is_new: bool,
    /// New files can get an ACL from it. Another shard may set its default ACL at any time.
    pub(crate) may_pass_acl: bool,
    wanted: Wanted,
    was_changed: AtomicBool,
    /// Large files that earlier runs have begun.
    partial: Mutex<Vec<Temporary>>,
}

impl Destination {
    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.directory.as_fd()
    }

    /// Adds, renames or removes a name, also if the directory is read-only for its owner.
    pub(crate) fn change<T>(&self, call: impl Fn(BorrowedFd<'_>) -> Result<T>) -> Result<T> {
        self.was_changed.store(true, Ordering::Relaxed);
        for _ in 1..ATTEMPTS_MAX {
            match call(self.descriptor()) {
                Err(Errno::ACCESS) if system::allow_owner(self.descriptor()).is_ok() => {}
                result => return result,
            }
        }
        call(self.descriptor())
    }

    pub(crate) fn rename(&self, from: &CStr, to: &CStr) -> Result<()> {
        self.change(|it| fs::renameat(it, from, it, to))
    }

    /// Removes a temporary name. If that fails, the next run removes it.
    pub(crate) fn discard(&self, name: &CStr) {
        let _is_left = self
            .change(|it| fs::unlinkat(it, name, AtFlags::empty()))
            .is_err();
    }

    /// Takes the file with this key that an earlier run has begun.
    pub(crate) fn take_partial(&self, key: u64) -> Option<Temporary> {
        let mut partial = self.partial.lock();
        let index = partial.iter().position(|it| it.key == key)?;
        Some(partial.swap_remove(index))
    }
}

impl<'a> Directory<'a> {
    pub(crate) fn top(job: &'a Job<'a>, pass: Pass) -> Tried<Arc<Self>> {
        Self::open(job, pass, None, c".")
    }

    pub(crate) fn child(self: &Arc<Self>, name: &CStr) -> Tried<Arc<Self>> {
        if self.depth >= DEPTH_MAX {
            let reason = format!("it lies below {DEPTH_MAX} directories; copy it separately");
            return Err(Problem::new(Side::Source, "list", &reason));
        }
        Self::open(self.job, self.pass, Some(self), name)
    }

    fn open(
        job: &'a Job<'a>,
        pass: Pass,
        parent: Option<&Arc<Self>>,
        name: &CStr,
    ) -> Tried<Arc<Self>> {
        let above = parent.map_or(job.tops.source.directory.as_fd(), |it| it.source());
        let source = system::open_to_read(above, name, FileType::Directory).in_source("list")?;
        let stat = Stat::of(&source).in_source("list")?;
        if job
            .tops
            .destination
            .as_ref()
            .is_some_and(|it| it.id == stat.id)
        {
            let reason = "it is a mount of the destination; unmount it";
            return Err(Problem::new(Side::Source, "copy", reason));
        }
        let page = system::list_page(source.as_fd()).in_source("list")?;
        job.open_directories.fetch_add(1, Ordering::Relaxed);
        Ok(Arc::new(Self {
            job,
            pass,
            parent: parent.cloned(),
            name: name.to_owned(),
            path: parent.map(|it| it.path_of(name)).unwrap_or_default(),
            depth: parent.map_or(0, |it| it.depth + 1),
            source,
            stat,
            is_large: page.len() > PAGE_NAMES,
            listing: Mutex::new(Listing {
                has_more: page.len() > PAGE_NAMES,
                page: page.into_iter(),
            }),
            counterpart: OnceLock::new(),
        }))
    }

    pub(crate) fn source(&self) -> BorrowedFd<'_> {
        self.source.as_fd()
    }

    pub(crate) fn path_of(&self, name: &CStr) -> PathBuf {
        system::join(&self.path, name)
    }

    /// Reports a problem of a name in this directory.
    pub(crate) fn report(&self, name: &CStr, problem: Problem) {
        if self.pass != (Pass::Verify { is_complete: false }) {
            self.job.reporter.failed(problem, &self.path_of(name));
        }
    }

    fn report_own(&self, problem: Problem) {
        if self.pass != (Pass::Verify { is_complete: false }) {
            self.job.reporter.failed(problem, &self.path);
        }
    }

    /// Takes the next name of the source.
    pub(crate) fn next(&self) -> Option<Listed> {
        let mut listing = self.listing.lock();
        if listing.page.len() == 0 && listing.has_more {
            let page = system::list_page(self.source()).in_source("list");
            let page = page.map_err(|it| self.report_own(it)).unwrap_or_default();
            listing.has_more = page.len() > PAGE_NAMES;
            listing.page = page.into_iter();
        }
        listing.page.next()
    }

    /// Whether the source has a name. Before the first `next`, most answers need no system call.
    pub(crate) fn has_in_source(&self, name: &CStr) -> Result<bool> {
        let listing = self.listing.lock();
        let page = listing.page.as_slice();
        if page
            .binary_search_by(|it| it.name.as_c_str().cmp(name))
            .is_ok()
        {
            return Ok(true);
        }
        drop(listing);
        Ok(Stat::find(self.source(), name)?.is_some())
    }

    /// Opens the directory of the destination at the first call. The pass that copies makes it.
    pub(crate) fn counterpart(&self) -> &Counterpart {
        self.counterpart.get_or_init(|| {
            self.open_counterpart().unwrap_or_else(|problem| {
                self.report_own(problem);
                Counterpart::Failed
            })
        })
    }

    fn open_counterpart(&self) -> Tried<Counterpart> {
        let tops = &self.job.tops;
        let found = match (
            self.parent.as_ref().map(|it| it.counterpart()),
            &tops.destination,
        ) {
            (Some(Counterpart::Failed), _) => return Ok(Counterpart::Failed),
            (Some(Counterpart::Missing), _) | (None, None) => None,
            (Some(Counterpart::Open(parent)), _) => self.find_or_make(parent)?,
            (None, Some(top)) => {
                let opened = system::open_to_read(top.directory.as_fd(), c".", FileType::Directory);
                let is_new = tops.was_destination_missing && self.pass == Pass::Copy;
                Some((opened.in_destination("open")?, is_new))
            }
        };
        if self.pass == Pass::Copy && found.as_ref().is_none_or(|(_, is_new)| *is_new) {
            self.job.reporter.changed(Change::MakeDirectory, &self.path);
        }
        match found {
            Some((directory, is_new)) => self.prepare(directory, is_new).map(Counterpart::Open),
            None => Ok(Counterpart::Missing),
        }
    }

    fn may_make(&self) -> bool {
        self.pass == Pass::Copy && !self.job.args.dry_run
    }

    /// The open counterpart, and whether it is new. Other shards may take each step first.
    fn find_or_make(&self, parent: &Destination) -> Tried<Option<(OwnedFd, bool)>> {
        const MAKE: &str = "make the directory";
        let name = self.name.as_c_str();
        let open = || system::open_to_read(parent.descriptor(), name, FileType::Directory);
        match open() {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if !self.may_make() => return Ok(None),
            Err(Errno::NOENT) => {}
            Err(Errno::NOTDIR | Errno::LOOP) => {
                match parent.change(|it| fs::unlinkat(it, name, AtFlags::empty())) {
                    Err(Errno::NOENT | Errno::ISDIR) => {}
                    other => other.in_destination("replace")?,
                }
            }
            Err(Errno::ACCESS) if self.may_make() => {
                let flags = OFlags::PATH | OFlags::DIRECTORY;
                system::open(parent.descriptor(), name, flags)
                    .and_then(|it| system::allow_owner(it.as_fd()))
                    .in_destination("open")?;
            }
            other => return Ok(Some((other.in_destination("open")?, false))),
        }
        let is_new = match parent.change(|it| fs::mkdirat(it, name, Mode::RWXU)) {
            Err(Errno::EXIST) => false,
            other => other.map(|()| true).in_destination(MAKE)?,
        };
        Ok(Some((open().in_destination("open")?, is_new)))
    }

    fn prepare(&self, directory: OwnedFd, is_new: bool) -> Tried<Destination> {
        let job = self.job;
        let stat = Stat::of(&directory).in_destination("open")?;
        if stat.id == job.tops.source.id {
            let reason = "it is a mount of the source; unmount it";
            return Err(Problem::new(Side::Destination, "copy to", reason));
        }
        let wanted = job.user.wanted(&self.stat, Handle::Open(self.source()))?;
        let present = job.user.load_xattrs(Handle::Open(directory.as_fd()));
        let present = present.in_destination("read the extended attributes of")?;
        let volume = job.volumes.of(stat.id.device, directory.as_fd());
        let destination = Destination {
            volume: volume.in_destination("open")?,
            directory,
            is_new,
            may_pass_acl: [&wanted.xattrs, &present]
                .iter()
                .any(|it| it.contains_key(DEFAULT_ACL)),
            wanted,
            was_changed: AtomicBool::new(is_new),
            partial: Mutex::default(),
        };
        if self.may_make() && !is_new {
            // The files of a private directory must not be open to others while they arrive.
            let mode = stat.mode & (self.stat.mode | !OTHERS_READ_AND_SEARCH);
            if mode != stat.mode {
                fs::fchmod(&destination.directory, Mode::from_raw_mode(mode))
                    .in_destination("set the mode of")?;
                destination.was_changed.store(true, Ordering::Relaxed);
                job.reporter.changed(Change::Update, &self.path);
            }
            self.collect_leftovers(&destination)
                .in_destination("list")?;
        }
        Ok(destination)
    }

    /// Removes the temporary files of earlier runs, except the large ones that may be continued.
    fn collect_leftovers(&self, destination: &Destination) -> Result<()> {
        system::for_each_name(destination.descriptor(), &mut |Listed { name, .. }| {
            if let Some(left) = Temporary::parse(name)
                && !left.shard.is_peer_of(self.job.args.shard)
                && Stat::find(self.source(), name).is_ok_and(|it| it.is_none())
            {
                let mut partial = destination.partial.lock();
                if left.offset > 0 && partial.len() < PARTIAL_FILES_MAX {
                    partial.push(left);
                } else {
                    destination.discard(name);
                }
            }
            true
        })
    }

    fn finish(&self, destination: &Destination) -> Tried<()> {
        let job = self.job;
        for unused in std::mem::take(&mut *destination.partial.lock()) {
            destination.discard(&unused.name());
        }
        let was_changed = destination.was_changed.load(Ordering::Relaxed);
        if self.pass != Pass::Copy && !was_changed {
            return Ok(());
        }
        let inode = Handle::Open(destination.descriptor());
        let update = || -> Tried<bool> {
            let stat = Stat::of(destination.descriptor()).in_destination("open")?;
            let xattrs = job.user.load_xattrs(inode);
            let xattrs = xattrs.in_destination("read the extended attributes of")?;
            let is_due = was_changed || !destination.wanted.is_met_by(&stat, &xattrs);
            if is_due && !job.args.dry_run {
                destination
                    .wanted
                    .apply(inode, &stat, xattrs)?
                    .map_or(Ok(()), Err)?;
            }
            Ok(is_due)
        };
        // Another shard may make the directory read-only between two of these calls.
        let was_due = (1..ATTEMPTS_MAX).fold(update(), |result, _| result.or_else(|_| update()))?;
        if was_due && !was_changed {
            job.reporter.changed(Change::Update, &self.path);
        }
        Ok(())
    }
}

impl Drop for Directory<'_> {
    fn drop(&mut self) {
        self.job.open_directories.fetch_sub(1, Ordering::Relaxed);
        if let Some(Counterpart::Open(destination)) = self.counterpart.get()
            && !self.job.reporter.is_stopped()
            && let Err(problem) = self.finish(destination)
        {
            self.report_own(problem);
        }
    }
}
