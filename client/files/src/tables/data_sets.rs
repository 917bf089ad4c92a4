//! Reads files of data sets, and counts what programs read of them (protocol DS5 and DS19). These
//! files are like others, but their chunks may still be in a bucket.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::AtomicUsize,
    time::Duration,
};

use client::{Content, Found, StorageClient};
use common::{
    buf::RegisteredBuf,
    env::{Env, Instant},
    sync::Mutex,
};
use types::{
    data_set::DataSetUse,
    id::InodeId,
    status::{Retry, Status},
};

use super::open_file::OpenFile;

/// So many files are named in a report. The metadata server concludes from them which directories
/// are in use (protocol DS11).
const SAMPLE: usize = 64;
/// After a read has waited for the bucket in vain, reads of the same file do not wait for this
/// long. The kernel repeats a failed read at once, so the program would wait twice.
const REPEATED_WITHIN: Duration = Duration::from_secs(2);

/// What programs have read of data sets since the last report.
#[derive(Debug, Default)]
pub(crate) struct Read {
    pub(crate) sets: BTreeMap<InodeId, DataSetUse>,
    /// Some of the files.
    pub(crate) files: BTreeSet<InodeId>,
}

/// Reads files of data sets, and counts what programs have read of them.
#[derive(Debug)]
pub(crate) struct Uses {
    env: Env,
    pub(crate) read: Mutex<Read>,
    /// The files for which a read has just run out of time, until when that counts, and its error.
    given_up: Mutex<BTreeMap<InodeId, (Instant, Status)>>,
}

impl Uses {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            read: Mutex::default(),
            given_up: Mutex::default(),
        }
    }

    /// Fills `buf` with the bytes of a file from `offset` on, as `StorageClient::read` does.
    pub(crate) async fn read(
        &self,
        storage: &StorageClient,
        file: &OpenFile,
        offset: u64,
        buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        if file.data_set.is_none() {
            let layers = file.layers();
            return storage
                .read(file.content(layers.as_deref()), offset, buf)
                .await;
        }
        // In a box, because ordinary reads should not carry its memory.
        Box::pin(self.read_object(storage, file, offset, buf)).await
    }

    /// Counts a read, if the file belongs to a data set.
    pub(crate) fn count(&self, file: &OpenFile, bytes: u64, missed: u64) {
        if let Some(set) = file.data_set {
            let mut read = self.read.lock();
            let sum = read.sets.entry(set).or_default();
            sum.read_bytes += bytes;
            sum.missed_bytes += missed;
            if read.files.len() < SAMPLE {
                read.files.insert(file.inode);
            }
        }
    }

    async fn read_object(
        &self,
        storage: &StorageClient,
        file: &OpenFile,

        offset: u64,
        buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        let (length, now) = (buf.len() as u64, self.env.now());
        let earlier = self.given_up.lock().get(&file.inode).cloned();
        let earlier = earlier.filter(|(until, _)| now < *until);
        // What is on the chains can still be read.
        let hurried = earlier
            .as_ref()
            .map(|_| storage.until(now + REPEATED_WITHIN / 4));
        let missed = AtomicUsize::new(0);
        let object = Content::Object(file.inode, &file.layout, &missed);
        let (found, buf) = hurried
            .as_ref()
            .unwrap_or(storage)
            .read(object, offset, buf)
            .await;
        match &found {
            Ok(_) => self.count(file, length, missed.into_inner() as u64),
            Err(status) => match earlier {
                Some((_, earlier)) => return (Err(earlier), buf),
                None if status.retry() != Retry::Never || discovery::is_silence(status.code) => {
                    let (mut given_up, now) = (self.given_up.lock(), self.env.now());
                    given_up.retain(|_, (until, _)| now < *until);
                    given_up.insert(file.inode, (now + REPEATED_WITHIN, status.clone()));
                }
                None => {}
            },
        }
        (found, buf)
    }
}
