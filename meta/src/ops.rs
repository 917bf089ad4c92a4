//! The operations on the namespace: one file and one serializable transaction for each
//! (protocol N1).
//!
//! An operation talks to its transaction only. Everything else that it needs is in its `Context`,
//! which is fixed before the first attempt. So it can run again after a conflict, and tests can
//! state which keys it reads and writes (`tests/conflicts.rs`). When an operation finds that it
//! needs something from outside, it returns a `Need`.

pub mod acl;
pub mod attributes;
pub mod backups;
pub(crate) mod batch;
pub mod data_sets;
pub mod files;
pub mod locks;
pub mod names;
pub mod naming;
mod resizing;
pub mod resolve;
pub mod stat_fs;
pub mod trees;
pub mod uses;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use common::env::Mistake;
use kv::Transaction;
use types::{
    dentry::Name,
    id::{InodeId, NodeId, SessionId},
    inode::{FileKind, Inode, InodeData, InodeFlags, Times},
    lease::Fact,
    routing::RoutingInfo,
    rpc::{
        Caller,
        meta::{ChangedNames, Hold, NewName},
    },
    session::FileSession,
    user::Identity,
    version::TruncateVersion,
};

use self::naming::Naming;
use crate::{
    error::MetaError,
    filesets::{limits::limiters::GrowthPermit, removal},
    leases::{OpenElsewhere, Opened},
    rules::{chain_picker::ChainPicker, grant::Uses, permission::Ownership},
    store::{
        self,
        filesets::tasks::Task,
        garbage::{Entry, Garbage},
    },
};

pub use crate::leases::Reading;

/// An operation on the namespace.
#[async_trait]
pub trait Operation: uses::Using {
    /// Whether results are stored, so that a retry of a request gets the first result
    /// (protocol N2). The other operations do no harm when they run twice.
    const RECORDED: bool;
    /// Whether the operation may create an inode.
    const MAKES_INODE: bool = false;
    /// Whether the caller is treated like any other client: it is told of the changes, and has to
    /// give back its write leases. That is for operations whose reply cannot say all that they have
    /// changed.
    const TELLS_CALLER: bool = false;

    /// What the operation does if another client has the write lease of a file that it reads,
    /// although it changes nothing (protocol DU2).
    const READING: Reading = Reading::Attributes;

    /// Whether the result of this request is stored.
    fn is_recorded(_request: &Self::Request) -> bool {
        Self::RECORDED
    }

    /// Whether the request changes nothing and its result can be cached. Then it is worth waiting
    /// for marks (protocol MS2).
    fn is_read(_request: &Self::Request) -> bool {
        false
    }

    /// The keys that the operation reads in any case. They are read at once when the store is
    /// remote.
    fn first_reads(_request: &Self::Request) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// What the caller knows by this response, as long as nothing changes it.
    fn seen(_request: &Self::Request, _response: &Self::Response) -> Vec<Fact> {
        Vec::new()
    }

    /// The inodes in this response that a program may open next. A client with a grant gets
    /// capabilities for them.
    fn files(_response: &Self::Response) -> Vec<&Inode> {
        Vec::new()
    }

    /// For `Reading::Names`: removes the attributes of files from a response, because other clients
    /// have written some of them.
    fn drop_attributes(_response: &mut Self::Response) {}

    /// The hold of a request that may remove the last name of a file.
    fn hold(_request: &Self::Request) -> Option<&Hold> {
        None
    }

    /// The session with which the operation opens a file that it may create.
    fn session(_request: &Self::Request) -> Option<SessionId> {
        None
    }

    /// The file that the caller can write from now on, and its session.
    fn written(_request: &Self::Request, _response: &Self::Response) -> Option<Opened> {
        None
    }

    /// The name that does not exist, if the error says so.
    fn missing(_request: &Self::Request, _error: &MetaError) -> Option<Fact> {
        None
    }

    /// Runs in `txn`. The caller commits it.
    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &Self::Request,
    ) -> Result<Self::Response, MetaError>;
}

/// The keys that a request reads in any case.
pub(crate) fn first_keys<M: Operation>(caller: &Caller, request: &M::Request) -> Vec<Vec<u8>> {
    let mut keys = M::first_reads(request);
    if M::is_recorded(request) {
        keys.push(store::idempotency::key_of(caller).to_vec());
    }
    keys
}

/// Runs an operation once. A request that already took effect gets its first result.
///
/// # Errors
/// Those of the operation.
pub async fn attempt<M: Operation>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &M::Request,
) -> Result<M::Response, MetaError> {
    let keys = || first_keys::<M>(ctx.caller, request);
    let uses = || M::uses(request);
    let stored = prepare(txn, ctx, recorded_as::<M>(request), &keys, &uses).await?;
    // The first condition lets the compiler leave out the decoders of most responses.
    if M::is_recorded(request)
        && let Some(stored) = stored
    {
        return store::idempotency::decode_response(ctx.caller, &stored);
    }
    let response = M::run(txn, ctx, request).await?;
    if M::is_recorded(request) {
        store::idempotency::record::<M>(txn, ctx.caller, ctx.now_ns, &response);
    }
    Ok(response)
}

/// The number of the method, if the result of this request is stored.
pub(crate) fn recorded_as<M: Operation>(request: &M::Request) -> Option<u16> {
    M::is_recorded(request).then_some(M::METHOD)
}

