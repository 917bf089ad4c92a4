//! The transactions of a round share one commit (protocol RO2).
//!
//! They have read the same version. So one commit with all their reads and writes has the effect of
//! their commits in the order of their arrival, **unless one has read what an earlier one writes.**
//! That one conflicts.

use std::{sync::Arc, time::Duration};

use common::sync::Mutex;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, join_all},
};
use tokio::sync::Notify;

use super::{CommitRequest, Lane};
use crate::{error::KvError, transaction::CommitVersion};

/// How long a commit waits for the other transactions of its round.
const WAIT_MAX: Duration = Duration::from_millis(1);
/// The size of a shared commit. FoundationDB advises against larger ones.
const BYTES_MAX: usize = 1_000_000;

type Committed = Result<CommitVersion, KvError>;

type Results = Shared<BoxFuture<'static, Arc<[Committed]>>>;

/// The commits of one round.
#[derive(Default)]
pub(super) struct Commits(Mutex<State>);

#[derive(Default)]
struct State {
    /// The transactions that have neither ended nor asked for their commit.
    running: usize,
    /// The last batch, and the results of its transactions.
    last: Option<(Arc<Batch>, Results)>,
}

#[derive(Default)]
struct Batch {
    /// The requests and their size. `None` once they are sent.
    waiting: Mutex<Option<(Vec<CommitRequest>, usize)>>,
    complete: Notify,
}

impl Commits {
    /// Notes a new transaction. It ends with `leave` or `commit`.
    pub(super) fn expect(&self) {
        self.0.lock().running += 1;
    }

    /// Notes that a transaction has ended without a commit.
    pub(super) fn leave(&self) {
        self.0.lock().leave();
    }

    pub(super) async fn commit(&self, lane: &Arc<Lane>, request: CommitRequest) -> Committed {
        let (index, results) = {
            let mut state = self.0.lock();
            let joined = state.join(lane, request);
            state.leave();
            joined
        };
        results.await[index].clone()
    }
}

impl State {
    fn leave(&mut self) {
        self.running -= 1;
        if let Some((batch, _)) = self.last.as_ref().filter(|_| self.running == 0) {
            batch.complete.notify_one();
        }
    }

    /// Adds a request to a batch. Returns its index in the results.
    fn join(&mut self, lane: &Arc<Lane>, request: CommitRequest) -> (usize, Results) {
        let reads = request
            .reads
            .iter()
            .map(|range| range.begin.len() + range.end.len());
        let bytes = request.writes.bytes() + reads.sum::<usize>();
        if let Some((batch, results)) = &self.last
            && let Some((requests, sum)) = &mut *batch.waiting.lock()
        {
            if *sum + bytes <= BYTES_MAX {
                *sum += bytes;
                requests.push(request);
                return (requests.len() - 1, results.clone());
            }
            batch.complete.notify_one();
        }
        let batch = Arc::new(Batch {
            waiting: Mutex::new(Some((vec![request], bytes))),
            complete: Notify::new(),
        });
        let results = send(lane.clone(), batch.clone()).boxed().shared();
        self.last = Some((batch, results.clone()));
        (0, results)
    }
}

async fn send(lane: Arc<Lane>, batch: Arc<Batch>) -> Arc<[Committed]> {
    let _is_complete = lane
        .env
        .timeout(WAIT_MAX, batch.complete.notified())
        .await
        .is_ok();
    let (requests, _) = batch.waiting.lock().take().unwrap_or_default();
    if let [request] = &requests[..] {
        return [lane.send(request, 1).await].into();
    }
    let (shared, included) = merge(&requests);
    let count = included.iter().filter(|is_included| **is_included).count();
    let committed = lane.send(&shared, count).await;
    let (lane, committed) = (&lane, &committed);
    let results = requests
        .iter()
        .zip(included)
        .map(|(request, is_included)| async move {
            match committed {
                _ if !is_included => Err(KvError::Conflict),
                // It is unknown which of them has caused it.
                Err(KvError::Conflict) if count > 1 => lane.send(request, 1).await,
                committed => committed.clone(),
            }
        });
    join_all(results).await.into()
}

/// One commit for these requests, and which of them it contains.
fn merge(requests: &[CommitRequest]) -> (CommitRequest, Vec<bool>) {
    let mut shared = CommitRequest::default();
    let included = requests.iter().map(|request| {
        let conflicts = request
            .reads
            .iter()
            .any(|range| shared.writes.conflicts_with(range));
        if !conflicts {
            shared.read_version = request.read_version;
            shared.reads.extend_from_slice(&request.reads);
            shared.writes.append(&request.writes);
        }
        !conflicts
    });
    let included = included.collect();
    shared.reads.sort_unstable();
    shared.reads.dedup();
    (shared, included)
}
