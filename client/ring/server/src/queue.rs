//! The daemon's side of the memory of a ring, and of the socket that wakes both sides.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use common::descriptors::{Untrusted, peek};
use handover::HandoverRecord;
use ring::protocol::{
    layout::{Request, RingMemory},
    socket::{Waiting, refuse_descriptors, send_message, wake},
};
use tokio::{io::Interest, net::UnixStream};

use crate::{io::Finished, process::Process, records::IoRecord, stalls::UserStalls};

/// The daemon's end of a ring, where it takes requests and returns results.
#[derive(Debug)]
pub(crate) struct Queue {
    memory: RingMemory,
    stalls: Arc<UserStalls>,
    socket: Untrusted<UnixStream>,
    /// The kernel lets the program send descriptors to the socket.
    must_peek: bool,
    entries: u32,
    /// How many requests were taken and completed since the start of the ring. Both overflow.
    taken: u32,
    completed: u32,
}

/// Whether `count` is lower than `other`. Both may have overflowed.
fn is_before(count: u32, other: u32) -> bool {
    other.wrapping_sub(count).wrapping_sub(1) < 1 << 31
}

/// The program has written a count that cannot be right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooManyRequests;

impl Queue {
    pub(crate) fn new(
        memory: RingMemory,
        stalls: Arc<UserStalls>,
        socket: UnixStream,
        entries: u32,
    ) -> Self {
        Self {
            memory,
            stalls,
            must_peek: !refuse_descriptors(&socket),
            socket: socket.into(),
            entries,
            taken: 0,
            completed: 0,
        }
    }

    /// Continues the ring of a previous process. Its counts are in the memory.
    pub(crate) fn resume(
        memory: RingMemory,
        stalls: Arc<UserStalls>,
        socket: UnixStream,
        entries: u32,
    ) -> Self {
        let mut queue = Self::new(memory, stalls, socket, entries);
        let counts = queue.access(|memory| (memory.taken(), memory.completed()));
        (queue.taken, queue.completed) = counts;
        queue
    }

    /// Lets the runtime of the caller handle the events of the socket. Otherwise they would come
    /// through another thread, which is only slower.
    pub(crate) fn move_here(&mut self) {
        let copy = std::os::fd::AsFd::as_fd(&*self.socket).try_clone_to_owned();
        if let Ok(moved) = copy.and_then(|copy| UnixStream::from_std(copy.into())) {
            drop(std::mem::replace(&mut self.socket, moved.into()).into_inner());
        }
    }

    fn access<T>(&self, access: impl FnOnce(&RingMemory) -> T) -> T {
        self.stalls.watch(|| access(&self.memory))
    }

    /// Tells the program for how long it should look for results before it sleeps.
    pub(crate) fn set_poll_time(&self, time: std::time::Duration) {
        self.access(|memory| memory.set_poll_time(time));
    }

    /// Ends the ring. Unmapping its memory can block like an access.
    pub(crate) fn close(self) {
        self.stalls.watch(|| drop(self.memory));
    }

    /// Whether the previous process has returned the result of an I/O, or has not taken its
    /// request. See `IoRecord::RESULT`.
    pub(crate) fn is_past(&self, count: u32, result: Option<u32>) -> bool {
        let is_returned = result.is_some_and(|result| is_before(result, self.completed));
        is_returned || !is_before(count, self.taken)
    }

    /// How many requests still belong to a batch that the previous process has begun. See
    /// `RingRecord::BEGUN`.
    pub(crate) fn rest(&self, begun: Option<u32>) -> u32 {
        let begun = begun.filter(|begun| is_before(self.taken, *begun));
        let rest = begun.map_or(0, |begun| begun.wrapping_sub(self.taken));
        rest.min(self.waiting().unwrap_or_default())
    }

    /// How many requests belong to batches that have begun, if one of `count` requests begins now.
    pub(crate) fn begins(&self, count: u32) -> u32 {
        self.taken.wrapping_add(count)
    }

    /// Wakes the program. It looks again by itself whether there is something for it.
    pub(crate) fn wake(&self) {
        let _closed = wake(&*self.socket).is_err();
    }

    /// Tells the program for the end of which process it has to wait if the ring breaks. Returns
    /// false if that fails.
    pub(crate) fn introduce(&self) -> bool {
        let this = i32::try_from(std::process::id())
            .ok()
            .and_then(Process::find);
        this.is_some_and(|this| {
            send_message(
                &*self.socket,
                &[1; _],
                &[this.descriptor()],
                Waiting::Forbidden,
            )
            .is_ok()
        })
    }

    /// How many requests were taken and have no result.
    pub(crate) fn under_way(&self) -> u32 {
        self.taken.wrapping_sub(self.completed)
    }

    /// How many requests wait.
    pub(crate) fn waiting(&self) -> Result<u32, TooManyRequests> {
        self.count_waiting(self.access(RingMemory::submitted))
    }

    fn count_waiting(&self, submitted: u32) -> Result<u32, TooManyRequests> {
        let waiting = submitted.wrapping_sub(self.taken);
        let under_way = self.taken.wrapping_sub(self.completed);
        if waiting <= self.entries - under_way {
            Ok(waiting)
        } else {
            Err(TooManyRequests)
        }
    }

    /// Takes the next `count` requests. The program cannot change them after this. `keep` makes a
    /// record of each. `verifies` gets the promise of the program.
    pub(crate) fn take(
        &mut self,
        count: u32,
        verifies: &AtomicBool,
        keep: impl Fn(u32, &Request) -> HandoverRecord,
    ) -> Vec<(Request, HandoverRecord)> {
        let first = self.taken;
        self.taken = first.wrapping_add(count);
        self.access(|memory| {
            let requests = (0..count).map(|next| {
                let number = first.wrapping_add(next);
                let request = memory.read_request(number);
                let kept = keep(number, &request);
                (request, kept)
            });
            let requests = requests.collect();
            verifies.store(memory.verifies(), Ordering::Relaxed);
            memory.publish_taken(self.taken);
            requests
        })
    }

