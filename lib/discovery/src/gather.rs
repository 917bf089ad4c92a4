//! Batches the entries of all operations that go to one node at the same time into one request. An
//! entry is a part of a read, or an update of one chunk on its way to the head or to a successor.
//!
//! Batching adds no delay. The first entry starts a request, and all entries that arrive before it
//! is sent go with it. While other requests to the node are under way, the new request first lets
//! the tasks run that are ready, because they may add entries. So a single call is as fast as
//! possible, and the more calls there are, the fewer requests each of them needs.
//!
//! The number of entries and bytes in a batch is limited, because large entries gain nothing from
//! sharing a request. All entries of a batch share its deadline, so an entry with a different
//! deadline goes into another batch.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use common::{
    env::{Env, Instant, yield_to_ready_tasks},
    sync::Mutex,
    trace::{self, TraceId},
};
use tokio::sync::oneshot;
use types::{
    id::NodeId,
    status::{Status, StatusCode},
};

/// Entries in one request at most. A storage node reads this many at a time, and a head accepts
/// several such batches of updates.
pub const ENTRIES_MAX: usize = 64;
/// Bytes in one request at most: as many entries of 4 KiB. A larger entry has a request of its own.
pub const BYTES_MAX: usize = 256 << 10;
/// Bytes in one request with updates at most. A server without free memory still accepts requests
/// below 64 KiB, and counts whole pages.
pub const UPDATE_BYTES_MAX: usize = 48 << 10;
/// Entries up to this size count as small, because a request holds many of them.
pub const SMALL_MAX: usize = 16 << 10;
/// How much earlier than necessary an entry may time out because of the others in its request.
const DEADLINE_SLACK: Duration = Duration::from_millis(20);

/// The numbers that identify what a slow request waits for: the node, and the chunk of a file.
pub const NODE_AND_CHUNK: &[&str] = &["node", "inode", "chunk"];

/// The position in the request of the entry that a result belongs to. Results either name their
/// entries, or there is one for each entry, in order.
pub fn place(named: &[u16], index: usize) -> usize {
    if named.is_empty() {
        return index;
    }
    named
        .get(index)
        .map_or(usize::MAX, |place| usize::from(*place))
}

/// The status of an entry whose request ended without a result for it.
pub fn given_up() -> Status {
    Status::new(StatusCode::Unreachable, "the request was abandoned")
}

/// The senders to the operations that wait for the entries of one request, by position.
#[derive(Debug)]
pub struct Waiting<T>(Mutex<Vec<Option<oneshot::Sender<T>>>>);

impl<T> Waiting<T> {
    /// Takes the senders in the order of the entries.
    pub fn new(senders: impl Iterator<Item = oneshot::Sender<T>>) -> Self {
        Self(Mutex::new(senders.map(Some).collect()))
    }

    /// Sends the result of an entry to the operation that waits for it, once. Ignores positions
    /// that the request does not have.
    pub fn tell(&self, place: usize, answer: T) {
        let sender = self.0.lock().get_mut(place).and_then(Option::take);
        if let Some(sender) = sender {
            drop(sender.send(answer));
        }
    }

    /// Sends the results of a reply, which names their entries as `place` expects it.
    pub fn tell_all(&self, named: &[u16], answers: impl Iterator<Item = T>) {
        answers
            .enumerate()
            .for_each(|(index, answer)| self.tell(place(named, index), answer));
    }

    /// Sends a result to all operations that have none yet.
    pub fn tell_rest(&self, answer: impl Fn() -> T) {
        for sender in self.0.lock().iter_mut().filter_map(Option::take) {
            drop(sender.send(answer()));
        }
    }

