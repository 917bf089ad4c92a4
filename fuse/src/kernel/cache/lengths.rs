//! Answers with the length of a file, in an order that keeps the kernel from showing or storing
//! zeros (protocol L5, `KernelLength`).

use std::{sync::Arc, time::Duration};

use common::env::Instant;
use files::{FileSystem, HandleId};
use handover::Kind;
use types::{id::InodeId, inode::Inode};

use super::{KernelCache, Stale, length_record::LengthRecord};
use crate::kernel::{
    length::{Attributes, Caller, KernelLength, ShortRead, Summary, Use},
    threads,
};

/// The user for whose permits files grow.
const GROWING_USER: u32 = u32::MAX;

/// How long a truncate waits for a growth, and how often it looks.
const GROWING_MAX: Duration = Duration::from_secs(1);
const GROWING_PAUSE: Duration = Duration::from_millis(1);

/// A truncate of this host that is under way.
pub(crate) struct Truncate<'a> {
    cache: &'a KernelCache,
    inode: InodeId,
}

impl Drop for Truncate<'_> {
    fn drop(&mut self) {
        (self.cache).with_length(self.inode, |length, _| length.set_truncating(false));
    }
}

/// A notification that may not have reached the kernel.
pub(super) struct Notification<'a> {
    cache: &'a KernelCache,
    inode: InodeId,
    /// By how long after the end of this value it will have.
    pub(super) within: Duration,
}

impl Drop for Notification<'_> {
    fn drop(&mut self) {
        (self.cache).with_length(self.inode, |length, now| length.notified(self.within, now));
    }
}

/// A read from which the kernel takes a shorter length. Notifications wait while this exists.
pub(crate) struct Shortening<'a> {
    cache: &'a KernelCache,
    inode: InodeId,
    /// `None` for read-ahead, which the kernel processes while the mount writes the answer.
    thread: Option<u32>,
}

impl Shortening<'_> {
    /// To be called after the answer was sent.
    pub(crate) async fn until_processed(self) {
        if let Some(thread) = self.thread {
            threads::until_it_has_run(&self.cache.env, thread).await;
        }
    }
}

impl Drop for Shortening<'_> {
    fn drop(&mut self) {
        (self.cache).with_length(self.inode, KernelLength::processed);
    }
}

impl KernelCache {
    /// Runs an event of `KernelLength`, if the kernel remembers the file.
    pub(crate) fn with_length<T>(
        &self,
        inode: InodeId,
        event: impl FnOnce(&mut KernelLength, Instant) -> T,
    ) -> Option<T> {
        self.inodes.with_length(inode, |length, now| {
            let before = length.summary();
            let result = event(length, now);
            if length.summary() != before {
                let summary = length.summary();
                self.open.with_file(inode, |file| {
                    file.record.iter().for_each(|record| record.encode(summary))
                });
            }
            result
        })
    }

    /// Makes sure that the next process of the mount will find the length of a file that is open.
    pub(super) fn record_length(&self, inode: InodeId) {
        let record = |summary| {
            self.open.with_file(inode, |file| {
                let new = || LengthRecord(self.handover.keep(Kind::KernelLength, &inode));
                file.record.get_or_insert_with(new).encode(summary);
            });
        };
        // The kernel learns of a file that it creates only with the answer.
        let recorded = (self.inodes).with_length(inode, |length, _| record(length.summary()));
        recorded.unwrap_or_else(|| record(Summary::default()));
    }

    /// Takes over the lengths from the previous process, after its open files.
    pub(crate) fn resume_lengths(&self) {
        for found in self.handover.found::<InodeId>(Kind::KernelLength) {
            let (inode, summary) = (found.content, LengthRecord::decode(&found));
            if self.open.use_of(inode) != Use::Closed {
                self.inodes.asked_about(inode);
                self.with_length(inode, |length, now| length.resume(summary, now));
                self.record_length(inode);
            }
        }
    }

    /// Notes that the kernel is about to be sent these attributes. Returns the inode if the answer
    /// has to wait for it in `send_after_growth`.
    pub(crate) fn sends(&self, inode: &Inode, caller: Caller) -> Option<InodeId> {
        let attributes = Attributes {
            length: inode.length(),
            permissions: [inode.mode, inode.uid, inode.gid],
        };
        let used = self.open.use_of(inode.id);
        self.with_length(inode.id, |length, now| {
            length.sent(attributes, caller, used, now);
            length.growth().map(|_| inode.id)
        })?
    }

