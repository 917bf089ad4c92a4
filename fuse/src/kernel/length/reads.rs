//! The verdict on a read that has found fewer bytes than the kernel has asked for. See the table in
//! the parent module.

use std::{ops::Range, time::Duration};

use common::env::Instant;

use super::{CALM, KernelLength, RESUMING_MAX, SETTLING, STALL_MAX, is_recent, page};

/// A read for the page cache that has found fewer bytes than the kernel has asked for.
#[derive(Clone, Debug)]
pub(crate) struct ShortRead {
    /// What the kernel has asked for.
    pub(crate) range: Range<u64>,
    /// Where the bytes end that were found.
    pub(crate) end: u64,
    /// The thread of the program.
    pub(crate) thread: u32,
    /// When the request arrived.
    pub(crate) received: Instant,
    /// The writes to the file that are blocked in the kernel, if `KernelLength::may_be_cut`.
    pub(crate) blocked_writes: Vec<BlockedWrite>,
}

impl ShortRead {
    /// Whether it is read-ahead for certain. The kernel reads a page for which a program waits by
    /// itself.
    pub(crate) fn is_ahead(&self) -> bool {
        self.range.end - self.range.start > page()
    }
}

/// A write in which a thread waits for a lock, such as that of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockedWrite {
    pub(crate) thread: u32,
    pub(crate) range: Range<u64>,
}

/// What to do with a `ShortRead`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Answer,
    /// Answer, and call `KernelLength::processed` when the thread has run. The kernel may take its
    /// length from this answer.
    Shorten,
    /// Read again after a pause. The file may have grown, or the kernel may have learned its
    /// length.
    Wait,
    /// Read again when this thread has run, and call `KernelLength::end_wait` before.
    WaitFor(u32),
    /// Notify the kernel of other attributes, and read again.
    Notify,
    Fail,
}

impl KernelLength {
    /// Whether a read may end before the kernel's length. The kernel takes no shorter length once a
    /// write across it has begun, and the mount learns of that write only after it has got the
    /// pages of this read.
    pub(crate) fn may_be_cut(&self, read: &ShortRead) -> bool {
        read.end < self.bound.length
    }

    /// The thread of the last write through the page cache that has arrived, or was found blocked.
    pub(crate) fn writer(&self) -> Option<u32> {
        self.writer
    }

    /// Decides on a read, and notes the result.
    pub(crate) fn judge(&mut self, read: &ShortRead, now: Instant) -> Verdict {
        if let Some(write) = read.blocked_writes.last() {
            self.writer = Some(write.thread);
        }
        let verdict = self.decide(read, now);
        match verdict {
            Verdict::Answer => {}
            Verdict::Shorten => self.shorten(read.end, now),
            Verdict::Fail => {
                self.shrinking.get_or_insert_default().failed = Some((read.range.clone(), now));
                return verdict;
            }
            Verdict::Wait | Verdict::WaitFor(_) | Verdict::Notify => return verdict,
        }
        self.zeros += 1;
        if read.thread != 0 && !read.is_ahead() {
            self.reader = Some(read.thread);
        }
        verdict
    }

    /// Notes that the kernel has processed a read with `Verdict::Shorten`. That disturbs the other
    /// reads like a notification.
    pub(crate) fn processed(&mut self, now: Instant) {
        self.shrinking.get_or_insert_default().is_shortening = false;
        self.notified(Duration::ZERO, now);
    }

    /// Notes that the thread of `Verdict::WaitFor` has run since this time.
    pub(crate) fn end_wait(&mut self, since: Instant) {
        let truncated = &mut self.shrinking.get_or_insert_default().truncated;
        truncated.take_if(|it| it.sent < since);
    }

    fn decide(&mut self, read: &ShortRead, now: Instant) -> Verdict {
        // If the kernel took the length of this read first, it would ignore the shorter one.
        if self.shrinking.as_ref().is_some_and(|it| it.is_shortening) {
            return Verdict::Wait;
        }
        let truncated = self.shrinking.as_ref().and_then(|it| it.truncated);
        let truncated = truncated.filter(|it| {
            it.thread != read.thread && read.end < it.longer && now < it.sent + STALL_MAX
        });
        if let Some(truncated) = truncated {
            return if is_recent(Some(truncated.sent), now) {
                Verdict::Wait
            } else {
                Verdict::WaitFor(truncated.thread)
            };
        }
        if self.may_be_cut(read) {
            return self.decide_on_cut(read, now);
        }
        // Pages that are wholly behind the end would be wrong as soon as the file grows.
        let is_behind = read.range.end - read.end >= page();
        if is_behind && read.is_ahead() && self.take_failure(read).is_none() {
            Verdict::Fail
        } else {
            Verdict::Answer
        }
    }

    /// Decides on a read that may end before the kernel's length.
    fn decide_on_cut(&mut self, read: &ShortRead, now: Instant) -> Verdict {
        if read.end < self.bound.answered_at(now) {
            return Verdict::Notify;
        }
        let shrinking = self.shrinking.get_or_insert_default();
        let is_disturbed = is_recent(self.disturbed, now) || self.bound.is_notifying(now);
        if shrinking.truncates > 0 || is_disturbed {
            // Others wait for the notifications, so these pass at least half of the time.
            if shrinking.held.is_none_or(|until| until + CALM <= now) {
                shrinking.held = Some(now + CALM);
            }
            return Verdict::Wait;
        }
        // Read-ahead can wait in the kernel for any time before it arrives, and so can a read that
        // the previous process has not answered.
        let is_inherited = (shrinking.resumed).is_some_and(|at| read.received < at + RESUMING_MAX);
        let may_be_old =
            is_inherited || read.is_ahead() || is_recent(self.disturbed, read.received);
        let is_growing = shrinking.is_growing;
        let failed = self
            .take_failure(read)
            .filter(|at| !is_recent(self.disturbed, *at));
        let own = self
            .sent
            .filter(|it| it.thread == read.thread && it.thread != 0);
        let is_new = (self.bound).is_after_notifications(read, failed, own.map(|it| it.at));
        // Behind the kernel's length, programs would not see the zeros. Before it, the write does
        // not keep the kernel from taking a length.
        let length = self.bound.length;
        let crosses = |write: &BlockedWrite| write.range.start < length && length < write.range.end;
        let is_ignored = is_growing || read.blocked_writes.iter().any(crosses);
        if is_new && !is_ignored && (failed.is_some() || !may_be_old) {
            Verdict::Shorten
        } else {
            Verdict::Fail
        }
    }

    /// When a read of one of these pages has failed.
    fn take_failure(&mut self, read: &ShortRead) -> Option<Instant> {
        let overlaps = |(range, _): &mut (Range<u64>, Instant)| {
            range.start < read.range.end && read.range.start < range.end
        };
        Some(self.shrinking.as_mut()?.failed.take_if(overlaps)?.1)
    }

    fn shorten(&mut self, length: u64, now: Instant) {
        (self.longest, self.growth) = (length, None);
        self.bound.set(length);
        self.bound.begin_notification();
        self.shortest = self.shortest.min(Some(length));
        let shrinking = self.shrinking.get_or_insert_default();
        (shrinking.lowered, shrinking.shortened) = (None, Some(now));
        shrinking.held = Some(now + SETTLING);
        shrinking.is_shortening = true;
    }
}
