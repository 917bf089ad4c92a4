//! Backups of the namespace: all records of the store at one version, in a directory of files with
//! checksums (docs/internals/format/backup.md).
//!
//! `snapshots` belongs to the metadata server: it keeps a snapshot of the store while a client
//! reads it. `create` is that client (`source` is what it reads), `inspect` checks that a backup is
//! complete, and `restore` creates the data directory of a new metadata server from it. `records`,
//! `holes` and `manifest` are the files. `held` asks the chains how much they hold of each file,
//! and `losses` derives what has changed since the backup.
//!
//! Invariant: a directory with a manifest is a complete backup. It is written under another name,
//! and renamed when everything in it is on stable storage.

pub mod check;
pub mod create;
pub mod held;
pub mod holes;
pub mod inspect;
pub mod large_map;
pub mod losses;
pub mod manifest;
pub mod paths;
mod policies;
pub mod records;
pub mod references;
pub mod restore;
mod rewrite;
pub mod source;
pub mod versions;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use types::{id::ChainTableId, status::Status, version::ChainTableVersion};

use crate::error::MetaError;

/// Why a backup was not created, cannot be used, or was not restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The directory has no manifest.
    #[error(
        "{} is no complete backup: it has no {}; use another one",
        path.display(), manifest::FILE
    )]
    Incomplete {
        /// The directory.
        path: PathBuf,
    },
    /// A file does not hold what was written to it.
    #[error("the backup is damaged: {}: {reason}; use another one", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: String,
    },
    /// Another release wrote it.
    #[error(
        "the backup {} has format {found}, and this program reads {expected}; use the release that made it",
        path.display()
    )]
    Format {
        /// The directory.
        path: PathBuf,
        /// The formats of its files and of its records.
        found: String,
        /// The formats that this release reads.
        expected: String,
    },
    /// The path of the result exists already.
    #[error("{} exists{hint}", path.display())]
    Exists {
        /// The path.
        path: PathBuf,
        /// What to do about it.
        hint: &'static str,
    },
    /// The managers belong to another cluster than the backup.
    #[error(
        "the backup is of cluster {made}, and these managers belong to cluster {here}; use the cluster file of the right cluster"
    )]
    OtherCluster {
        /// The cluster of the backup.
        made: String,
        /// The cluster of the managers.
        here: String,
    },
    /// The files lie on chains that the managers do not know.
    #[error(
        "version {version} of chain table {table} differs between the managers and this backup: is the backup of this cluster?"
    )]
    OtherChains {
        /// The table.
        table: ChainTableId,
        /// The version of the table.
        version: ChainTableVersion,
    },
    /// The work was interrupted.
    #[error("interrupted; everything that was created is removed again")]
    Interrupted,
    /// An operation of the system failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The path.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A request to a server failed.
    #[error("cannot {action}: {status}")]
    Remote {
        /// The action that failed.
        action: &'static str,
        /// The reply of the server.
        status: Status,
    },
    /// The new data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] common::data_dir::DataDirError),
    /// The new store cannot be opened.
    #[error(transparent)]
    Open(#[from] kv::embedded::OpenError),
    /// A record cannot be read or written.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl BackupError {
    fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }

    fn damaged(path: &Path, reason: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            reason: reason.into(),
        }
    }
}

/// The progress of the work, and a way to interrupt it.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    records: AtomicU64,
    bytes: AtomicU64,
    stop: AtomicBool,
}

impl Progress {
    /// The numbers of records and bytes that were read or written so far.
    pub fn so_far(&self) -> (u64, u64) {
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        (load(&self.0.records), load(&self.0.bytes))
    }

    /// Interrupts the work, which then removes what it has created.
    pub fn stop(&self) {
        self.0.stop.store(true, Ordering::Relaxed);
    }

    /// Adds to the progress. Fails if the work was interrupted.
    pub(crate) fn add(&self, records: usize, bytes: usize) -> Result<(), BackupError> {
        self.0.records.fetch_add(records as u64, Ordering::Relaxed);
        self.0.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.0.stop.load(Ordering::Relaxed) {
            Err(BackupError::Interrupted)
        } else {
            Ok(())
        }
    }
}

/// Syncs the entries of a directory to stable storage.
pub(crate) fn sync_dir(path: &Path) -> Result<(), BackupError> {
    let synced = std::fs::File::open(path).and_then(|dir| dir.sync_all());
    synced.map_err(BackupError::io("sync", path))
}

/// A directory that is removed when this is dropped, unless `keep` was called.
#[derive(Debug)]
struct Unfinished(Option<PathBuf>);

impl Unfinished {
    /// Creates the directory. Only its owner may read it, because the backup contains the file
    /// names of all users.
    fn create(path: &Path, hint: &'static str) -> Result<Self, BackupError> {
        use std::os::unix::fs::DirBuilderExt as _;
        match std::fs::DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => Ok(Self(Some(path.to_owned()))),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let path = path.to_owned();
                Err(BackupError::Exists { path, hint })
            }
            Err(error) => Err(BackupError::io("create the directory", path)(error)),
        }
    }

    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(path) = &self.0
            && let Err(error) = std::fs::remove_dir_all(path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove an unfinished backup or restore");
        }
    }
}
