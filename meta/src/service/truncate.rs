//! The part of a truncate that works on chunks (protocol L5).
//!
//! | step | state in the store | effect on other requests |
//! | --- | --- | --- |
//! | `ops::attributes::set_attr` | intent, truncate version + 1, garbage entry | reports, opens for writing and truncates wait for the end |
//! | chunks beyond the end removed, boundary chunk cut | as before | as before |
//! | last transaction | length, truncate version + 1, no intent, no entry | reports of both older versions are refused |
//!
//! All clients see the old length until the last transaction. If a writer saw the new length
//! earlier, the removal could destroy what it wrote after that. After a crash between the steps,
//! the garbage collector or the next request that needs the file finishes the truncate. Every step
//! can be repeated while the intent is stored.
//!
//! Several servers may finish one truncate at the same time, and one of them may still be cutting
//! chunks when the file has its new length and new data. So a server first finds the chunks, then
//! checks that the intent is still stored, and cuts the chunks only in the version in which it
//! found them (`Chunks::cut`, protocol L5). Within one server, a lock keeps requests from doing
//! the same work.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{
    env::{Instant, Mistake},
    sync::Mutex,
};
use kv::{KvError, ReadMode, Transaction, transact};
use tokio::sync::OwnedMutexGuard;
use types::{id::InodeId, inode::Inode, status::StatusCode};

use crate::{
    error::MetaError,
    filesets::{
        freezer::{Freezer, Pending, TRANSACTION_TIME},
        writers,
    },
    leases::Author,
    remote::chunks,
    store::{self, garbage::Entry},
};

/// How long cutting is retried while a client still writes to the chunks, and the pause between two
/// attempts.
const CHANGES_LIMIT: Duration = Duration::from_secs(5);
const CHANGES_PAUSE: Duration = Duration::from_millis(2);

/// Finishes truncates.
#[derive(Debug)]
pub struct Truncates {
    freezer: Freezer,
    locks: InodeLocks,
}

/// How the work on the chunks has ended.
enum Cut {
    /// They are cut, unless the file has no truncate any more.
    Done(Box<Inode>),
    /// The top is sealed, or frozen layers have bytes behind the new end (protocol LY7).
    NeedsFreeze,
}

impl Truncates {
    /// Finishes the truncates of files with the store and the chunks of `freezer`.
    pub(crate) fn new(freezer: Freezer) -> Self {
        Self {
            freezer,
            locks: InodeLocks::default(),
        }
    }

    /// Finishes the truncate of a file, if there is one. Clears its garbage entry if the caller
    /// passes it. Returns the inode afterwards. `author` is the client that has begun it and waits
    /// for the result.
    ///
    /// # Errors
    /// Stale. When the store or storage fails, the truncate remains unfinished.
    pub(crate) async fn finish(
        &self,
        inode: InodeId,
        entry: Option<Entry>,
        author: Option<Author>,
    ) -> Result<Inode, MetaError> {
        let Freezer {
            env, kv, chunks, ..
        } = &self.freezer;
        let until = env.now() + CHANGES_LIMIT;
        let _working = self.locks.lock(inode).await;
        let found = loop {
            match self.cut(inode, until).await? {
                Cut::Done(found) => break *found,
                Cut::NeedsFreeze => Box::pin(self.freezer.freeze(&[inode], author)).await?,
            }
        };
        let pending = Pending::of(&found);
        if pending.is_none() && entry.is_none() {
            return Ok(found);
        }
        let held = match pending
            .filter(|it| it.needs_count(&found))
            .and(found.layout())
        {
            Some(layout) => chunks::held_by(&**chunks, &found.stack(), layout).await?,
            None => 0,
        };
        let (now_ns, deadline) = (env.wall().0, env.now() + TRANSACTION_TIME);
        let leased = kv.on_behalf_of(author, &Arc::default());
        transact(env, &leased, deadline, |txn| {
            Box::pin(complete(txn, inode, pending, held, entry, now_ns))
        })
        .await
    }

    async fn cut(&self, inode: InodeId, until: Instant) -> Result<Cut, MetaError> {
        let Freezer {
            env,
            chunks: storage,
            ..
        } = &self.freezer;
        let mut found = self.load(inode).await?;
        while let Some((wanted, layout)) = Pending::of(&found).zip(found.layout().cloned()) {
            let (length, stack) = (wanted.length, found.stack());
            let Some(top) = stack
                .top
                .filter(|_| length >= stack.limit() || env.makes_mistake(Mistake::CutOnlyTop))
            else {
                return Ok(Cut::NeedsFreeze);
            };
            let (mut chunks, more) = storage.behind(top, &layout, length).await?;
            // If the file gets shorter, the chunk at the new end is cut even if it ends in a hole
            // before that (protocol L8).
            if length >= wanted.old_length {
                let size = u64::from(layout.chunk_size);
                chunks.retain(|it| u64::from(it.index) * size + u64::from(it.length) > length);
            }
            if chunks.is_empty() && !more {
                break;
            }
            // The chunks belong to the old content only if the intent is still stored. Otherwise
            // they may be new.
            found = self.load(inode).await?;
            if Pending::of(&found) != Some(wanted) {
                continue;
            }
            match storage.cut(top, &layout, length, chunks).await {
                Ok(()) if !more => break,
                Ok(()) => {}
                Err(status) if status.code == StatusCode::Sealed => return Ok(Cut::NeedsFreeze),
                // A client keeps writing to the chunks. The caller has to try again.
                Err(status) if status.code == StatusCode::ChunkChanged && env.now() >= until => {
                    return Err(KvError::Conflict.into());
                }
                Err(status) if status.code == StatusCode::ChunkChanged => {
                    env.sleep(CHANGES_PAUSE).await
                }
                Err(status) => return Err(status.into()),
            }
        }
        Ok(Cut::Done(Box::new(found)))
    }

    async fn load(&self, inode: InodeId) -> Result<Inode, MetaError> {
        self.freezer
            .load(&[inode], None)
            .await?
            .pop()
            .ok_or(MetaError::Stale { inode })
    }
}

/// The last transaction: stores the length of the intent and clears the intent. `held` is the
/// number of bytes in the chunks, which was counted if the file had holes.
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
    if let Some(done) = done.filter(|done| Pending::of(&found) == Some(*done)) {
        done.complete(txn, &mut found, held, now_ns);
        store::inode::store(txn, &found);
        store::limit::cut(txn, &found).await?;
        writers::update(txn, &found).await?;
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
