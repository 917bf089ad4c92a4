//! Removes orphaned chunks, which no inode owns (protocol N7). A client leaves them behind when it
//! hangs for longer than its sessions last, and then writes to a file that was removed meanwhile.
//!
//! Removing chunks of a live file would lose data. A chunk is written after its inode was stored,
//! or while its id is reserved (protocol DG13). So any other chunk without an inode belongs to a
//! removed file, or this store has lost the inode because it is new or an old copy. The store knows
//! which inode ids it has had (`inode_ids`); only chunks of those are removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    env::Instant,
    worker::{Next, Worker},
};
use kv::{Kv as _, ReadMode};
use types::{
    chunk::ChunkId,
    codec,
    id::{ChainId, InodeId, ROOT_INODE},
};

use crate::{
    error::MetaError,
    metrics,
    service::{Namespace, duty, inode_ids},
    store::{
        self,
        filesets::references,
        server::orphan_search::{KEY, Position},
    },
};

/// From the start of a server to its first search.
const FIRST_AFTER: Duration = Duration::from_secs(3600);
/// The pause after a failure, and how often the position is stored.
const PAUSE: Duration = Duration::from_secs(60);
/// After each page the worker rests this many times as long as the page took.
const SHARE: u32 = 9;
/// The most files of one page that are removed. Orphans are rare: many of them mean that this store
/// has lost something.
const REMOVED_MAX: usize = 100;
/// Inodes that are looked up in one transaction.
const LOOKUP_BATCH: usize = 100;

/// The background worker.
#[derive(Debug)]
pub struct OrphanRemover {
    namespace: Arc<Namespace>,
    /// From the end of one search to the start of the next.
    every: Duration,
    /// The worker has not run yet.
    is_new: bool,
    /// The chains left in this search, with the first chunk to look at.
    chains: BTreeMap<ChainId, ChunkId>,
    /// When the position was stored.
    stored: Instant,
    removed: u64,
    /// Files in this search whose inode ids this store has never had. A file counts once for each
    /// chain.
    unknown: u64,
}

impl OrphanRemover {
    /// Searches the chunks of `namespace`; `every` is the pause between two searches.
    pub fn new(namespace: Arc<Namespace>, every: Duration) -> Self {
        Self {
            stored: namespace.env.now(),
            namespace,
            every,
            is_new: true,
            chains: BTreeMap::new(),
            removed: 0,
            unknown: 0,
        }
    }

    /// Looks at one page of files. Returns whether the search has more pages.
    ///
    /// # Errors
    /// When the store or a chain fails. The rest of that chain is left to the next search.
    pub async fn look(&mut self) -> Result<bool, MetaError> {
        if !self.namespace.is_in_charge(duty::ORPHANS) {
            self.chains.clear();
            return Ok(false);
        }
        if self.chains.is_empty() {
            self.begin().await?;
        }
        let looked = match self.chains.pop_first() {
            Some((chain, from)) => self.look_at(chain, from).await,
            None => Ok(()),
        };
        looked.and(self.store_position().await)?;
        Ok(!self.chains.is_empty())
    }

    async fn begin(&mut self) -> Result<(), MetaError> {
        let stored =
            store::table::load(&mut *self.namespace.kv.begin(), &KEY, ReadMode::Snapshot).await?;
        let map = self.namespace.cluster.routing();
        let chains = map.tables.values().flat_map(|table| &table.chains);
        let first = ChunkId {
            inode: InodeId(0),
            index: 0,
        };
        self.chains = chains.map(|chain| (*chain, first)).collect();
        self.unknown = 0;
        if let Some(Position { chain, from }) = stored {
            self.chains = self.chains.split_off(&chain);
            self.chains.entry(chain).and_modify(|it| *it = from);
        }
        self.stored = self.namespace.env.now();
        Ok(())
    }

