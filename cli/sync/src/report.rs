//! What a run tells its caller: counts at any time, and each change and failure when it happens.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use serde::Serialize;

use crate::{
    args::SyncArgs,
    problem::{Failure, Problem, Side},
};

/// What a run has done. A dry run counts what it would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Files, symbolic links and special files that were copied.
    pub copied: u64,
    /// The bytes that were written, without holes.
    pub copied_bytes: u64,
    /// Further names of files that were made as hard links.
    pub linked: u64,
    /// Directories that were made.
    pub directories: u64,
    /// Names of which only the attributes had to change.
    pub updated: u64,
    /// Names other than directories that were equal already.
    pub unchanged: u64,
    /// Names that were deleted, including those below deleted directories.
    pub deleted: u64,
    /// Files whose content was compared and found equal.
    pub verified: u64,
    /// The bytes that were compared.
    pub verified_bytes: u64,
    /// Failures.
    pub failed: u64,
}

/// The result of a run that could begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// The run has succeeded if these have no failure, and it was not stopped.
    #[serde(flatten)]
    pub counts: Counts,
    /// `--delete` did nothing or ended early, because a part of the source could not be read.
    #[serde(rename = "delete_skipped")]
    pub was_delete_skipped: bool,
}

/// Lets another thread watch a run, and stop it.
#[derive(Debug, Default)]
pub struct Progress {
    counts: Mutex<Counts>,
    is_stopped: AtomicBool,
}

impl Progress {
    /// What the run has done so far.
    pub fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Makes the run end soon. The files that are whole still get their names.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// What happens to a name of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It gets a new file, symbolic link or special file.
    Copy,
    /// It becomes a further name of a file.
    Link,
    /// It becomes a directory.
    MakeDirectory,
    /// Only its attributes change.
    Update,
    /// It is deleted.
    Delete,
}

impl Change {
    /// The word for this change in a list.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Link => "link",
            Self::MakeDirectory => "mkdir",
            Self::Update => "update",
            Self::Delete => "delete",
        }
    }
}

/// Something that has just happened.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// This path of the destination has changed. In a dry run, it would change.
    Changed(Change, &'a Path),
    /// A name could not be handled.
    Failed(&'a Failure),
}

/// Counts and announces what happens. It takes paths that are relative to the tops.
pub(crate) struct Reporter<'a> {
    args: &'a SyncArgs,
    progress: &'a Progress,
    listener: &'a (dyn Fn(Event<'_>) + Sync),
    has_source_failed: AtomicBool,
}

impl<'a> Reporter<'a> {
    pub(crate) fn new(
        args: &'a SyncArgs,
        progress: &'a Progress,
        listener: &'a (dyn Fn(Event<'_>) + Sync),
    ) -> Self {
        Self {
            args,
            progress,
            listener,
            has_source_failed: AtomicBool::new(false),
        }
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.progress.counts.lock());
    }

    pub(crate) fn changed(&self, change: Change, path: &Path) {
        self.count(|it| match change {
            Change::Copy => it.copied += 1,
            Change::Link => it.linked += 1,
            Change::MakeDirectory => it.directories += 1,
            Change::Update => it.updated += 1,
            Change::Delete => it.deleted += 1,
        });
        (self.listener)(Event::Changed(change, &self.args.destination.join(path)));
    }

    pub(crate) fn failed(&self, problem: Problem, path: &Path) {
        let top = match problem.side {
            Side::Source => {
                self.has_source_failed.store(true, Ordering::SeqCst);
                &self.args.source
            }
            Side::Destination => &self.args.destination,
        };
        self.count(|it| it.failed += 1);
        (self.listener)(Event::Failed(&problem.at(top.join(path))));
    }

    pub(crate) fn has_source_failed(&self) -> bool {
        self.has_source_failed.load(Ordering::SeqCst)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.progress.is_stopped.load(Ordering::Relaxed)
    }
}
