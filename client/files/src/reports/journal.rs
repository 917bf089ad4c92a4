//! Sends the reports, closes and edits for which no program waits, many with one commit
//! (protocol JN1, JN3).
//!
//! This is for files that no other client uses without asking this one first (protocol LE10). The
//! exchange lock of a file keeps its entries in order. Those of different files are independent.

use std::{sync::Arc, time::Duration};

use common::backoff::Backoff;
use futures::future::join_all;
use tokio::sync::oneshot;
use types::{
    inode::Inode,
    rpc::meta::{Batch, ENTRIES_MAX, JournalEntry},
    status::{Retry, Status, StatusCode},
    user::Identity,
};

use super::{Reports, Urgency, lose_edits};
use crate::{context::Context, tables::open_file::OpenFile};

/// For how long entries are gathered.
const GATHER: Duration = Duration::from_millis(10);

/// For how long an edit waits for the close of its file.
const EDIT_DELAY: Duration = Duration::from_millis(200);

/// Keeps a request far below the largest frame.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// An entry that waits for the next batch.
#[derive(Debug)]
pub(super) struct Queued {
    user: Identity,
    entry: JournalEntry,
    answer: oneshot::Sender<Inode>,
}

impl Reports {
    /// Sends an entry with the next batch. `None` if it needs a request of its own.
    pub(crate) async fn send_in_batch(
        &self,
        user: &Identity,
        entry: JournalEntry,
    ) -> Option<Inode> {
        let (user, (answer, answered)) = (user.clone(), oneshot::channel());
        let is_first = {
            let mut queue = self.queue.lock();
            queue.push(Queued {
                user,
                entry,
                answer,
            });
            queue.len() == 1
        };
        if is_first {
            let (ctx, queue) = (self.ctx.clone(), self.queue.clone());
            let _task = self.ctx.env().spawn("journal", async move {
                let _hurried = ctx
                    .env()
                    .timeout(GATHER, ctx.journal.hurry.notified())
                    .await;
                let mut queued = std::mem::take(&mut *queue.lock());
                let batches = Vec::from_iter(std::iter::from_fn(|| next_batch(&mut queued)));
                join_all(batches.into_iter().map(|batch| send(&ctx, batch))).await;
            });
        }
        answered.await.ok()
    }

    /// To be called after the first edit of a file. Repeats its report without a limit, unless
    /// another report or the close carries the edits before.
    pub(crate) fn commit_edits_soon(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let (this, file, env) = (self.clone(), file.clone(), self.ctx.env());
        let mut awaited = self.ctx.journal.add(&file, env.now());
        let _task = env.spawn("edits", async move {
            let (ctx, env) = (&this.ctx, this.ctx.env());
            if env.timeout(EDIT_DELAY, awaited.changed()).await.is_ok() {
                ctx.journal.hurry.notify_one();
            }
            let mut backoff = Backoff::new(GATHER, 10 * EDIT_DELAY);
            while file.has_edits()
                && let Err(status) = Box::pin(this.report_sent(&file, Urgency::Background)).await
            {
                if is_final(&status) || ctx.check_connected().is_err() {
                    return lose_edits(ctx, &file, &status.message);
                }
                backoff.wait(env).await;
            }
        });
    }
}

/// Whether another request would fail too.
fn is_final(status: &Status) -> bool {
    use StatusCode::{Abandoned, Cancelled, DeadlineExceeded, Internal};
    status.retry() == Retry::Never
        && ![Abandoned, Cancelled, DeadlineExceeded, Internal].contains(&status.code)
}

/// Takes entries of one user, because a request is made on behalf of one.
fn next_batch(queued: &mut Vec<Queued>) -> Option<Vec<Queued>> {
    let (user, mut bytes) = (queued.first()?.user.clone(), 0);
    let batch = queued.extract_if(.., |it| {
        let fits = it.user == user && bytes < BATCH_BYTES_MAX;
        if fits {
            bytes += types::codec::encode_body(&it.entry).len();
        }
        fits
    });
    Some(batch.take(ENTRIES_MAX).collect())
}

async fn send(ctx: &Context, batch: Vec<Queued>) {
    let [Queued { user, .. }, _, ..] = &batch[..] else {
        return;
    };
    let user = user.clone();
    let (entries, answers): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|it| (it.entry, it.answer)).unzip();
    let reply = ctx.send::<Batch>(&user, &entries).await;
    for (answer, inode) in answers.into_iter().zip(reply.value.unwrap_or_default()) {
        if let Some(inode) = inode {
            ctx.cache.changed_to(&inode, reply.since);
            // Without a receiver, the file system is being dropped.
            drop(answer.send(inode));
        }
    }
}
