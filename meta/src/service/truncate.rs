//! The part of a truncate that works on chunks (protocol L5).
//!
//! | step | state in the store | effect on other requests |
//! | --- | --- | --- |
//! | `ops::attributes::set_attr` | intent, truncate version + 1, garbage entry | reports, opens for writing and truncates wait for the end |
//! | chunks beyond the end removed, boundary chunk cut | as before | as before |
//! | last transaction | length, truncate version + 1, no intent, no entry | reports of both older versions are refused |
//!
//! All clients see the old length until the last transaction. If a writer saw the new length earlier, the removal could
//! destroy what it wrote after that. After a crash between the steps, the garbage collector or the next request that
//! needs the file finishes the truncate. Every step can be repeated while the intent is stored.
//!
//! Several servers may finish one truncate at the same time, and one of them may still be cutting chunks when the file
//! has its new length and new data. So a server first finds the chunks, then checks that the intent is still stored,
//! and cuts the chunks only in the version in which it found them (`Chunks::cut`, ADR 0010). Within one server, a lock
//! keeps requests from doing the same work.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use kv::{Kv as _, KvError, ReadMode, Transaction, transact};
use tokio::sync::OwnedMutexGuard;
use types::{
    id::InodeId,
    inode::{Inode, InodeData, InodeFlags, TruncateIntent},
    layout::Layout,
    status::StatusCode,
    version::TruncateVersion,
};

use crate::{
    error::MetaError,
    leases::{Author, LeasedKv},
    remote::chunks::Chunks,
    store,
    store::garbage::Entry,
};

/// The time limit of the transactions here. The request's own deadline does not apply, because they must not fail after
/// slow work on chunks.
const TRANSACTION_TIME: Duration = Duration::from_secs(10);

/// How long cutting is retried while a client still writes to the chunks, and the pause between two attempts.
const CHANGES_LIMIT: Duration = Duration::from_secs(5);
const CHANGES_PAUSE: Duration = Duration::from_millis(2);

/// Finishes truncates.
#[derive(Debug)]
pub struct Truncates {
    env: Env,
    kv: LeasedKv,
    chunks: Arc<dyn Chunks>,
    locks: InodeLocks,
}

/// An unfinished truncate, as the inode describes it.
#[derive(Clone, PartialEq, Eq)]
struct Pending {
    intent: TruncateIntent,
    old_length: u64,
    version: TruncateVersion,
    layout: Layout,
}

impl Truncates {
    /// Finishes the truncates of files with these chunks.
    pub(crate) fn new(env: &Env, kv: LeasedKv, chunks: Arc<dyn Chunks>) -> Self {
        Self {
            env: env.clone(),
            kv,
            chunks,
            locks: InodeLocks::default(),
        }
    }

    /// Finishes the truncate of a file, if there is one. Clears its garbage entry if the caller passes it. Returns the
    /// inode afterwards. `author` is the client that has begun it and waits for the result.
    ///
    /// # Errors
    /// Stale. When the store or storage fails, the truncate remains unfinished.
    pub(crate) async fn finish(
        &self,
        inode: InodeId,
        entry: Option<Entry>,
        author: Option<Author>,
    ) -> Result<Inode, MetaError> {
        let until = self.env.now() + CHANGES_LIMIT;
        let _working = self.locks.lock(inode).await;
        let mut found = self.load(inode).await?;
        let (mut pending, mut has_cut) = (pending_of(&found), false);
        while let Some(wanted) = &pending {
            let length = wanted.intent.length;
            let behind = self.chunks.behind(inode, &wanted.layout, length).await?;
            let (mut chunks, more) = behind;
            // If the file gets shorter, the chunk at the new end is cut even if it ends in a hole before that (protocol L8).
            if length >= wanted.old_length {
                let size = u64::from(wanted.layout.chunk_size);
                chunks.retain(|it| u64::from(it.index) * size + u64::from(it.length) > length);
            }
            if chunks.is_empty() && !more {
                break;
            }
            // The chunks belong to the old content only if the intent is still stored. Otherwise they may be new.
            found = self.load(inode).await?;
            if pending_of(&found) != pending {
                pending = pending_of(&found);
                continue;
            }
            // A loss of power must not bring back the old length of a file whose chunks are cut (protocol DU7).
            self.kv.sync().await?;
            has_cut = true;
            match self.chunks.cut(inode, &wanted.layout, length, chunks).await {
                Ok(()) if !more => break,
                Ok(()) => {}
                Err(status) if status.code == StatusCode::ChunkChanged => {
                    if self.env.now() >= until {
                        // A client keeps writing to the chunks. The caller has to try again.
                        return Err(KvError::Conflict.into());
                    }
                    self.env.sleep(CHANGES_PAUSE).await;
                }
                Err(status) => return Err(status.into()),
            }
        }
        if pending.is_none() && entry.is_none() {
            return Ok(found);
        }
        // The holes may be on either side of the new end, so the remaining data is counted.
        let held = match &pending {
            Some(wanted) if has_holes(&found) && wanted.intent.length > 0 => {
                self.chunks.held(inode, &wanted.layout).await?
            }
            _ => 0,
        };
        let now_ns = self.env.wall().0;
        let deadline = self.env.now() + TRANSACTION_TIME;
        let kv = self.kv.on_behalf_of(author, &Arc::default());
        let completed = transact(&self.env, &kv, deadline, |txn| {
            let pending = pending.clone();
            Box::pin(complete(txn, inode, pending, held, entry, now_ns))
        });
        let completed = completed.await?;
        if has_cut {
            // Readers get the old length for as long as the intent is stored, so the intent must not come back either.
            self.kv.sync().await?;
        }
        Ok(completed)
    }

