//! Keeps the records of the servers that share a store (protocol MS7 and MS8).
//!
//! | record of another server | this server |
//! | --- | --- |
//! | live, but has stood still for `SILENT`, or its server has not answered pings for as long | retires it |
//! | retired, and its last renewal was first seen `REMOVAL` ago | removes it |
//!
//! **When a record is removed, all terms of its server are over.** A server grants terms only for
//! `VALID` after it began a renewal that has succeeded, and a retired one cannot renew. It begins
//! again as a new process.
//!
//! A server that was retired although it renewed in time could not be reached. If it began again at
//! once, its clients would stay, it would mark their units again, and the change that has waited
//! for it would wait again. So it first stands by, and its clients turn to other servers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::{
    collect::CollectTree as _,
    env::{Instant, Mistake},
    worker::{Next, Worker},
};
use futures::future::join_all;
use kv::{Transaction, transact_urgently};
use net::protection::Protection;
use types::{
    id::ProcessId,
    lease::{MARGIN, SILENCE_LIMIT, TERM, VALID},
    rpc::meta::{Done, DoneRequest, Ending},
    status::StatusCode,
    timeouts::{OPERATION_LIMIT, exceeds},
};

use super::{Peer, Peers};
use crate::{
    error::MetaError,
    leases::LeaseServer,
    metrics,
    store::server::process::{self, Process, State},
};

/// How often a server renews its record, and looks at the others.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for this, and for a ping.
const LIMIT: Duration = Duration::from_secs(1);
/// A server is retired after so many intervals without a renewal or an answer. They are counted,
/// because this server may be suspended too.
const SILENT: u32 = 6;
/// The last term of a server is over this long after its last renewal.
const REMOVAL: Duration = VALID.saturating_add(TERM).saturating_add(MARGIN);
/// A server that could not be reached stands by for at least this long. By then, its record is
/// gone, and the changes that waited are made.
const APART: Duration = Duration::from_secs(5);
const _: () = assert!(exceeds(APART, &[REMOVAL, INTERVAL]));
const APART_REASON: &str = "this metadata server stands by, because it and another one cannot reach each other at their advertised addresses";

// One renewal may fail without a retirement.
const _: () = assert!(exceeds(
    INTERVAL.saturating_mul(SILENT),
    &[INTERVAL, LIMIT, INTERVAL]
));
// The death of a server is a pause, also if a writer dies with it.
const _: () = assert!(exceeds(
    OPERATION_LIMIT,
    &[
        INTERVAL.saturating_mul(SILENT),
        LIMIT,
        REMOVAL,
        SILENCE_LIMIT
    ]
));

/// Makes the server refuse all requests for a reason, or serve again.
pub(crate) type Refuse = Box<dyn Fn(Option<String>) + Send + Sync>;

/// Renews this server's record in a shared store, and retires and removes those of silent servers.
pub(crate) struct Roster {
    pub(crate) leases: Arc<LeaseServer>,
    pub(crate) peers: Arc<Peers>,
    /// Where other servers reach this one.
    pub(crate) address: tokio::sync::watch::Receiver<String>,
    pub(crate) refuse: Refuse,
}

impl Roster {
    fn record(&self, renewals: u64) -> Process {
        let protection = self.peers.endpoint.protection();
        Process {
            node: self.peers.node,
            // The server may have got a key since its start.
            address: protection.map_or_else(
                || self.address.borrow().clone(),
                |it| it.address(&self.address.borrow()),
            ),
            renewals,
            state: State::Live,
        }
    }

    /// Stores the record of a new process. Each id is tried once, because a record that may have
    /// been removed must never come back.
    async fn register(&self) -> Result<(), MetaError> {
        let (id, begun) = (self.leases.new_process(), self.peers.env.now());
        let mut txn = self.peers.kv.begin_urgent();
        process::store(&mut *txn, id, Some(&self.record(0)));
        txn.commit().await?;
        let mut table = self.leases.table.lock();
        (table.process, table.valid_until) = (Some(id), Some(begun + VALID));
        self.leases.marks_wanted.notify_one();
        tracing::info!(process = %id, "this metadata server serves");
        Ok(())
    }

