//! A store in a database on other machines, such as FoundationDB. Any number of metadata servers
//! can share it.
//!
//! The transaction is the one of our own stores (`optimistic`). The `Database` provides
//! the version that is read, and checks the commit. A key lives on one team of the database's
//! servers, so a key that all transactions use would limit any number of metadata servers.
//! Therefore transactions that begin together form a `round`: they share one snapshot and one
//! commit (protocol RO1 and RO2).
//!
//! Every commit is durable when it is acknowledged.

mod commits;
mod round;
pub mod simulated;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{env::Env, sync::Mutex};
use futures::future::BoxFuture;

use self::round::{RoundMember, Rounds};
pub use crate::batch::CommitRequest;
use crate::{
    atomic::AtomicOp,
    error::KvError,
    key::KeyRange,
    limits, metrics,
    optimistic::{Backend, Job, OptimisticTransaction},
    transaction::{CommitVersion, Kv, RangeOptions, RangePage, Transaction},
    write_buffer::Pending,
};

/// FoundationDB's library waits for its cluster without a limit. A transaction cannot live longer
/// than this anyway.
const ANSWER_LIMIT: Duration = limits::TRANSACTION_AGE_MAX;

/// The answer of a database.
pub type Answer<T> = BoxFuture<'static, Result<T, KvError>>;

/// Whether a transaction waits when the database throttles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// It waits.
    Normal,
    /// It does not (`Kv::begin_urgent`).
    Urgent,
}

/// What `RemoteKv` needs of a database. Its answers may take any time.
pub trait Database: Send + Sync + fmt::Debug + 'static {
    /// A version that includes every commit that was acknowledged before this call.
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>>;

    /// Commits, unless the ranges that the request has read were written after its version.
    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion>;
}

/// One version of a database.
pub trait ReadVersion: Send + Sync + 'static {
    /// Its number.
    fn number(&self) -> CommitVersion;

    /// The value of a key.
    fn get(&self, key: &[u8]) -> Answer<Option<Bytes>>;

    /// The first items of a range. The page may end anywhere after its first item.
    fn page(&self, range: &KeyRange, options: RangeOptions) -> Answer<RangePage>;
}

/// A part of a commit, as FoundationDB's interface has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation<'a> {
    /// The transaction has read this range.
    ReadConflict(&'a KeyRange),
    /// See `Transaction::add_write_conflict`.
    WriteConflict(&'a KeyRange),
    /// Removes the keys of a range.
    ClearRange(KeyRange),
    /// Writes a key, or removes it.
    Put(&'a [u8], Option<&'a [u8]>),
    /// See `Transaction::atomic_add`.
    Add(&'a [u8], i64),
    /// See `Transaction::atomic_max`.
    Max(&'a [u8], u64),
    /// See `Transaction::set_versionstamped_key`.
    Stamp {
        /// The key before the stamp.
        prefix: &'a [u8],
        /// The key after it.
        suffix: &'a [u8],
        /// The value.
        value: &'a [u8],
    },
}

impl CommitRequest {
    /// The version that the transaction has read, if it has read anything.
    pub fn read_version(&self) -> Option<CommitVersion> {
        self.read_version
    }

    /// Passes all parts to `apply`, in the order in which they take effect.
    pub fn for_each<'a>(&'a self, mut apply: impl FnMut(Mutation<'a>)) {
        let writes = &self.writes;
        self.reads
            .iter()
            .map(Mutation::ReadConflict)
            .for_each(&mut apply);
        writes
            .conflicts()
            .iter()
            .map(Mutation::WriteConflict)
            .for_each(&mut apply);
        // The cleared ranges come first, because writes of single keys override them.
        writes
            .cleared()
            .map(Mutation::ClearRange)
            .for_each(&mut apply);
        for (key, pending) in writes.points() {
            match pending {
                Pending::Set(value) => apply(Mutation::Put(key, Some(value))),
                Pending::Clear => apply(Mutation::Put(key, None)),
                Pending::Atomic(operations) => operations.iter().for_each(|it| match *it {
                    AtomicOp::Add(delta) => apply(Mutation::Add(key, delta)),
                    AtomicOp::Max(value) => apply(Mutation::Max(key, value)),
                }),
            }
        }
        for key in writes.stamped() {
            apply(Mutation::Stamp {
                prefix: &key.prefix,
                suffix: &key.suffix,
                value: &key.value,
            });
        }
    }
}

/// A store in a database on other machines, which any number of metadata servers can share.
#[derive(Debug)]
pub struct RemoteKv {
    normal: Arc<Lane>,
    urgent: Arc<Lane>,
}

/// The transactions of one priority.
#[derive(Debug)]
struct Lane {
    env: Env,
    database: Arc<dyn Database>,
    priority: Priority,
    rounds: Rounds,
    /// How often the size of batches is halved (`Transaction::batch_size`).
    halvings: Mutex<BTreeMap<Job, u32>>,
}

impl RemoteKv {
    /// A store in this database.
    pub fn new(env: &Env, database: Arc<dyn Database>) -> Arc<Self> {
        let [normal, urgent] = [Priority::Normal, Priority::Urgent].map(|priority| {
            Arc::new(Lane {
                env: env.clone(),
                database: database.clone(),
                priority,
                rounds: Rounds::default(),
                halvings: Mutex::default(),
            })
        });
        Arc::new(Self { normal, urgent })
    }
}

#[async_trait]
impl Kv for RemoteKv {
    fn begin(&self) -> Box<dyn Transaction> {
        Box::new(OptimisticTransaction::new(self.normal.clone()))
    }

    fn begin_urgent(&self) -> Box<dyn Transaction> {
        Box::new(OptimisticTransaction::new(self.urgent.clone()))
    }

    fn set_server_count(&self, count: usize) {
        self.normal.rounds.servers.store(count, Ordering::Relaxed);
    }

    /// Every commit is durable already.
    async fn sync(&self) -> Result<(), KvError> {
        Ok(())
    }
}

impl Backend for Lane {
    type Snapshot = RoundMember;
    const IS_REMOTE: bool = true;

    fn snapshot(self: &Arc<Self>) -> Result<RoundMember, KvError> {
        Ok(RoundMember::join(self))
    }

    async fn commit(
        &self,
        member: Option<RoundMember>,
        request: CommitRequest,
    ) -> Result<CommitVersion, KvError> {
        let committed = match member {
            Some(member) => member.commit(request).await,
            None => self.send(&request, 1).await,
        };
        committed.inspect_err(metrics::count_refusal)
    }
}

impl Lane {
    /// Waits for an answer, up to a limit. There is no answer while the database is unavailable.
    async fn answer<T>(&self, asked: Answer<T>) -> Result<T, KvError> {
        let answer = self.env.timeout(ANSWER_LIMIT, asked).await;
        answer.map_err(|_| KvError::Unavailable {
            reason: format!("FoundationDB has not answered for {ANSWER_LIMIT:?}"),
        })?
    }

    /// Sends the commit of so many transactions.
    async fn send(&self, request: &CommitRequest, count: usize) -> Result<CommitVersion, KvError> {
        let sent = self.database.commit(request, self.priority);
        let answer = self.env.timeout(ANSWER_LIMIT, sent).await;
        let version = answer.map_err(|_| KvError::CommitUnknown)??;
        metrics::count_batch(count);
        Ok(version)
    }
}
