//! `--delete`: removes the names that the source does not have.
//!
//! It is a pass of its own, which begins only if the copy has read the whole source without an
//! error, and ends at the first such error. A name is removed only if the source has just answered
//! that it does not exist. Other file systems that are mounted in the destination stay.

use std::{
    ffi::CStr,
    os::fd::{AsFd as _, BorrowedFd},
    path::Path,
};

use rustix::{
    fs::{self, AtFlags, FileType, OFlags},
    io::Result,
};

use crate::{
    directory::{Destination, Directory},
    job::{DEPTH_MAX, Job},
    problem::{OrProblem as _, Problem, Side, Tried},
    report::Change,
    system::{self, Listed, OWNER_RIGHTS, Stat},
    temporary::Temporary,
};

const DELETE: &str = "delete";

fn may_go_on(job: &Job<'_>) -> bool {
    !job.reporter.has_source_failed() && !job.reporter.is_stopped()
}

/// Removes the surplus names of one directory.
pub(crate) fn surplus(job: &Job<'_>, directory: &Directory<'_>, destination: &Destination) {
    let listed = system::for_each_name(destination.descriptor(), &mut |Listed { name, .. }| {
        // Another shard may be writing such a file.
        if Temporary::parse(name).is_none() {
            match directory.has_in_source(name).in_source("read") {
                Ok(true) => {}
                Ok(false) => drop(tree(job, directory, destination, name)),
                Err(problem) => directory.report(name, problem),
            }
        }
        may_go_on(job)
    });
    if let Err(problem) = listed.in_destination("list") {
        job.reporter.failed(problem, &directory.path);
    }
}

/// Removes a name and all that lies below it. Returns whether it is gone.
pub(crate) fn tree(
    job: &Job<'_>,
    directory: &Directory<'_>,
    destination: &Destination,
    name: &CStr,
) -> bool {
    let removal = Removal {
        job,
        parent: destination.descriptor(),
        unlink: &|name, flags| destination.change(|it| fs::unlinkat(it, name, flags)),
        depth: directory.depth,
    };
    removal.remove(name, &directory.path_of(name))
}

/// Removes names from one directory.
struct Removal<'r, 'a> {
    job: &'r Job<'a>,
    parent: BorrowedFd<'r>,
    unlink: &'r dyn Fn(&CStr, AtFlags) -> Result<()>,
    depth: usize,
}

impl Removal<'_, '_> {
    /// Returns whether the name is gone, and reports why not.
    fn remove(&self, name: &CStr, path: &Path) -> bool {
        let report = |problem| self.job.reporter.failed(problem, path);
        may_go_on(self.job) && self.try_remove(name, path).map_err(report).unwrap_or(false)
    }

    fn try_remove(&self, name: &CStr, path: &Path) -> Tried<bool> {
        let Some(stat) = Stat::find(self.parent, name).in_destination(DELETE)? else {
            return Ok(true);
        };
        let refuse = |reason| Err(Problem::new(Side::Destination, DELETE, reason));
        if stat.is_mount_point {
            return refuse("a file system is mounted there; unmount it");
        }
        if stat.id == self.job.tops.source.id {
            return refuse("it is the source; choose a destination that does not contain it");
        }
        let mut flags = AtFlags::empty();
        if stat.kind == FileType::Directory {
            if self.depth >= DEPTH_MAX {
                return refuse("it lies too deep; remove it with rm");
            }
            if !self.empty(name, &stat, path).in_destination(DELETE)? {
                return Ok(false);
            }
            flags = AtFlags::REMOVEDIR;
        }
        if !self.job.args.dry_run {
            (self.unlink)(name, flags).in_destination(DELETE)?;
        }
        self.job.reporter.changed(Change::Delete, path);
        Ok(true)
    }

    /// Removes all names of a directory. Returns whether they are gone.
    fn empty(&self, name: &CStr, stat: &Stat, path: &Path) -> Result<bool> {
        let job = self.job;
        if !job.args.dry_run && stat.uid == job.user.uid && stat.mode & OWNER_RIGHTS != OWNER_RIGHTS
        {
            let directory = system::open(self.parent, name, OFlags::PATH | OFlags::DIRECTORY)?;
            system::allow_owner(directory.as_fd())?;
        }
        let directory = system::open_to_read(self.parent, name, FileType::Directory)?;
        let below = Removal {
            job,
            parent: directory.as_fd(),
            unlink: &|name, flags| fs::unlinkat(&directory, name, flags),
            depth: self.depth + 1,
        };
        let mut is_empty = true;
        system::for_each_name(directory.as_fd(), &mut |Listed { name, .. }| {
            is_empty &= below.remove(name, &system::join(path, name));
            is_empty &= may_go_on(job);
            may_go_on(job)
        })?;
        Ok(is_empty)
    }
}
