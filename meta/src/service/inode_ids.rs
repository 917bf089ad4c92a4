//! Allocates inode ids: 64 bits, never reused (protocol K2).
//!
//! An id is block * 2^20 + index. A server gets the number of a block from the manager, which never
//! gives out a number twice, whatever happens to the store of the namespace. The server hands out
//! the indexes in order. The rest of a block is never used after a restart. Block 0 is never taken,
//! because the root is in it. The ids of the files of data sets also have the bit
//! `InodeId::CACHED`.
//!
//! Each client with leases takes its ids from a group of its own (protocol UN2), so that hosts
//! share no leases on their new files.
//!
//! Periodically the server records in the store how many ids of each block it has handed out. So a
//! store knows which ids it has seen: if such an id has no inode, the inode was removed. About
//! other ids the store knows nothing, for example after it was restored from an old copy.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
    worker::{Next, Worker},
};
use kv::{Kv, transact};
use types::{
    id::{ClientId, InodeId},
    lease::NEIGHBOURS,
    status::{Status, StatusCode},
};

use crate::{error::MetaError, remote::cluster::Cluster, store::server::id_block};

/// How often this server records what it has handed out. This is longer than any request takes.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);

/// A block, and how much of it was handed out.
#[derive(Clone, Copy, Debug)]
struct Block {
    number: u64,
    /// The next index.
    next: u64,
}

