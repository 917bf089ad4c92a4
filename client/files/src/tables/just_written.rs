//! The content of small files that this client has just written and closed (protocol BA8).
//!
//! The kernel drops the pages of a file when its modification time changes, which each write
//! causes. So a program that reads what another one has just written would ask a storage node. An
//! entry replaces these pages, and is used once.
//!
//! An entry is made when one update has written the whole file under a write lease. It becomes
//! valid if that lease and that content last until the server has closed the file. It is used only
//! while a lease shows that the file is as this close has left it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use common::{
    buf::{BufPool, RegisteredBuf},
    config::memory::scaled,
    env::Instant,
    sync::Mutex,
};
use types::id::InodeId;

use crate::cache::inode::{ContentStamp, LeasedContent};

/// The kernel reads a file of this size with one request.
pub(crate) const FILE_BYTES_MAX: usize = 128 << 10;
/// The oldest entries are dropped beyond this. Each counts with at least `ENTRY_BYTES`.
const TOTAL_BYTES_MAX: usize = 32 << 20;
const ENTRY_BYTES: usize = 1 << 10;
const AGE_MAX: Duration = Duration::from_secs(10);

/// The content of small files that were just closed, kept for their first read.
#[derive(Debug, Default)]
pub(crate) struct JustWritten(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    files: BTreeMap<InodeId, Entry>,
    by_age: BTreeSet<(Instant, InodeId)>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    bytes: Box<[u8]>,
    written: Instant,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open(LeasedContent),
    Closed(ContentStamp),
}

impl Table {
    fn trim(&mut self, now: Instant) {
        while let Some(&(written, oldest)) = self.by_age.first()
            && (self.bytes > scaled(TOTAL_BYTES_MAX) || written + AGE_MAX <= now)
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, inode: InodeId) -> Option<Entry> {
        let entry = self.files.remove(&inode)?;
        self.by_age.remove(&(entry.written, inode));
        self.bytes -= entry.bytes.len().max(ENTRY_BYTES);
        Some(entry)
    }
}

impl JustWritten {
    /// The chains have acknowledged `bytes` from the start of a file, which has made this content.
    pub(crate) fn sent(&self, inode: InodeId, content: LeasedContent, bytes: &[u8], now: Instant) {
        let entry = Entry {
            bytes: bytes.into(),
            written: now,
            state: State::Open(content),
        };
        let mut table = self.0.lock();
        table.remove(inode);
        table.bytes += bytes.len().max(ENTRY_BYTES);
        table.files.insert(inode, entry);
        table.by_age.insert((now, inode));
        table.trim(now);
    }

    /// Frees the entries that are too old to be used.
    pub(crate) fn expire(&self, now: Instant) {
        self.0.lock().trim(now);
    }

    /// A write lease has lasted until the close of its file, which had this content then.
    pub(crate) fn closed(&self, inode: InodeId, content: LeasedContent, stamp: ContentStamp) {
        let mut table = self.0.lock();
        match table.files.get_mut(&inode) {
            Some(entry)
                if entry.state == State::Open(content)
                    && entry.bytes.len() as u64 == stamp.length() =>
            {
                entry.state = State::Closed(stamp)
            }
            _ => drop(table.remove(inode)),
        }
    }

    /// A range of a file. `current` returns its stamp if a lease covers that.
    pub(crate) fn take(
        &self,
        inode: InodeId,
        range: Range<usize>,
        now: Instant,
        pool: &BufPool,
        current: impl FnOnce() -> Option<ContentStamp>,
    ) -> Option<RegisteredBuf> {
        let entry = self.0.lock().remove(inode)?;
        let is_valid =
            now < entry.written + AGE_MAX && Some(entry.state) == current().map(State::Closed);
        Some(pool.copy_from(entry.bytes.get(range).filter(|_| is_valid)?))
    }

    /// Later reads of a file ask its chains.
    pub(crate) fn forget(&self, inode: InodeId) {
        self.0.lock().remove(inode);
    }
}
