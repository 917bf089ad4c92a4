//! Data that programs have written and that could not be stored. Programs have to be told, but most
//! of them look at few of the results that they get:
//!
//! - **fsync** returns the newest failure once through each open handle. If no fsync has returned a
//!   failure yet, a handle that is opened later returns it too, as in Linux: one program may write
//!   a file and another one sync it.
//! - **close** returns the failure each time, through each handle that was open then. When a
//!   program exits, the kernel ignores the result, but the program that has started it may still
//!   have the same handle.
//! - **rename** does not replace a file by one whose data is lost, until an fsync has returned the
//!   failure.
//! - **syncfs** and the end of the client report the failure, until an fsync has returned it
//!   (`unwritten`).
//!
//! Failures are kept after the last close of their file, also for the next process. They are
//! forgotten when the file is emptied, unless attributes are lost too.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use common::sync::{Idle, Skippable};
use handover::{Counter, Field, Handover, HandoverRecord, Kind};
use serde::{Deserialize, Serialize};
use types::{id::InodeId, status::Status};

/// The number of files with failures that are remembered. The oldest failure is forgotten first.
const FILES_MAX: usize = 10_000;

/// The failed writes of each file, kept so that later calls can report them.
#[derive(Debug, Default)]
pub(crate) struct WriteErrors(Skippable<Failures>);

#[derive(Debug, Default)]
struct Failures {
    handover: Handover,
    /// The number of failures so far.
    last: u64,
    /// The newest failure of each file.
    files: BTreeMap<InodeId, Failure>,
}

impl Idle for Failures {
    fn is_idle(&self) -> bool {
        self.last == 0 && self.files.is_empty()
    }
}

impl Failures {
    fn unseen_lost_edits(&self, inode: InodeId) -> Option<&Status> {
        let failure = self.files.get(&inode)?;
        (failure.has_lost_edits && !failure.is_synced).then_some(&failure.status)
    }
}

#[derive(Debug)]
struct Failure {
    number: u64,
    status: Status,
    has_lost_edits: bool,
    /// An fsync has returned it.
    is_synced: bool,
    kept: HandoverRecord,
}

/// A failure as the next process finds it.
#[derive(Debug, Serialize, Deserialize)]
struct FailureRecord {
    inode: InodeId,
    number: u64,
    status: Status,
    has_lost_edits: bool,
}

impl FailureRecord {
    const IS_SYNCED: Field<bool> = Field::FIRST;
}

/// Which failures an open handle has returned.
#[derive(Debug)]
pub(crate) struct SeenErrors {
    /// The number of failures when it was opened.
    opened: u64,
    /// The number of the last one that fsync does not return.
    synced: AtomicU64,
}

impl WriteErrors {
    /// With the failures that the previous process has left. An fsync may return one of them again.
    pub(crate) fn new(handover: &Handover) -> Self {
        let mut failures = Failures {
            handover: handover.clone(),
            ..Failures::default()
        };
        let last = handover.counter(Counter::Failure);
        failures.last = last.map_or(0, |last| last.load(Ordering::Relaxed));
        for found in handover.found::<FailureRecord>(Kind::Failure) {
            let FailureRecord {
                inode,
                number,
                status,
                has_lost_edits,
            } = found.content;
            let failure = Failure {
                number,
                status,
                has_lost_edits,
                is_synced: found.kept.get(FailureRecord::IS_SYNCED),
                kept: found.kept,
            };
            failures.files.insert(inode, failure);
        }
        Self(Skippable::new(failures))
    }

    /// For a handle that the previous process has opened after so many failures.
    pub(crate) fn resumed(opened: u64) -> SeenErrors {
        SeenErrors {
            opened,
            synced: AtomicU64::new(opened),
        }
    }

    pub(crate) fn add(&self, inode: InodeId, status: Status) {
        self.insert(inode, status, false);
    }

    /// Refuses to give rights on a file until an fsync has returned the loss of its edits. After a
    /// lost `chown`, `chmod u+s` would otherwise make a program that runs as root.
    pub(crate) fn check_no_lost_edits(&self, inode: InodeId) -> Result<(), Status> {
        let lost = self.0.lock().unseen_lost_edits(inode).cloned();
        lost.map_or(Ok(()), |status| Err(status.refused()))
    }

    /// Attributes are lost. Until an fsync has returned that, nothing hides it (protocol CL14).
    pub(crate) fn add_lost_edits(&self, inode: InodeId, status: Status) {
        self.insert(inode, status, true);
    }

    fn insert(&self, inode: InodeId, status: Status, has_lost_edits: bool) {
        let failures = &mut *self.0.lock();
        let (status, has_lost_edits) = match failures.unseen_lost_edits(inode) {
            Some(earlier) => (earlier.clone(), true),
            None => (status, has_lost_edits),
        };
        failures.last += 1;
        if let Some(last) = failures.handover.counter(Counter::Failure) {
            last.store(failures.last, Ordering::Relaxed);
        }
        let record = FailureRecord {
            inode,
            number: failures.last,
            status,
            has_lost_edits,
        };
        let failure = Failure {
            number: failures.last,
            kept: failures.handover.keep(Kind::Failure, &record),
            status: record.status,
            has_lost_edits,
            is_synced: false,
        };
        failures.files.insert(inode, failure);
        if failures.files.len() > FILES_MAX {
            let all = failures.files.iter();
            let oldest = all.min_by_key(|(_, failure)| failure.number);
            if let Some(oldest) = oldest.map(|(inode, _)| *inode) {
                failures.files.remove(&oldest);
            }
        }
    }