/// The inode ids that this server hands out.
#[derive(Debug)]
pub struct InodeIds {
    env: Env,
    kv: Arc<dyn Kv>,
    cluster: Arc<dyn Cluster>,
    /// `None` if a new block is needed.
    block: Mutex<Option<Block>>,
    /// The ids that are left of the group of each client. Clients without leases share one. The
    /// groups end when the block is recorded.
    groups: Mutex<BTreeMap<Option<ClientId>, Range<u64>>>,
    /// Blocks that were used up, until that is recorded.
    used_up: Mutex<Vec<Block>>,
    /// What was recorded for each block.
    recorded: tokio::sync::Mutex<BTreeMap<u64, Recorded>>,
    /// Held while a block is taken, so that concurrent requests take only one.
    taking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Recorded {
    /// The count in the store.
    count: u64,
    /// The next index at the last call of `record`.
    next: u64,
}

impl InodeIds {
    /// Takes the first block when the first id is needed.
    pub fn new(env: &Env, kv: Arc<dyn Kv>, cluster: Arc<dyn Cluster>) -> Self {
        Self {
            env: env.clone(),
            kv,
            cluster,
            block: Mutex::default(),
            groups: Mutex::default(),
            used_up: Mutex::default(),
            recorded: tokio::sync::Mutex::default(),
            taking: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns an id that was never used before.
    ///
    /// # Errors
    /// When the manager or the store fails, or the deadline passes.
    pub async fn next(
        &self,
        client: Option<ClientId>,
        deadline: Instant,
    ) -> Result<InodeId, MetaError> {
        self.take(|| self.next_in_block(client), deadline).await
    }

    /// Returns the number of a group whose ids were never used before.
    ///
    /// # Errors
    /// As `next`.
    pub(crate) async fn next_group(&self, deadline: Instant) -> Result<u64, MetaError> {
        let first = self.take(|| self.begin_group(), deadline).await?;
        Ok(first.0 / NEIGHBOURS)
    }

    async fn take(
        &self,
        next: impl Fn() -> Option<InodeId>,
        deadline: Instant,
    ) -> Result<InodeId, MetaError> {
        loop {
            if let Some(id) = next() {
                return Ok(id);
            }
            let _taking = self.taking.lock().await;
            if self.block.lock().is_none() {
                let block = self.take_block(deadline).await?;
                *self.block.lock() = Some(block);
            }
        }
    }

    fn next_in_block(&self, client: Option<ClientId>) -> Option<InodeId> {
        let mut groups = self.groups.lock();
        if let Some(id) = groups.get_mut(&client).and_then(Iterator::next) {
            return Some(InodeId(id));
        }
        let id = self.begin_group()?;
        groups.insert(client, id.0 + 1..id.0 + NEIGHBOURS);
        Some(id)
    }

    /// The first id of the next group in the block.
    fn begin_group(&self) -> Option<InodeId> {
        let mut current = self.block.lock();
        let block = current.as_mut()?;
        let id = InodeId(block.number * InodeId::BLOCK + block.next);
        block.next += NEIGHBOURS;
        if block.next == InodeId::BLOCK {
            self.used_up.lock().extend(current.take());
        }
        Some(id)
    }

    async fn take_block(&self, deadline: Instant) -> Result<Block, MetaError> {
        loop {
            let number = self.cluster.take_version(deadline).await?.0;
            if number >= InodeId::CACHED / InodeId::BLOCK {
                let why = "all inode ids were handed out";
                return Err(Status::new(StatusCode::NoSpace, why).into());
            }
            // A manager that has lost its state counts from the beginning again. A block whose
            // commit was in doubt is skipped as well.
            let is_new: Result<bool, MetaError> = transact(&self.env, &*self.kv, deadline, |txn| {
                Box::pin(id_block::begin(txn, number))
            })
            .await;
            if is_new? {
                return Ok(Block { number, next: 0 });
            }
        }
    }

    /// Records what was handed out before the previous call. Requests with those ids have ended
    /// since, so a copy of the store that has the new count also has their inodes. A store that
    /// lacks the previous count is an older copy, and these ids are not recorded in it.
    ///
    /// # Errors
    /// When the store fails. The next call continues.
    pub async fn record(&self) -> Result<(), MetaError> {
        let mut recorded = self.recorded.lock().await;
        let blocks = {
            // No id below the counts of these blocks is handed out after this.
            let mut groups = self.groups.lock();
            groups.clear();
            let current = *self.block.lock();
            [self.used_up.lock().clone(), Vec::from_iter(current)].concat()
        };
        recorded.retain(|number, _| blocks.iter().any(|it| it.number == *number));
        for Block { number, next } in blocks {
            let known = recorded.entry(number).or_default();
            if known.count < known.next {
                let (before, count) = (known.count, known.next);
                let deadline = self.env.now() + kv::limits::TRANSACTION_AGE_MAX;
                let is_known: Result<bool, MetaError> =
                    transact(&self.env, &*self.kv, deadline, |txn| {
                        Box::pin(id_block::note(txn, number, before, count))
                    })
                    .await;
                if !is_known? {
                    tracing::warn!(
                        "the metadata store was replaced by another one or by an old copy"
                    );
                    self.block.lock().take_if(|block| block.number == number);
                    self.groups.lock().clear();
                    self.forget(number);
                    continue;
                }
                known.count = count;
            }
            known.next = next;
            if known.count == InodeId::BLOCK {
                self.forget(number);
            }
        }
        Ok(())
    }

    /// Forgets a block that was used up and is recorded completely.
    fn forget(&self, number: u64) {
        let mut blocks = self.used_up.lock();
        blocks.retain(|block| block.number != number);
    }
}

/// Returns whether a store with these blocks (`id_block::load_of`) has seen an inode.
pub fn is_known(blocks: &BTreeMap<u64, u64>, inode: InodeId) -> bool {
    let (block, index) = inode.in_block();
    blocks.get(&block).is_some_and(|count| index < *count)
}

/// Periodically records which ids were handed out.
#[derive(Debug)]
pub struct IdRecorder(pub Arc<InodeIds>);

impl Worker for IdRecorder {
    fn name(&self) -> &'static str {
        "id-recorder"
    }

    async fn step(&mut self) -> Next {
        if let Err(error) = self.0.record().await {
            tracing::info!(%error, "cannot record which inode ids were handed out");
        }
        Next::Wait(RECORD_INTERVAL)
    }

    fn status(&self) -> String {
        "recording".to_owned()
    }
}
