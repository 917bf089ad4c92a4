//! Writes and clears marks (protocol MS2, MS6 and MS8). One task does this for all marks of this
//! server, so they change in order.

use std::{sync::Arc, time::Duration};

use common::{
    env::{Instant, Mistake},
    worker::{Next, Worker},
};
use kv::{KeyRange, transact};
use types::{id::ProcessId, lease::Unit};

use super::Peers;
use crate::{
    error::MetaError,
    leases::LeaseServer,
    metrics,
    store::server::{leased, mark},
};

/// How often old marks are looked for, unless they are kept for less.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often old marks are looked for while the mark of a busy directory waits for its last
/// holders. Each change of the directory costs a `Tell` until it is gone.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of a transaction.
const LIMIT: Duration = Duration::from_secs(5);
/// How many marks one transaction of the sweep reads.
const PAGE: usize = 2048;
/// The pause between two of them, and between two looks at whether a sweep is needed.
const SWEEP_PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// The background worker for the marks of this server.
#[derive(Debug)]
pub(crate) struct Marker {
    leases: Arc<LeaseServer>,
    peers: Arc<Peers>,
    /// When old marks are looked for again.
    due: Instant,
    /// See `MetaConfig::mark_ms`.
    kept: Duration,
}

impl Marker {
    pub(crate) fn new(leases: &Arc<LeaseServer>, peers: &Arc<Peers>, kept: Duration) -> Self {
        Self {
            kept,
            leases: leases.clone(),
            peers: peers.clone(),
            due: peers.env.now(),
        }
    }

    /// Returns false if no marks were wanted.
    async fn write(&self) -> bool {
        let (process, units) = {
            let table = &mut *self.leases.table.lock();
            let (Some(process), Some(marks)) = (table.process, &mut table.marks) else {
                return false;
            };
            (process, marks.take_wanted())
        };
        if units.is_empty() {
            return false;
        }
        let (env, units) = (&self.peers.env, &units);
        let written = transact(env, &*self.peers.kv, env.now() + LIMIT, |txn| {
            Box::pin(async move {
                units
                    .iter()
                    .for_each(|unit| mark::store(txn, *unit, process));
                Ok::<_, MetaError>(())
            })
        });
        let is_written = written.await.is_ok();
        let table = &mut *self.leases.table.lock();
        if let Some(marks) = table
            .marks
            .as_mut()
            .filter(|_| table.process == Some(process))
        {
            marks.written(units, is_written.then(|| table.recent.next_ticket()));
            metrics::marks(marks.len());
        }
        self.leases.marked.notify_waiters();
        true
    }

    async fn clear(&self) {
        let env = &self.peers.env;
        let (process, units) = {
            let mut table = self.leases.table.lock();
            (
                table.process,
                table.take_unused_marks(
                    self.kept,
                    env.now(),
                    env.makes_mistake(Mistake::ClearHeldMark),
                ),
            )
        };
        let Some(process) = process.filter(|_| !units.is_empty()) else {
            return;
        };
        let is_cleared = self.clear_in_store(process, &units).await.is_ok();
        let table = &mut *self.leases.table.lock();
        if let Some(marks) = table
            .marks
            .as_mut()
            .filter(|_| table.process == Some(process))
        {
            units
                .iter()
                .filter(|_| !is_cleared)
                .for_each(|unit| marks.found(*unit, env.now()));
            metrics::marks(marks.len());
        }
    }

    async fn clear_in_store(&self, process: ProcessId, units: &[Unit]) -> Result<(), MetaError> {
        let env = &self.peers.env;
        transact(env, &*self.peers.kv, env.now() + LIMIT, |txn| {
            Box::pin(async move {
                for key in units.iter().map(|unit| mark::key(*unit, process)) {
                    // So a commit that is late cannot remove a newer mark.
                    if !env.makes_mistake(Mistake::ClearWithoutConflict) {
                        txn.add_read_conflict(KeyRange::single(&key));
                    }
                    txn.clear(&key);
                }
                Ok(())
            })
        })
        .await
    }
}

impl Worker for Marker {
    fn name(&self) -> &'static str {
        "marker"
    }

    async fn step(&mut self) -> Next {
        let env = &self.peers.env;
        let has_written = self.write().await;
        let is_busy = self
            .leases
            .table
            .lock()
            .marks
            .as_ref()
            .is_some_and(|it| it.has_unwanted());
        if is_busy {
            self.due = self.due.min(env.now() + BUSY_INTERVAL);
        }
        if self.due <= env.now() {
            self.clear().await;
            self.due = env.now() + self.kept.clamp(BUSY_INTERVAL, INTERVAL);
        } else if !has_written {
            let _is_wanted = env
                .timeout_at(self.due, self.leases.marks_wanted.notified())
                .await
                .is_ok();
        }
        Next::Again
    }

    fn status(&self) -> String {
        let table = self.leases.table.lock();
        format!(
            "{} marks",
            table.marks.as_ref().map_or(0, |marks| marks.len())
        )
    }
}

/// The background worker that cleans up after servers whose records are gone: it removes their
/// marks, and adopts their clients.
pub(crate) struct MarkSweeper {
    leases: Arc<LeaseServer>,
    peers: Arc<Peers>,
    is_in_charge: Box<dyn Fn() -> bool + Send + Sync>,
    /// The count of removed records when the last sweep began.
    swept: Option<u64>,
    /// The marks that the present sweep has not reached.
    rest: Option<KeyRange>,
}

impl MarkSweeper {
    pub(crate) fn new(
        leases: &Arc<LeaseServer>,
        peers: &Arc<Peers>,
        is_in_charge: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            leases: leases.clone(),
            peers: peers.clone(),
            is_in_charge: Box::new(is_in_charge),
            swept: None,
            rest: None,
        }
    }

    async fn is_gone(&self, process: ProcessId) -> Result<bool, MetaError> {
        Ok(Some(process) != self.leases.process() && self.peers.find(process).await?.is_none())
    }

    async fn sweep(&mut self) -> Result<(), MetaError> {
        let removals = self.peers.known.lock().removals;
        if !(self.is_in_charge)() {
            (self.swept, self.rest) = (None, None);
        } else if let Some(range) = self.rest.clone() {
            let mut txn = self.peers.kv.begin();
            let (marks, rest) = mark::page(&mut *txn, &range, PAGE).await?;
            for (key, process) in marks {
                if self.is_gone(process).await? {
                    txn.clear(&key);
                }
            }
            txn.commit().await?;
            self.rest = rest;
        } else if self.swept != Some(removals) {
            let homes = leased::all(&mut *self.peers.kv.begin()).await?;
            for (client, home) in homes {
                if self.is_gone(home.process).await? {
                    self.leases.adopt(client, home);
                }
            }
            (self.swept, self.rest) = (Some(removals), Some(mark::range_of_all()));
        }
        Ok(())
    }
}

impl Worker for MarkSweeper {
    fn name(&self) -> &'static str {
        "mark-sweeper"
    }

    async fn step(&mut self) -> Next {
        let swept = self.sweep().await;
        let swept =
            swept.inspect_err(|error| tracing::debug!(%error, "cannot remove old marks now"));
        Next::Wait(SWEEP_PAUSES[usize::from(swept.is_err() || self.rest.is_none())])
    }

    fn status(&self) -> String {
        if self.rest.is_some() {
            "sweeping"
        } else {
            "waiting"
        }
        .to_owned()
    }
}
