//! A mount that sends the entries which a test gives it, and polls only when the test says so.

use std::sync::Arc;

use bytes::Bytes;
use meta::{operation::Operation, service::Namespace};
use types::{
    grant::Grant,
    id::{ClientId, InodeId},
    inode::Modified,
    lease::{Fact, Unit},
    rpc::{
        Caller,
        meta::{
            AttrChange, Deferred, DeferredChange, EPOCH, Edit, EditChange, FileStep, FollowReply,
            FollowRequest, LinkRequest, LogEntry, MkdirRequest, NewFile, WriteBackReply,
            WriteBackRequest,
        },
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::scan,
    support::{ROOT, World, code},
};

/// The time of all deferred changes.
pub(super) const AT_NS: u64 = 1000;

/// A world whose only server knows all terms, and a directory of root in it.
pub(super) async fn one_server() -> (World, InodeId) {
    let world = World::new().await;
    world.keep_one_server();
    let top = world.mkdir(ROOT, "top").await;
    (world, top)
}

/// All inodes and names.
pub(super) async fn records(world: &World) -> Vec<(Vec<u8>, Bytes)> {
    let mut records = scan(&*world.kv, b"INOD").await;
    records.extend(scan(&*world.kv, b"DENT").await);
    records
}

pub(crate) struct Mount<'a> {
    pub(crate) world: &'a World,
    /// The server that gets its requests. With `None`, the world chooses one.
    pub(super) server: Option<Arc<Namespace>>,
    client: ClientId,
    pub(super) grant: Option<Arc<Grant>>,
    /// What the mount takes for its grant, if it has not learnt of the present one.
    pub(super) outdated_grant: Option<Grant>,
    pub(super) epoch: u64,
    /// The number of the first entry that is not known to be committed.
    pub(super) next: u64,
    /// The units whose recalls `serve` has answered.
    pub(super) recalled: Vec<Unit>,
    last: FollowReply,
}

impl<'a> Mount<'a> {
    /// A mount with a term, in a cluster whose upgrade is finished.
    pub(crate) async fn new(world: &'a World, client: u128) -> Self {
        for server in world.both_servers() {
            server.leases.end_recalls();
        }
        let mut mount = Self::without_term(world, client);
        mount.poll().await;
        mount
    }

    pub(super) fn without_term(world: &'a World, client: u128) -> Self {
        Self {
            world,
            server: None,
            client: ClientId(client),
            grant: None,
            outdated_grant: None,
            epoch: 1,
            next: 1,
            recalled: Vec::new(),
            last: FollowReply::default(),
        }
    }

    fn server(&self) -> Arc<Namespace> {
        let chosen = self.server.clone();
        chosen.unwrap_or_else(|| self.world.namespace())
    }

    /// A new request that names this epoch.
    pub(super) fn caller(&self, epoch: u64) -> Caller {
        let mut caller = self.world.caller(&Identity::root());
        (caller.client, caller.grant) = (self.client, self.grant.clone());
        caller.fields.term = Some(self.last.term);
        caller.fields.extensions.set(&EPOCH, &epoch).unwrap();
        caller
    }

    async fn follow(&mut self, ends: bool) {
        let request = FollowRequest {
            term: self.last.term,
            confirmed: self.last.last,
            ends,
            ..FollowRequest::default()
        };
        let (server, caller) = (self.server(), self.caller(self.epoch));
        let polled = server.follow(&caller, self.world.deadline(), request);
        self.last = Box::pin(polled).await.unwrap();
    }

    /// Confirms its notices, and waits for more.
    async fn poll(&mut self) {
        self.follow(false).await;
    }

    /// Ends its term, so that the first recall makes its epoch expire.
    pub(super) async fn leave(&mut self) {
        self.follow(true).await;
    }

    /// Runs an ordinary request in its epoch.
    pub(super) async fn run<M: Operation>(
        &self,
        request: M::Request,
    ) -> Result<M::Response, StatusCode> {
        let (server, caller) = (self.server(), self.caller(self.epoch));
        let ran = server.run::<M>(&caller, self.world.deadline(), &request);
        Box::pin(ran).await.map_err(code)
    }

    pub(super) async fn send_at(
        &self,
        first: u64,
        entries: Vec<LogEntry>,
    ) -> Result<WriteBackReply, StatusCode> {
        let request = WriteBackRequest {
            epoch: self.epoch,
            first,
            entries,
            is_ending: false,
            grant: (self.outdated_grant.clone()).or_else(|| self.grant.as_deref().cloned()),
        };
        let (server, caller) = (self.server(), self.caller(self.epoch));
        let sent = server.write_back(&caller, self.world.deadline(), &request);
        Box::pin(sent).await.map_err(code)
    }

    /// Sends the next entries once.
    pub(crate) async fn send(&mut self, entries: Vec<LogEntry>) -> WriteBackReply {
        let reply = self.send_at(self.next, entries).await.unwrap();
        self.next = self.next.max(reply.committed + 1);
        reply
    }

