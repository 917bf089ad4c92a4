//! A store whose commits wait until clients have been told what changes.
//!
//! It finds out what changes by the keys that a transaction writes (`changes`). So it covers all
//! operations, also those that run in the background. In the same way, it finds the files that a
//! transaction reads although another client has their write lease. If several servers share the
//! store, `elsewhere` adds their clients. `delegated` finds the units that a mount has to return
//! first.

mod changes;
mod delegated;
mod elsewhere;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    env::{Instant, Mistake},
    sync::Mutex,
};
use kv::{
    CommitVersion, ConflictSets, Frozen, KeyRange, Kv, KvError, RangeOptions, RangePage, Read,
    ReadMode, Reads, Transaction,
};
use smallvec::SmallVec;
use types::{
    id::{ClientId, InodeId, ProcessId},
    rpc::{
        Caller,
        meta::{Changer, EPOCH, Ending, RecallWait},
    },
};

use self::{changes::Changes, elsewhere::Elsewhere};
use super::{LeaseServer, OpenElsewhere, Reading, recall::Patience, removes, shared::Pending};
use crate::{
    error::MetaError,
    store::{inode, session, split_inode_key},
};

/// How often a change runs again because it has found write leases. Those that it finds after that
/// were given while it ran. Otherwise a change that reads a whole directory would never end while
/// another host creates files in it.
const RECALLS_MAX: u32 = 4;
/// A removal that has waited this long may have waited for the end of a term whose client has
/// turned to another server. That client is a holder there by now, so the removal runs once more,
/// and asks it (protocol LE5).
const LONG_WAIT: Duration = Duration::from_millis(200);

/// The client on whose behalf a transaction runs. It is not told of its own changes, because it
/// gets the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Author {
    pub(crate) client: ClientId,
    /// It waits until then for the reply.
    pub(crate) deadline: Instant,
    /// See `Hold::expected`. Before any other file is removed, the author is asked whether it has
    /// the file open.
    pub(crate) expected: Option<InodeId>,
    pub(crate) reading: Reading,
    /// See `Operation::is_read`.
    pub(crate) is_read: bool,
    /// Other requests wait for the transaction, perhaps that of a writer. So it fails instead of
    /// waiting for a write lease at another server.
    pub(crate) is_batch: bool,
    /// The inode that the operation may create, if the client has a term. Otherwise 0.
    pub(crate) fresh: InodeId,
    /// The inode that the operation may create, or 0.
    pub(crate) made: InodeId,
    /// See `types::rpc::meta::EPOCH`.
    pub(crate) epoch: Option<u64>,
    /// The transaction commits entries of a write-back log, so it waits for no delegation.
    pub(crate) is_write_back: bool,
}

impl Author {
    pub(crate) fn new(client: ClientId, deadline: Instant) -> Self {
        Self {
            client,
            deadline,
            expected: None,
            reading: Reading::Attributes,
            is_read: false,
            is_batch: false,
            fresh: InodeId(0),
            made: InodeId(0),
            epoch: None,
            is_write_back: false,
        }
    }

    /// The author of a request.
    pub(crate) fn of(caller: &Caller, deadline: Instant) -> Self {
        Self {
            // A damaged tag only costs a recall.
            epoch: caller.fields.extensions.get(&EPOCH).unwrap_or_default(),
            ..Self::new(caller.client, deadline)
        }
    }

    fn changer(self) -> Changer {
        let Self {
            client, expected, ..
        } = self;
        Changer { client, expected }
    }
}

/// A store whose commits wait until the clients with leases have been notified. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LeasedKv {
    scope: Arc<Scope>,
}

/// What the transactions of one operation have in common.
struct Scope {
    kv: Arc<dyn Kv>,
    leases: Arc<LeaseServer>,
    author: Option<Author>,
    /// The author, if other clients may have write leases.
    recaller: Option<Author>,
    /// `None` if they remove no files.
    open_elsewhere: Option<Arc<OpenElsewhere>>,
    /// How many of them have met write leases.
    recalls: AtomicU32,
    /// The operation has read files that other clients write since then.
    has_old: AtomicBool,
    /// See `LONG_WAIT`.
    has_asked_again: AtomicBool,
    /// One of them has reached the mark of the new directory. It may still commit.
    has_marked: AtomicBool,
    /// The last `RecallReply::ended` of other servers.
    ended: Mutex<BTreeMap<ProcessId, u64>>,
    /// Servers whose clients have answered with sessions. They are told `Done` when these are
    /// stored.
    answered: Mutex<Vec<Pending>>,
    /// The delegations that the last one has met, if it has not tried to commit.
    met: Mutex<delegated::Met>,
}

