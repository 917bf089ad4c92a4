//! Which length of a file the kernel may have, and whether it may be told that a read ends earlier (protocol L5).
//!
//! The kernel fills the pages behind a short reply with zeros, and takes the new length from that reply. But it ignores this length if
//! anything has *disturbed* the read since the kernel made the request: a notification, other attributes, a write or a truncate
//! (`fuse_read_update_size` in Linux). **Programs would then get the zeros as data.** So such a read is not answered.
//!
//! | the read ends | pages | disturbed | verdict |
//! | --- | --- | --- | --- |
//! | not before the kernel's length | none is wholly behind the end | | answer |
//! | before it | one | no | answer, and hold back notifications |
//! | before it | | yes, and again in the last `SETTLING` | hold back notifications, and read again |
//! | all other cases | | | fail |
//!
//! The kernel ignores errors of read-ahead, and asks again for the one page that a program needs. Only if that fails too does the program
//! get an error.
//!
//! The zeros also become data when the file grows: the kernel raises the length first and drops the pages afterwards, while other threads
//! read them. So an answer with a greater length waits until the mount has done both in the other order (`Growth`).
//!
//! This module is pure: it has no clock, lock or I/O.

use std::{ops::Range, time::Duration};

use common::env::Instant;

const PAGE: u64 = 4096;
/// The time that the kernel takes to deliver a request that a program waits for, or to process an answer. It does not say when it has.
const SETTLING: Duration = Duration::from_millis(20);
/// For how long notifications are held back for a read that waits: until it has failed, and was repeated.
const CALM: Duration = Duration::from_millis(60);
/// Of this many answers with a shorter length, the kernel has taken one, even if the file was never quiet.
const SHORTER_MAX: u32 = 4;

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
}

/// What to do with a `ShortRead`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Answer,
    /// Read again after a pause. The file may have grown, or the kernel may have learned its length.
    Wait,
    Fail,
}

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub(crate) struct KernelLength {
    /// The kernel has no greater length, once it has processed all answers.
    longest: u64,
    sent: Option<Sent>,
    disturbed: Option<Instant>,
    /// How many short reads were answered, and how many of them before the kernel last dropped its pages.
    zeros: u64,
    dropped: u64,
    growth: Option<Growth>,
    /// Few files ever become shorter.
    shrinking: Option<Box<Shrinking>>,
}

/// The attributes that the kernel was sent.
#[derive(Clone, Copy, Debug)]
struct Sent {
    /// When it was sent the last ones.
    at: Instant,
    /// The greatest length that it may not have processed by then, and when that was sent.
    longest: (u64, Instant),
}

/// The kernel has to drop the pages of a file, and then get this length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Growth {
    pub(crate) length: u64,
    /// How many short reads were answered before.
    zeros: u64,
}

#[derive(Clone, Debug, Default)]
struct Shrinking {
    /// What `longest` was before attributes lowered it, and when they did.
    lowered: Option<(u64, Instant)>,
    /// The same for a truncate, and its thread.
    truncated: Option<(u64, Instant, u32)>,
    /// How many attributes were shorter than `longest`, and have not lowered it.
    shorter: u32,
    /// Until when notifications and answers to writes are held back.
    held: Option<Instant>,
    /// The last read that has failed.
    failed: Option<Range<u64>>,
}

impl KernelLength {
    /// Notes that the kernel is sent attributes with this length. It ignores them too if their request was disturbed.
    pub(crate) fn sent(&mut self, length: u64, now: Instant) {
        let is_repeated = self.sent.is_some_and(|sent| self.disturbed < Some(sent.at));
        // Of answers that overlap, the kernel may take any one.
        let longer = self.sent.map(|sent| sent.longest);
        let longer = longer.filter(|it| it.0 > length && is_recent(Some(it.1), now));
        let longest = longer.unwrap_or((length, now));
        self.sent = Some(Sent { at: now, longest });
        if let Some(shrinking) = self.shrinking.as_mut().filter(|_| is_repeated) {
            shrinking.lowered = None;
        }
        if longest.0 >= self.longest {
            return self.raise(length);
        }
        let shrinking = self.shrinking.get_or_insert_default();
        shrinking.shorter += 1;
        let is_taken = shrinking.shorter >= if is_repeated { 2 } else { SHORTER_MAX };
        if is_taken || !is_recent(self.disturbed, now) {
            let longer = std::mem::replace(&mut self.longest, longest.0);
            (shrinking.lowered, shrinking.shorter) = ((!is_taken).then_some((longer, now)), 0);
        }
    }

    /// Notes that the kernel drops the pages by itself, because it must not ignore the next attributes.
    pub(crate) fn skip_growth(&mut self) {
        (self.dropped, self.growth) = (self.zeros, None);
    }