    /// Runs `send` when the kernel has the greater lengths of these files.
    pub(crate) fn send_after_growth(
        self: &Arc<Self>,
        growing: impl IntoIterator<Item = InodeId>,
        send: impl FnOnce() + Send + 'static,
    ) {
        let growing = Vec::from_iter(growing);
        if growing.is_empty() {
            return send();
        }
        let (cache, _context) = (self.clone(), self.runtime.enter());
        let origin = FileSystem::present_origin();
        let _task = self.env.spawn("growing-files", async move {
            for inode in growing {
                cache.growths.share(inode, cache.grow(inode)).await;
            }
            send();
            drop(origin);
        });
    }

    /// Runs `send`, which answers a write that ends at `end`, when the kernel may take this length.
    pub(crate) fn answer_write(
        self: &Arc<Self>,
        inode: InodeId,
        end: u64,
        is_direct: bool,
        send: impl FnOnce() + Send + 'static,
    ) {
        let next = self.with_length(inode, |length, now| match length.pass(now) {
            Some(until) => Err(until),
            None => {
                length.written(end, is_direct, now);
                // Otherwise the kernel has locked the pages, so it could not drop them now.
                Ok(is_direct && length.growth().is_some())
            }
        });
        match next.unwrap_or(Ok(false)) {
            Ok(grows) => self.send_after_growth(grows.then_some(inode), send),
            Err(until) => {
                let (cache, _context) = (self.clone(), self.runtime.enter());
                let _task = self.env.spawn("held-writes", async move {
                    cache.env.sleep_until(until).await;
                    cache.answer_write(inode, end, is_direct, send);
                });
            }
        }
    }

    /// The notification makes the kernel ignore the length in the answer, so it brings the length
    /// itself.
    async fn grow(&self, inode: InodeId) {
        let permit = self.waiting.acquire(GROWING_USER.into()).await;
        let begun = self.env.now();
        let Some(Some(growth)) = self.with_length(inode, |length, _| length.growth()) else {
            return;
        };
        self.notify(inode, Stale::Pages, None).await;
        // By unlocking its page, the reader has woken this thread, which may have taken its
        // processor before it has looked at the length.
        if let Some(Some(reader)) = self.with_length(inode, |length, _| length.take_reader()) {
            threads::until_it_has_run(&self.env, reader).await;
        }
        if self.with_length(inode, |length, _| length.begin_to_grow(begun)) == Some(true) {
            self.notify(inode, Stale::LengthBelow(growth.length), Some(permit))
                .await;
            self.with_length(inode, |length, now| length.grown(growth, now));
        }
    }

    /// To be called before a truncate of this host. The result has to exist until its end.
    pub(crate) async fn begin_truncate(&self, inode: InodeId) -> Truncate<'_> {
        self.with_length(inode, |length, _| length.set_truncating(true));
        let truncate = Truncate { cache: self, inode };
        // The kernel takes the length at once. But then the notification may wait for a page, which
        // waits for this truncate.
        let until = self.env.now() + GROWING_MAX;
        while self.with_length(inode, |length, _| length.is_growing()) == Some(true)
            && self.env.now() < until
        {
            self.env.sleep(GROWING_PAUSE).await;
        }
        truncate
    }

    /// Notes the thread that has opened a file.
    pub(crate) fn opened_by(&self, handle: HandleId, thread: u32) {
        self.open.with_handle(handle, |state| state.opener = thread);
    }

    /// The threads whose processes may have a write that waits for a read
    /// (`KernelLength::may_be_cut`): those that have opened the file for writing, and the last
    /// writer, which is also returned by itself.
    pub(crate) fn suspected_writers(
        &self,
        inode: InodeId,
        read: &ShortRead,
    ) -> Option<(Vec<u32>, Option<u32>)> {
        if read.end == read.range.end || self.open.use_of(inode) != Use::Written {
            return None;
        }
        let last = self.with_length(inode, |length, _| {
            length.may_be_cut(read).then(|| length.writer())
        })??;
        let openers = self.open.writing_openers(inode);
        Some((openers.into_iter().chain(last).collect(), last))
    }

    /// To be called for `Verdict::Shorten`.
    pub(crate) fn shortening(&self, inode: InodeId, read: &ShortRead) -> Shortening<'_> {
        let thread = (!read.is_ahead()).then_some(read.thread);
        Shortening {
            cache: self,
            inode,
            thread,
        }
    }

    /// Makes the kernel ignore the answers with attributes that it has not processed yet.
    pub(crate) async fn cancel_answers(&self, inode: InodeId) {
        self.notify(inode, Stale::Attributes, None).await;
    }

    /// Waits until the kernel has taken the length from short reads, which it would ignore after a
    /// notification.
    pub(super) async fn begin_notification(&self, inode: InodeId) -> Notification<'_> {
        while let Some(Some(until)) = self.with_length(inode, KernelLength::notify) {
            self.env.sleep_until(until).await;
        }
        Notification {
            cache: self,
            inode,
            within: Duration::ZERO,
        }
    }
}
