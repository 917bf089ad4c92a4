//! A length that the kernel certainly does not exceed, and whether it would take a shorter one from
//! a read (protocol L5).
//!
//! On a busy machine, a request can wait in the kernel for long, and so can an answer. So this
//! module does not assume that the kernel has taken a shorter length from attributes. It lowers the
//! bound only for a read that was made after the last notification, and it infers that from the
//! order of events where it can:
//!
//! - The kernel never has two reads of one page. So a read was made after each earlier read of one
//!   of its pages had failed.
//! - A thread reads only after it has processed the answer to its previous request.
//!
//! This module is pure: it has no clock, lock or I/O.

use std::time::Duration;

use common::env::Instant;

use super::ShortRead;

/// No thread that could run is assumed to wait longer for a processor.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(1);

/// An upper bound for the length that the kernel has for one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Bound {
    pub(super) length: u64,
    /// How many notifications may not have reached the kernel, and by when all others had.
    notifications: u32,
    notified: Option<Instant>,
    /// The greatest length in the answers that the kernel may still take, and when the last of them
    /// was sent.
    answered: Option<(u64, Instant)>,
}

impl Bound {
    /// Notes an answer with attributes.
    pub(super) fn answer(&mut self, length: u64, now: Instant) {
        self.answered = Some((length.max(self.answered_at(now)), now));
    }

    /// The greatest length that the kernel may still take from an answer.
    pub(super) fn answered_at(&self, now: Instant) -> u64 {
        let recent = self.answered.filter(|(_, sent)| now < *sent + STALL_MAX);
        recent.map_or(0, |(length, _)| length)
    }

    /// Notes that the kernel gets this length, whatever else is on its way.
    pub(super) fn set(&mut self, length: u64) {
        (self.length, self.answered) = (length, None);
    }

    /// Notes that a notification begins. After it, the kernel ignores the earlier answers.
    pub(super) fn begin_notification(&mut self) {
        self.notifications += 1;
        self.answered = None;
    }

    /// Notes by when it has reached the kernel.
    pub(super) fn end_notification(&mut self, by: Instant) {
        self.notifications = self.notifications.saturating_sub(1);
        self.notified = self.notified.max(Some(by));
    }

    /// Whether a notification may still reach the kernel.
    pub(super) fn is_notifying(&self, now: Instant) -> bool {
        self.notifications > 0 || Some(now) < self.notified
    }

    /// Whether the kernel has made a read after the last notification. `failed` is when a read of
    /// one of its pages has failed, and `answered` when its thread has last got attributes.
    pub(super) fn is_after_notifications(
        &self,
        read: &ShortRead,
        failed: Option<Instant>,
        answered: Option<Instant>,
    ) -> bool {
        let Some(notified) = self.notified else {
            return true;
        };
        // Read-ahead can wait in the kernel for any time, while its thread goes on.
        let is_awaited = !read.is_ahead();
        failed >= Some(notified)
            || is_awaited && (answered >= Some(notified) || read.received >= notified + STALL_MAX)
    }
}