    async fn store_position(&mut self) -> Result<(), MetaError> {
        let (env, next) = (&self.namespace.env, self.chains.first_key_value());
        if next.is_some() && env.now() < self.stored + PAUSE {
            return Ok(());
        }
        self.stored = env.now();
        kv::transact(env, &self.namespace.kv, self.stored + PAUSE, |txn| {
            match next {
                Some((&chain, &from)) => txn.set(&KEY, &codec::encode(&Position { chain, from })),
                None => txn.clear(&KEY),
            }
            Box::pin(async { Ok(()) })
        })
        .await
    }

    async fn look_at(&mut self, chain: ChainId, from: ChunkId) -> Result<(), MetaError> {
        let namespace = self.namespace.clone();
        let mut page = namespace.chunks.files_on(chain, from).await?;
        page.files
            .retain(|inode| !types::stored_namespace::owns(*inode));
        if let Some(next) = page.next {
            self.chains.insert(chain, next);
        }
        let mut missing = self.without_inode(&page.files).await?;
        if missing.is_empty() {
            return Ok(());
        }
        let txn = &mut *namespace.kv.begin();
        store::inode::require(txn, ROOT_INODE, ReadMode::Snapshot).await?;
        let blocks = store::server::id_block::load_of(txn, missing.iter().copied()).await?;
        let all = missing.len();
        missing.retain(|inode| inode_ids::is_known(&blocks, *inode));
        self.unknown += (all - missing.len()) as u64;
        // The garbage queue keeps an entry until the file's chunks are gone. So a file that has no
        // entry, and still has chunks afterwards, is not the collector's work.
        store::garbage::leave_out(&namespace.kv, &mut missing).await?;
        if missing.is_empty() {
            return Ok(());
        }
        let still = namespace.chunks.files_on(chain, from).await?.files;
        missing.retain(|inode| still.binary_search(inode).is_ok());
        if missing.len() > REMOVED_MAX {
            let files = missing.len();
            tracing::warn!(%chain, files, "too many files have chunks but no inode, so nothing is removed; check whether the metadata store has lost data");
            return Ok(());
        }
        for inode in missing {
            let chunks = namespace.chunks.remove_from(chain, inode).await?;
            tracing::info!(inode = inode.0, %chain, chunks, "removed chunks that were written after their file was removed");
            metrics::orphan_removed(chunks);
            self.removed += 1;
        }
        Ok(())
    }

    async fn without_inode(&self, files: &[InodeId]) -> Result<BTreeSet<InodeId>, MetaError> {
        let mut missing = BTreeSet::new();
        for files in files.chunks(LOOKUP_BATCH) {
            let txn = &mut *self.namespace.kv.begin();
            store::inode::prefetch(txn, files.iter().copied()).await?;
            for inode in files {
                let found = store::inode::load(txn, *inode, ReadMode::Snapshot);
                // In the same transaction, because a file from the trash gets its inode back when
                // it loses its reference.
                if found.await?.is_none()
                    && store::server::delegation::reserved_for(txn, *inode)
                        .await?
                        .is_none()
                    && references::holders(txn, *inode, ReadMode::Snapshot)
                        .await?
                        .is_empty()
                {
                    missing.insert(*inode);
                }
            }
        }
        Ok(missing)
    }
}

impl Worker for OrphanRemover {
    fn name(&self) -> &'static str {
        "orphan-remover"
    }

    async fn step(&mut self) -> Next {
        if std::mem::take(&mut self.is_new) {
            return Next::Wait(FIRST_AFTER.min(self.every));
        }
        let began = self.namespace.env.now();
        match self.look().await {
            Ok(true) => Next::Wait((self.namespace.env.now() - began) * SHARE),
            Ok(false) => Next::Wait(self.every),
            Err(error) => {
                tracing::info!(%error, "cannot search for orphaned chunks now, will retry");
                Next::Wait(if self.chains.is_empty() {
                    self.every
                } else {
                    PAUSE
                })
            }
        }
    }

    fn status(&self) -> String {
        let (removed, unknown, left) = (self.removed, self.unknown, self.chains.len());
        format!("{removed} removed, {unknown} of unknown origin, {left} chains left to look at")
    }
}
