//! What the kernel sends, with one function for each operation.

use std::{sync::Arc, time::Duration};

use files::{FileSystem, HandleId, Needs, Route};
use fuse_session::{Effect, Forgotten, Handler, Header, Operation, Reply, Request, abi};
use rustix::io::Errno;
use types::{id::LockOwner, inode::Inode, usage::Load};

use super::{Adapter, interrupts, replies};
use crate::{
    attr,
    core::{Core, Descriptor},
    errno,
};

impl Handler for Adapter {
    fn request(&self, request: Request<'_>, message: &[u8], reply: Reply) {
        let Some(reply) = self.checks.answer(&request, reply) else {
            return;
        };
        let inode = self.inode(request.header.inode);
        let is_end = matches!(
            request.operation,
            Operation::Release { .. } | Operation::ReleaseDir { .. }
        );
        // The kernel looks up these names in inodes that it has forgotten.
        let is_forgotten = matches!(request.operation, Operation::Lookup { name: b"." | b".." });
        if !is_end && !is_forgotten {
            self.core.cache.inodes.asked_about(inode);
        }
        // What the kernel sends first when a program uses the result of a lookup.
        let follows_lookup = matches!(
            request.operation,
            Operation::GetAttr
                | Operation::Statx
                | Operation::SetAttr(_)
                | Operation::Open { .. }
                | Operation::OpenDir
        );
        let load = match &request.operation {
            Operation::Read(read) => Load::read(read.size.into()),
            Operation::Write { data, .. } => Load::write(data.len() as u64),
            _ => Load::OPERATION,
        };
        let (user, thread) = (request.header.uid, request.header.thread);
        self.core
            .files
            .usage()
            .count(client::Asker { user, thread }, inode, load);
        if follows_lookup && let Some(status) = self.deferred.take(request.header, inode) {
            return reply.error(files::errno(status.code));
        }
        self.requested.notify_one();
        let awaited = self.awaited(&request);
        if awaited.is_empty() {
            return self.handle(request, reply);
        }
        let pending = match request.operation {
            Operation::Write { arguments, data } if request.header.effect != Effect::Background => {
                Some(
                    self.core
                        .cache
                        .postpone_write(inode, arguments.offset, data.len()),
                )
            }
            _ => None,
        };
        self.postpone(&request, message, pending, reply, async {
            for ready in awaited {
                ready.await;
            }
        });
    }

    fn forget(&self, forgotten: Forgotten<'_>) {
        for (inode, count) in forgotten {
            self.core.cache.forget(self.inode(inode), count);
        }
    }
}

impl Adapter {
    /// What has to be taken over or settled before a request.
    fn awaited(
        &self,
        Request { header, operation }: &Request<'_>,
    ) -> Vec<impl Future<Output = ()> + use<>> {
        let own = self.inode(header.inode);
        let other = match (operation, header.effect) {
            // These are answered also in an outage (protocol HD5).
            (Operation::StatFs | Operation::GetAttr | Operation::Statx, _)
                if own == self.core.top.0 =>
            {
                return Vec::new();
            }
            (Operation::FSync { .. }, _) => Some(interrupts::ANY_NAME),
            (_, Effect::Inode(other) | Effect::Names(other)) => {
                Some(self.inode(other)).filter(|it| *it != own)
            }
            _ => None,
        };
        other
            .into_iter()
            .chain([own])
            .filter_map(|it| self.core.files.until_resumed(it))
            .collect()
    }