    /// Renews the record of this server, and reads all others.
    async fn renew(&self, own: ProcessId) -> Result<(), MetaError> {
        let (env, peers) = (&self.peers.env, &self.peers);
        let (begun, before) = (env.now(), self.known_processes());
        let renewed = transact_urgently(env, &*peers.kv, begun + LIMIT, |txn| {
            Box::pin(async move {
                let (all, found) = (process::all(txn).await?, process::load(txn, own).await?);
                let is_live = |it: &Process| it.state == State::Live;
                let mistaken = || {
                    env.makes_mistake(Mistake::RenewWhenRetired)
                        .then(|| self.record(0))
                };
                let found = found.filter(is_live).or_else(mistaken);
                if let Some(found) = &found {
                    process::store(txn, own, Some(&self.record(found.renewals.wrapping_add(1))));
                }
                Ok::<_, MetaError>((all, found.is_some()))
            })
        });
        let (mut all, is_renewed) = renewed.await?;
        if is_renewed {
            let now = self.leases.env.now();
            self.leases.table.lock().renew(begun + VALID, now);
            all.retain(|(id, _)| *id != own);
        } else {
            tracing::warn!(
                "other metadata servers have retired this one, because it was silent or could not be reached; it begins anew"
            );
            let was_in_time = self.leases.granting_process().is_some();
            peers.known.lock().apart_until = was_in_time.then(|| env.now() + APART);
            self.leases.table.lock().retire();
            peers.known.lock().retirements.push(env.now());
            metrics::retired();
        }
        self.take(all, before);
        Ok(())
    }

    fn known_processes(&self) -> BTreeSet<ProcessId> {
        self.peers
            .known
            .lock()
            .others
            .keys()
            .copied()
            .collect_tree()
    }

    /// Whether this server goes on standing by. After `APART`, it does so while it reaches some
    /// live servers and not all. If it reaches none, the clients may not reach them either.
    async fn stays_apart(&self) -> Result<bool, MetaError> {
        let (peers, before) = (&self.peers, self.known_processes());
        let Some(until) = peers.known.lock().apart_until else {
            return Ok(false);
        };
        let mut all = process::all(&mut *peers.kv.begin_urgent()).await?;
        self.take(all.clone(), before);
        all.retain(|(_, it)| it.state == State::Live);
        let reached = if until > peers.env.now() {
            vec![false; all.len()]
        } else {
            join_all(all.iter().map(|(_, it)| peers.reaches(&it.address))).await
        };
        let stays =
            reached.contains(&false) && (until > peers.env.now() || reached.contains(&true));
        (self.refuse)(stays.then(|| APART_REASON.to_owned()));
        let known = &mut *peers.known.lock();
        known.apart_until = stays.then_some(until);
        // Otherwise it would retire the server that has retired it.
        (known.others.values_mut()).for_each(|it| (it.is_suspect, it.unreached) = (false, 0));
        Ok(stays)
    }

    /// Takes the records of the others. `before` are the processes that were known before these
    /// were read.
    fn take(&self, all: Vec<(ProcessId, Process)>, mut before: BTreeSet<ProcessId>) {
        let (peers, now) = (&self.peers, self.peers.env.now());
        peers
            .kv
            .set_server_count(1 + all.iter().filter(|(_, it)| it.state == State::Live).count());
        let mut known = peers.known.lock();
        for (id, record) in all {
            before.remove(&id);
            let peer = known
                .others
                .entry(id)
                .or_insert_with(|| Peer::new(record.clone(), now));
            (peer.seen, peer.still) = if peer.record.renewals == record.renewals {
                (peer.seen, peer.still + u32::from(peer.seen < now))
            } else {
                (now, 0)
            };
            peer.record = record;
        }
        before.into_iter().for_each(|id| known.note_gone(id));
        peers.changed.notify_waiters();
    }

    /// Retires and removes the records of others.
    async fn judge(&self) -> Result<(), MetaError> {
        let (env, peers) = (&self.peers.env, &self.peers);
        let others = peers.known.lock().others.clone();
        for (id, peer) in others {
            let is_silent = peer.still >= SILENT || peer.unreached >= SILENT;
            let is_over =
                peer.seen + REMOVAL <= env.now() || env.makes_mistake(Mistake::RemoveRecordEarly);
            if !(is_silent && peer.record.state == State::Live
                || is_over && peer.record.state != State::Live)
            {
                continue;
            }
            let judged = transact_urgently(env, &*peers.kv, env.now() + LIMIT, |txn| {
                Box::pin(end(txn, id, &peer, is_over))
            });
            let (after, mut known) = (judged.await?, peers.known.lock());
            if peer.record.state == State::Live
                && after.as_ref().is_none_or(|it| it.state == State::Retired)
            {
                let (node, is_unreachable) = (peer.record.node, peer.still < SILENT);
                tracing::warn!(%node, is_unreachable, "a metadata server is retired, because it is silent or cannot be reached");
            }
            match (after, known.others.get_mut(&id)) {
                (Some(after), Some(peer)) if after.renewals == peer.record.renewals => {
                    peer.record = after
                }
                (Some(after), Some(peer)) => *peer = Peer::new(after, env.now()),
                (_, _) => known.note_gone(id),
            }
            peers.changed.notify_waiters();
        }
        Ok(())
    }

