//! Keeps track of what the kernel caches of files, and makes it drop cached data that other clients
//! have changed.

mod length_record;
mod lengths;
mod open_handles;
mod writes;

use std::{
    fmt, io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use common::env::{Env, Instant};
use files::{Access, Cache, ContentStamp, HandleId, PageCache, Permit, Resumed, UserPermits};
use fuse_session::{Notifier, abi};
use futures::{channel::oneshot, future::BoxFuture};
use handover::{Handover, Word};
use tokio::runtime::Handle;
use types::{
    id::InodeId,
    inode::Inode,
    lease::{Fact, TERM},
};

use self::open_handles::{OpenHandles, OpenState};
pub(crate) use self::{lengths::Shortening, writes::PendingWrite};
use super::{
    inodes::InodeTable, length::SETTLING, names::KernelNames, page_images::PageImages,
    refreshes::Refreshes,
};
use crate::{flags, kernel_release, kernel_release::Release, top::Top};

/// Threads that wait for the kernel on behalf of one user: a small part of those that the runtime
/// has for such work.
const WAITING_MAX: usize = 32;

/// How often the kernel is told of a change of an inode that it does not seem to know, and the
/// pause after each time.
const DROPS_MAX: usize = 20;
const DROP_PAUSE: Duration = Duration::from_millis(5);

/// What the kernel has to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stale {
    /// The attributes of a file.
    Attributes,
    /// Its pages too. Pages that were changed through a mapping are written back first.
    Pages,
    /// Like `Pages`, and the mount has also taken the changes that the kernel had begun to write
    /// back by itself.
    ChangedPages,
    /// The attributes, and the pages from the first byte up to the second one.
    SomePages(u64, u64),
    /// Its length, if it is less than this one, which it then takes.
    LengthBelow(u64),
}

/// Receives these notifications: the kernel, or a test.
pub(crate) trait Listener: Send + Sync {
    /// Returns when the kernel has dropped it. The result is false if it does not know the inode.
    fn drop_stale(&self, inode: InodeId, what: Stale) -> io::Result<bool>;
}

/// The first version of Linux whose notifications wait for pages that are being written back.
const WAITS_FOR_WRITE_BACK: Release = Release(6, 16);

/// The kernel of a mount.
pub(crate) struct Kernel {
    pub(crate) notifier: Notifier,
    pub(crate) top: Top,
    /// See `MountOptions::background_max`.
    pub(crate) background_max: u16,
}

impl Listener for Kernel {
    fn drop_stale(&self, inode: InodeId, what: Stale) -> io::Result<bool> {
        let number = self.top.number(inode);
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let (offset, length) = match what {
            // With a negative offset the kernel keeps the pages.
            Stale::Attributes => (-1, 0),
            Stale::Pages | Stale::ChangedPages => (0, 0),
            Stale::LengthBelow(length) => {
                return self.notifier.grow_inode(number, length).map(|()| true);
            }
            Stale::SomePages(start, end) => (signed(start), signed(end - start)),
        };
        let is_known = self.notifier.drop_inode(number, offset, length)?;
        if what == Stale::ChangedPages && kernel_release::is_before(WAITS_FOR_WRITE_BACK) {
            self.notifier
                .until_written_back(number, self.background_max)?;
        }
        Ok(is_known)
    }
}

/// What the next process has to know of an open file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenFlags {
    /// The flags of open(2).
    pub(crate) flags: i32,
    /// The `FOPEN_*` flags.
    pub(crate) answer: u32,
}

impl Word for OpenFlags {
    fn encode(self) -> u64 {
        u64::from(self.flags.cast_unsigned()) << 32 | u64::from(self.answer)
    }

    fn decode(bits: u64) -> Self {
        let half = |number: u64| u32::try_from(number & u64::from(u32::MAX)).unwrap_or_default();
        Self {
            flags: half(bits >> 32).cast_signed(),
            answer: half(bits),
        }
    }
}