    /// Waits until no operation is left that still waits for a result. Then the call is ended,
    /// which makes the transport check its connection. Only for the task that also calls `tell`.
    pub async fn given_up(&self) {
        poll_fn(|context| {
            let mut senders = self.0.lock();
            let mut left = senders.iter_mut().flatten().peekable();
            // When all results were sent, the reply is about to arrive.
            if left.peek().is_none() || left.any(|sender| sender.poll_closed(context).is_pending())
            {
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
    }
}

/// What a batch has to know of an entry.
pub trait Entry {
    /// Bytes of such entries in one request at most.
    const TOGETHER_MAX: usize = BYTES_MAX;

    /// Bytes that are sent with the entry, in either direction.
    fn bytes(&self) -> usize;
    /// The deadline of the entry.
    fn until(&self) -> Instant;
    /// Whether an operation still waits for the result.
    fn is_wanted(&self) -> bool {
        true
    }
    /// Whether it needs a request of its own.
    fn is_alone(&self) -> bool {
        false
    }
    /// Whether it may share a request with an entry that is not alone either.
    fn goes_with(&self, _first: &Self) -> bool {
        true
    }
    /// The request that it is part of.
    fn trace(&self) -> Option<TraceId>;
}

/// Sends entries in batches.
pub trait Sender: Send + Sync + Sized + 'static {
    /// What it sends.
    type Entry: Entry + Send;
    /// The name of the task that sends a batch.
    const TASK: &'static str;

    /// The environment of that task, and the queues of the entries.
    fn lanes(&self) -> (&Env, &Mutex<Gather<Self::Entry>>);

    /// Sends one request and hands its results to the operations that wait for them.
    fn send(&self, node: NodeId, entries: Vec<Self::Entry>) -> impl Future<Output = ()> + Send;

    /// Sends an entry to a node, in a request with others.
    fn gather(self: &Arc<Self>, node: NodeId, entry: Self::Entry) {
        if self.lanes().1.lock().add(node, entry) {
            start_request(self, node);
        }
    }
}

fn start_request<S: Sender>(sender: &Arc<S>, node: NodeId) {
    sender
        .lanes()
        .0
        .spawn_detached_with(S::TASK, || request(sender.clone(), node));
}

async fn request<S: Sender>(sender: Arc<S>, node: NodeId) {
    let (env, lanes) = sender.lanes();
    if lanes.lock().is_busy(node) {
        yield_to_ready_tasks().await;
    }
    let (entries, more) = lanes.lock().take(node);
    if more {
        start_request(&sender, node);
    }
    if !entries.is_empty() {
        let mut ids: Vec<_> = entries.iter().filter_map(Entry::trace).collect();
        let sent = pin!(sender.send(node, entries));
        trace::carry_all(env, S::TASK, &mut ids, sent).await;
    }
    lanes.lock().end(node);
}

/// Entries that wait to be sent, by node.
#[derive(Debug)]
pub struct Gather<P>(BTreeMap<NodeId, Lane<P>>);

#[derive(Debug)]
struct Lane<P> {
    waiting: VecDeque<P>,
    /// A task is about to send the entries that wait.
    is_taken_care_of: bool,
    under_way: usize,
}

impl<P> Default for Gather<P> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<P> Default for Lane<P> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            is_taken_care_of: false,
            under_way: 0,
        }
    }
}

impl<P: Entry> Gather<P> {
    /// Adds an entry. Returns true when the caller has to start a request for the node.
    pub fn add(&mut self, node: NodeId, entry: P) -> bool {
        let lane = self.0.entry(node).or_default();
        lane.waiting.push_back(entry);
        !std::mem::replace(&mut lane.is_taken_care_of, true)
    }

    /// Whether a request of small entries is about to be sent to the node.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        let last = self.0.get(&node).and_then(|lane| lane.waiting.back());
        last.is_some_and(|last| last.bytes() <= SMALL_MAX)
    }

    /// Whether requests to the node are under way.
    pub fn is_busy(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|lane| lane.under_way > 0)
    }

    /// Takes the entries of the next request, which is under way until `end`. Also returns whether
    /// entries are left, for which the caller starts another request.
    pub fn take(&mut self, node: NodeId) -> (Vec<P>, bool) {
        let lane = self.0.entry(node).or_default();
        lane.under_way += 1;
        let taken = lane.take();
        lane.is_taken_care_of = !lane.waiting.is_empty();
        (taken, lane.is_taken_care_of)
    }

    /// Counts a request that its caller sends itself as under way until `end`, if no other entry
    /// for the node waits or is under way. Returns whether that is so.
    pub fn begin_alone(&mut self, node: NodeId) -> bool {
        let lane = self.0.entry(node).or_default();
        let is_idle = lane.under_way == 0 && !lane.is_taken_care_of;
        lane.under_way += usize::from(is_idle);
        is_idle
    }

    /// A request has ended.
    pub fn end(&mut self, node: NodeId) {
        if let Some(lane) = self.0.get_mut(&node) {
            lane.under_way -= 1;
        }
    }
}

