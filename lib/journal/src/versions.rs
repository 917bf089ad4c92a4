//! The version that each batch stores, and the file with the last version that was synced.
//!
//! The file is written after each sync and is not synced itself. So it can be behind after a loss
//! of power, but never ahead.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::SeqCst},
};

use common::sync::Mutex;

/// The key under which each batch stores what `Versions::stamp` returns.
pub const VERSION_KEY: &[u8] = b"\xff/version";
/// In the directory of the database: the version (8) and its CRC32C (4), little-endian.
pub(crate) const SYNCED_FILE: &str = "SYNCED";

/// The value of `VERSION_KEY`: three little-endian numbers.
pub(crate) struct Stamp {
    pub(crate) version: u64,
    /// The version of the batch before this one.
    pub(crate) previous: u64,
    /// The sequence number of the batch is at least this.
    pub(crate) sequence_min: u64,
}

impl Stamp {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([version, previous, sequence_min], []) = bytes.as_chunks() else {
            return None;
        };
        Some(Self {
            version: u64::from_le_bytes(*version),
            previous: u64::from_le_bytes(*previous),
            sequence_min: u64::from_le_bytes(*sequence_min),
        })
    }
}

/// The versions of an open database.
#[derive(Debug)]
pub struct Versions {
    last: AtomicU64,
    /// The last version in the journal. It is lower than `last` if the end of the journal was lost
    /// and the tables have these changes.
    journaled: AtomicU64,
    path: PathBuf,
    /// The file and what it says. `None` after it could not be written.
    synced: Mutex<Option<(File, u64)>>,
}

impl Versions {
    /// `last` must be synced. fjall does that when it opens a database.
    pub(crate) fn open(dir: &Path, last: u64, journaled: u64) -> Self {
        let path = dir.join(SYNCED_FILE);
        let mut options = File::options();
        let opened = options.write(true).create(true).truncate(false).open(&path);
        let synced = store_synced(opened, last, &path);
        Self {
            last: AtomicU64::new(last),
            journaled: AtomicU64::new(journaled),
            path,
            synced: Mutex::new(synced),
        }
    }

    /// The version of the last batch; 0 if there was none.
    pub fn last(&self) -> u64 {
        self.last.load(SeqCst)
    }

    /// The value of `VERSION_KEY` for the next batch. `version` must be higher than the last one,
    /// and `sequence` is what `Database::seqno` returns. If that batch fails, no other one may
    /// follow.
    pub fn stamp(&self, version: u64, sequence: u64) -> Vec<u8> {
        self.last.store(version, SeqCst);
        let previous = self.journaled.swap(version, SeqCst);
        [version, previous, sequence].map(u64::to_le_bytes).concat()
    }

    /// Records that the batch with this version is on stable storage.
    pub fn synced(&self, version: u64) {
        let mut synced = self.synced.lock();
        if let Some((file, _)) = synced.take_if(|(_, stored)| *stored < version) {
            *synced = store_synced(Ok(file), version, &self.path);
        }
    }
}

/// A failure only weakens the next check. It must not stop a database on a full disk, from which
/// data has to be removed.
fn store_synced(file: io::Result<File>, version: u64, path: &Path) -> Option<(File, u64)> {
    let written = file.and_then(|file| file.write_all_at(&encode(version), 0).map(|()| file));
    let warn = |error: &io::Error| tracing::warn!(%error, path = %path.display(), "cannot record the synced version");
    Some((written.inspect_err(warn).ok()?, version))
}

/// The last version that is known to be synced. It is 0 without the file, as in a new database.
pub(crate) fn load_synced(dir: &Path) -> u64 {
    let path = dir.join(SYNCED_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return 0,
        read => read.unwrap_or_default(),
    };
    let version = bytes.first_chunk().copied().map(u64::from_le_bytes);
    let version = version.filter(|version| bytes.starts_with(&encode(*version)));
    version.unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "cannot read the synced version, so the end of the journal is not checked");
        0
    })
}

fn encode(version: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&version.to_le_bytes());
    bytes[8..].copy_from_slice(&crc32c::crc32c(&version.to_le_bytes()).to_le_bytes());
    bytes
}