/// Knows what the kernel caches, and makes it drop what other clients have changed.
pub(crate) struct KernelCache {
    env: Env,
    handover: Handover,
    pub(crate) inodes: InodeTable,
    pub(crate) names: KernelNames,
    /// What the file layer knows.
    known: Arc<Cache>,
    pub(crate) images: PageImages,
    open: OpenHandles,
    /// Set once the kernel has mounted the file system.
    listener: OnceLock<Arc<dyn Listener>>,
    waiting: UserPermits,
    refreshes: Refreshes,
    growths: Refreshes,
    runtime: Handle,
}

impl fmt::Debug for KernelCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_connected = self.listener.get().is_some();
        write!(f, "KernelCache(connected: {is_connected})")
    }
}

impl PageCache for KernelCache {
    /// The kernel waits for its own requests meanwhile: for the write-back, and for reads of pages
    /// of the file.
    fn invalidate(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.known.invalidate(inode);
            self.drop_pages(user, inode).await;
        })
    }

    fn write_back(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.images.can_be_mapped(inode) {
                let permit = self.waiting.acquire(self.known.tenant(user, inode)).await;
                self.notify(inode, Stale::ChangedPages, Some(permit)).await;
            }
        })
    }

    fn written_past(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.known.invalidate(inode);
            if self.inodes.is_remembered(inode) {
                let refresh = self.drop_pages(user, inode);
                self.refreshes.share(inode, refresh).await;
            }
        })
    }

    fn notified<'a>(&'a self, changes: &'a [Fact]) -> BoxFuture<'a, ()> {
        Box::pin(self.drop_changed(changes))
    }

    fn path(&self, inode: InodeId) -> Option<String> {
        self.inodes.path(inode)
    }
}

impl KernelCache {
    /// `cache` says for how long the kernel may keep something. Must be called on the runtime.
    pub(crate) fn new(env: &Env, cache: &Arc<Cache>, handover: &Handover, top: Top) -> Self {
        Self {
            env: env.clone(),
            handover: handover.clone(),
            inodes: InodeTable::new(cache, top.0),
            names: KernelNames::new(cache),
            known: cache.clone(),
            images: PageImages::default(),
            open: OpenHandles::default(),
            listener: OnceLock::new(),
            waiting: UserPermits::new(WAITING_MAX),
            refreshes: Refreshes::default(),
            growths: Refreshes::default(),
            runtime: Handle::current(),
        }
    }

    pub(crate) fn connect(&self, listener: impl Listener + 'static) {
        // A mount has one session, so the listener is not set yet.
        let _set = self.listener.set(Arc::new(listener)).is_ok();
    }

    /// Prepares the answer to an open of a file with these attributes.
    ///
    /// After the open, the kernel must not use what it knew of the file before other clients
    /// changed it: a program would read old data, or write at the old end. With leases, the kernel
    /// was told before the change. Otherwise each open ensures this by itself, because another open
    /// that runs at the same time may not have finished it: the kernel is made to drop the
    /// attributes before the answer, and drops the pages after the answer and before open(2)
    /// returns.
    ///
    /// Returns `FOPEN_*` flags.
    pub(crate) async fn opened(&self, handle: HandleId, inode: &Inode, flags: i32) -> u32 {
        if !self.inodes.are_leased() {
            Box::pin(self.drop_old_attributes(inode.id, ContentStamp::of(inode))).await;
        }
        self.opened_current(handle, inode, flags)
    }

