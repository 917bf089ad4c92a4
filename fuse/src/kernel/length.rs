//! Which length of a file the kernel may have, and whether it may be told that a read ends earlier
//! (protocol L5).
//!
//! The kernel fills the pages behind a short reply with zeros, and takes the new length from that
//! reply. But it ignores this length if anything has *disturbed* the read since the kernel made the
//! request: a notification, other attributes, another short read, a write or a truncate
//! (`fuse_read_update_size` in Linux). **Programs would then get the zeros as data.** So such a
//! read is not answered.
//!
//! | the read ends | pages | disturbed | verdict |
//! | --- | --- | --- | --- |
//! | not before the kernel's length | none is wholly behind the end | | answer |
//! | before it | | no, and the mount knows that (`Bound`) | answer, and hold back notifications until the thread has run |
//! | before it | | an answer with a greater length may still do so | notify the kernel, so that it ignores that answer |
//! | before it | | yes, and again in the last `SETTLING` | hold back notifications, and read again |
//! | before it | | a write across that length has begun | fail |
//! | all other cases | | | fail |
//!
//! The kernel ignores errors of read-ahead, and asks again for the one page that a program needs.
//! Only if that fails too does the program get an error.
//!
//! The zeros also become data when the file grows: the kernel raises the length first and drops the
//! pages afterwards, while other threads read them. So an answer with a greater length waits until
//! the mount has done both in the other order (`Growth`).
//!
//! While a file is open, a greater length always takes this way. The kernel may ignore the answer,
//! and then reads would end early. It also clears the rest of the page in which a new length ends,
//! which may hold a write that is on its way. For a shorter length, see `Cleared`.
//!
//! This module is pure: it has no clock, lock or I/O.

mod bound;
mod cleared;
mod reads;

use std::{ops::Range, time::Duration};

use common::env::Instant;

use self::{bound::Bound, cleared::Cleared};
pub(crate) use self::{
    bound::STALL_MAX,
    reads::{BlockedWrite, ShortRead, Verdict},
};

/// The time that the kernel usually takes to deliver a request that a program waits for, or to
/// process an answer. It does not say when it has.
pub(crate) const SETTLING: Duration = Duration::from_millis(20);
/// For how long notifications are held back for a read that waits: until it has failed, and was
/// repeated.
const CALM: Duration = Duration::from_millis(60);
/// How often a notification looks whether a thread has processed a read.
const PROCESSING_PAUSE: Duration = Duration::from_millis(1);
/// By then, a process has got the requests that the previous one has left.
const RESUMING_MAX: Duration = Duration::from_secs(5);

/// The size of the kernel's pages.
fn page() -> u64 {
    rustix::param::page_size() as u64
}

/// The thread of the program that has caused a request, and when the request arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) thread: u32,
    pub(crate) received: Instant,
}

/// What matters here of the attributes in an answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attributes {
    pub(crate) length: u64,
    /// The mode, the owner and the group.
    pub(crate) permissions: [u32; 3],
}

/// How programs of this host use a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Closed,
    Open,
    /// It is open for writing through the page cache.
    Written,
}

/// What the next process of the mount has to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) longest: u64,
    /// The kernel may have ignored the answers that have lowered `longest`.
    pub(crate) may_be_longer: bool,
    /// The kernel may have ignored the answers that have raised `longest`.
    pub(crate) may_be_shorter: bool,
    /// The kernel may clear bytes of a write.
    pub(crate) may_clear: bool,
}

/// The length that the kernel may have for one file, which decides whether a short reply to a read
/// is safe.
#[derive(Clone, Debug, Default)]
pub(crate) struct KernelLength {
    /// The kernel has no greater length once it has processed all answers, unless it was slower
    /// than `SETTLING`.
    longest: u64,
    bound: Bound,
    /// When `longest` last rose.
    raised: Option<Instant>,
    /// The kernel has no smaller length. `None` until it learns of the inode.
    shortest: Option<u64>,
    sent: Option<Sent>,
    disturbed: Option<Instant>,
    /// How many short reads were answered, and how many of them before the kernel last dropped its
    /// pages.
    zeros: u64,
    dropped: u64,
    /// The last thread that has waited for one of them.
    reader: Option<u32>,
    /// See `writer`.
    writer: Option<u32>,
    growth: Option<Growth>,
    /// Few files change their length while the kernel knows them.
    shrinking: Option<Box<Shrinking>>,
}

