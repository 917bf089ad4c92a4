//! A store whose commits wait until clients have been told what changes.
//!
//! It finds out what changes by the keys that a transaction writes. So it covers all operations, also those that run in the
//! background. In the same way, it finds the files that a transaction reads although another client has their write lease.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use common::env::Instant;
use kv::{
    AsKvError as _, CommitVersion, ConflictSets, Frozen, KeyRange, Kv, KvError, RangeOptions,
    RangePage, ReadMode, Transaction,
};
use types::{
    id::{ClientId, InodeId},
    lease::Fact,
};

use super::{LeaseServer, OpenElsewhere, Patience, Reading};
use crate::store::{
    dentry, directory_times,
    garbage::{self, Garbage},
    inode, lacking, session, split_inode_key, subdirectories, xattr,
};

/// How often a change runs again because it has found write leases. Those that it finds after that were given while it ran. Otherwise a
/// change that reads a whole directory would never end while another host creates files in it.
const RECALLS_MAX: u32 = 4;

/// The client on whose behalf a transaction runs. It is not told of its own changes, because it gets the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Author {
    pub(crate) client: ClientId,
    /// It waits until then for the reply.
    pub(crate) deadline: Instant,
    /// See `Hold::expected`. Before any other file is removed, the author is asked whether it has the file open.
    pub(crate) expected: Option<InodeId>,
    pub(crate) reading: Reading,
}

/// See the module documentation. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LeasedKv {
    inner: Arc<dyn Kv>,
    leases: Arc<LeaseServer>,
    author: Option<Author>,
    /// `None` if the transaction removes no files.
    open_elsewhere: Option<Arc<OpenElsewhere>>,
    recalled: Arc<Recalled>,
}

/// The write leases that an operation has met.
#[derive(Debug, Default)]
struct Recalled {
    /// How many of its attempts have met some.
    count: AtomicU32,
    /// The operation has read files that other clients write since then.
    has_old: AtomicBool,
}

impl fmt::Debug for LeasedKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl LeasedKv {
    pub(crate) fn new(inner: Arc<dyn Kv>, leases: Arc<LeaseServer>) -> Self {
        Self {
            inner,
            leases,
            author: None,
            open_elsewhere: None,
            recalled: Arc::default(),
        }
    }

    /// The store for the transactions of one operation.
    pub(crate) fn on_behalf_of(&self, author: Option<Author>, open: &Arc<OpenElsewhere>) -> Self {
        Self {
            author,
            open_elsewhere: Some(open.clone()),
            recalled: Arc::default(),
            ..self.clone()
        }
    }

    /// Whether the result of the operation can be older than what other clients have written. Then the client must not keep it.
    pub(crate) fn has_old(&self) -> bool {
        self.recalled.has_old.load(Ordering::Relaxed)
    }
}

#[async_trait]
impl Kv for LeasedKv {
    fn begin(&self) -> Box<dyn Transaction> {
        Box::new(LeasedTransaction {
            begun: self.leases.ended_leases(),
            inner: self.inner.begin(),
            leases: self.leases.clone(),
            author: self.author,
            open_elsewhere: self.open_elsewhere.clone(),
            recalled: self.recalled.clone(),
            read: Vec::new(),
            opened: Vec::new(),
        })
    }

    async fn sync(&self) -> Result<(), KvError> {
        self.inner.sync().await
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        self.inner.freeze()
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }
}

struct LeasedTransaction {
    inner: Box<dyn Transaction>,
    leases: Arc<LeaseServer>,
    author: Option<Author>,
    open_elsewhere: Option<Arc<OpenElsewhere>>,
    recalled: Arc<Recalled>,
    /// What `LeaseServer::ended_leases` returned at the beginning.
    begun: u64,
    /// The inodes that the transaction has read, and those of which it stores sessions. Empty if it has no author.
    read: Vec<InodeId>,
    opened: Vec<InodeId>,
}

impl LeasedTransaction {
    /// Notes that the transaction reads a record.
    async fn reads(&mut self, key: &[u8]) -> Result<(), KvError> {
        let (Some(author), Some((inode, _))) = (self.author, split_inode_key(inode::PREFIX, key))
        else {
            return Ok(());
        };
        self.read.push(inode);
        if !self.leases.has_earlier(author.client) {
            return Ok(());
        }
        let writer = session::only_writer(&mut *self.inner, inode).await;
        let writer = writer.map_err(|error| {
            let detail = error.to_string();
            let known = error.as_kv_error().cloned();
            known.unwrap_or(KvError::Corrupt { detail })
        })?;
        if let Some(writer) = writer.filter(|writer| *writer != author.client) {
            self.leases.assume_earlier(writer, inode);
        }
        Ok(())
    }