    /// Like `opened`, for a file of which the kernel has no old attributes.
    pub(crate) fn opened_current(&self, handle: HandleId, inode: &Inode, flags: i32) -> u32 {
        let content = ContentStamp::of(inode);
        let access = flags::access(flags);
        let maps = (access == Access::ReadWrite).then_some(inode.id);
        // The kernel may have pages that were read before this mount began to remember them.
        let remembers_pages = maps.is_none_or(|inode| self.images.opened(inode));
        let mut answer = 0;
        if access.writes() && flags & libc::O_APPEND != 0 {
            // The kernel's cache would put appended bytes where it assumes the end of the file.
            answer |= abi::FOPEN_DIRECT_IO;
        } else if flags & libc::O_DIRECT != 0 {
            answer |= abi::FOPEN_DIRECT_IO | abi::FOPEN_PARALLEL_DIRECT_WRITES;
        }
        // An open that dropped current pages would wait for all reads of the file.
        let bypasses = access.writes() && answer != 0;
        if !bypasses && remembers_pages && self.inodes.has_pages_of(inode.id, content) {
            answer |= abi::FOPEN_KEEP_CACHE;
        }
        let keeps_pages = answer & abi::FOPEN_KEEP_CACHE != 0;
        let state = OpenState {
            opener: 0,
            opened: self.env.now(),
            file: Some(inode.id),
            writes: access.writes(),
            maps,
            is_direct: answer & abi::FOPEN_DIRECT_IO != 0,
            drops_pages: (!keeps_pages).then_some(content),
        };
        self.open.add(handle, state);
        self.record_length(inode.id);
        answer
    }

    /// Takes over an open file or directory from the previous process.
    pub(crate) fn resume(&self, resumed: &Resumed) {
        let (handle, inode) = (resumed.handle, resumed.inode);
        if resumed.is_directory {
            return self.opened_dir(handle);
        }
        let OpenFlags { flags, answer } = OpenFlags::decode(resumed.flags);
        let access = flags::access(flags);
        let maps = (access == Access::ReadWrite).then_some(inode);
        if let Some(inode) = maps {
            // What the kernel has read before is not remembered any more.
            let _remembers = self.images.opened(inode);
        }
        let state = OpenState {
            opener: 0,
            opened: self.env.now(),
            file: Some(inode),
            writes: access.writes(),
            maps,
            is_direct: answer & abi::FOPEN_DIRECT_IO != 0,
            drops_pages: None,
        };
        self.open.add(handle, state);
    }

    /// Notes that a directory was opened.
    pub(crate) fn opened_dir(&self, handle: HandleId) {
        let state = OpenState {
            opener: 0,
            opened: self.env.now(),
            file: None,
            writes: false,
            maps: None,
            is_direct: false,
            drops_pages: None,
        };
        self.open.add(handle, state);
    }

    /// Notes that a program reads through a handle.
    pub(crate) fn reads(&self, handle: HandleId, inode: InodeId) {
        let take = |state: &mut OpenState| Some((state.drops_pages.take()?, state.maps));
        let dropped = self.open.with_handle(handle, take).flatten();
        if let Some((content, maps)) = dropped {
            self.inodes.dropped_pages(inode, content);
            if maps.is_some() {
                self.images.dropped_all(inode);
            }
        }
    }

    /// Whether reads and writes through this handle bypass the kernel's cache.
    pub(crate) fn is_direct(&self, handle: HandleId) -> bool {
        self.open.with_handle(handle, |state| state.is_direct) == Some(true)
    }

    /// When a file or a directory was opened.
    pub(crate) fn opened_at(&self, handle: HandleId) -> Option<Instant> {
        self.open.with_handle(handle, |state| state.opened)
    }

    /// Notes that the kernel has closed a handle.
    pub(crate) fn closed(&self, handle: HandleId) {
        let closed = self.open.remove(handle);
        if let Some(inode) = closed.and_then(|state| state.maps) {
            self.images.closed(inode);
        }
    }

    /// Notes that the kernel has forgotten `count` lookups of an inode.
    pub(crate) fn forget(&self, inode: InodeId, count: u64) {
        if !self.inodes.forget(inode, count) {
            self.images.forget(inode);
        }
    }