    fn raise(&mut self, length: u64) {
        if length > self.longest && self.zeros > self.dropped {
            let zeros = self.zeros;
            self.growth = Some(Growth { length, zeros });
        }
        self.longest = self.longest.max(length);
    }

    /// What has to happen before the kernel gets an answer with a length.
    pub(crate) fn growth(&self) -> Option<Growth> {
        self.growth
    }

    /// Notes that it has happened.
    pub(crate) fn grown(&mut self, growth: Growth, now: Instant) {
        self.dropped = self.dropped.max(growth.zeros);
        self.growth.take_if(|it| *it == growth);
        (self.longest, self.disturbed) = (self.longest.max(growth.length), Some(now));
    }

    /// Notes that a write or an allocation that ends here is about to be answered. No truncate of this host runs beside it. Unless it
    /// `is_direct`, the kernel has put its bytes into the pages.
    pub(crate) fn written(&mut self, end: u64, is_direct: bool, now: Instant) {
        if is_direct {
            self.raise(end);
        }
        (self.longest, self.disturbed) = (self.longest.max(end), Some(now));
        if let Some(shrinking) = &mut self.shrinking {
            shrinking.truncated = None;
        }
    }

    /// Notes that the truncate of a thread is about to be answered. The kernel always takes this length.
    pub(crate) fn truncated(&mut self, length: u64, thread: u32, now: Instant) {
        let longer = std::mem::replace(&mut self.longest, length);
        // The kernel drops its pages.
        (self.disturbed, self.growth) = (Some(now), None);
        if longer > length {
            let shrinking = self.shrinking.get_or_insert_default();
            (shrinking.lowered, shrinking.truncated) = (None, Some((longer, now, thread)));
        }
    }

    /// Notes a notification of the kernel, or a change of the attributes.
    pub(crate) fn disturb(&mut self, now: Instant) {
        self.disturbed = Some(now);
        let lowered = self.shrinking.as_mut().and_then(|it| it.lowered.take());
        if let Some((longer, _)) = lowered.filter(|it| is_recent(Some(it.1), now)) {
            self.longest = self.longest.max(longer);
        }
    }

    /// Returns the time until which a notification or the answer to a write has to be held back, or notes that it is sent now.
    pub(crate) fn notify(&mut self, now: Instant) -> Option<Instant> {
        let held = self.shrinking.as_ref().and_then(|it| it.held);
        let held = held.filter(|until| now < *until);
        if held.is_none() {
            self.disturb(now);
        }
        held
    }

    /// Decides on a read, and notes the result. `is_changing` says whether a truncate of this host may be under way.
    pub(crate) fn judge(&mut self, read: &ShortRead, is_changing: bool, now: Instant) -> Verdict {
        let verdict = self.decide(read, is_changing, now);
        self.zeros += u64::from(verdict == Verdict::Answer);
        verdict
    }

    fn decide(&mut self, read: &ShortRead, is_changing: bool, now: Instant) -> Verdict {
        let is_cut = read.end < self.longest_for(read.thread, now);
        if !is_cut && read.range.end - read.end < PAGE {
            return Verdict::Answer;
        }
        let longer = self.sent.filter(|it| it.longest.0 > read.end);
        let disturbed = self.disturbed.max(longer.map(|it| it.longest.1));
        let shrinking = self.shrinking.get_or_insert_default();
        if is_cut && (is_changing || is_recent(disturbed, now)) {
            // Others wait for the notifications, so these pass at least half of the time.
            if shrinking.held.is_none_or(|until| until + CALM <= now) {
                shrinking.held = Some(now + CALM);
            }
            return Verdict::Wait;
        }
        // Read-ahead can wait in the kernel for any time before it arrives. A program waits for a read that is repeated.
        let is_ahead = read.range.end - read.range.start > PAGE
            && shrinking.failed.take().as_ref() != Some(&read.range);
        if is_ahead || is_cut && is_recent(disturbed, read.received) {
            shrinking.failed = Some(read.range.clone());
            return Verdict::Fail;
        }
        if is_cut {
            (self.longest, shrinking.lowered) = (read.end, None);
            shrinking.held = Some(now + SETTLING);
        }
        Verdict::Answer
    }

    /// The thread that has truncated the file reads only after the kernel has processed that.
    fn longest_for(&self, thread: u32, now: Instant) -> u64 {
        match self.shrinking.as_ref().and_then(|it| it.truncated) {
            Some((longer, at, other)) if other != thread && is_recent(Some(at), now) => {
                self.longest.max(longer)
            }
            _ => self.longest,
        }
    }
}

