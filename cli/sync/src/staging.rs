//! Gives whole files their final names, but not before a crash would keep their content.
//!
//! A local file system can store a rename before the data of the file. So files wait here under
//! their temporary names, and one `syncfs` serves thousands of them.

use std::{
    ffi::CString,
    sync::{Arc, atomic::Ordering},
};

use parking_lot::Mutex;

use crate::{
    directory::{Counterpart, Destination, Directory},
    job::Job,
    problem::{OrProblem as _, Tried},
    report::Change,
    volume::{Durability, Volume},
};

/// A whole, closed file that still has its temporary name.
pub(crate) struct Staged<'a> {
    pub(crate) directory: Arc<Directory<'a>>,
    pub(crate) temporary: CString,
    pub(crate) name: CString,
    pub(crate) change: Change,
    /// The bytes that were written for it.
    pub(crate) length: u64,
}

impl Staged<'_> {
    fn destination(&self) -> &Destination {
        match self.directory.counterpart() {
            Counterpart::Open(destination) => destination,
            Counterpart::Missing | Counterpart::Failed => unreachable!("it has the file"),
        }
    }
}

#[derive(Default)]
struct Batch<'a> {
    files: Vec<Staged<'a>>,
    length: u64,
}

pub(crate) struct Staging<'a> {
    job: &'a Job<'a>,
    batch: Mutex<Batch<'a>>,
    /// One batch is committed while the next one fills. Threads wait here when that is full too.
    committing: Mutex<()>,
}

impl<'a> Staging<'a> {
    pub(crate) fn new(job: &'a Job<'a>) -> Self {
        Self {
            job,
            batch: Mutex::default(),
            committing: Mutex::default(),
        }
    }

    /// Gives a file its final name, now or with its batch.
    pub(crate) fn publish(&self, file: Staged<'a>) {
        if file.destination().volume.durability != Durability::Batched {
            // A mount defers the rename only while the create is in its log (protocol DG4).
            return self.rename(&file, Ok(()));
        }
        let mut batch = self.batch.lock();
        batch.length = batch.length.saturating_add(file.length);
        batch.files.push(file);
        drop(batch);
        if self.is_full() {
            let _committing = self.committing.lock();
            if self.is_full() {
                self.commit();
            }
        }
    }

    fn is_full(&self) -> bool {
        let (batch, limits) = (self.batch.lock(), &self.job.limits);
        batch.files.len() >= limits.batch_files
            || batch.length >= limits.checkpoint_bytes
            || self.job.open_directories.load(Ordering::Relaxed) >= limits.open_directories
    }

    /// Makes the waiting files durable, and renames them.
    pub(crate) fn commit(&self) {
        let batch = std::mem::take(&mut *self.batch.lock());
        let mut synced: Vec<(Arc<Volume>, Tried<()>)> = Vec::new();
        for file in batch.files {
            let volume = &file.destination().volume;
            let known = synced.iter().position(|it| Arc::ptr_eq(&it.0, volume));
            let index = known.unwrap_or_else(|| {
                synced.push((volume.clone(), volume.sync().in_destination("store")));
                synced.len() - 1
            });
            self.rename(&file, synced[index].1.clone());
        }
    }

    fn rename(&self, file: &Staged<'_>, stored: Tried<()>) {
        let destination = file.destination();
        let rename = |()| {
            destination
                .rename(&file.temporary, &file.name)
                .in_destination("create")
        };
        match stored.and_then(rename) {
            Ok(()) => {
                let path = file.directory.path_of(&file.name);
                self.job.reporter.changed(file.change, &path);
            }
            Err(problem) => {
                destination.discard(&file.temporary);
                self.job
                    .reporter
                    .failed(problem, &file.directory.path_of(&file.name));
            }
        }
    }
}