    async fn load(&self, inode: InodeId) -> Result<Inode, MetaError> {
        let deadline = self.env.now() + TRANSACTION_TIME;
        transact(&self.env, &self.kv, deadline, |txn| {
            Box::pin(store::inode::require(txn, inode, ReadMode::Snapshot))
        })
        .await
    }
}

fn has_holes(inode: &Inode) -> bool {
    inode.used() < inode.length()
}

fn pending_of(inode: &Inode) -> Option<Pending> {
    match &inode.data {
        InodeData::File {
            truncating: Some(intent),
            length,
            truncate_version,
            layout,
            ..
        } => Some(Pending {
            intent: *intent,
            old_length: *length,
            version: *truncate_version,
            layout: layout.clone(),
        }),
        _ => None,
    }
}

/// The last transaction: stores the length of the intent and clears the intent. `held` is the number of bytes in the
/// chunks, which was counted if the file had holes.
async fn complete(
    txn: &mut dyn Transaction,
    inode: InodeId,
    done: Option<Pending>,
    held: u64,
    entry: Option<Entry>,
    now_ns: u64,
) -> Result<Inode, MetaError> {
    let mut found = store::inode::require(txn, inode, ReadMode::Serializable).await?;
    if let Some(entry) = entry {
        store::garbage::clear(txn, entry);
    }
    let Some(done) = done else {
        return Ok(found);
    };
    if let InodeData::File {
        length,
        truncate_version,
        truncating,
        holes,
        ..
    } = &mut found.data
        && *truncating == Some(done.intent)
        && *truncate_version == done.version
    {
        let now = done.intent.length;
        *holes = match now.checked_sub(*length) {
            Some(grown) => *holes + grown,
            None if *holes == 0 => 0,
            None => now.saturating_sub(held),
        };
        *length = now;
        *truncate_version = TruncateVersion(truncate_version.0 + 1);
        *truncating = None;
        found.times.changed(now_ns);
        if now == 0 {
            found.flags.set(InodeFlags::HOLES_KNOWN, true);
        }
        store::unreported::clear(txn, inode);
        store::inode::store(txn, &found);
        store::limit::cut(txn, &found).await?;
    }
    Ok(found)
}

/// One lock for each file that is being truncated.
#[derive(Debug, Default)]
struct InodeLocks(Mutex<BTreeMap<InodeId, Weak<tokio::sync::Mutex<()>>>>);

impl InodeLocks {
    async fn lock(&self, inode: InodeId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            locks
                .get(&inode)
                .and_then(Weak::upgrade)
                .unwrap_or_else(|| {
                    let lock = Arc::default();
                    locks.insert(inode, Arc::downgrade(&lock));
                    lock
                })
        };
        lock.lock_owned().await
    }
}