    pub(super) fn handle(&self, Request { header, operation }: Request<'_>, reply: Reply) {
        match operation {
            Operation::Lookup { name } => self.lookup(header, name, reply),
            Operation::GetAttr => self.getattr(header, reply, |reply, inode, valid| {
                reply.attributes(&attr::of(inode), valid);
            }),
            Operation::Statx => self.getattr(header, reply, |reply, inode, valid| {
                reply.statx(attr::statx(inode), valid);
            }),
            Operation::Access { mask } => self.access(header, mask, reply),
            Operation::SetAttr(change) => self.setattr(header, &change, reply),
            Operation::ReadLink => self.readlink(header, reply),
            Operation::SymLink { name, target } => self.symlink(header, name, target, reply),
            Operation::MkNod {
                name,
                mode,
                umask,
                device,
            } => self.mknod(header, name, mode, umask, device, reply),
            Operation::MkDir { name, mode, umask } => {
                self.mkdir(header, name, mode, umask, reply);
            }
            Operation::Unlink { name } => self.unlink(header, name, reply),
            Operation::RmDir { name } => self.rmdir(header, name, reply),
            Operation::Rename {
                name,
                new_directory,
                new_name,
                flags,
            } => self.rename(header, name, new_directory, new_name, flags, reply),
            Operation::Link { inode, name } => self.link(header, inode, name, reply),
            Operation::Open { flags } => self.open(header, flags, reply),
            Operation::Read(read) => self.read(header, &read, reply),
            Operation::Write { arguments, data } => self.write(header, &arguments, data, reply),
            Operation::StatFs => self.statfs(header, reply),
            Operation::Release { handle } => self.release(HandleId(handle), reply),
            Operation::FSync { handle } => {
                self.fsync(header, HandleId(handle), reply);
            }
            Operation::SetXattr { name, value, flags } => {
                self.setxattr(header, name, value, flags, reply);
            }
            Operation::GetXattr { name, size } => self.getxattr(header, name, size, reply),
            Operation::ListXattr { size } => self.listxattr(header, size, reply),
            Operation::RemoveXattr { name } => self.removexattr(header, name, reply),
            Operation::Flush { handle, owner } => {
                self.flush(header, HandleId(handle), LockOwner(owner), reply);
            }
            Operation::OpenDir => self.opendir(header, reply),
            Operation::ReadDir(read) => self.readdir(header, &read, reply),
            Operation::ReadDirPlus(read) => self.readdirplus(header, &read, reply),
            Operation::ReleaseDir { handle } => self.releasedir(header, HandleId(handle), reply),
            Operation::FSyncDir => self.fsyncdir(header, reply),
            Operation::SyncFs => self.syncfs(header, reply),
            Operation::GetLk(lock) => self.getlk(header, &lock, reply),
            Operation::SetLk { arguments, waits } => self.setlk(header, &arguments, waits, reply),
            Operation::Create {
                name,
                flags,
                mode,
                umask,
            } => self.create(header, name, mode, umask, flags, reply),
            Operation::TmpFile { flags, mode, umask } => {
                self.create(header, b"", mode, umask, flags, reply);
            }
            Operation::Ioctl { arguments, data } => self.ioctl(header, &arguments, data, reply),
            Operation::FAllocate(range) => self.fallocate(header, &range, reply),
            Operation::Seek(seek) => self.lseek(header, &seek, reply),
            Operation::CopyRange(range) => self.copy_range(header, &range, reply),
            Operation::Init(_) => reply.error(Errno::IO.raw_os_error()),
        }
    }

    /// `send` sends the attributes in the form that the kernel has asked for.
    fn getattr(&self, header: Header, reply: Reply, send: fn(Reply, &Inode, Duration)) {
        let (inode, caller) = (self.inode(header.inode), self.caller(header));
        let answer = move |core: &Core, reply, (found, valid): (Inode, Duration)| {
            let growing = core.cache.sends(&found, caller);
            let send = move || send(reply, &found, valid);
            core.cache.send_after_growth(growing, send);
        };
        if let Some(found) = self.core.known(inode) {
            return answer(&self.core, reply, found);
        }
        let identity = self.identity(header);
        let kept = self.core.still_kept(header.thread, inode);
        let work = move |core: Arc<Core>| async move {
            let _kept = kept;
            match core.stat(&identity, inode).await {
                Ok(found) => answer(&core, reply, found),
                Err(status) => reply.error(core.failed_use(header.thread, "getattr", &status)),
            }
        };
        self.run(header, Needs::Metadata, "getattr", work);
    }

    fn access(&self, header: Header, mask: u32, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let work = move |core: Arc<Core>| async move { core.access(&identity, inode, mask).await };
        self.run_empty(header, Needs::Metadata, "access", reply, work);
    }

    fn setattr(&self, header: Header, arguments: &abi::fuse_setattr_in, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let has_handle = arguments.valid & abi::FATTR_FH != 0;
        let handle = has_handle.then_some(HandleId(arguments.fh));
        let change = attr::change(arguments);
        let (length, caller) = (change.length, self.caller(header));
        // A truncate waits until chunks are removed and cut.
        let needs = match length {
            Some(_) => Needs::Storage(Route::Any),
            None => Needs::Metadata,
        };
        let work = move |core: Arc<Core>| async move {
            let inodes = &core.cache.inodes;
            let truncate = match length {
                Some(_) => Some(core.cache.begin_truncate(inode).await),
                None => None,
            };
            let changed = core.set_attributes(&identity, inode, change, handle).await;
            let changed = match changed {
                Ok(changed) => changed,
                Err(status) => return reply.error(errno::of("setattr", &status)),
            };
            if let Some(length) = length {
                core.cache.images.zeroed(inode, length..u64::MAX);
                core.cache
                    .with_length(inode, |it, now| it.truncated(length, header.thread, now));
            }
            inodes.sent(&changed);
            let attributes = attr::of(&changed);
            let send = move || reply.attributes(&attributes, Duration::ZERO);
            let growing = truncate
                .is_none()
                .then(|| core.cache.sends(&changed, caller));
            // The next request of the program must find the truncate ended.
            drop(truncate);
            let growing = growing.flatten();
            core.cache.send_after_growth(growing, send);
        };
        self.run(header, needs, "setattr", work);
    }