    /// Sends the next entries, all of which have to be committed.
    pub(crate) async fn commit(&mut self, entries: Vec<LogEntry>) -> WriteBackReply {
        let end = self.next + entries.len() as u64;
        let reply = self.send(entries).await;
        assert_eq!((self.next, &reply.ended), (end, &None));
        reply
    }

    /// Begins a new epoch with a request for a unit. Returns whether it is granted.
    pub(super) async fn begins_with(&mut self, unit: Unit, inode: InodeId) -> bool {
        self.next += 1;
        self.epoch = self.next;
        self.acquires(unit, inode).await
    }

    pub(super) async fn acquires(&mut self, unit: Unit, inode: InodeId) -> bool {
        let reply = self.commit(vec![LogEntry::Acquire(unit, inode)]).await;
        reply.acquired.iter().any(|it| it.0 == unit)
    }

    /// Begins a new epoch that has a directory. Returns the first of its reserved ids.
    pub(crate) async fn begin<const COUNT: usize>(&mut self, top: InodeId) -> [InodeId; COUNT] {
        assert!(self.begins_with(Unit::Directory(top), top).await);
        let reply = self.commit(vec![LogEntry::Reserve(top)]).await;
        let mut ids = reply.reserved[0].1.ids();
        std::array::from_fn(|_| ids.next().unwrap())
    }

    /// Checks that an entry changes nothing, and ends the epoch with a reason that has this text.
    pub(super) async fn refuses(&mut self, entry: LogEntry, text: &str) {
        let (before, next) = (records(self.world).await, self.next);
        let shown = format!("{entry:?}");
        let reply = self.send(vec![entry]).await;
        assert_eq!(self.next, next, "{shown}");
        // If the result of the commit is unknown, the next attempt finds that the epoch has ended.
        let reason = reply.ended.unwrap();
        assert!(
            reason.contains(text) || reason.contains("has ended"),
            "{shown}: {reason}"
        );
        assert_eq!(records(self.world).await, before, "{shown}");
    }

    /// Keeps its term and answers recalls until `work` ends. The entries `log` precede the first
    /// `Return`.
    pub(super) async fn serve<T>(
        &mut self,
        mut log: Vec<LogEntry>,
        work: impl Future<Output = T>,
    ) -> T {
        let serving = Box::pin(async {
            loop {
                self.poll().await;
                for notice in self.last.notices.clone() {
                    if let Fact::Delegation(unit) = notice {
                        self.recalled.push(unit);
                        log.push(LogEntry::Return(unit));
                        self.commit(std::mem::take(&mut log)).await;
                    }
                }
            }
        });
        // The batch comes first, so that the mount has its reply when `work` ends.
        tokio::select! {
            biased;
            () = serving => unreachable!("the mount serves without an end"),
            done = Box::pin(work) => done,
        }
    }
}

/// The name that the functions here give to a new inode.
pub(super) fn name_of(id: InodeId) -> String {
    id.0.to_string()
}

pub(super) fn entry_of(identity: Identity, inode: InodeId, change: DeferredChange) -> LogEntry {
    LogEntry::Change(Box::new(Deferred {
        identity,
        at_ns: AT_NS,
        inode,
        change,
    }))
}

/// A change by root.
pub(super) fn entry(inode: InodeId, change: DeferredChange) -> LogEntry {
    entry_of(Identity::root(), inode, change)
}

/// An empty file that is closed.
pub(super) fn new_file(parent: InodeId, id: InodeId) -> NewFile {
    NewFile {
        parent,
        name: name_of(id).into(),
        mode: 0o644,
        umask: 0,
        steps: Vec::new(),
        session: None,
        reserved: 0,
        is_refused: false,
    }
}

pub(crate) fn create_entry(parent: InodeId, id: InodeId) -> LogEntry {
    entry(id, DeferredChange::Create(new_file(parent, id)))
}

pub(super) fn mkdir(parent: InodeId, id: InodeId) -> DeferredChange {
    DeferredChange::Mkdir(MkdirRequest {
        parent,
        name: name_of(id).into(),
        mode: 0o755,
        umask: 0,
    })
}

pub(super) fn link(inode: InodeId, parent: InodeId, name: &str) -> DeferredChange {
    DeferredChange::Link(LinkRequest {
        inode,
        session: None,
        parent,
        name: name.into(),
    })
}

pub(super) fn written(length: u64) -> FileStep {
    FileStep::Written {
        length,
        modified: Modified::Now,
        at_ns: AT_NS,
    }
}

pub(super) fn edit(change: AttrChange) -> Edit {
    Edit {
        follows: 0,
        at_ns: AT_NS,
        change: EditChange::Attributes(change),
    }
}

pub(super) fn chmod(mode: u32) -> Edit {
    edit(AttrChange {
        mode: Some(mode),
        ..AttrChange::default()
    })
}
