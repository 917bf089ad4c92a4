//! Recalls delegations, and waits until they are returned or their holders are silent
//! (protocol DG3, DG18).
//!
//! The store says who has a unit. The server in the holder's record sends the notice, and says for
//! how long the holder has been silent.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use kv::{Kv, KvError, ReadMode, Transaction};
use tokio::sync::Notify;
use types::{
    id::ClientId,
    lease::{Fact, MARGIN, TERM, Unit},
    rpc::meta::{RecallUnits, RecallUnitsRequest},
    timeouts::{OPERATION_LIMIT, exceeds},
};

use super::{LeaseServer, recall::CHECK_EVERY};
use crate::{
    error::MetaError,
    store::server::{
        delegation::{self, EPOCHS, EpochState, Holder},
        leased,
        process::State,
    },
};

/// After this silence, a mount uses nothing that it knew, and never defers in its epoch again.
const TERM_OVER: Duration = TERM.saturating_add(MARGIN);
/// After this silence, its epoch expires.
const EXPIRY: Duration = Duration::from_secs(10);
/// A mount that has a term and ignores a recall for this long loses the term, and then its epoch.
/// A failed chain stops its log for 30 s.
const OVERDUE: Duration = Duration::from_secs(45);
/// A recall is reported if a request still waits for it after this time.
const REPORTED: Duration = Duration::from_secs(15);
/// A recall that was not repeated for this long is forgotten.
const FORGOTTEN: Duration = Duration::from_secs(15);
/// How often the store is read while another server may commit the `Return`.
const POLL_SHARED: Duration = Duration::from_millis(5);

const _: () = assert!(exceeds(OPERATION_LIMIT, &[OVERDUE, TERM_OVER]));

/// The recalls for which requests of this server wait.
#[derive(Debug, Default)]
pub(super) struct Recalls {
    open: Mutex<BTreeMap<(Holder, Unit), Recall>>,
    returned: Notify,
}

#[derive(Clone, Copy, Debug)]
struct Recall {
    since: Instant,
    repeated: Instant,
    /// When the holder's server has agreed to end its term.
    term_ends: Option<Instant>,
}

/// How the wait for a holder has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waited {
    /// The holder was silent already, so what the transaction has read may be used.
    Silent,
    /// The transaction has to run again.
    Changed,
}

impl Recalls {
    /// Notes that these units are recalled now. Returns the oldest recall of the holder.
    fn repeat(&self, holder: Holder, units: &[Unit], now: Instant) -> Option<Recall> {
        let mut open = self.open.lock();
        open.retain(|_, it| it.repeated + FORGOTTEN > now);
        let new = Recall {
            since: now,
            repeated: now,
            term_ends: None,
        };
        let repeated = units.iter().map(|unit| {
            let recall = open.entry((holder, *unit)).or_insert(new);
            recall.repeated = now;
            *recall
        });
        repeated.min_by_key(|it| it.since)
    }

    fn note_end_of_term(&self, holder: Holder, now: Instant) {
        for (_, recall) in self.open.lock().iter_mut().filter(|it| it.0.0 == holder) {
            recall.term_ends.get_or_insert(now);
        }
    }
}

impl LeaseServer {
    /// Wakes the requests that wait for delegations, after a batch has returned some.
    pub(crate) fn note_returned(&self) {
        self.recalls.returned.notify_waiters();
    }

    /// For operators: the mounts for which requests have waited longer than an epoch takes to
    /// expire.
    pub(crate) fn unanswered_recalls(&self) -> BTreeSet<String> {
        let (open, now) = (self.recalls.open.lock(), self.env.now());
        let waiting = open
            .iter()
            .filter(|(_, it)| it.since + REPORTED < now && it.repeated + TERM > now);
        let describe =
            |client| format!("the recall of a directory: client {client} does not return it");
        waiting
            .map(|((holder, _), _)| describe(holder.client))
            .collect()
    }

    /// Gives a mount the leases on the units that it is about to return. Returns false if it cannot
    /// have them now.
    pub(crate) async fn grant_units(&self, client: ClientId, term: u64, units: &[Unit]) -> bool {
        let grant = |units: &[Unit]| {
            self.table
                .lock()
                .grant_units(client, term, units, self.env.now())
        };
        let Some(unmarked) = grant(units) else {
            return false;
        };
        if unmarked.is_empty() {
            return true;
        }
        self.marks_wanted.notify_one();
        self.until_marked(&unmarked).await && grant(&unmarked).is_some_and(|it| it.is_empty())
    }

    /// Sends a recall to a client for which this server answers. Returns for how long the client
    /// has been silent, or `None` if it has left this server.
    pub(crate) fn recall_here(&self, request: &RecallUnitsRequest) -> Option<Duration> {
        let (mut table, now, client) = (self.table.lock(), self.env.now(), request.client);
        table
            .homes
            .get(&client)
            .filter(|it| it.home.moves == request.moves)?;
        if request.is_overdue {
            table.end_term(client);
        }
        let notices = Vec::from_iter(request.units.iter().copied().map(Fact::Delegation));
        let _heard = table.notify_client(client, &notices, now);
        Some(table.silence_of(client, now))
    }

