//! Decides whether the journals have everything that was synced. A database that is refused keeps
//! its journals as they were.

#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use crate::{
    batches::{self, Batch},
    versions::{self, Stamp, Versions},
};

/// Why a database must not be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The operating system returned an error.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// What was read.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Batches are missing before others, or are out of order.
    #[error("the journal {} is damaged at or before byte {offset}", path.display())]
    Damaged {
        /// The journal.
        path: PathBuf,
        /// The end of what is consistent.
        offset: usize,
    },
    /// The last batches are missing.
    #[error(
        "synced changes are lost or damaged: version {synced} was synced, but the store ends with version {found}"
    )]
    Behind {
        /// The last version that can be read.
        found: u64,
        /// The last version that is known to be synced.
        synced: u64,
    },
}

/// The journals are consistent, so fjall may open the database. Call `confirm` after that.
#[derive(Debug)]
#[must_use]
pub struct Checked {
    dir: PathBuf,
    synced: u64,
    /// The version of the last batch in the journals.
    last: Option<u64>,
    /// The only journal and its content, if not even its first batch can be read. Only the tables
    /// tell whether that batch was synced, and fjall empties the journal when it opens them. So it
    /// is put back unless the database is accepted.
    unreadable: Option<(PathBuf, Vec<u8>)>,
}

/// The last batch that was read.
#[derive(Default)]
struct Position {
    sequence: Option<u64>,
    version: Option<u64>,
}

/// Checks the journals of the database in `dir`, which may be missing. Changes nothing. Blocks the
/// thread.
///
/// # Errors
/// See `JournalError`.
pub fn check(dir: &Path) -> Result<Checked, JournalError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        |source| JournalError::Io { path, source }
    };
    let mut journals = match batches::list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(failed(dir))?,
    }
    .into_iter();
    let (mut position, mut unreadable) = (Position::default(), None);
    while let Some(path) = journals.next() {
        let bytes = batches::load(&path).map_err(failed(&path))?;
        let mut rest = bytes.as_slice();
        let mut is_in_order = true;
        while is_in_order && let Some((batch, after)) = batches::next(rest) {
            is_in_order = position.advance(&batch);
            rest = after;
        }
        let offset = bytes.len() - rest.len();
        let is_complete = rest.iter().all(|byte| *byte == 0);
        // fjall begins the next journal only when this one is long and synced. The newest one can
        // end with a torn batch.
        let is_sealed = journals.len() > 0;
        if !is_in_order || is_sealed && (!is_complete || offset == 0) {
            return Err(JournalError::Damaged { path, offset });
        }
        if !is_complete && position.version.is_none() {
            unreadable = Some((path, bytes));
        }
    }
    let synced = versions::load_synced(dir);
    if let Some(found) = position.version.filter(|found| *found < synced) {
        return Err(JournalError::Behind { found, synced });
    }
    Ok(Checked {
        dir: dir.to_owned(),
        synced,
        last: position.version,
        unreadable,
    })
}

impl Position {
    /// Moves to the next batch. Returns whether it follows the last one.
    fn advance(&mut self, batch: &Batch<'_>) -> bool {
        if self.sequence.replace(batch.sequence) >= Some(batch.sequence) {
            return false;
        }
        let Some(stamp) = batch.stamp else {
            return true;
        };
        Stamp::decode(stamp).is_some_and(|stamp| {
            let last = self.version.replace(stamp.version);
            last.is_none_or(|last| last == stamp.previous) && batch.sequence >= stamp.sequence_min
        })
    }
}

impl Checked {
    /// Accepts the open database. `stamp` is its value of `VERSION_KEY`.
    ///
    /// # Errors
    /// When it lacks synced changes.
    pub fn confirm(mut self, stamp: Option<&[u8]>) -> Result<Versions, JournalError> {
        let found = stamp
            .and_then(Stamp::decode)
            .map_or(0, |stamp| stamp.version);
        if found < self.synced {
            let synced = self.synced;
            return Err(JournalError::Behind { found, synced });
        }
        self.unreadable = None;
        Ok(Versions::open(&self.dir, found, self.last.unwrap_or(found)))
    }
}

impl Drop for Checked {
    fn drop(&mut self) {
        let Some((path, bytes)) = self.unreadable.take() else {
            return;
        };
        let file = File::options().write(true).open(&path);
        let written =
            file.and_then(|file| file.write_all_at(&bytes, 0).and_then(|()| file.sync_all()));
        if let Err(error) = written {
            tracing::error!(%error, path = %path.display(), "cannot put the damaged journal back");
        }
    }
}
