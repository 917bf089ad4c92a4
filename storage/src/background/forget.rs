//! The head makes its chain forget removed files (protocol GW1).
//!
//! It writes the horizon twice. The first version announces the files, and from then on no new
//! update of them runs. The second one drops the records of those that have not changed meanwhile.

use std::{sync::Arc, time::Duration};

use common::{backoff::Backoff, env::Instant, shutdown::ShutdownSignal};
use types::{
    chunk::ChunkId, id::InodeId, rpc::storage::BATCH_LENGTH_MAX, status::Status, stored_namespace,
    target::LocalState,
};

use crate::{
    node::Node,
    replica::sync::{following, next_page, version_sum},
    serve::{gone, horizon},
    target::{Target, View},
};

/// The pause between two searches. They find what the queue of an earlier head had.
const SEARCH_EVERY: Duration = Duration::from_secs(24 * 3600);
/// The time limit of a question, and that of both writes.
const STEP_LIMIT: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Works whenever the target is the head, until shutdown.
pub(crate) async fn run(node: Arc<Node>, target: Arc<Target>, mut end: ShutdownSignal) {
    let work = async {
        let mut views = target.subscribe();
        while views.wait_for(|view| is_head(&target, view)).await.is_ok() {
            let search = (node.env.now() + node.forget_after, ChunkId::HORIZON);
            Box::pin(
                Head {
                    node: &node,
                    target: &target,
                    search,
                }
                .run(),
            )
            .await;
            target.forgotten.lock().queue = std::collections::VecDeque::new();
        }
    };
    tokio::select! {
        () = work => {}
        () = end.wait() => {}
    }
}

fn is_head(target: &Target, view: &View) -> bool {
    view.chain.head() == Some(target.id) && view.local == LocalState::UpToDate
}

struct Head<'a> {
    node: &'a Node,
    target: &'a Target,
    /// When and where the search continues.
    search: (Instant, ChunkId),
}

impl Head<'_> {
    async fn run(mut self) {
        let (env, target) = (&self.node.env, self.target);
        let (mut views, mut backoff) = (target.subscribe(), Backoff::new(PAUSE_MIN, PAUSE_MAX));
        loop {
            // The delay gathers more files for the same writes.
            let due = target
                .forgotten
                .lock()
                .queue
                .front()
                .map(|(at, _)| *at + self.node.forget_after / 4);
            tokio::select! {
                biased;
                _ = views.wait_for(|view| !is_head(target, view)) => return,
                () = target.has_removed.notified() => continue,
                () = env.sleep_until(due.map_or(self.search.0, |it| it.min(self.search.0))) => {}
            }
            let done = if due.is_some_and(|it| it <= env.now()) {
                Box::pin(self.forget_due()).await
            } else {
                Box::pin(self.search_page()).await
            };
            match done {
                Ok(()) => backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX),
                Err(status) => {
                    tracing::debug!(target = target.id.0, %status, "removed files are not forgotten yet");
                    backoff.wait(env).await;
                }
            }
        }
    }

    async fn search_page(&mut self) -> Result<(), Status> {
        let (node, target, began) = (self.node, self.target, self.node.env.now());
        let page = target
            .disk
            .engine()?
            .list(target.id, self.search.1, BATCH_LENGTH_MAX)?;
        if page
            .first()
            .is_some_and(|it| it.id == ChunkId::HORIZON && it.pending.is_some())
        {
            self.forget(Vec::new()).await?;
        }
        let files = page.chunk_by(|a, b| a.id.inode == b.id.inode);
        let empty = files
            .filter(|file| file.iter().all(|it| !it.exists))
            .map(|file| file[0].id.inode);
        for inode in self.find_gone(empty.collect()).await? {
            gone::enqueue(node, target, inode);
        }
        let (now, last) = (node.env.now(), page.get(BATCH_LENGTH_MAX - 1));
        self.search = match last.and_then(|it| following(ChunkId::all_of(it.id.inode))) {
            Some(next) => (now + 9 * (now - began), next),
            None => (now + SEARCH_EVERY, ChunkId::HORIZON),
        };
        Ok(())
    }

    async fn find_gone(&self, ids: Vec<InodeId>) -> Result<Vec<InodeId>, Status> {
        let (mut gone, files): (Vec<_>, Vec<_>) =
            ids.into_iter().partition(|id| stored_namespace::owns(*id));
        let map = self.node.routing.current();
        gone.retain(|id| map.stored.as_ref().is_some_and(|it| it.has_replaced(*id)));
        gone.extend(gone::ask(self.node, files, STEP_LIMIT).await?);
        Ok(gone)
    }

    async fn forget_due(&self) -> Result<(), Status> {
        let (known, now) = (&self.target.forgotten, self.node.env.now());
        let mut due = Vec::from_iter(
            known
                .lock()
                .queue
                .iter()
                .take(BATCH_LENGTH_MAX)
                .map_while(|(at, id)| (*at <= now).then_some(*id)),
        );
        let count = due.len();
        due.sort_unstable();
        due.dedup();
        self.forget(self.find_gone(due).await?).await?;
        let queue = &mut known.lock().queue;
        queue.drain(..count);
        if queue.is_empty() {
            queue.shrink_to_fit();
        }
        Ok(())
    }

    async fn forget(&self, gone: Vec<InodeId>) -> Result<(), Status> {
        let (node, target, deadline) = (self.node, self.target, self.node.env.now() + STEP_LIMIT);
        let _locked = target
            .lock_chunk(&node.env, ChunkId::HORIZON, deadline)
            .await?;
        let mut horizon = horizon::settled(node, target, deadline).await?;
        let mut sums = Vec::new();
        for inode in gone {
            sums.extend(self.sum_at_rest(inode)?.map(|sum| (inode, sum)));
        }
        if sums.is_empty() {
            return Ok(());
        }
        horizon.announce(sums.iter().map(|(inode, _)| *inode).collect());
        horizon::write(node, target, &horizon, deadline).await?;

        horizon.announced.clear();
        for (inode, sum) in sums {
            if self.sum_at_rest(inode)? == Some(sum) {
                horizon.dropped.push(inode);
                horizon.sum = horizon.sum.saturating_add(sum);
            }
        }
        horizon::write(node, target, &horizon, deadline).await
    }

    /// The sum of the versions of a file, if it has only removed chunks and no update runs.
    fn sum_at_rest(&self, inode: InodeId) -> Result<Option<u64>, Status> {
        let (target, mut sum, mut from) = (self.target, 0, Some(ChunkId { inode, index: 0 }));
        if !target.locked_chunks(inode).is_empty() {
            return Ok(None);
        }
        while let Some(start) = from.filter(|it| it.inode == inode) {
            let page = target
                .disk
                .engine()?
                .list_of_file(target.id, start, BATCH_LENGTH_MAX)?;
            if page.iter().any(|it| it.exists || it.pending.is_some()) {
                return Ok(None);
            }
            sum += version_sum(&page);
            from = next_page(&page, BATCH_LENGTH_MAX);
        }
        Ok((sum > 0).then_some(sum))
    }
}
