//! Which bytes of a write the kernel may have replaced with zeros before it has sent them
//! (protocol L5).
//!
//! A program's write goes into a page, and the kernel unlocks the page before the mount reads it.
//! If another thread gets attributes with a new length in between, the kernel clears the rest of
//! the page in which the file now ends (`truncate_pagecache` in Linux). The mount cannot tell these
//! zeros from those of the program, so it refuses a write that has a zero there.
//!
//! This module is pure: it has no clock, lock or I/O.

use std::{ops::Range, time::Duration};

use common::env::Instant;

use super::{Caller, SETTLING, page};

/// How long a thread may take to process an answer, unless it sends another request before.
const PROCESSING_MAX: Duration = Duration::from_secs(1);
/// Of this many answers with a shorter length, the kernel has taken one, even if a program has
/// written the file all the time.
const ANSWERS_MAX: u32 = 32;
/// With more parts, all bytes count as cleared.
const PARTS_MAX: usize = 64;

/// The parts of a file's pages that the kernel may have filled with zeros during a write.
#[derive(Clone, Debug, Default)]
pub(super) struct Cleared {
    parts: Vec<Part>,
    /// How many more answers may be the one from which the kernel takes a shorter length.
    answers: u32,
    /// When the last of them was sent, if nothing has disturbed it so far.
    undisturbed: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Part {
    bytes: Range<u64>,
    /// The thread that clears them, and when it has finished.
    thread: Option<u32>,
    until: Instant,
}

impl Cleared {
    /// Whether no write is in danger.
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.answers == 0
    }

    /// Notes that the kernel may be clearing any bytes.
    pub(super) fn add_all(&mut self, now: Instant) {
        self.parts = vec![Part {
            bytes: 0..u64::MAX,
            thread: None,
            until: now + SETTLING,
        }];
    }

    /// Notes that a thread may clear the page behind `length`.
    pub(super) fn add(&mut self, length: u64, thread: u32, now: Instant) {
        let (bytes, thread) = (length..length.next_multiple_of(page()), Some(thread));
        (self.parts).retain(|part| (&part.bytes, part.thread) != (&bytes, thread));
        if self.parts.len() >= PARTS_MAX {
            self.add_all(now + PROCESSING_MAX);
        }
        if !bytes.is_empty() {
            let until = now + PROCESSING_MAX;
            self.parts.push(Part {
                bytes,
                thread,
                until,
            });
        }
    }

    /// Notes that the kernel has a greater length than the next answer.
    pub(super) fn begin_to_shrink(&mut self) {
        (self.answers, self.undisturbed) = (ANSWERS_MAX, None);
    }

    /// Notes that the kernel has the right length.
    pub(super) fn end_shrinking(&mut self) {
        self.answers = 0;
    }

    /// Notes an answer, and returns whether it may lower the kernel's length. `is_disturbed` says
    /// whether the kernel may ignore it.
    pub(super) fn answer(&mut self, caller: Caller, is_disturbed: bool, now: Instant) -> bool {
        for part in &mut self.parts {
            if part.thread == Some(caller.thread) {
                part.until = part.until.min(caller.received);
            }
        }
        self.disturb(now);
        let may_lower = self.answers > 0;
        self.answers = self.answers.saturating_sub(1);
        self.undisturbed = (!is_disturbed).then_some(now);
        may_lower
    }

    /// Notes something after which the kernel ignores an answer that it has not processed yet.
    pub(super) fn disturb(&mut self, now: Instant) {
        if self
            .undisturbed
            .take()
            .is_some_and(|at| at + SETTLING <= now)
        {
            self.end_shrinking();
        }
    }

    /// Forgets all parts, because no program can be writing through the page cache.
    pub(super) fn forget_parts(&mut self) {
        self.parts.clear();
    }

    /// Notes a write through the page cache, and returns whether it has a zero that may not be the
    /// program's.
    pub(super) fn check(&mut self, offset: u64, data: &[u8], caller: Caller) -> bool {
        (self.parts).retain(|part| part.thread != Some(caller.thread));
        let index = |at: u64| {
            let index = usize::try_from(at.saturating_sub(offset));
            index.map_or(data.len(), |index| index.min(data.len()))
        };
        let has_zero =
            |part: &Part| data[index(part.bytes.start)..index(part.bytes.end)].contains(&0);
        let is_damaged = self.parts.iter().any(has_zero);
        // This write may have waited in the kernel for any time. But the next one begins only after
        // its answer.
        self.parts.retain(|part| caller.received < part.until);
        is_damaged
    }
}