    fn statfs(&self, header: Header, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let work = move |core: Arc<Core>| async move {
            let (space, quota) = tokio::join!(core.space(&identity), core.quota(inode));
            replies::space(space, quota.as_ref(), reply);
        };
        self.run(header, Needs::Metadata, "statfs", work);
    }

    fn setxattr(&self, header: Header, name: &[u8], value: &[u8], flags: i32, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let (name, value) = (name.to_vec(), value.to_vec());
        let work = move |core: Arc<Core>| async move {
            core.set_xattr(&identity, inode, &name, &value, flags).await
        };
        self.run_empty(header, Needs::Metadata, "setxattr", reply, work);
    }

    fn getxattr(&self, header: Header, name: &[u8], size: u32, reply: Reply) {
        let inode = self.inode(header.inode);
        // The kernel asks for the capabilities of each file that is written.
        if self.core.files.cached_xattr(inode, name) == Some(None) {
            return reply.error(Errno::NODATA.raw_os_error());
        }
        let (identity, name) = (self.identity(header), name.to_vec());
        let kept = self.core.still_kept(header.thread, inode);
        let work = move |core: Arc<Core>| async move {
            let _kept = kept;
            match core.get_xattr(&identity, inode, &name).await {
                Ok(value) => replies::xattr("getxattr", Ok(value), size, reply),
                Err(status) => reply.error(core.failed_use(header.thread, "getxattr", &status)),
            }
        };
        self.run(header, Needs::Metadata, "getxattr", work);
    }

    fn listxattr(&self, header: Header, size: u32, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let work = move |core: Arc<Core>| async move {
            let names = core.list_xattrs(&identity, inode).await;
            replies::xattr("listxattr", names.map(replies::name_list), size, reply);
        };
        self.run(header, Needs::Metadata, "listxattr", work);
    }

    fn removexattr(&self, header: Header, name: &[u8], reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let name = name.to_vec();
        let work =
            move |core: Arc<Core>| async move { core.remove_xattr(&identity, inode, &name).await };
        self.run_empty(header, Needs::Metadata, "removexattr", reply, work);
    }

    fn getlk(&self, header: Header, arguments: &abi::fuse_lk_in, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let (owner, range) = (LockOwner(arguments.owner), arguments.lk);
        let work = move |core: Arc<Core>| async move {
            let found = match attr::lock(range) {
                Some(lock) => core.files.find_lock(&identity, inode, owner, lock).await,
                None => Ok(None),
            };
            replies::lock(found, range, reply);
        };
        self.run(header, Needs::Metadata, "getlk", work);
    }

    fn setlk(&self, header: Header, arguments: &abi::fuse_lk_in, waits: bool, reply: Reply) {
        let file = Descriptor {
            handle: HandleId(arguments.fh),
            inode: self.inode(header.inode),
        };
        let (owner, range) = (LockOwner(arguments.owner), attr::lock_range(arguments));
        let files = &self.core.files;
        match attr::lock(range) {
            Some(lock) => match files.try_lock(file.handle, owner, lock) {
                Some(Ok(())) => return reply.ok(),
                Some(Err(status)) if !waits => return reply.error(errno::of("setlk", &status)),
                _ => {}
            },
            None if files.try_unlock(file.handle, owner, range.start, range.end) => {
                return reply.ok();
            }
            None => {}
        }
        let (core, origin) = (self.core.clone(), files.origin(header.number));
        // Without a permit or a time limit: the program that holds the lock may need a permit to
        // release it.
        let work = async move {
            let is_interrupted = || reply.is_interrupted();
            let done = match attr::lock(range) {
                Some(lock) if waits => core.lock(file, owner, lock, Some(&is_interrupted)).await,
                Some(lock) => core.lock(file, owner, lock, None).await,
                None => {
                    core.files
                        .unlock(file.handle, owner, range.start, range.end)
                        .await
                }
            };
            match done {
                Ok(()) => reply.ok(),
                Err(status) => reply.error(errno::of("setlk", &status)),
            }
        };
        self.spawn(
            "setlk",
            self.requester(header)
                .run(FileSystem::on_behalf_of(origin, work)),
        );
    }
}
