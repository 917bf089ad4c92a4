//! Operations on the names in a directory.

use std::sync::Arc;

use files::{HandleId, ListContent, Needs, NewMode};
use fuse_session::{Entry, Header, Reply, abi};
use rustix::io::Errno;
use types::{dentry::Name, status::Status, user::Identity};

use super::{Adapter, Answers, replies, reply_entry};
use crate::{
    core::{Core, CreatedFile, Descriptor, FailedLookup, access},
    errno, flags,
    kernel::length::Caller,
    options::Checker,
};

/// The mode of a new inode, from the mode and the umask of its program.
fn new_mode(mode: u32, umask: u32) -> NewMode {
    NewMode { mode, umask }
}

/// Answers a create with the result of `Core::create`.
fn reply_created(
    core: &Arc<Core>,
    created: &Result<CreatedFile, Status>,
    name: Name<'_>,
    caller: Caller,
    reply: Reply,
) {
    let created = match created {
        Ok(created) => created,
        Err(status) => return reply.error(core.failed_use(caller.thread, "create", status)),
    };
    let answers = if created.is_new {
        Answers::Creation
    } else {
        Answers::Change
    };
    let (owner, handle, flags) = (core.clone(), created.handle, created.answer);
    core.opened_by(handle, caller.thread);
    let send = move |entry: &Entry| {
        let is_sent = reply.created(entry, handle.0, flags);
        if !is_sent {
            owner.close(handle);
        }
        is_sent
    };
    let (inode, since) = (&created.inode.value, created.inode.since);
    reply_entry(core, inode, since, name, answers, caller, send);
}

impl Adapter {
    pub(super) fn lookup(&self, header: Header, name: &[u8], reply: Reply) {
        let parent = self.inode(header.inode);
        let earlier = self.deferred.take(header, parent);
        let (thread, caller) = (header.thread, self.caller(header));
        let is_repeated = self.core.repeating.has(thread, caller.received);
        let is_checked = earlier.is_none() && self.core.has_kernel_checked(header.uid, parent);
        match (is_checked && !is_repeated)
            .then(|| self.core.known_name(parent, name))
            .flatten()
        {
            Some(Some((inode, since))) => {
                self.deferred.found(header, inode.id);
                let place = Name::new(parent, name);
                let send = move |entry: &Entry| reply.entry(entry);
                return reply_entry(
                    &self.core,
                    &inode,
                    since,
                    place,
                    Answers::Question,
                    caller,
                    send,
                );
            }
            Some(None) => return reply.error(Errno::NOENT.raw_os_error()),
            None => {}
        }
        let (identity, parent, name) = self.named(header, name);
        let deferred = self.deferred.clone();
        let work = move |core: Arc<Core>| async move {
            let place = Name::new(parent, &name);
            if place.name == b".."
                && let Ok(it) = Box::pin(core.files.stat(&identity, parent)).await
            {
                core.reconnecting.left(header.thread, it.value);
            }
            let found = match earlier {
                Some(status) => Err(status),
                None if is_repeated => {
                    Box::pin(core.lookup_and_keep(&identity, thread, place)).await
                }
                None => core.lookup(&identity, place).await,
            };
            let ((inode, since), answers) = match found {
                Ok(found) => {
                    deferred.found(header, found.0.id);
                    (found, Answers::Question)
                }
                Err(status) => {
                    let errno = errno::of("lookup", &status);
                    // In a box, because it is rare and large.
                    let last = match Box::pin(core.failed_lookup(place, &status)).await {
                        FailedLookup::Error => return reply.error(errno),
                        FailedLookup::NoMemory => return reply.error(Errno::NOMEM.raw_os_error()),
                        FailedLookup::Deferred(last) => *last,
                    };
                    deferred.add(header, last.0.id, status);
                    (last, Answers::Failure)
                }
            };
            reply_entry(&core, &inode, since, place, answers, caller, move |it| {
                reply.entry(it)
            });
        };
        self.run(header, Needs::Metadata, "lookup", work);
    }

    pub(super) fn readlink(&self, header: Header, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let work = move |core: Arc<Core>| async move {
            match core.read_link(&identity, inode).await {
                Ok(target) => reply.data(&target),
                Err(status) => reply.error(errno::of("readlink", &status)),
            }
        };
        self.run(header, Needs::Metadata, "readlink", work);
    }

    pub(super) fn mknod(
        &self,
        header: Header,
        name: &[u8],
        mode: u32,
        umask: u32,
        device: u32,
        reply: Reply,
    ) {
        let (identity, parent, name) = self.named(header, name);
        let (entry, mode) = (name.clone(), new_mode(mode, umask));
        let work = move |core: Arc<Core>| async move {
            let created = core.make_node(&identity, Name::new(parent, &name), mode, device);
            created.await
        };
        self.run_entry(
            header,
            "mknod",
            parent,
            entry,
            reply,
            Answers::Question,
            work,
        );
    }

    pub(super) fn mkdir(&self, header: Header, name: &[u8], mode: u32, umask: u32, reply: Reply) {
        let (identity, parent, name) = self.named(header, name);
        let (entry, mode) = (name.clone(), new_mode(mode, umask));
        let work = move |core: Arc<Core>| async move {
            core.mkdir(&identity, Name::new(parent, &name), mode).await
        };
        self.run_entry(
            header,
            "mkdir",
            parent,
            entry,
            reply,
            Answers::Question,
            work,
        );
    }

    pub(super) fn unlink(&self, header: Header, name: &[u8], reply: Reply) {
        let (identity, parent, name) = self.named(header, name);
        let (place, now) = (Name::new(parent, &name), self.core.env().now());
        let is_temporary = self.core.temporary.has(header.thread, place, now);
        let work = move |core: Arc<Core>| async move {
            core.unlink(&identity, Name::new(parent, &name), is_temporary)
                .await
        };
        self.run_empty(header, Needs::Metadata, "unlink", reply, work);
    }