/// The attributes that the kernel was sent.
#[derive(Clone, Copy, Debug)]
struct Sent {
    /// When it was sent the last ones, and for which thread.
    at: Instant,
    thread: u32,
    /// The greatest length that it may not have processed by then, and when that was sent.
    longest: (u64, Instant),
    permissions: [u32; 3],
}

/// The kernel has to drop the pages of a file, and then get this length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Growth {
    pub(crate) length: u64,
    /// How many short reads were answered before.
    zeros: u64,
}

/// An answer with a shorter length that the kernel may not have processed.
#[derive(Clone, Copy, Debug)]
struct Processing {
    /// The length before.
    longer: u64,
    sent: Instant,
    thread: u32,
}

impl Processing {
    /// Notes another such answer.
    fn begin(earlier: &mut Option<Self>, longer: u64, thread: u32, sent: Instant) {
        let longer = longer.max(earlier.map_or(0, |it| it.length_for(thread, sent)));
        *earlier = Some(Self {
            longer,
            sent,
            thread,
        });
    }

    /// The length that a thread may still find. The one that has got the answer reads only after it
    /// has processed it.
    fn length_for(self, thread: u32, now: Instant) -> u64 {
        if self.thread != thread && is_recent(Some(self.sent), now) {
            self.longer
        } else {
            0
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Shrinking {
    /// The attributes that have lowered `longest`.
    lowered: Option<Processing>,
    /// The answer to a truncate that has lowered it.
    truncated: Option<Processing>,
    /// Until when notifications and answers to writes are held back.
    held: Option<Instant>,
    /// The last read that has failed, and when.
    failed: Option<(Range<u64>, Instant)>,
    /// When a read last got `Verdict::Shorten`, and whether the kernel may not have processed it
    /// yet.
    shortened: Option<Instant>,
    is_shortening: bool,
    /// How many truncates of this host are under way, and when the last one was answered. The
    /// kernel ignores the answers that they cross.
    truncates: u32,
    truncate_ended: Option<Instant>,
    /// The kernel is being given the length of a `Growth`.
    is_growing: bool,
    /// When this process took the file over.
    resumed: Option<Instant>,
    cleared: Cleared,
}

impl KernelLength {
    /// The length of a file of which the previous process of the mount may have told the kernel.
    pub(crate) fn unknown() -> Self {
        Self {
            shortest: Some(0),
            ..Self::default()
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            longest: self.longest,
            may_be_shorter: self.shortest.is_none_or(|it| it < self.longest),
            may_be_longer: self.longest < self.bound.length,
            may_clear: (self.shrinking.as_ref()).is_some_and(|it| !it.cleared.is_empty()),
        }
    }

    /// Notes what the previous process knew. Its last answers may still be on their way, and it has
    /// answered short reads.
    pub(crate) fn resume(&mut self, summary: Summary, now: Instant) {
        (self.longest, self.disturbed) = (summary.longest, Some(now));
        self.bound.set(if summary.may_be_longer {
            u64::MAX
        } else {
            summary.longest
        });
        self.shortest = Some(if summary.may_be_shorter {
            0
        } else {
            summary.longest
        });
        self.zeros += 1;
        self.shrinking.get_or_insert_default().resumed = Some(now);
        if summary.may_clear {
            self.cleared().begin_to_shrink();
            self.cleared().add_all(now);
        }
    }

    fn cleared(&mut self) -> &mut Cleared {
        &mut self.shrinking.get_or_insert_default().cleared
    }

    /// Notes that the kernel is sent attributes. It ignores them too if their request was
    /// disturbed.
    pub(crate) fn sent(&mut self, attributes: Attributes, caller: Caller, used: Use, now: Instant) {
        let is_crossed =
            |it: &Shrinking| it.truncates > 0 || Some(caller.received) < it.truncate_ended;
        if self.shrinking.as_deref().is_some_and(is_crossed) {
            return;
        }
        let length = attributes.length;
        self.bound.answer(length, now);
        // The kernel ignores an answer that a write behind its end has overtaken.
        if length < self.longest && self.raised < Some(caller.received) {
            self.cleared().begin_to_shrink();
        }
        let is_disturbed = is_recent(self.disturbed, caller.received);
        let cleared = self.shrinking.as_mut().map(|it| &mut it.cleared);
        let may_lower = cleared.is_some_and(|it| it.answer(caller, is_disturbed, now));
        let shortest = self.shortest.get_or_insert(length);
        let (has_writer, may_be_shorter) = (used == Use::Written, *shortest < length);
        let may_raise = may_be_shorter && !length.is_multiple_of(page());
        if may_lower {
            *shortest = length.min(*shortest);
        }
        let is_needed = self
            .sent
            .is_some_and(|it| it.permissions != attributes.permissions);
        if is_needed {
            // The kernel must not ignore this answer, so it drops the pages by itself.
            (self.dropped, self.growth) = (self.zeros, None);
        } else if used != Use::Closed && may_be_shorter {
            let (length, zeros) = (
                length.max(self.growth.map_or(0, |it| it.length)),
                self.zeros,
            );
            self.growth = Some(Growth { length, zeros });
        }
        if has_writer && (may_lower || may_raise && is_needed) {
            self.cleared().add(length, caller.thread, now);
        } else if !has_writer && let Some(shrinking) = &mut self.shrinking {
            shrinking.cleared.forget_parts();
        }
        // Then the kernel has processed the last answer, and all disturbances, before it has made
        // this request.
        let is_repeated = (self.sent)
            .is_some_and(|it| it.thread == caller.thread && self.disturbed < Some(it.at));
        if let Some(shrinking) = &mut self.shrinking {
            shrinking
                .lowered
                .take_if(|it| is_repeated && it.thread == caller.thread);
            // A growth is a notification, however long it is held back.
            if self.growth.is_some() {
                shrinking.cleared.disturb(now);
            }
        }
        let is_taken = self.growth.is_none() && (is_repeated || !is_disturbed);
        self.follow(attributes, caller, is_taken, now);
    }

    /// Makes `longest` follow the length in an answer. `is_taken` says that nothing has disturbed
    /// it so far.
    fn follow(&mut self, attributes: Attributes, caller: Caller, is_taken: bool, now: Instant) {
        let Attributes {
            length,
            permissions,
        } = attributes;
        // Of answers that overlap, the kernel may take any one.
        let longer = self.sent.map(|sent| sent.longest);
        let longer = longer.filter(|it| it.0 > length && is_recent(Some(it.1), caller.received));
        let longest = longer.unwrap_or((length, now));
        self.sent = Some(Sent {
            at: now,
            thread: caller.thread,
            longest,
            permissions,
        });
        self.bound.length = self.bound.length.max(length);
        if longest.0 >= self.longest {
            return self.raise(length, now);
        }
        if is_taken {
            let longer = std::mem::replace(&mut self.longest, longest.0);
            let shrinking = self.shrinking.get_or_insert_default();
            Processing::begin(&mut shrinking.lowered, longer, caller.thread, now);
        }
    }

    /// Notes a write through the page cache, and returns whether the kernel may have replaced some
    /// of its bytes with zeros.
    pub(crate) fn check_write(&mut self, offset: u64, data: &[u8], caller: Caller) -> bool {
        self.writer = Some(caller.thread).filter(|thread| *thread != 0);
        (self.shrinking.as_mut()).is_some_and(|it| it.cleared.check(offset, data, caller))
    }

    fn raise(&mut self, length: u64, now: Instant) {
        if length > self.longest && self.zeros > self.dropped {
            let zeros = self.zeros;
            self.growth = Some(Growth { length, zeros });
        }
        self.allow(length, now);
    }

    /// Notes that the kernel may have this length.
    fn allow(&mut self, length: u64, now: Instant) {
        self.bound.length = self.bound.length.max(length);
        if length > self.longest {
            (self.longest, self.raised) = (length, Some(now));
        }
    }

    /// Notes that the kernel has at least this length, and that it ignores the answers that are on
    /// their way.
    fn reach(&mut self, length: u64, now: Instant) {
        self.allow(length, now);
        (self.shortest, self.disturbed) = (self.shortest.max(Some(length)), Some(now));
    }

    /// What has to happen before the kernel gets an answer with a length.
    pub(crate) fn growth(&self) -> Option<Growth> {
        let is_truncating = self.shrinking.as_ref().is_some_and(|it| it.truncates > 0);
        self.growth.filter(|_| !is_truncating)
    }

    /// Returns the thread that may still be reading a page with zeros that the kernel has dropped,
    /// and forgets it.
    pub(crate) fn take_reader(&mut self) -> Option<u32> {
        self.reader.take()
    }

    /// Returns whether the kernel may get the length of a growth that has begun at this time. It
    /// would undo a truncate, and show the zeros of a read that has found a shorter file since.
    pub(crate) fn begin_to_grow(&mut self, begun: Instant) -> bool {
        let shrinking = self.shrinking.get_or_insert_default();
        shrinking.is_growing = shrinking.truncates == 0
            && shrinking.truncate_ended <= Some(begun)
            && shrinking.shortened < Some(begun);
        shrinking.is_growing
    }

    /// Whether a truncate has to wait for that.
    pub(crate) fn is_growing(&self) -> bool {
        self.shrinking.as_ref().is_some_and(|it| it.is_growing)
    }

    /// Notes that a truncate of this host begins, or that it has ended with any result.
    pub(crate) fn set_truncating(&mut self, begins: bool) {
        let count = &mut self.shrinking.get_or_insert_default().truncates;
        *count = count.saturating_add_signed(if begins { 1 } else { -1 });
    }

    /// Notes that the kernel has got the length.
    pub(crate) fn grown(&mut self, growth: Growth, now: Instant) {
        self.shrinking.get_or_insert_default().is_growing = false;
        self.dropped = self.dropped.max(growth.zeros);
        self.growth.take_if(|it| *it == growth);
        self.reach(growth.length, now);
    }

    /// Notes that a write or an allocation that ends here is about to be answered. No truncate of
    /// this host runs beside it. Unless it `is_direct`, the kernel has put its bytes into the
    /// pages.
    pub(crate) fn written(&mut self, end: u64, is_direct: bool, now: Instant) {
        if is_direct {
            self.raise(end, now);
        }
        self.reach(end, now);
        if let Some(shrinking) = &mut self.shrinking {
            shrinking.truncated = None;
        }
    }

    /// Notes that the truncate of a thread is about to be answered. The kernel always takes this
    /// length.
    pub(crate) fn truncated(&mut self, length: u64, thread: u32, now: Instant) {
        let longer = self.bound.length;
        self.longest = length;
        self.bound.set(length);
        // The kernel drops its pages.
        (self.disturbed, self.growth) = (Some(now), None);
        // It ignores the answers that are on their way.
        (self.shortest, self.raised) = (Some(length), Some(now));
        let shrinking = self.shrinking.get_or_insert_default();
        shrinking.cleared.end_shrinking();
        (shrinking.lowered, shrinking.truncate_ended) = (None, Some(now));
        if let Some(sent) = &mut self.sent {
            sent.longest = (length, now);
        }
        if longer > length {
            Processing::begin(&mut shrinking.truncated, longer, thread, now);
        }
    }

    /// Notes something after which the kernel ignores the answers that it has not processed.
    pub(crate) fn disturb(&mut self, now: Instant) {
        self.disturbed = Some(now);
        if let Some(shrinking) = &mut self.shrinking {
            shrinking.cleared.disturb(now);
        }
        let lowered = self.shrinking.as_mut().and_then(|it| it.lowered.take());
        if let Some(lowered) = lowered.filter(|it| is_recent(Some(it.sent), now)) {
            self.longest = self.longest.max(lowered.longer);
        }
    }

    /// Returns the time until which a notification or the answer to a write has to be held back, or
    /// notes that it is sent now.
    pub(crate) fn pass(&mut self, now: Instant) -> Option<Instant> {
        let held = self.shrinking.as_ref().and_then(|it| {
            let processed = it.is_shortening.then(|| now + PROCESSING_PAUSE);
            it.held.filter(|until| now < *until).or(processed)
        });
        if held.is_none() {
            self.disturb(now);
        }
        held
    }

    /// Returns the time until which a notification has to be held back. If it passes, `notified`
    /// has to follow.
    pub(crate) fn notify(&mut self, now: Instant) -> Option<Instant> {
        let held = self.pass(now);
        if held.is_none() {
            self.bound.begin_notification();
        }
        held
    }

    /// Notes that a notification has reached the kernel, or that it will have `within` this time.
    pub(crate) fn notified(&mut self, within: Duration, now: Instant) {
        self.disturb(now);
        self.bound.end_notification(now + within);
    }
}

/// Whether the kernel may not have processed an event at this time.
fn is_recent(event: Option<Instant>, at: Instant) -> bool {
    event.is_some_and(|event| at < event + SETTLING)
}

#[cfg(test)]
mod tests;
