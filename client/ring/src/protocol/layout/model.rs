//! Runs the counters of a ring under loom, which tries each order in which a processor with weak
//! memory ordering can make stores visible. Neither x86-64 nor an emulated Arm64 shows these.
//! `tests/suites/arm/run ordering` compiles the crate with `--cfg loom`.

use std::{os::fd::BorrowedFd, sync::Arc};

use loom::{
    sync::atomic::{AtomicU32, AtomicU64},
    thread,
};
use rustix::io::Errno;

use super::{Completion, Request, RingMemory};

/// Stands in for the shared memory. No field of a ring is accessed with two widths.
#[derive(Debug)]
pub(super) struct Mapping(Vec<(AtomicU32, AtomicU64)>);

impl Mapping {
    pub(super) fn new(_file: BorrowedFd<'_>, size: usize) -> Result<Self, Errno> {
        Ok(Self((0..size / 4).map(|_| Default::default()).collect()))
    }

    pub(super) fn word(&self, at: usize) -> &AtomicU32 {
        &self.0[at / 4].0
    }

    pub(super) fn long_word(&self, at: usize) -> &AtomicU64 {
        &self.0[at / 4].1
    }
}

/// Runs both sides at the same time on a ring with one slot, and returns their results.
fn race(
    application: impl FnOnce(&RingMemory) -> bool,
    daemon: impl FnOnce(&RingMemory) -> bool + 'static,
) -> (bool, bool) {
    let memory = Arc::new(RingMemory::create(1).unwrap().0);
    let shared = memory.clone();
    let daemon = thread::spawn(move || daemon(&shared));
    (application(&memory), daemon.join().unwrap())
}

fn request(id: u32) -> Request {
    Request {
        id,
        length: id.into(),
        ..Request::default()
    }
}

fn completion(id: u32) -> Completion {
    Completion {
        id,
        result: id.into(),
    }
}

#[test]
fn entries_are_whole_also_when_their_slot_is_used_again() {
    let application = |memory: &RingMemory| {
        for count in 0..2 {
            memory.write_request(count, &request(count + 1));
            memory.publish_requests(count + 1);
            if memory.completed() == count {
                return false;
            }
            assert_eq!(memory.read_completion(count).0, completion(count + 1));
        }
        true
    };
    let daemon = |memory: &RingMemory| {
        for count in 0..2 {
            if memory.submitted() == count {
                return false;
            }
            assert_eq!(memory.read_request(count), request(count + 1));
            memory.write_completion(count, &completion(count + 1), None);
            memory.publish_completions(count + 1);
        }
        true
    };
    loom::model(move || {
        race(application, daemon);
    });
}

#[test]
fn a_daemon_that_sleeps_is_woken_for_a_request() {
    let application = |memory: &RingMemory| {
        memory.publish_requests(1);
        memory.must_wake_daemon()
    };
    loom::model(move || {
        let (wakes, sleeps) = race(application, |memory| memory.daemon_sleeps(0));
        assert!(wakes || !sleeps);
    });
}

#[test]
fn an_application_that_sleeps_is_woken_for_its_completion() {
    let daemon = |memory: &RingMemory| memory.publish_completions(1);
    loom::model(move || {
        let (sleeps, wakes) = race(|memory| memory.application_sleeps(1), daemon);
        assert!(wakes || !sleeps);
    });
}