    /// Like `recall_here`, at the server that answers for the client.
    async fn recall_anywhere(
        &self,
        txn: &mut dyn Transaction,
        client: ClientId,
        units: &[Unit],
        is_overdue: bool,
        limit: Instant,
    ) -> Result<Option<Duration>, MetaError> {
        let Some(home) = leased::load(txn, &[client], ReadMode::Snapshot)
            .await?
            .pop()
            .flatten()
        else {
            // It has ended, or has been silent for longer.
            return Ok(Some(EXPIRY));
        };
        let request = RecallUnitsRequest {
            client,
            moves: home.moves,
            units: units.to_vec(),
            is_overdue,
        };
        if let Some(peers) = self
            .peers()
            .filter(|_| self.process() != Some(home.process))
        {
            let is_awaited = |state| state != State::Ended;
            match peers
                .call::<RecallUnits>(home.process, is_awaited, &request, limit)
                .await
            {
                Ok(Some(silence_ms)) => return Ok(silence_ms.map(Duration::from_millis)),
                Ok(None) => self.adopt(client, home),
                Err(status) => {
                    return Err(KvError::Busy {
                        reason: status.message.to_string(),
                    }
                    .into());
                }
            }
        }
        Ok(self.recall_here(&request))
    }

    /// Recalls units until they are returned or their epoch has expired. With `accepts_silence`,
    /// the end of the holder's term is enough.
    ///
    /// # Errors
    /// `Busy` at the `limit`; those of the store.
    pub(super) async fn recall_units(
        &self,
        kv: &dyn Kv,
        holder: Holder,
        mut units: Vec<Unit>,
        accepts_silence: bool,
        limit: Instant,
    ) -> Result<Waited, MetaError> {
        let (mut asked, mut pause) = (None::<Instant>, POLL_SHARED);
        loop {
            let returned = pin!(self.recalls.returned.notified());
            let (txn, now) = (&mut *kv.begin(), self.env.now());
            self.drop_returned(txn, holder, &mut units).await?;
            if units.is_empty() {
                return Ok(Waited::Changed);
            }
            if asked.is_none_or(|at| at + CHECK_EVERY <= now) {
                let recall = self
                    .recalls
                    .repeat(holder, &units, now)
                    .expect("there are units");
                let is_overdue = recall.since + OVERDUE <= now && recall.term_ends.is_none();
                let silence = self
                    .recall_anywhere(txn, holder.client, &units, is_overdue, limit)
                    .await?;
                if is_overdue && silence.is_some() {
                    self.recalls.note_end_of_term(holder, self.env.now());
                }
                let silence = silence.unwrap_or_default();
                if silence >= EXPIRY || recall.term_ends.is_some_and(|at| at + TERM_OVER <= now) {
                    return expire(txn, holder).await.map(|()| Waited::Changed);
                }
                if silence >= TERM_OVER && accepts_silence {
                    return Ok(asked.map_or(Waited::Silent, |_| Waited::Changed));
                }
                asked = Some(now);
            }
            if now >= limit {
                let reason = format!(
                    "client {} has changes in its log that this request needs, and has not sent them yet; `penstock admin client list` shows its host",
                    holder.client
                );
                return Err(KvError::Busy { reason }.into());
            }
            let wait = self.peers().map_or(CHECK_EVERY, |_| pause);
            pause = CHECK_EVERY.min(pause * 3 / 2);
            let _is_returned = self.env.timeout(wait, returned).await.is_ok();
        }
    }

    /// Removes the units for which a request need not wait any more.
    async fn drop_returned(
        &self,
        txn: &mut dyn Transaction,
        holder: Holder,
        units: &mut Vec<Unit>,
    ) -> Result<(), MetaError> {
        let keys = units.iter().map(|it| delegation::key(it.group()));
        txn.prefetch(Vec::from_iter(keys.chain([EPOCHS.key(holder.client.0)])).into())
            .await?;
        let is_live = delegation::state_of(txn, holder).await? == EpochState::Live;
        for unit in std::mem::take(units) {
            let holdings = delegation::load(txn, unit.group(), ReadMode::Snapshot).await?;
            if is_live && holdings.holder_of(unit) == Some(holder) {
                units.push(unit);
            } else {
                self.recalls.open.lock().remove(&(holder, unit));
            }
        }
        Ok(())
    }
}

/// Stores that an epoch has expired. This conflicts with a batch, so a mount that has just returned
/// keeps its epoch.
async fn expire(txn: &mut dyn Transaction, holder: Holder) -> Result<(), MetaError> {
    let last = EPOCHS
        .load(txn, holder.client.0, ReadMode::Serializable)
        .await?;
    if let Some(mut epoch) = last.filter(|it| it.id == holder.epoch && it.state == EpochState::Live)
    {
        epoch.state = EpochState::Expired;
        EPOCHS.store(txn, holder.client.0, &epoch);
        txn.commit().await?;
        tracing::warn!(client = %holder.client, "a mount does not return its delegations, so other clients may revoke them");
    }
    Ok(())
}
