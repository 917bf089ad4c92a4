//! The state of a mount, and the operations in which the kernel's caches take part.
//!
//! The kernel may reach a removed directory by a name that it still caches, although another client
//! has put a new directory in its place. Such a program gets `Stale`, and the kernel looks the path
//! up again. To a program that had the removed directory before, as its current directory or
//! through an open descriptor, the directory still exists and is empty. That does not hold in a
//! removed snapshot, because `rsync --delete` would then empty its copy.

pub(crate) mod access;
mod failed_lookups;
mod last_known;
mod names;
mod reconnecting;
mod replaced;
mod short_reads;
mod temporary_files;
mod virtual_files;
mod write_back;
mod writers;

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use client::{Client, Reply, Since};
use common::{
    env::{Env, IoThreads},
    shutdown::ShutdownSignal,
};
use files::{Cache, FileSystem, Freshness, HandleId, ListContent, Listing, OnConflict, ReadParts};
use handover::Word as _;
use ring_server::{LeftRings, RingServer, Users};
use types::{
    acl::Acls,
    dentry::Name,
    id::{InodeId, LockOwner},
    inode::{FileKind, Inode},
    limit::LimitedDirectory,
    lock::FileLock,
    rpc::meta::StatFsReply,
    status::{Status, StatusCode},
    timeouts::NO_LIMIT,
    user::Identity,
};

pub(crate) use self::{
    failed_lookups::FailedLookup, names::CreatedFile, virtual_files::CHECKED_NODES,
};
use self::{
    last_known::{Known, LastKnown},
    replaced::Repeating,
    temporary_files::TemporaryFiles,
    virtual_files::is_virtual,
};
use crate::{
    flags,
    kernel::cache::{KernelCache, OpenFlags},
    options::{Checker, MountOptions},
    top::Top,
};

/// The default for a host of size 1. Each thread has a connection to each storage node.
const IO_THREADS: usize = 8;

/// File capabilities (capabilities(7)).
const CAPABILITY: &[u8] = b"security.capability";

/// An open file or directory, as a request of the kernel names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Descriptor {
    pub(crate) handle: HandleId,
    pub(crate) inode: InodeId,
}

/// The file layer of a mount, together with what the kernel caches of it.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) files: FileSystem,
    pub(crate) cache: Arc<KernelCache>,
    /// `None` if its socket cannot be made.
    pub(crate) rings: Option<RingServer>,
    /// For small reads, also those of rings.
    pub(crate) io_threads: IoThreads,
    pub(crate) top: Top,
    pub(crate) checker: Checker,
    /// The attributes of the top directory.
    top_attributes: LastKnown<Inode>,
    space: LastKnown<StatFsReply>,
    /// How long the kernel uses names and attributes if there are no leases.
    has_leases: bool,
    pub(crate) repeating: Repeating,
    pub(crate) reconnecting: reconnecting::Reconnecting,
    pub(crate) temporary: TemporaryFiles,
    pub(crate) writers: writers::Writers,
    /// See `MountOptions::history`.
    pub(crate) has_history: bool,
}

impl Core {
    /// The state of the mount at `point`. Must be called on the runtime.
    pub(crate) fn new(
        client: Client,
        point: &Path,
        options: &MountOptions,
        checker: Checker,
    ) -> Self {
        let top = Top(client.meta.granted().top());
        let known = Cache::new(&client.leases);
        let cache = Arc::new(KernelCache::new(&client.env, &known, &client.handover, top));
        let files = FileSystem::below(cache.clone(), known, client, options.requests_max);
        files.set_time_limit(options.soft.unwrap_or(NO_LIMIT));
        if let Some(mib) = options.prefetch_mib {
            files.limit_read_ahead((mib as usize) << 20);
        }
        if options.is_synchronous || options.is_dirsync {
            files.sync_attributes();
        } else if options.cache && !options.is_sync_on_close {
            files.defer_changes();
        }
        let users = if options.allows_others() {
            Users::All
        } else {
            Users::Owner
        };
        let io_threads = IoThreads::new(options.ring_threads, IO_THREADS * common::host::size());
        let rings = RingServer::start(
            &files,
            point,
            users,
            common::env::Polling::new(files.env(), options.poll_us),
            io_threads.clone(),
        );
        Self {
            rings: rings
                .inspect_err(|error| tracing::warn!(%error, "programs cannot use rings"))
                .ok(),
            io_threads,
            files,
            cache,
            top,
            checker,
            top_attributes: LastKnown::default(),
            space: LastKnown::default(),
            has_leases: options.cache,
            repeating: Repeating::default(),
            reconnecting: reconnecting::Reconnecting::default(),
            temporary: TemporaryFiles::default(),
            writers: writers::Writers::default(),
            has_history: options.history,
        }
    }

    pub(crate) fn env(&self) -> &Env {
        self.files.env()
    }