    /// For a handle that is opened now.
    pub(crate) fn opened(&self, inode: InodeId) -> SeenErrors {
        let Some(failures) = self.0.lock_unless_idle() else {
            return Self::resumed(0);
        };
        let unseen = failures.files.get(&inode);
        let unseen = unseen.filter(|failure| !failure.is_synced);
        let synced = unseen.map_or(failures.last, |failure| failure.number - 1);
        SeenErrors {
            opened: failures.last,
            synced: AtomicU64::new(synced),
        }
    }

    /// # Errors
    /// The newest failure, if fsync has not returned it through this handle.
    pub(crate) fn synced(&self, inode: InodeId, seen: &SeenErrors) -> Result<(), Status> {
        match self.0.lock().files.get_mut(&inode) {
            Some(failure) if failure.number > seen.synced.load(Ordering::Relaxed) => {
                seen.synced.store(failure.number, Ordering::Relaxed);
                failure.is_synced = true;
                failure.kept.set(FailureRecord::IS_SYNCED, true);
                Err(failure.status.clone())
            }
            _ => Ok(()),
        }
    }

    /// # Errors
    /// The newest failure since the handle was opened.
    pub(crate) fn closed(&self, inode: InodeId, seen: &SeenErrors) -> Result<(), Status> {
        let failures = self.0.lock_unless_idle();
        match failures.as_ref().and_then(|it| it.files.get(&inode)) {
            Some(failure) if failure.number > seen.opened => Err(failure.status.clone()),
            _ => Ok(()),
        }
    }

    /// The number of failures when a handle was opened.
    pub(crate) fn opened_after(seen: &SeenErrors) -> u64 {
        seen.opened
    }

    /// Whether no file has lost data.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().files.is_empty()
    }

    /// The newest failure of a file, if no fsync has returned it.
    pub(crate) fn unseen(&self, inode: InodeId) -> Option<Status> {
        let failures = self.0.lock();
        let failure = failures.files.get(&inode);
        let unseen = failure.filter(|failure| !failure.is_synced);
        unseen.map(|failure| failure.status.clone())
    }

    /// The newest failure of each file, if no fsync has returned it.
    pub(crate) fn all_unseen(&self) -> Vec<(InodeId, Status)> {
        let failures = self.0.lock();
        let unseen = failures.files.iter().filter(|(_, it)| !it.is_synced);
        let unseen = unseen.map(|(inode, failure)| (*inode, failure.status.clone()));
        unseen.collect()
    }

    /// The file was emptied, so none of its data is missing.
    pub(crate) fn forget_data(&self, inode: InodeId) {
        let mut failures = self.0.lock();
        if failures.unseen_lost_edits(inode).is_none() {
            failures.files.remove(&inode);
        }
    }

    /// The file was removed, so nothing of it is missing.
    pub(crate) fn forget(&self, inode: InodeId) {
        self.0.lock().files.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use types::status::StatusCode;

    use super::*;

    const FILE: InodeId = InodeId(5);

    fn full() -> Status {
        Status::new(StatusCode::NoSpace, "full")
    }

    #[test]
    fn fsync_returns_a_failure_once_and_close_each_time() {
        let errors = WriteErrors::default();
        let (first, second) = (errors.opened(FILE), errors.opened(FILE));
        assert!(errors.synced(FILE, &first).is_ok() && errors.closed(FILE, &first).is_ok());
        errors.add(FILE, full());
        for seen in [&first, &second] {
            assert_eq!(errors.synced(FILE, seen), Err(full()));
            assert!(errors.synced(FILE, seen).is_ok());
            assert_eq!(errors.closed(FILE, seen), Err(full()));
            assert_eq!(errors.closed(FILE, seen), Err(full()));
            assert!(errors.closed(InodeId(6), seen).is_ok());
        }
        let late = errors.opened(FILE);
        assert!(errors.synced(FILE, &late).is_ok() && errors.closed(FILE, &late).is_ok());
    }

    #[test]
    fn a_failure_that_no_fsync_has_returned_waits_for_the_next_one() {
        let errors = WriteErrors::default();
        errors.add(FILE, full());
        assert_eq!(errors.unseen(FILE), Some(full()));
        let late = errors.opened(FILE);
        // It has written nothing that is lost.
        assert!(errors.closed(FILE, &late).is_ok());
        assert_eq!(errors.synced(FILE, &late), Err(full()));
        assert!(errors.synced(FILE, &errors.opened(FILE)).is_ok());
        assert_eq!(errors.unseen(FILE), None);
        errors.add(FILE, full());
        errors.forget(FILE);
        assert!(errors.synced(FILE, &late).is_ok() && errors.is_empty());
    }

    /// Checks protocol CL14.
    #[test]
    fn neither_a_truncate_nor_a_later_failure_hides_lost_attributes() {
        let (errors, lost) = (
            WriteErrors::default(),
            Status::new(StatusCode::DataLost, "the owner"),
        );
        errors.add_lost_edits(FILE, lost.clone());
        errors.add(FILE, full());
        errors.forget_data(FILE);
        assert_eq!(errors.synced(FILE, &errors.opened(FILE)), Err(lost));
        errors.add(FILE, full());
        errors.forget_data(FILE);
        assert!(errors.is_empty());
    }

    #[test]
    fn the_oldest_failures_are_forgotten() {
        let errors = WriteErrors::default();
        for inode in 0..=FILES_MAX as u64 {
            errors.add(InodeId(inode), full());
        }
        assert_eq!(errors.unseen(InodeId(0)), None);
        assert_eq!(errors.unseen(InodeId(1)), Some(full()));
    }
}