impl Scope {
    fn new(
        kv: Arc<dyn Kv>,
        leases: Arc<LeaseServer>,
        author: Option<Author>,
        open_elsewhere: Option<Arc<OpenElsewhere>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            kv,
            recaller: author.filter(|_| leases.recalls()),
            leases,
            author,
            open_elsewhere,
            recalls: AtomicU32::new(0),
            has_old: AtomicBool::new(false),
            has_asked_again: AtomicBool::new(false),
            has_marked: AtomicBool::new(false),
            ended: Mutex::default(),
            answered: Mutex::default(),
            met: Mutex::default(),
        })
    }
}

impl fmt::Debug for LeasedKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scope.kv.fmt(f)
    }
}

impl LeasedKv {
    pub(crate) fn new(inner: Arc<dyn Kv>, leases: Arc<LeaseServer>) -> Self {
        let scope = Scope::new(inner, leases, None, None);
        Self { scope }
    }

    /// The store for the transactions of one operation.
    pub(crate) fn on_behalf_of(&self, author: Option<Author>, open: &Arc<OpenElsewhere>) -> Self {
        Self {
            scope: Scope::new(
                self.scope.kv.clone(),
                self.scope.leases.clone(),
                author,
                Some(open.clone()),
            ),
        }
    }

    /// Whether the result of the operation can be older than what other clients have written. Then
    /// the client must not keep it.
    pub(crate) fn has_old(&self) -> bool {
        self.scope.has_old.load(Relaxed)
    }

    /// To be called when an operation has failed. Recalls the delegations that it has met, and
    /// returns whether it has to run again.
    pub(crate) async fn recall_after_failure(&self) -> Result<bool, MetaError> {
        let met = std::mem::take(&mut *self.scope.met.lock());
        Ok(!met.is_empty() && Box::pin(met.recall(&self.scope)).await?)
    }

    fn wrap(scope: &Arc<Scope>, inner: Box<dyn Transaction>) -> Box<LeasedTransaction> {
        Box::new(LeasedTransaction {
            begun: scope.leases.ended_leases(),
            inner,
            elsewhere: scope.leases.peers().map(|_| Box::default()),
            scope: scope.clone(),
            read: SmallVec::new(),
            opened: Vec::new(),
            changes: Changes::default(),
            groups: delegated::Groups::new(),
            met: delegated::Met::default(),
        })
    }
}

#[async_trait]
impl Kv for LeasedKv {
    fn begin(&self) -> Box<dyn Transaction> {
        Self::wrap(&self.scope, self.scope.kv.begin())
    }

    fn begin_urgent(&self) -> Box<dyn Transaction> {
        Self::wrap(&self.scope, self.scope.kv.begin_urgent())
    }

    async fn sync(&self) -> Result<(), KvError> {
        self.scope.kv.sync().await
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        self.scope.kv.freeze()
    }

    fn is_short(&self) -> bool {
        self.scope.kv.is_short()
    }

    fn is_full(&self) -> bool {
        self.scope.kv.is_full()
    }
}

struct LeasedTransaction {
    inner: Box<dyn Transaction>,
    scope: Arc<Scope>,
    /// What `LeaseServer::ended_leases` returned at the beginning.
    begun: u64,
    /// The inodes that the transaction has read, and those of which it stores sessions. Empty if it
    /// recalls nothing.
    read: SmallVec<InodeId, 4>,
    opened: Vec<InodeId>,
    changes: Changes,
    groups: delegated::Groups,
    met: delegated::Met,
    /// Set if several servers share the store.
    elsewhere: Option<Box<Elsewhere>>,
}

/// A transaction can only fail with errors of the store.
fn as_kv(error: MetaError) -> KvError {
    match error {
        MetaError::Kv(error) => error,
        error => KvError::Corrupt {
            detail: error.to_string(),
        },
    }
}