    /// Notes that the kernel fills pages of a file with `content`, and with zeros up to `length`
    /// bytes.
    pub(crate) fn fills_pages(
        self: &Arc<Self>,
        inode: InodeId,
        offset: u64,
        length: u32,
        content: &[&[u8]],
    ) {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if self.images.read(inode, offset, length, content) {
            let cache = self.clone();
            let _task = self.env.spawn("remembered-pages", async move {
                while let Some((number, range)) = cache.images.oldest() {
                    let what = Stale::SomePages(range.bytes.start, range.bytes.end);
                    cache.notify(range.inode, what, None).await;
                    cache.images.dropped(number, &range);
                }
            });
        }
    }

    /// Makes the kernel drop the attributes that other clients are about to change. Its pages stay:
    /// before it reads from them, it asks for the attributes again.
    async fn drop_changed(&self, changed: &[Fact]) {
        let Some(listener) = self.listener.get() else {
            return;
        };
        if let Some(until) = self.names.used_until(changed) {
            self.env.sleep_until(until).await;
        }
        let mut inodes: Vec<_> = changed.iter().flat_map(Fact::inodes).collect();
        inodes.retain(|inode| self.inodes.is_remembered(*inode));
        for _ in 0..DROPS_MAX {
            let mut notifications = Vec::new();
            for inode in &inodes {
                notifications.push(self.begin_notification(*inode).await);
            }
            let (listener, notified) = (listener.clone(), inodes.clone());
            // In one of the threads for such work, because the kernel may write back pages of an
            // inode that it forgets.
            let dropped = self.env.blocking(move || {
                let mut unknown = Vec::new();
                for inode in notified {
                    if !listener.drop_stale(inode, Stale::Attributes)? {
                        unknown.push(inode);
                    }
                }
                io::Result::Ok(unknown)
            });
            let dropped = dropped.await;
            drop(notifications);
            match dropped {
                // The kernel does not know an inode yet if it has not processed the first answer
                // about it, which can have old attributes. It does not know others either that it
                // has forgotten.
                Ok(unknown) => inodes = unknown,
                Err(error) => {
                    tracing::debug!(%error, "the kernel was not notified of changes");
                    break;
                }
            }
            inodes.retain(|inode| self.inodes.is_new(*inode));
            if inodes.is_empty() {
                return;
            }
            self.env.sleep(DROP_PAUSE).await;
        }
        // After that, it uses nothing that it was sent before.
        self.env.sleep(TERM).await;
    }

    /// Makes the kernel drop the pages and the attributes of a file.
    async fn drop_pages(&self, user: u32, inode: InodeId) {
        let permit = self.waiting.acquire(self.known.tenant(user, inode)).await;
        self.notify(inode, Stale::Pages, Some(permit)).await;
    }

    /// Makes the kernel drop the attributes of a file, unless all that it was sent are of this
    /// content.
    async fn drop_old_attributes(&self, inode: InodeId, now: ContentStamp) {
        if let Some(answers) = self.inodes.outdated_answers(inode, now)
            && self.notify(inode, Stale::Attributes, None).await
        {
            self.inodes.dropped_attributes(inode, answers);
        }
    }

    /// Returns whether the kernel has dropped it. `permit` counts until the thread that waits for
    /// the kernel ends, even if the caller does not wait that long.
    async fn notify(&self, inode: InodeId, what: Stale, permit: Option<Permit>) -> bool {
        let Some(listener) = self.listener.get().cloned() else {
            return false;
        };
        let mut notification = self.begin_notification(inode).await;
        let (begin, begun) = oneshot::channel::<()>();
        let dropped = self.env.blocking(move || {
            // The kernel takes note at once. But then it may wait for a read, which must not wait
            // for this notification.
            let _begin = (what == Stale::Attributes).then_some(begin);
            let dropped = listener.drop_stale(inode, what);
            drop(permit);
            dropped
        });
        let noted = async move {
            let _closed = begun.await;
            if what != Stale::Attributes {
                notification.within = SETTLING;
            }
            drop(notification);
        };
        let (dropped, ()) = futures::join!(dropped, noted);
        if let Err(error) = &dropped {
            tracing::debug!(%inode, %error, "the kernel was not notified of a change");
        }
        dropped.is_ok()
    }
}

#[cfg(test)]
mod tests;