    /// Runs an operation on a name in a directory. If the directory was removed, a program that has
    /// reached it by a cached name gets `Stale`, so that the kernel looks the path up again. A
    /// program that had it before finds it empty.
    pub(crate) async fn in_directory<T>(
        &self,
        identity: &Identity,
        directory: InodeId,
        operation: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if is_virtual(directory) {
            return Err(virtual_files::read_only());
        }
        let asked = self.env().now();
        let result = operation.await;
        let is_stale = |code| code == StatusCode::Stale;
        match result {
            Err(status)
                if is_stale(status.code) && self.cache.inodes.was_reached(directory, asked) =>
            {
                // What the name leads to may be stale, and not the directory.
                match Box::pin(self.files.stat(identity, directory)).await {
                    Err(gone) if is_stale(gone.code) => {
                        let message = format!("directory {directory} was removed");
                        Err(Status::new(StatusCode::NotFound, message))
                    }
                    _ => Err(status),
                }
            }
            result => result,
        }
    }

    /// The attributes of an inode for the kernel, and how long the kernel may use them. A removed
    /// directory has its last known attributes while the kernel remembers it.
    pub(crate) async fn stat(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<(Inode, Duration), Status> {
        if is_virtual(inode) {
            let found = self.virtual_inode(inode).ok_or_else(virtual_files::gone)?;
            return Ok((found, Duration::ZERO));
        }
        let (inodes, begun) = (&self.cache.inodes, self.files.leases().asks());
        let asked_for = async { Ok(self.files.stat(identity, inode).await?.value) };
        let found = if inode == self.top.0 {
            match self.top_attributes.or_last(self.env(), asked_for).await? {
                Known::Now(found) => Ok(found),
                Known::Earlier(found) => return Ok((found, Duration::ZERO)),
            }
        } else {
            asked_for.await
        };
        let found = match found {
            Err(status) if status.code == StatusCode::Stale => {
                inodes.removed_directory(inode).ok_or(status)?
            }
            found => found?,
        };
        Ok(self.for_kernel(self.files.cache().with_validity(found, begun)))
    }

    /// The attributes of an inode and how long the kernel may use them, if no server has to be
    /// asked.
    pub(crate) fn known(&self, inode: InodeId) -> Option<(Inode, Duration)> {
        self.files.cached(inode).map(|known| self.for_kernel(known))
    }

    fn for_kernel(&self, Reply { value, since }: Reply<Inode>) -> (Inode, Duration) {
        self.cache.inodes.learn(&value, since);
        let valid = self.validity(value.id, since);
        (value, valid)
    }

    /// How long the kernel may use attributes that it is about to be sent. Those of a file that is
    /// written here change without a notification.
    pub(crate) fn validity(&self, inode: InodeId, since: Since) -> Duration {
        if self.files.is_written(inode) {
            Duration::ZERO
        } else {
            self.files.cache().validity(inode, since)
        }
    }

    /// What a name leads to, if no server has to be asked. `Some(None)` if it does not exist.
    pub(crate) fn known_name(
        &self,
        directory: InodeId,
        name: &[u8],
    ) -> Option<Option<(Inode, Since)>> {
        // No server lists the virtual files.
        if virtual_files::may_be_virtual(directory, name) {
            return None;
        }
        let found = self.files.cached_name(directory, name)?;
        Some(
            found
                .filter(|it| self.shows(&it.value))
                .map(|it| (it.value, it.since)),
        )
    }

    /// Whether a lookup may find an inode.
    fn shows(&self, inode: &Inode) -> bool {
        self.has_history || !inode.is_in_snapshot()
    }

    /// How long the kernel may use a name of an inode.
    pub(crate) fn name_validity(
        &self,
        Name { directory, name }: Name<'_>,
        inode: &Inode,
    ) -> Duration {
        // The kernel would let all users use the name. It cannot be told of changes while a program
        // changes the same directory, so it asks for the names of files each time.
        if inode.kind() == FileKind::Directory && self.checker != Checker::Mount {
            self.cache.names.allow(Name::new(directory, name), inode.id)
        } else {
            Duration::ZERO
        }
    }

    /// Space and inodes of the file system.
    pub(crate) async fn space(&self, identity: &Identity) -> Result<StatFsReply, Status> {
        let asked = self.files.space(identity);
        match self.space.or_last(self.env(), asked).await? {
            Known::Now(space) | Known::Earlier(space) => Ok(space),
        }
    }

    /// The quota for which an inode counts. `df` must not hang, so this is `None` if no server
    /// answers soon.
    pub(crate) async fn quota(&self, inode: InodeId) -> Option<LimitedDirectory> {
        let asked = self
            .env()
            .timeout(last_known::PATIENCE, self.files.quota(inode));
        asked.await.ok()?.ok()?
    }

    /// Keeps the leases until `shutdown`.
    pub(crate) async fn follow_leases(&self, shutdown: ShutdownSignal) {
        if self.has_leases {
            self.files.follow_leases(shutdown).await;
        }
    }

    /// Asks what `df` wants to know, for the time when no server answers.
    pub(crate) async fn prepare_for_outages(&self) {
        let own = Identity::of_client();
        // If this fails, `df` will have to wait.
        let _known = tokio::join!(self.stat(&own, self.top.0), self.space(&own));
    }

    /// Opens a file with the flags of open(2). Also returns `FOPEN_*` flags.
    pub(crate) async fn open(
        &self,
        identity: &Identity,
        inode: InodeId,
        flags: i32,
    ) -> Result<(HandleId, u32), Status> {
        let opened = self
            .files
            .open(identity, inode, flags::access(flags))
            .await?;
        self.check_flags(&opened, flags)?;
        let answer = self.opened(opened.handle, &opened.inode, flags).await;
        Ok((opened.handle, answer))
    }

    /// Does the same as `open`, if that needs no wait. Otherwise it returns `None`.
    pub(crate) fn try_open(
        &self,
        identity: &Identity,
        inode: InodeId,
        flags: i32,
        origin: Option<Arc<client::Origin>>,
    ) -> Option<Result<(HandleId, u32), Status>> {
        if flags::access(flags) != files::Access::Read {
            return None;
        }
        // It needs a lease on the file, so the kernel has no old attributes.
        let opened = self.files.try_open(identity, inode, origin)?;
        Some(opened.and_then(|opened| {
            self.check_flags(&opened, flags)?;
            let answer = self
                .cache
                .opened_current(opened.handle, &opened.inode, flags);
            Ok((opened.handle, self.keep_flags(opened.handle, flags, answer)))
        }))
    }

    /// Closes a file again if its own flags forbid those of open(2).
    fn check_flags(&self, opened: &files::Opened, flags: i32) -> Result<(), Status> {
        access::check_flags(&opened.inode, flags).inspect_err(|_| self.files.close(opened.handle))
    }

    /// Returns `FOPEN_*` flags for a file that was opened with the flags of open(2).
    async fn opened(&self, handle: HandleId, inode: &Inode, flags: i32) -> u32 {
        self.keep_flags(handle, flags, self.cache.opened(handle, inode, flags).await)
    }

    /// Keeps the flags of open(2) and those of the answer for the next process. Returns the latter.
    fn keep_flags(&self, handle: HandleId, flags: i32, answer: u32) -> u32 {
        self.files
            .set_open_flags(handle, OpenFlags { flags, answer }.encode());
        answer
    }

    /// Takes over from the previous process of the mount. `repeated` are the requests that will be
    /// repeated.
    pub(crate) fn resume(&self, repeated: &BTreeSet<u64>) {
        if self.has_leases {
            self.files.leases().expect();
        }
        self.cache.inodes.resume();
        let rings = LeftRings::take(self.files.handover());
        self.files.handover().forget_held();
        for resumed in self.files.resume(repeated, &rings.handles()) {
            self.cache.resume(&resumed);
        }
        self.cache.resume_lengths();
        for inode in self.files.locked() {
            self.cache.inodes.asked_about(inode);
        }
        if let Some(server) = &self.rings {
            server.resume(rings);
        }
    }

    /// See `FileSystem::read`. `flags` are those of the open file.
    pub(crate) async fn read(
        &self,
        Descriptor { handle, inode }: Descriptor,
        offset: u64,
        length: u32,
        flags: i32,
    ) -> Result<Option<ReadParts>, Status> {
        self.cache.reads(handle, inode);
        if flags & libc::O_DIRECT != 0 {
            // The program reads what is on the chains, not what is in a cache.
            self.files.settle(handle).await?;
        }
        // A program can set O_DIRECT after it has opened the file.
        let is_direct = flags & libc::O_DIRECT != 0 || self.cache.is_direct(handle);
        let freshness = if is_direct {
            Freshness::Current
        } else {
            Freshness::Cached
        };
        self.files
            .read_parts(handle, offset, length, freshness)
            .await
    }

    pub(crate) fn open_dir(&self, identity: &Identity, inode: InodeId) -> HandleId {
        let handle = self.files.open_dir(identity, inode);
        self.cache.opened_dir(handle);
        handle
    }

    /// Notes the thread that has opened a file.
    pub(crate) fn opened_by(&self, handle: HandleId, thread: u32) {
        self.cache.opened_by(handle, thread);
        if self
            .files
            .access_of(handle)
            .is_some_and(files::Access::writes)
        {
            self.writers.opened(self.env(), handle, thread);
        }
    }

    /// Closes a file. Must be called on the runtime.
    pub(crate) fn close(&self, handle: HandleId) {
        self.writers.released(handle);
        self.cache.closed(handle);
        self.files.close(handle);
    }

    pub(crate) fn close_dir(&self, inode: InodeId, handle: HandleId) {
        self.temporary.released(inode, handle);
        self.cache.closed(handle);
        self.files.close_dir(handle);
    }

    /// See `FileSystem::readdir`.
    pub(crate) async fn readdir(
        &self,
        Descriptor { handle, inode }: Descriptor,
        thread: u32,
        number: u64,
        content: ListContent,
    ) -> Result<Listing, Status> {
        if let Some(listing) = self.list_virtual(inode, number) {
            return Ok(listing);
        }
        let listed = self.files.readdir(handle, number, content);
        let inodes = &self.cache.inodes;
        match listed.await {
            Ok(mut listing) => {
                self.hide_namesake(inode, &mut listing).await;
                self.reconnecting.reveal(thread, inode, &mut listing);
                inodes.saw_directory(inode, listing.since.asked);
                Ok(listing)
            }
            Err(status) if status.code == StatusCode::Stale => {
                let opened = self.cache.opened_at(handle);
                if opened.is_some_and(|opened| inodes.was_reached(inode, opened)) {
                    Ok(Listing {
                        entries: Vec::new(),
                        since: self.files.leases().asks(),
                    })
                } else {
                    Err(status)
                }
            }
            Err(status) => Err(status),
        }
    }

    /// Takes a lock. With `is_interrupted`, waits until the lock is free or this function returns
    /// true.
    pub(crate) async fn lock(
        &self,
        Descriptor { handle, .. }: Descriptor,
        owner: LockOwner,
        lock: FileLock,
        is_interrupted: Option<&(dyn Fn() -> bool + Send + Sync)>,
    ) -> Result<(), Status> {
        let on_conflict = is_interrupted.map_or(OnConflict::Fail, OnConflict::Wait);
        self.files
            .lock(handle, owner, lock, on_conflict)
            .await
            .map(drop)
    }

    /// The value of an extended attribute.
    ///
    /// The kernel asks for the ACLs of each inode whose permissions it checks and for the
    /// capabilities of each file that is written, and `ls -l` and `cp -a` ask for the attributes of
    /// each file. Most inodes have none. The metadata server said so when the kernel got the other
    /// attributes, so it is not asked again.
    pub(crate) async fn get_xattr(
        &self,
        identity: &Identity,
        inode: InodeId,
        name: &[u8],
    ) -> Result<Vec<u8>, Status> {
        let is_acl = Acls::is_one(name);

        let none = || {
            let message = format!("inode {inode} does not have this attribute");
            Status::new(StatusCode::NoAttribute, message)
        };
        if is_virtual(inode) {
            return Err(none());
        }
        if let Some(value) = self.files.cached_xattr(inode, name) {
            return value.ok_or_else(none);
        }
        let value = self.files.get_xattr(identity, inode, name).await;
        match &value {
            // The kernel asks before it lets a program list a removed directory that the program
            // still uses.
            Err(status) if is_acl && status.code == StatusCode::Stale => {
                let directory = self.cache.inodes.removed_directory(inode);
                if directory.is_some_and(|known| known.acls.is_empty()) {
                    Err(none())
                } else {
                    value
                }
            }
            _ => value,
        }
    }

    /// The names of all extended attributes. The metadata server is asked only if there may be
    /// some.
    pub(crate) async fn list_xattrs(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<Vec<Vec<u8>>, Status> {
        if self.files.lacks_xattrs(inode) || is_virtual(inode) {
            return Ok(Vec::new());
        }
        self.files.list_xattrs(identity, inode).await
    }

    /// Sets an extended attribute. `flags` are those of setxattr(2).
    pub(crate) async fn set_xattr(
        &self,
        identity: &Identity,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        flags: i32,
    ) -> Result<(), Status> {
        let ((name, value), mode) = ((name, value), flags::xattr(flags)?);
        let set = self.files.set_xattr(identity, inode, name, value, mode);
        set.await
    }

    /// Removes an extended attribute.
    ///
    /// removexattr(2) of the file capabilities needs CAP_SETFCAP, which the kernel has checked. A
    /// process without that right gets here only because it writes to the file, before which the
    /// kernel removes the capabilities. Any writer may do that.
    pub(crate) async fn remove_xattr(
        &self,
        identity: &Identity,
        inode: InodeId,
        name: &[u8],
    ) -> Result<(), Status> {
        let is_by_kernel = name == CAPABILITY && identity.uid != 0;
        let own = Identity::of_client();
        let identity = if is_by_kernel { &own } else { identity };
        match self.files.remove_xattr(identity, inode, name).await {
            // A report of earlier writes has removed them meanwhile.
            Err(status) if is_by_kernel && status.code == StatusCode::NoAttribute => Ok(()),
            removed => removed,
        }
    }
}
