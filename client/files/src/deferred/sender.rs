//! Empties the log (protocol DG6, DG8): one loop takes entries and stores their data, and another
//! one sends the batches. Neither needs a permit or a lock of a file, so everything else can wait
//! for them.

use std::{
    collections::BTreeMap,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Release},
    time::Duration,
};

use client::BegunUpdate;
use common::{backoff::Backoff, sync::Mutex};
use futures::future::{FutureExt, join, join_all, maybe_done};
use types::{
    id::InodeId,
    inode::signed,
    rpc::meta::{WriteBack, WriteBackReply, WriteBackRequest},
    status::{Status, StatusCode},
    timeouts::OPERATION_LIMIT,
    user::Identity,
};

use super::{
    data::{Storing, write},
    recovery, refused,
};
use crate::{
    context::Context,
    delegations::{
        log::Entry,
        records::{self, FENCED},
    },
};

/// Data that is not stored in this time is refused (protocol DG15), or in this time if other data
/// is refused already.
const STORE_LIMIT: Duration = Duration::from_secs(30);
const STORE_LIMIT_AGAIN: Duration = Duration::from_secs(1);
/// The pauses after a batch that has committed nothing.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];
/// A smaller difference between the clocks of this host and of the server is ignored.
const CLOCKS_AGREE_NS: u64 = 1_000_000_000;

/// Sends the log of a client.
#[derive(Debug)]
pub(crate) struct Sender {
    ctx: Arc<Context>,
    /// The updates of the previous process for the files in the log.
    begun: Mutex<BTreeMap<InodeId, Vec<BegunUpdate>>>,
}