impl LeasedTransaction {
    fn get_checked<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> Read<'a> {
        if self.may_recall(key) {
            Read::later(self.get_recalling(key, mode))
        } else {
            self.get_leased(key, mode)
        }
    }

    fn get_leased<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> Read<'a> {
        if self.elsewhere.is_some() {
            return Read::later(self.get_shared(key, mode));
        }
        if let (Some(author), Some((inode, _))) =
            (self.scope.recaller, split_inode_key(inode::PREFIX, key))
        {
            self.read.push(inode);
            if self.scope.leases.has_earlier(author.client) {
                return Read::later(self.get_assuming(author.client, inode, mode));
            }
        }
        self.inner.get(key, mode)
    }

    /// Reads an inode whose writer may have a lease of the previous server.
    async fn get_assuming(
        &mut self,
        client: ClientId,
        inode: InodeId,
        mode: ReadMode,
    ) -> Result<Option<Bytes>, KvError> {
        let writer = session::only_writer(&mut *self.inner, inode)
            .await
            .map_err(as_kv)?;
        if let Some(writer) = writer.filter(|writer| *writer != client) {
            self.scope.leases.assume_earlier(writer, inode);
        }
        self.inner.get(&inode::key(inode), mode).await
    }

    /// How long to wait if other clients have written what the transaction has read. It runs again
    /// after that, unless this is `No`.
    fn wait(&self, author: Author) -> RecallWait {
        match (author.reading, self.scope.recalls.load(Relaxed)) {
            (Reading::Content, _) | (Reading::Attributes, 0) => RecallWait::Needs,
            (_, ..RECALLS_MAX) if self.changes.writes => RecallWait::Needs,
            (Reading::Names, 0) => RecallWait::Looks,
            _ => RecallWait::No,
        }
    }

    /// Notes that other clients have written what the transaction has read. Returns whether it runs
    /// again.
    fn was_written(&self, wait: RecallWait) -> bool {
        self.scope.recalls.fetch_add(1, Relaxed);
        self.scope.has_old.fetch_or(wait == RecallWait::No, Relaxed);
        wait != RecallWait::No
    }

    /// Commits when all other clients have been told what changes.
    async fn commit_announced(&mut self) -> Result<CommitVersion, KvError> {
        let scope = self.scope.clone();
        let (author, open) = (scope.author, scope.open_elsewhere.as_deref());
        let facts = self
            .changes
            .take_facts(author.map_or(InodeId(0), |it| it.fresh), open);
        let tells = if self.elsewhere.is_some() && self.changes.writes {
            Box::pin(self.prepare(&facts)).await?
        } else {
            Vec::new()
        };
        if facts.is_empty() {
            return self.inner.commit().await;
        }
        let announcing = scope
            .leases
            .announce(author.map(Author::changer), facts, false);
        let (mut announced, mut told) = if tells.is_empty() {
            (announcing.await, Vec::new())
        } else {
            let began = scope.leases.env.now();
            let (mut announced, told) = Box::pin(futures::future::join(
                announcing,
                elsewhere::tell(&scope, tells),
            ))
            .await;
            announced.waited_since = Some(began);
            (announced, told?)
        };
        if open.is_some_and(OpenElsewhere::take_answers) {
            // The operation runs again, and keeps the content.
            scope
                .answered
                .lock()
                .extend(told.into_iter().filter(|it| it.has_readers));
            return Err(KvError::Conflict);
        }
        let env = &scope.leases.env;
        if open.is_some()
            && removes(&announced.facts)
            && (announced.waited_since).is_some_and(|since| since + LONG_WAIT <= env.now())
            && !scope.has_asked_again.swap(true, Relaxed)
            && !env.makes_mistake(Mistake::AskOnce)
        {
            return Err(KvError::Conflict);
        }
        let mut end = |ending| {
            announced.ending = ending;
            told.iter_mut().for_each(|it| it.ending = ending);
        };
        end(Ending::Unknown);
        let committed = self.inner.commit().await;
        end(match (&committed, author) {
            (Err(KvError::CommitUnknown), _) if !env.makes_mistake(Mistake::DoneAfterUnknown) => {
                Ending::Unknown
            }
            (_, Some(author)) if author.deadline <= env.now() => Ending::Late,
            _ => Ending::Known,
        });
        committed
    }

    async fn commit_recalling(&mut self) -> Result<CommitVersion, KvError> {
        let leases = self.scope.leases.clone();
        let Some(author) = self.scope.recaller else {
            return self.commit_announced().await;
        };
        if self.elsewhere.is_some() {
            Box::pin(self.recall_elsewhere(author)).await?;
            return self.commit_announced().await;
        }
        let opening = leases.opening(author.client, std::mem::take(&mut self.opened));
        let wait = self.wait(author);
        if !leases.were_written(&self.read, author.client, self.begun) || !self.was_written(wait) {
            return self.commit_announced().await;
        }
        drop(opening);
        let patience = match wait {
            RecallWait::Needs => Patience::Needs(author.deadline),
            RecallWait::Looks | RecallWait::No => Patience::Looks,
        };
        leases.recall(author.client, &self.read, patience).await?;
        Err(KvError::Conflict)
    }
}