    pub(super) fn rmdir(&self, header: Header, name: &[u8], reply: Reply) {
        let (identity, parent, name) = self.named(header, name);
        let work = move |core: Arc<Core>| async move {
            core.rmdir(&identity, Name::new(parent, &name)).await
        };
        self.run_empty(header, Needs::Metadata, "rmdir", reply, work);
    }

    pub(super) fn symlink(&self, header: Header, name: &[u8], target: &[u8], reply: Reply) {
        let (identity, parent, name) = self.named(header, name);
        let (entry, target) = (name.clone(), target.to_vec());
        let work = move |core: Arc<Core>| async move {
            core.symlink(&identity, header.thread, Name::new(parent, &name), &target)
                .await
        };
        self.run_entry(
            header,
            "symlink",
            parent,
            entry,
            reply,
            Answers::Question,
            work,
        );
    }

    pub(super) fn rename(
        &self,
        header: Header,
        name: &[u8],
        new_parent: u64,
        new_name: &[u8],
        flags: u32,
        reply: Reply,
    ) {
        let (identity, parent, name) = self.named(header, name);
        let (new_parent, new_name) = (self.inode(new_parent), new_name.to_vec());
        let work = move |core: Arc<Core>| async move {
            let (from, to) = (Name::new(parent, &name), Name::new(new_parent, &new_name));
            let mode = flags::rename(flags)?;
            core.rename(&identity, from, to, mode).await
        };
        self.run_empty(header, Needs::Metadata, "rename", reply, work);
    }

    pub(super) fn link(&self, header: Header, inode: u64, name: &[u8], reply: Reply) {
        let (identity, parent, name) = self.named(header, name);
        let entry = name.clone();
        let work = move |core: Arc<Core>| async move {
            let linked = core.link(&identity, core.top.inode(inode), Name::new(parent, &name));
            linked.await
        };
        self.run_entry(header, "link", parent, entry, reply, Answers::Change, work);
    }

    pub(super) fn create(
        &self,
        header: Header,
        name: &[u8],
        mode: u32,
        umask: u32,
        flags: i32,
        reply: Reply,
    ) {
        let (identity, parent) = (self.identity(header), self.inode(header.inode));
        let (mode, caller) = (new_mode(mode, umask), self.caller(header));
        let (core, place) = (&self.core, Name::new(parent, name));
        // It has to last until the kernel has the answer (protocol DG12).
        let origin = core.files.origin(header.number);
        let deferred = || core.try_create(&identity, place, mode, flags, origin.clone());
        if let Some(created) = self.at_once("create", deferred) {
            let _context = self.runtime.enter();
            return reply_created(core, &created, place, caller, reply);
        }
        // The next process makes only this attempt, and has to choose the same ids.
        let origin = origin.filter(|it| it.is_repeated);
        let origin = origin.or_else(|| core.files.origin(header.number));
        let name = name.to_vec();
        let work = move |core: Arc<Core>| async move {
            let place = Name::new(parent, &name);
            let created = core.create(&identity, place, mode, flags).await;
            reply_created(&core, &created, place, caller, reply);
        };
        self.run_for(origin, header, Needs::Metadata, "create", work);
    }

    pub(super) fn opendir(&self, header: Header, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let open = move |core: &Core, identity: &Identity, reply: Reply| {
            let handle = core.open_dir(identity, inode);
            core.temporary.listed(header.thread, inode, handle);
            if !reply.opened(handle.0, 0) {
                core.close_dir(inode, handle);
            }
        };
        if self.core.checker == Checker::Kernel {
            return open(&self.core, &identity, reply);
        }
        let work = move |core: Arc<Core>| async move {
            match core.access(&identity, inode, access::READ).await {
                Ok(()) => open(&core, &identity, reply),
                Err(status) => reply.error(errno::of("opendir", &status)),
            }
        };
        self.run(header, Needs::Metadata, "opendir", work);
    }

    pub(super) fn readdir(&self, header: Header, arguments: &abi::fuse_read_in, reply: Reply) {
        let directory = Descriptor {
            handle: HandleId(arguments.fh),
            inode: self.inode(header.inode),
        };
        let (offset, size) = (arguments.offset, arguments.size);
        let work = move |core: Arc<Core>| async move {
            let listed = core.readdir(directory, header.thread, offset, ListContent::Names);
            replies::names(listed.await, size, reply);
        };
        self.run(header, Needs::Metadata, "readdir", work);
    }

    pub(super) fn readdirplus(&self, header: Header, arguments: &abi::fuse_read_in, reply: Reply) {
        let directory = Descriptor {
            handle: HandleId(arguments.fh),
            inode: self.inode(header.inode),
        };
        let (offset, size, caller) = (arguments.offset, arguments.size, self.caller(header));
        let work = move |core: Arc<Core>| async move {
            let listed = core.readdir(directory, header.thread, offset, ListContent::Attributes);
            let listed = listed.await;
            replies::attributes(&core, directory.inode, listed, caller, size, reply);
        };
        self.run(header, Needs::Metadata, "readdirplus", work);
    }

    pub(super) fn releasedir(&self, header: Header, handle: HandleId, reply: Reply) {
        self.core.close_dir(self.inode(header.inode), handle);
        reply.ok();
    }

    pub(super) fn fsyncdir(&self, header: Header, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let work =
            move |core: Arc<Core>| async move { core.files.sync_dir(&identity, inode).await };
        self.run_empty(header, Needs::Metadata, "fsyncdir", reply, work);
    }
}
