//! The input of an operation besides its request, and what it leaves for the executor to do after
//! the commit.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use kv::{ReadMode, Transaction};
use types::{
    id::{ClientId, InodeId, NodeId, SessionId},
    routing::RoutingInfo,
    rpc::Caller,
    session::FileSession,
    user::Identity,
    version::TruncateVersion,
};

use crate::{
    error::{MetaError, Need},
    leases::OpenElsewhere,
    limiters::GrowthPermit,
    rules::chain_picker::ChainPicker,
    store::{
        self,
        filesets::tasks::Task,
        garbage::{Entry, Garbage},
    },
};

/// A request asks for the releases of at most this many files, because it runs again for each.
const RELEASED_MAX: usize = 32;

/// The input of an operation besides its request. It is the same in every attempt of one request.
#[derive(Debug)]
pub struct Context<'a> {
    /// Only for planted mistakes and the duration of batches. Operations get times and random
    /// numbers from the other fields.
    pub env: &'a common::env::Env,
    /// The client and the user that sent the request.
    pub caller: &'a Caller,
    /// This server.
    pub node: NodeId,
    /// The wall clock, for times in inodes.
    pub now_ns: u64,
    /// Set for an entry of a write-back log: the time that programs have seen. Such a change waits
    /// for no quota and no pause (protocol DG6).
    pub deferred_ns: Option<u64>,
    /// The id for an inode that the operation creates.
    pub fresh: InodeId,
    /// Ids for further inodes: the answer to `Need::Inodes`.
    pub more_inodes: Vec<InodeId>,
    /// A random number for layouts.
    pub seed: u64,
    /// The cluster's map.
    pub routing: Arc<RoutingInfo>,
    /// Chooses the layouts of new files.
    pub picker: &'a ChainPicker,
    /// The answer to `Need::AskChains`.
    pub asked: Option<AskedChains>,
    /// The answers to `Need::Permit`.
    pub admissions: Vec<Arc<GrowthPermit>>,
    /// Set when chunks or a directory were queued for removal, so that the collector is woken.
    pub queued: AtomicBool,
    /// Set when a task was added or a pause has ended, so that those who wait for that are woken.
    pub has_tasks: AtomicBool,
    /// Set when the response is that of an earlier attempt, so that it may be old.
    pub replayed: AtomicBool,
    /// Set when the client may not list a directory. It gets no lease then, because the notices of
    /// a lease contain names.
    pub hides_names: AtomicBool,
    /// The client that manages the locks of the file was asked for them, and has not stored them in
    /// time.
    pub locks_are_kept: bool,
    /// The files whose writers were asked to finish their releases: the answer to `Need::Release`.
    pub released: Vec<InodeId>,
    /// See `Kv::is_short`.
    pub is_short: bool,
    /// Files that other clients have open.
    pub open_elsewhere: Arc<OpenElsewhere>,
}

/// What the chains reported about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AskedChains {
    /// The file.
    pub inode: InodeId,
    /// The truncate version that the file had when the chains were asked.
    pub truncate_version: TruncateVersion,
    /// The version that its stack had when the chains were asked.
    pub stack_version: u64,
    /// For a final count of the holes: the modification time and the length that it had then. The
    /// report of a write changes one of them.
    pub content: Option<(i64, u64)>,
    /// Its length.
    pub length: u64,
    /// How many bytes the chunks hold, if they were counted.
    pub held: Option<u64>,
}

impl Context<'_> {
    /// A context with the same input, and results of its own.
    pub(crate) fn fork(&self) -> Self {
        Self {
            more_inodes: self.more_inodes.clone(),
            admissions: self.admissions.clone(),
            released: self.released.clone(),
            routing: self.routing.clone(),
            open_elsewhere: Arc::default(),
            queued: AtomicBool::new(false),
            has_tasks: AtomicBool::new(false),
            replayed: AtomicBool::new(false),
            hides_names: AtomicBool::new(false),
            ..*self
        }
    }

    /// The time that new and changed names get.
    pub(crate) fn shown_ns(&self) -> u64 {
        self.deferred_ns.unwrap_or(self.now_ns)
    }

    /// The user on whose behalf the operation runs.
    pub fn identity(&self) -> &Identity {
        &self.caller.identity
    }

    /// Whether the caller has a grant, and the session belongs to another key (protocol AU9).
    pub(crate) fn is_foreign(&self, session: &FileSession) -> bool {
        let Caller { client, grant, .. } = self.caller;
        grant.is_some() && session.client.key_part() != client.key_part()
    }

    /// A session that the caller names, unless it is foreign.
    pub(crate) async fn session(
        &self,
        txn: &mut dyn Transaction,
        inode: InodeId,
        id: SessionId,
    ) -> Result<Option<FileSession>, MetaError> {
        let found = store::session::load(txn, inode, id).await?;
        Ok(found.filter(|session| !self.is_foreign(session)))
    }

    /// Adds an entry to the garbage queue, and wakes the collector.
    pub(crate) fn queue(&self, txn: &mut dyn Transaction, inode: InodeId, garbage: Garbage) {
        let entry = Entry {
            queued_ns: self.now_ns,
            inode,
            garbage,
        };
        store::garbage::store(txn, entry);
        self.queued.store(true, Ordering::Relaxed);
    }

    /// Adds a task that is due at once.
    pub(crate) fn add_task(&self, txn: &mut dyn Transaction, task: Task) {
        store::filesets::tasks::add(txn, task, self.now_ns);
        self.has_tasks.store(true, Ordering::Relaxed);
    }

    /// Stores a write session of the caller.
    pub(crate) fn store_session(&self, txn: &mut dyn Transaction, inode: InodeId, id: SessionId) {
        store::session::store(txn, &self.new_session(inode, id));
    }

    pub(crate) fn new_session(&self, inode: InodeId, id: SessionId) -> FileSession {
        FileSession {
            id,
            inode,
            client: self.caller.client,
            opened_ns: self.now_ns,
            runs: false,
        }
    }

    /// Whether a client other than `except` has a file open for writing. Its program may have
    /// closed the file, so the client is first asked to finish its releases (protocol CL12).
    ///
    /// # Errors
    /// `Need::Release`.
    pub(crate) async fn is_written(
        &self,
        txn: &mut dyn Transaction,
        inode: InodeId,
        except: Option<ClientId>,
        mode: ReadMode,
    ) -> Result<bool, MetaError> {
        let sessions = store::session::list(txn, inode, mode).await?;
        let writers = sessions
            .iter()
            .filter(|it| !it.runs && Some(it.client) != except);
        let clients: BTreeSet<ClientId> = writers.map(|it| it.client).collect();
        if clients.is_empty()
            || self.released.contains(&inode)
            || self.released.len() >= RELEASED_MAX
        {
            return Ok(!clients.is_empty());
        }
        Err(MetaError::Needs(Need::Release { inode, clients }))
    }
}