#[async_trait]
impl Transaction for LeasedTransaction {
    fn get<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> Read<'a> {
        if self.elsewhere.is_none() && key.starts_with(&inode::PREFIX) && self.inner.is_remote() {
            return Read::later(async move {
                self.prefetch(vec![key.to_vec()].into()).await?;
                self.get_checked(key, mode).await
            });
        }
        self.get_checked(key, mode)
    }

    fn is_remote(&self) -> bool {
        self.inner.is_remote()
    }

    async fn prefetch(&mut self, mut reads: Reads) -> Result<(), KvError> {
        match self.elsewhere {
            Some(_) => self.prefetch_shared(reads).await,
            None => {
                delegated::add_delegations(&mut reads);
                self.inner.prefetch(reads).await
            }
        }
    }

    fn rehearsal(&mut self) -> Option<Box<dyn Transaction>> {
        let mut rehearsal = LeasedKv::wrap(&self.scope, self.inner.rehearsal()?);
        rehearsal.elsewhere = self
            .elsewhere
            .as_ref()
            .map(|it| Box::new(it.for_rehearsal()));
        Some(rehearsal)
    }

    fn batch_size(&mut self, most: usize) -> usize {
        self.inner.batch_size(most)
    }

    fn bytes(&self) -> usize {
        self.inner.bytes()
    }

    /// Not `async`, so that it needs no box of its own.
    fn get_range<'a: 'b, 'b>(
        &'a mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> futures::future::BoxFuture<'b, Result<RangePage, KvError>> {
        if !self.met.is_empty() {
            self.met.note_names(&range.begin);
        }
        self.inner.get_range(range, options, mode)
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        if self.scope.recaller.is_some() {
            let opened = split_inode_key(session::PREFIX, key);
            self.opened.extend(opened.map(|(inode, _)| inode));
        }
        self.changes.key(key, Some(value));
        self.inner.set(key, value);
    }

    fn clear(&mut self, key: &[u8]) {
        self.changes.key(key, None);
        self.inner.clear(key);
    }

    fn clear_range(&mut self, range: KeyRange) {
        self.changes.range(&range);
        self.inner.clear_range(range);
    }

    fn atomic_add(&mut self, key: &[u8], delta: i64) {
        self.changes.key(key, None);
        self.inner.atomic_add(key, delta);
    }

    fn atomic_max(&mut self, key: &[u8], value: u64) {
        self.changes.key(key, None);
        self.inner.atomic_max(key, value);
    }

    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]) {
        self.changes.writes = true;
        self.inner.set_versionstamped_key(prefix, suffix, value);
    }

    fn add_read_conflict(&mut self, range: KeyRange) {
        self.inner.add_read_conflict(range);
    }

    fn add_write_conflict(&mut self, range: KeyRange) {
        self.changes.range(&range);
        self.inner.add_write_conflict(range);
    }

    fn conflicts(&self) -> ConflictSets {
        self.inner.conflicts()
    }

    async fn commit(&mut self) -> Result<CommitVersion, KvError> {
        // Such a removal frees nothing, so it must not use up the reserve (protocol HI7).
        let is_write_back = self.scope.author.is_some_and(|it| it.is_write_back);
        if self.changes.saves && self.scope.kv.is_short() && !is_write_back {
            return Err(KvError::Full);
        }
        self.check_delegations().await?;
        self.commit_recalling().await
    }
}