    /// What to wait for because other clients have written what the transaction has read. It runs again after that.
    fn patience(&mut self, author: Author) -> Option<Patience> {
        let is_written = self
            .leases
            .were_written(&self.read, author.client, self.begun);
        if !is_written || self.leases.env.makes_mistake("skip-recall") {
            return None;
        }
        let before = self.recalled.count.fetch_add(1, Ordering::Relaxed);
        let changes = !self.inner.conflicts().writes.is_empty();
        let needs = Some(Patience::Needs(author.deadline));
        match (author.reading, before) {
            (Reading::Content, _) | (Reading::Attributes, 0) => needs,
            (_, ..RECALLS_MAX) if changes => needs,
            (Reading::Names, 0) => Some(Patience::Looks),
            _ => {
                self.recalled.has_old.store(true, Ordering::Relaxed);
                None
            }
        }
    }

    /// Commits when all other clients have been told what changes.
    async fn commit_announced(&mut self) -> Result<CommitVersion, KvError> {
        if let Some(serving) = self.leases.serving()
            && !self.inner.conflicts().writes.is_empty()
        {
            serving.check(&mut *self.inner).await?;
        }
        let open = self.open_elsewhere.as_deref();
        let changed = match self.leases.are_granted() {
            true => changed(&self.inner.conflicts().writes, open),
            false => Vec::new(),
        };
        if changed.is_empty() {
            return self.inner.commit().await;
        }
        let announced = self.leases.announce(self.author, changed).await;
        if open.is_some_and(OpenElsewhere::take_answers) {
            // The operation runs again, and keeps the content.
            return Err(KvError::Conflict);
        }
        let committed = self.inner.commit().await;
        announced.notify_late();
        committed
    }
}

/// What a transaction changes that writes these ranges.
fn changed(writes: &[KeyRange], open: Option<&OpenElsewhere>) -> Vec<Fact> {
    let mut facts: BTreeSet<Fact> = writes.iter().filter_map(fact).collect();
    let Some(open) = open else {
        return facts.into_iter().collect();
    };
    for inode in open.take_wanted() {
        open.asks(inode);
        facts.insert(Fact::File(inode));
    }
    let queued = writes
        .iter()
        .filter_map(|range| garbage::parse(&range.begin));
    for entry in queued.filter(|entry| entry.garbage == Garbage::Remove) {
        // The garbage collector writes these keys too, without the inode.
        if facts.contains(&Fact::Inode(entry.inode)) {
            open.asks(entry.inode);
            facts.insert(Fact::File(entry.inode));
        }
    }
    facts.into_iter().collect()
}

/// A range that is longer than one key always belongs to one inode.
fn fact(range: &KeyRange) -> Option<Fact> {
    let key = &*range.begin;
    let prefix = *key.first_chunk::<4>()?;
    let (inode, rest) = split_inode_key(prefix, key)?;
    match prefix {
        dentry::PREFIX if *range == KeyRange::single(key) => Some(Fact::Name(inode, rest.to_vec())),
        dentry::PREFIX => Some(Fact::Names(inode)),
        inode::PREFIX
        | directory_times::PREFIX
        | subdirectories::PREFIX
        | xattr::PREFIX
        | lacking::PREFIX => Some(Fact::Inode(inode)),
        _ => None,
    }
}

#[async_trait]
impl Transaction for LeasedTransaction {
    async fn get(&mut self, key: &[u8], mode: ReadMode) -> Result<Option<Bytes>, KvError> {
        self.reads(key).await?;
        self.inner.get(key, mode).await
    }

    fn is_remote(&self) -> bool {
        self.inner.is_remote()
    }

    async fn prefetch(&mut self, keys: Vec<Vec<u8>>) -> Result<(), KvError> {
        self.inner.prefetch(keys).await
    }

    async fn get_range(
        &mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> Result<RangePage, KvError> {
        self.inner.get_range(range, options, mode).await
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        if self.author.is_some() {
            let opened = split_inode_key(session::PREFIX, key);
            self.opened.extend(opened.map(|(inode, _)| inode));
        }
        self.inner.set(key, value);
    }

    fn clear(&mut self, key: &[u8]) {
        self.inner.clear(key);
    }

    fn clear_range(&mut self, range: KeyRange) {
        self.inner.clear_range(range);
    }

    fn atomic_add(&mut self, key: &[u8], delta: i64) {
        self.inner.atomic_add(key, delta);
    }

    fn atomic_max(&mut self, key: &[u8], value: u64) {
        self.inner.atomic_max(key, value);
    }

    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]) {
        self.inner.set_versionstamped_key(prefix, suffix, value);
    }

    fn add_read_conflict(&mut self, range: KeyRange) {
        self.inner.add_read_conflict(range);
    }

    fn add_write_conflict(&mut self, range: KeyRange) {
        self.inner.add_write_conflict(range);
    }

    fn conflicts(&self) -> ConflictSets {
        self.inner.conflicts()
    }

    async fn commit(&mut self) -> Result<CommitVersion, KvError> {
        let Some(author) = self.author else {
            return self.commit_announced().await;
        };
        let leases = self.leases.clone();
        let opening = leases.opening(author.client, std::mem::take(&mut self.opened));
        let Some(patience) = self.patience(author) else {
            return self.commit_announced().await;
        };
        drop(opening);
        leases.recall(author.client, &self.read, patience).await?;
        Err(KvError::Conflict)
    }
}