    /// Shows the program results, and wakes it if it waits for them. Their records must be kept
    /// until this has returned. From now on, the program need not wake this task.
    pub(crate) fn complete(&mut self, results: &[Finished]) {
        let mut completed = self.completed;
        let must_wake = self.access(|memory| {
            memory.daemon_is_awake();
            for (completion, checksum, kept) in results {
                kept.set(IoRecord::RESULT, Some(completed));
                memory.write_completion(completed, completion, *checksum);
                completed = completed.wrapping_add(1);
            }
            memory.publish_completions(completed)
        });
        self.completed = completed;
        if must_wake {
            // If this fails, the program has closed the ring, and `poll_woken` says so.
            self.wake();
        }
    }

    /// Returns how many requests wait. If these are `seen`, also asks the program for a wake-up
    /// with its next request.
    pub(crate) fn look(&self, seen: u32) -> Result<u32, TooManyRequests> {
        let expected = self.taken.wrapping_add(seen);
        self.count_waiting(self.access(|memory| {
            if memory.submitted() == expected && memory.daemon_sleeps(expected) {
                expected
            } else {
                memory.daemon_is_awake();
                memory.submitted()
            }
        }))
    }

    /// Ready with true after a wake-up, and with false when the program has closed the ring.
    pub(crate) fn poll_woken(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let (mut bytes, mut taken) = ([0; 64], None);
        while taken.is_none() {
            if ready!(self.socket.poll_read_ready(context)).is_err() {
                break;
            }
            let read = self.socket.try_io(Interest::READABLE, || {
                let safe = if self.must_peek {
                    peek(&*self.socket, &mut bytes)?
                } else {
                    bytes.len()
                };
                taken = Some(rustix::io::read(&*self.socket, &mut bytes[..safe])?);
                // After a short read, this tells the runtime that the socket is empty.
                (taken == Some(bytes.len()))
                    .then_some(())
                    .ok_or(io::ErrorKind::WouldBlock.into())
            });
            if read.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
                break;
            }
        }
        Poll::Ready(taken > Some(0))
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;
    use crate::stalls::Stalls;

    fn take(queue: &mut Queue, count: u32) -> Vec<Request> {
        let taken = queue.take(count, &AtomicBool::default(), |_, _| {
            HandoverRecord::default()
        });
        taken.into_iter().map(|(request, _)| request).collect()
    }

    fn queue(entries: u32) -> (Queue, RingMemory) {
        let (memory, file) = RingMemory::create(entries).unwrap();
        let program = RingMemory::open(std::os::fd::AsFd::as_fd(&file), entries).unwrap();
        let (socket, _) = UnixStream::pair().unwrap();
        let stalls = Stalls::default().of(&Env::real(), 1);
        (Queue::new(memory, stalls, socket, entries), program)
    }

    #[tokio::test]
    async fn requests_are_copied_in_order() {
        let (mut queue, program) = queue(3);
        let request = |id| Request {
            id,
            ..Request::default()
        };
        for count in 0..3 {
            program.write_request(count, &request(count));
        }
        program.publish_requests(3);
        assert_eq!(queue.waiting(), Ok(3));
        assert_eq!(take(&mut queue, 2), [request(0), request(1)]);
        assert_eq!((queue.waiting(), program.taken()), (Ok(1), 2));
        for (seen, sleeps) in [(1, true), (0, false)] {
            assert_eq!(
                (queue.look(seen), program.must_wake_daemon()),
                (Ok(1), sleeps)
            );
        }
        let completion = ring::Completion { id: 1, result: 7 };
        queue.complete(&[(completion, None, HandoverRecord::default())]);
        assert_eq!(program.completed(), 1);
        assert_eq!(program.read_completion(0), (completion, None));
    }

    #[tokio::test]
    async fn the_next_process_knows_which_ios_are_under_way() {
        let (mut queue, program) = queue(4);
        program.publish_requests(4);
        take(&mut queue, 3);
        queue.complete(&[Default::default()]);
        let (socket, _) = UnixStream::pair().unwrap();
        let queue = Queue::resume(queue.memory, queue.stalls, socket, 4);
        assert_eq!(queue.under_way(), 2);
        assert_eq!(
            [None, Some(3), Some(4)].map(|begun| queue.rest(begun)),
            [0, 0, 1]
        );
        // Returned, not published, not completed, not taken.
        let results = [(0, Some(0)), (1, Some(1)), (2, None), (3, None)];
        let past = results.map(|(count, result)| queue.is_past(count, result));
        assert_eq!(past, [true, false, false, true]);
        assert!(is_before(u32::MAX, 2) && !is_before(2, 2) && !is_before(3, 2));
    }

    #[tokio::test]
    async fn a_count_that_cannot_be_right_is_noticed() {
        let (mut queue, program) = queue(3);
        for count in [4, u32::MAX] {
            program.publish_requests(count);
            assert_eq!(queue.waiting(), Err(TooManyRequests));
        }
        program.publish_requests(3);
        take(&mut queue, 2);
        program.publish_requests(4);
        assert_eq!(
            queue.waiting(),
            Err(TooManyRequests),
            "2 of 3 are under way"
        );
        program.publish_requests(1);
        assert_eq!(queue.waiting(), Err(TooManyRequests), "it went back");
    }
}