    /// Finds out whether the servers for which requests wait can be reached.
    fn ping(&self) {
        let mut known = self.peers.known.lock();
        let others = known
            .others
            .iter_mut()
            .filter(|(_, peer)| peer.is_suspect || peer.unreached > 0);
        let pinged: Vec<_> = others
            .map(|(id, peer)| {
                peer.is_suspect = false;
                (*id, peer.record.address.clone())
            })
            .collect();
        drop(known);
        for (id, address) in pinged {
            let peers = self.peers.clone();
            self.peers.env.spawn_detached("ping", async move {
                let is_reached = peers.reaches(&address).await;
                if let Some(peer) = peers.known.lock().others.get_mut(&id) {
                    peer.unreached = if is_reached { 0 } else { peer.unreached + 1 };
                }
            });
        }
    }

    async fn keep(&self) -> Result<(), MetaError> {
        // A server whose key was removed must let itself be retired.
        let protection = self.peers.endpoint.protection();
        if protection.is_some_and(Protection::refuses_all) || self.leases.table.lock().is_ending {
            return Ok(());
        }
        if let Some(own) = self.leases.process() {
            self.renew(own).await?;
        }
        if self.leases.process().is_none() && !self.stays_apart().await? {
            self.register().await?;
        }
        self.ping();
        self.judge().await
    }

    /// When the next record can be removed.
    fn next_removal(&self) -> Option<Instant> {
        let known = self.peers.known.lock();
        let retired = known
            .others
            .values()
            .filter(|it| it.record.state != State::Live);
        retired.map(|peer| peer.seen + REMOVAL).min()
    }
}

/// Retires a record, or removes it if it `is_over`. Returns what the store has afterwards.
async fn end(
    txn: &mut dyn Transaction,
    id: ProcessId,
    peer: &Peer,
    is_over: bool,
) -> Result<Option<Process>, MetaError> {
    let Some(mut found) = process::load(txn, id).await? else {
        return Ok(None);
    };
    let stands_still = found.renewals == peer.record.renewals;
    if stands_still && is_over {
        process::store(txn, id, None);
        return Ok(None);
    }
    if found.state == State::Live && (stands_still || peer.unreached >= SILENT) {
        found.state = State::Retired;
        process::store(txn, id, Some(&found));
    }
    Ok(Some(found))
}

impl Peers {
    /// Pings a server.
    async fn reaches(&self, address: &str) -> bool {
        // No change has this number.
        let request = DoneRequest {
            id: 0,
            ending: Ending::Known,
        };
        let sent = self.send::<Done>(address, &request, self.env.now() + LIMIT);
        let failure = sent.await.err();
        failure.is_none_or(|status| status.code == StatusCode::Overloaded)
    }

    /// Retires this server, which is about to end. `has_ended` says that all its clients have given
    /// up their leases.
    pub(crate) async fn leave(
        &self,
        own: ProcessId,
        has_ended: bool,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        transact_urgently(&self.env, &*self.kv, deadline, |txn| {
            Box::pin(async move {
                if let Some(mut found) = process::load(txn, own).await? {
                    found.state = if has_ended {
                        State::Ended
                    } else {
                        State::Retired
                    };
                    process::store(txn, own, Some(&found));
                }
                Ok(())
            })
        })
        .await
    }
}

impl Worker for Roster {
    fn name(&self) -> &'static str {
        "roster"
    }

    async fn step(&mut self) -> Next {
        let (env, next) = (&self.peers.env, self.peers.env.now() + INTERVAL);
        let mut kept = self.keep().await;
        // Changes wait for this, so it is not left to the next renewal.
        if let Some(removal) = self.next_removal().filter(|at| kept.is_ok() && *at < next) {
            env.sleep_until(removal).await;
            kept = self.judge().await;
        }
        if let Err(error) = kept {
            // The readiness report says that the store fails. The others cannot renew either.
            tracing::debug!(%error, "cannot renew the record of this server");
            self.peers
                .known
                .lock()
                .others
                .values_mut()
                .for_each(|peer| peer.still = 0);
        }
        Next::Wait(next.saturating_duration_since(env.now()).max(INTERVAL / 10))
    }

    fn status(&self) -> String {
        let others = self.peers.known.lock().others.len();
        match self.leases.granting_process() {
            Some(_) => format!("serving, beside {others} others"),
            None => "granting no terms".to_owned(),
        }
    }
}