/// Does what precedes every operation. Returns the encoded response if the request has taken effect
/// before. Otherwise checks that the grant of the client allows the request.
pub(crate) async fn prepare(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    recorded_as: Option<u16>,
    first_keys: &(dyn Fn() -> Vec<Vec<u8>> + Sync),
    uses: &(dyn Fn() -> Option<Uses> + Sync),
) -> Result<Option<Vec<u8>>, MetaError> {
    if txn.is_remote() {
        let keys = first_keys();
        if keys.len() > 1 {
            txn.prefetch(keys.into()).await?;
        }
    }
    if let Some(method) = recorded_as
        && let Some(response) = store::idempotency::replay(txn, ctx.caller, method).await?
    {
        ctx.replayed.store(true, Ordering::Relaxed);
        return Ok(Some(response));
    }
    if recorded_as.is_some() && !ctx.env.makes_mistake(Mistake::RunOldRequest) {
        store::idempotency::check_new(txn, ctx.caller, ctx.now_ns).await?;
    }
    if let Some(grant) = &ctx.caller.grant {
        let may_list = uses::check(txn, grant, ctx.identity(), uses()).await?;
        ctx.hides_names.store(!may_list, Ordering::Relaxed);
    }
    Ok(None)
}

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
            routing: self.routing.clone(),
            open_elsewhere: Arc::default(),
            queued: AtomicBool::new(false),
            has_tasks: AtomicBool::new(false),
            replayed: AtomicBool::new(false),
            hides_names: AtomicBool::new(false),
            ..*self
        }
    }

    /// The user on whose behalf the operation runs.
    pub fn identity(&self) -> &Identity {
        &self.caller.identity
    }

    /// Whether the caller has a grant, and the session belongs to another key (protocol AU9).
    fn is_foreign(&self, session: &FileSession) -> bool {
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

    /// Removes an inode that has no names and no sessions left. The collector removes its chunks.
    /// If other clients have the file open, they get sessions that keep it.
    async fn discard(&self, txn: &mut dyn Transaction, inode: &Inode) -> Result<(), MetaError> {
        let readers = self.open_elsewhere.allowed_readers(inode);
        if !readers.is_empty() {
            for (client, id) in readers {
                let session = FileSession {
                    id,
                    inode: inode.id,
                    client,
                    opened_ns: self.now_ns,
                    runs: false,
                };
                store::session::store(txn, &session);
            }
            store::inode::store(txn, inode);
            return Ok(());
        }
        removal::forget(txn, self, inode).await?;
        if inode.kind() == FileKind::File && removal::is_special(inode) {
            self.open_elsewhere.wants(inode.id);
        } else if let Some(layout) = inode.layout() {
            let entry = Entry {
                queued_ns: self.now_ns,
                inode: inode.id,
                garbage: Garbage::Remove,
            };
            store::garbage::store_removed(txn, entry, layout);
            self.queued.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Refuses the requests of operators and movers if they come from others.
fn check_superuser(ctx: &Context<'_>) -> Result<(), MetaError> {
    if ctx.identity().is_root() {
        return Ok(());
    }
    Err(MetaError::NotPermitted {
        reason: "only the superuser can manage data sets",
    })
}

/// What a response says that consists of an inode under a name, and of its directory.
fn seen_name(parent: InodeId, name: &[u8], inodes: &[&Inode]) -> Vec<Fact> {
    let mut seen = Vec::with_capacity(4);
    seen.push(Fact::Name(parent, name.to_vec()));
    seen.extend(inodes.iter().map(|inode| Fact::attributes(inode)));
    seen
}

/// What the response to a change of names says: what these names lead to now, and the attributes of
/// their directories.
fn seen_change(names: &[Name<'_>], changed: &ChangedNames) -> Vec<Fact> {
    let names = names.iter().map(
        |Name {
             directory: parent,
             name,
         }| Fact::Name(*parent, name.to_vec()),
    );
    let directories = changed.directories.iter();
    names.chain(directories.map(Fact::attributes)).collect()
}

/// An inode that has one name.
pub(crate) fn new_inode(ctx: &Context<'_>, owner: Ownership, data: InodeData) -> Inode {
    let flags = match data {
        InodeData::File { .. } => InodeFlags::HOLES_KNOWN,
        _ => InodeFlags::NONE,
    };
    Inode {
        id: ctx.fresh,
        uid: owner.uid,
        gid: owner.gid,
        mode: owner.mode,
        nlink: 1,
        times: Times::new(ctx.now_ns),
        acls: owner.acls,
        flags,
        data_set: None,
        data,
        tree: owner.tree,
        rare: owner.rare,
    }
}

/// Gives an inode a name in `directory`, and returns both. The operation has read
/// `resolve::keys_to_change`.
async fn new_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: Inode,
    directory: Inode,
    name: &[u8],
    naming: Naming<'_>,
) -> Result<NewName, MetaError> {
    let inode = naming::give_name(txn, ctx, inode, &directory, name, naming).await?;
    let directory = store::merge_content(txn, directory).await?;
    Ok(NewName { inode, directory })
}

/// The inode as clients see it: a directory gets the times and the link count that its content
/// determines. A truncate that has not finished is hidden.
pub(crate) async fn shown(txn: &mut dyn Transaction, inode: Inode) -> Result<Inode, MetaError> {
    let mut inode = store::with_content(txn, inode).await?;

    if let InodeData::File { truncating, .. } = &mut inode.data {
        *truncating = None;
    }
    Ok(inode)
}