/// Whether the kernel may not have processed an event at this time.
fn is_recent(event: Option<Instant>, at: Instant) -> bool {
    event.is_some_and(|event| at < event + SETTLING)
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::{Verdict::*, *};

    /// A file of 10,000 bytes, and a time at which the kernel has known that for long.
    fn settled() -> (KernelLength, Instant) {
        let (mut length, start) = (KernelLength::default(), Env::real().now());
        length.sent(10_000, start);
        (length, start + SETTLING)
    }

    fn read(range: Range<u64>, end: u64, received: Instant) -> ShortRead {
        ShortRead {
            range,
            end,
            thread: 1,
            received,
        }
    }

    #[test]
    fn a_read_up_to_the_known_end_is_always_answered() {
        let (mut length, now) = settled();
        assert_eq!(length.notify(now), None);
        let whole = read(0..3 * PAGE, 10_000, now);
        assert_eq!(length.judge(&whole, true, now), Answer);
        assert_eq!(length.notify(now), None);
    }

    #[test]
    fn a_disturbed_read_fails_when_its_repetition_can_be_answered() {
        let disturbances: [fn(&mut KernelLength, Instant); 3] = [
            |length, now| assert_eq!(length.notify(now), None),
            |length, now| length.written(10, false, now),
            |length, now| length.sent(10_000, now),
        ];
        for disturb in disturbances {
            let (mut length, now) = settled();
            disturb(&mut length, now);
            let (first, later) = (read(0..PAGE, 50, now), now + SETTLING);
            assert_eq!(length.judge(&first, false, now), Wait);
            assert_eq!(length.judge(&first, false, later), Fail);
            let repeated = read(0..PAGE, 50, later);
            assert_eq!(length.judge(&repeated, false, later), Answer);
            assert_eq!(length.notify(later), Some(later + SETTLING));
            assert_eq!(length.judge(&repeated, false, later), Answer);
        }
    }

    #[test]
    fn read_ahead_behind_the_end_fails_once() {
        let (mut length, now) = settled();
        let ahead = read(0..3 * PAGE, 50, now);
        assert_eq!(length.judge(&ahead, false, now), Fail);
        assert_eq!(length.judge(&ahead, false, now), Answer);
        // Now the kernel knows the length, but these pages would be wrong as soon as the file grows.
        assert_eq!(length.judge(&ahead, false, now), Fail);
    }

    #[test]
    fn shorter_attributes_count_unless_a_notification_may_have_crossed_them() {
        let (mut length, now) = settled();
        let (short, soon) = (read(0..PAGE, 50, now), now + SETTLING / 2);
        length.sent(50, now);
        assert_eq!(length.judge(&short, false, now), Answer);
        assert_eq!(length.notify(now), None);
        assert_eq!(length.judge(&short, false, now), Wait);
        assert_eq!(length.notify(now), Some(now + CALM));
        length.sent(50, soon);
        assert_eq!(length.judge(&short, false, soon), Wait);
        length.sent(50, soon);
        length.disturb(soon);
        assert_eq!(length.judge(&short, false, soon), Answer);
    }

    #[test]
    fn a_file_that_is_never_quiet_gets_its_shorter_length() {
        let (mut length, now) = settled();
        for step in 1..=SHORTER_MAX {
            length.disturb(now);
            length.sent(step.into(), now);
        }
        length.disturb(now);
        let short = read(0..PAGE, SHORTER_MAX.into(), now);
        assert_eq!(length.judge(&short, false, now), Answer);
    }

    #[test]
    fn a_file_with_zeros_in_its_pages_grows_only_after_they_were_dropped() {
        let (mut length, now) = settled();
        let read_to = |length: &mut KernelLength, end| {
            let last = read(2 * PAGE..3 * PAGE, end, now);
            assert_eq!(length.judge(&last, false, now), Answer);
        };
        length.sent(10_001, now);
        read_to(&mut length, 10_001);
        length.written(10_002, false, now);
        length.sent(10_002, now);
        assert_eq!(length.growth(), None);
        length.written(10_003, true, now);
        let first = length.growth().unwrap();
        read_to(&mut length, 10_003);
        length.sent(10_004, now);
        length.grown(first, now);
        let second = length.growth().unwrap();
        assert_eq!((first.length, second.length), (10_003, 10_004));
        length.grown(second, now);
        length.sent(10_005, now);
        assert_eq!(length.growth(), None);
    }

    #[test]
    fn only_other_threads_wait_for_the_end_of_a_truncate() {
        let (mut length, now) = settled();
        let short = read(0..PAGE, 50, now);
        assert_eq!(length.judge(&short, true, now), Wait);
        length.truncated(50, short.thread, now);
        assert_eq!(length.judge(&short, false, now), Answer);
        let other = ShortRead { thread: 2, ..short };
        assert_eq!(length.judge(&other, false, now), Wait);
        assert_eq!(length.judge(&other, false, now + SETTLING), Answer);
        length.written(50, false, now);
        assert_eq!(length.judge(&other, false, now), Answer);
    }
}