impl Sender {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            begun: Mutex::default(),
        })
    }

    /// Takes an update of the previous process. Returns it unless it belongs to data in the log.
    pub(crate) fn adopt(&self, update: BegunUpdate) -> Option<BegunUpdate> {
        if !self.ctx.delegations.has_data_of(update.inode()) {
            return Some(update);
        }
        self.begun
            .lock()
            .entry(update.inode())
            .or_default()
            .push(update);
        None
    }

    /// Forgets the changes of the previous process whose requests are not repeated.
    pub(crate) fn resume(&self, repeated: &std::collections::BTreeSet<u64>) {
        self.ctx
            .delegations
            .lock()
            .inherited
            .retain(|origin, _| repeated.contains(origin));
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        let inherited = std::mem::take(&mut self.ctx.delegations.lock().inherited_refused);
        for entry in inherited {
            self.keep_refused(&entry, None);
        }
        join(self.take_entries(), self.send_batches()).await;
    }

    async fn take_entries(&self) {
        let (delegations, env) = (&self.ctx.delegations, self.ctx.env());
        loop {
            let (now, woken) = (env.now(), pin!(delegations.may_take.notified()));
            let (due, look) = {
                let mut state = delegations.lock();
                state.check_term(self.ctx.leases().unbroken_term(now), now);
                let look = state.return_idle(now);
                // The entries of an epoch that has failed need no data on the chains.
                (state.log.due().filter(|_| state.fence.is_none()), look)
            };
            match due.into_iter().chain(look).min() {
                Some(next) if next <= now => self.take().await,
                Some(next) => drop(env.timeout_at(next, woken).await),
                None => woken.await,
            }
        }
    }

    /// Takes the next entries, and makes them ready.
    async fn take(&self) {
        let (delegations, env) = (&self.ctx.delegations, self.ctx.env());
        let (numbers, mut writes, limit): (Vec<_>, Vec<_>, _) = {
            let mut state = delegations.lock();
            let limit = if state.refused.is_empty() {
                STORE_LIMIT
            } else {
                STORE_LIMIT_AGAIN
            };
            let (numbers, writes) = (state.log.take(env.now()).into_iter())
                .map(|it| (it.number, maybe_done(self.first_write(it))))
                .unzip();
            (numbers, writes, limit)
        };
        let _has_ended = env.timeout(limit, join_all(&mut writes)).await.is_ok();
        let mut state = delegations.lock();
        for (number, mut write) in numbers.into_iter().zip(writes) {
            let result = Pin::new(&mut write).take_output();
            // The epoch may have failed meanwhile.
            let Some(entry) = state.log.get_mut(number) else {
                continue;
            };
            let new = entry.file_mut().expect("only creates have data to store");
            // A create that the previous process has sent must not change.
            new.is_refused |= result != Some(Ok(()));
            entry.is_stored = !new.is_refused;
            records::note_flags(entry);
            if !entry.is_stored {
                let inode = entry.change().expect("it is a create").inode;
                let running = async move {
                    (&mut write).await;
                    Pin::new(&mut write).take_output().expect("it has ended")
                };
                self.keep_refused(entry, result.is_none().then(|| running.boxed()));
                state.refused.entry(inode).or_default();
            }
        }
        state.log.ready();
        delegations.may_send.notify_one();
    }

    /// The write that precedes a create. Only `refused` sends the data of a create with the mark,
    /// because the file may exist and may have changed.
    fn first_write(&self, entry: &Entry) -> Storing {
        if entry.file().is_some_and(|it| it.is_refused) {
            return async {
                Err(Status::new(
                    StatusCode::Abandoned,
                    "the data was refused before",
                ))
            }
            .boxed();
        }
        let data = entry.data.clone().expect("the entry has bytes");
        let (begun, user) = (
            self.begun.lock().remove(&data.inode),
            entry.change().map_or(0, |it| it.identity.uid),
        );
        write(self.ctx.clone(), data, user, begun.unwrap_or_default()).boxed()
    }

    fn keep_refused(&self, entry: &Entry, running: Option<Storing>) {
        let deferred = entry.change().expect("it is a create");
        let file = refused::File {
            _kept: entry.kept.clone(),
            inode: deferred.inode,
            number: entry.number,
            user: deferred.identity.uid,
            data: entry.data.clone(),
            begun: self
                .begun
                .lock()
                .remove(&deferred.inode)
                .unwrap_or_default(),
        };
        let task = refused::store(self.ctx.clone(), file, running);
        self.ctx.env().spawn_detached("refused-data", task);
    }

    async fn send_batches(&self) {
        let (delegations, env) = (&self.ctx.delegations, self.ctx.env());
        let mut backoff = Backoff::new(PAUSES[0], PAUSES[1]);
        while self.ctx.check_connected().is_ok() {
            let (now, woken) = (env.now(), pin!(delegations.may_send.notified()));
            let (batch, held_until) = {
                let mut state = delegations.lock();
                state.check_term(self.ctx.leases().unbroken_term(now), now);
                (state.batch(now), state.end_held_until(now))
            };
            let batch = batch.map(|batch| WriteBackRequest {
                grant: self.ctx.grant().as_deref().cloned(),
                ..batch
            });
            match (batch, held_until) {
                (Some(batch), _) if self.send(&batch).await => {
                    backoff = Backoff::new(PAUSES[0], PAUSES[1])
                }
                (Some(_), _) => backoff.wait(env).await,
                (None, Some(until)) => drop(env.timeout_at(until, woken).await),
                (None, None) => woken.await,
            }
        }
        // Those who wait find out that the client was evicted.
        delegations.progress.notify_waiters();
    }

    /// Sends a batch once. Returns whether the log has made progress.
    async fn send(&self, batch: &WriteBackRequest) -> bool {
        let (ctx, env, own) = (&*self.ctx, self.ctx.env(), Identity::of_client());
        let (sent_ns, deadline) = (env.wall().0, env.now() + OPERATION_LIMIT);
        let reply = match ctx
            .client
            .meta
            .call_leased::<WriteBack>(ctx.leases(), &own, batch, deadline)
            .await
            .value
        {
            Ok(reply) => reply,
            // A server of 0.3.0. No epoch begins while one can run.
            Err(status) if status.code == StatusCode::Unsupported && batch.first == batch.epoch => {
                WriteBackReply {
                    ended: Some(status.message.to_string()),
                    now_ns: sent_ns,
                    ..WriteBackReply::default()
                }
            }
            Err(status) => {
                tracing::warn!(%status, "the write-back log cannot be committed yet");
                return false;
            }
        };
        let is_usual = (sent_ns.saturating_sub(CLOCKS_AGREE_NS)..env.wall().0 + CLOCKS_AGREE_NS)
            .contains(&reply.now_ns);
        let delegations = &ctx.delegations;
        let is_fenced = {
            let mut state = delegations.lock();
            state.clock_offset_ns = if is_usual {
                0
            } else {
                signed(reply.now_ns).saturating_sub(signed(sent_ns))
            };
            // Before any record is dropped.
            delegations.records.note_committed(
                reply
                    .committed
                    .min(state.log.committed() + batch.entries.len() as u64),
            );
            let committed = state.take_reply(batch.entries.len(), &reply, env.now());
            if reply.ended.is_some() {
                delegations.records.note_epoch(&state);
            }
            if state.fence.is_some() {
                delegations.first_handle.store(FENCED, Release);
            }
            // The memory is freed without the lock.
            let is_fenced = state.fence.is_some() && reply.ended.is_some() && !state.log.is_empty();
            drop((state, committed));
            is_fenced
        };
        if !reply.reserved.is_empty() {
            // The groups have to be returned if they stay idle.
            delegations.may_take.notify_one();
        }
        delegations.progress.notify_waiters();
        if is_fenced {
            Box::pin(recovery::save_all(ctx)).await;
        }
        reply.committed >= batch.first || reply.ended.is_some()
    }
}