impl<P: Entry> Lane<P> {
    fn take(&mut self) -> Vec<P> {
        let (mut taken, mut bytes) = (Vec::with_capacity(self.waiting.len().min(ENTRIES_MAX)), 0);
        while let Some(next) = self.waiting.front() {
            if next.is_wanted() {
                let fits = taken.first().is_none_or(|first: &P| {
                    let (one, other) = (first.until(), next.until());
                    taken.len() < ENTRIES_MAX
                        && !first.is_alone()
                        && !next.is_alone()
                        && next.goes_with(first)
                        && bytes + next.bytes() <= P::TOGETHER_MAX
                        && (one == other || one.max(other) - one.min(other) <= DEADLINE_SLACK)
                });
                if !fits {
                    break;
                }
                bytes += next.bytes();
            }
            let next = self.waiting.pop_front();
            taken.extend(next.filter(Entry::is_wanted));
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use futures::FutureExt;

    use super::*;

    const NODE: NodeId = NodeId(1);

    struct Sized {
        bytes: usize,
        until: Instant,
        is_wanted: bool,
    }

    impl Entry for Sized {
        fn bytes(&self) -> usize {
            self.bytes
        }

        fn until(&self) -> Instant {
            self.until
        }

        fn is_wanted(&self) -> bool {
            self.is_wanted
        }

        fn trace(&self) -> Option<TraceId> {
            None
        }
    }

    /// The bytes of each entry, request by request.
    fn requests(entries: impl IntoIterator<Item = Sized>) -> Vec<Vec<usize>> {
        let mut gather = Gather::default();
        let started: Vec<bool> = entries
            .into_iter()
            .map(|entry| gather.add(NODE, entry))
            .collect();
        assert_eq!(started.iter().filter(|started| **started).count(), 1);
        let (mut requests, mut more) = (Vec::new(), true);
        while more {
            let (taken, left) = gather.take(NODE);
            requests.push(taken.iter().map(|entry| entry.bytes).collect());
            more = left;
        }
        requests
    }

    fn sized(bytes: &[usize]) -> Vec<Sized> {
        let until = Env::seeded(1).now();
        let entry = |bytes: &usize| Sized {
            bytes: *bytes,
            until,
            is_wanted: true,
        };
        bytes.iter().map(entry).collect()
    }

    #[tokio::test]
    async fn entries_share_requests_up_to_both_bounds() {
        assert_eq!(requests(sized(&[10, 20, 30])), [[10, 20, 30]]);
        let many = requests(sized(&[1; 2 * ENTRIES_MAX + 1]));
        let lengths: Vec<_> = many.iter().map(Vec::len).collect();
        assert_eq!(lengths, [ENTRIES_MAX, ENTRIES_MAX, 1]);
        let (half, huge) = (BYTES_MAX / 2, 8 * BYTES_MAX);
        assert_eq!(
            requests(sized(&[half, half, 1, huge, 2])),
            [vec![half, half], vec![1], vec![huge], vec![2]]
        );
    }

    #[tokio::test]
    async fn only_a_request_of_small_entries_can_be_joined() {
        let mut gather = Gather::default();
        assert!(!gather.is_leaving(NODE));
        for (bytes, is_leaving) in [(SMALL_MAX, true), (SMALL_MAX + 1, false)] {
            gather.add(NODE, sized(&[bytes]).remove(0));
            assert_eq!(gather.is_leaving(NODE), is_leaving);
            gather.take(NODE);
            assert!(!gather.is_leaving(NODE));
        }
    }

    #[tokio::test]
    async fn an_entry_whose_time_ends_at_another_time_goes_by_itself() {
        let mut entries = sized(&[1, 2, 3, 4]);
        entries[1].until += DEADLINE_SLACK;
        entries[2].until += DEADLINE_SLACK * 2;
        assert_eq!(requests(entries), [vec![1, 2], vec![3], vec![4]]);
    }

    #[tokio::test]
    async fn a_request_is_given_up_when_all_who_were_told_nothing_have_left() {
        let (senders, mut receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let waiting = Waiting::new(senders.into_iter());
        assert!(waiting.given_up().now_or_never().is_none());
        drop(receivers.pop());
        waiting.tell(0, 'a');
        assert!(waiting.given_up().now_or_never().is_none());
        drop(receivers.pop());
        assert!(waiting.given_up().now_or_never().is_some());
        waiting.tell(9, 'x');
        assert_eq!(receivers.pop().unwrap().await, Ok('a'));
        // When all results were sent, the call is about to end, and the connection need not be
        // checked.
        let (sender, _receiver) = oneshot::channel();
        let waiting = Waiting::new(std::iter::once(sender));
        waiting.tell(0, 'b');
        assert!(waiting.given_up().now_or_never().is_none());
    }

    #[tokio::test]
    async fn an_entry_that_nobody_waits_for_is_not_sent() {
        let mut entries = sized(&[1, 2, 3]);
        entries[0].is_wanted = false;
        entries[2].is_wanted = false;
        assert_eq!(requests(entries), [[2]]);
    }
}
