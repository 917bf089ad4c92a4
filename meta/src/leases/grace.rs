//! The grace period after a time in which this server could grant no terms (protocol LE5). Pure:
//! the caller passes the time.
//!
//! A client whose term has run out is not asked before a file is removed. So removals wait until it
//! has a new term and has asked for its open files, or until it has had enough time for that.

use std::{collections::BTreeSet, time::Duration};

use common::env::Instant;
use types::id::ClientId;

/// When terms have run out, clients need this long to get new ones, and to ask for their open
/// files.
pub(super) const RETURN_TIME: Duration = Duration::from_millis(1500);

/// The clients for which removals wait.
#[derive(Debug)]
pub(super) struct Grace {
    end: Instant,
    /// `None` on a shared store, where clients may turn to other servers.
    awaited: Option<BTreeSet<ClientId>>,
}

impl Grace {
    pub(super) fn begin(awaited: Option<BTreeSet<ClientId>>, now: Instant) -> Self {
        Self {
            end: now + RETURN_TIME,
            awaited,
        }
    }

    /// When it ends at the latest. `None` if all clients have returned.
    pub(super) fn end(&self) -> Option<Instant> {
        let is_waiting = self.awaited.as_ref().is_none_or(|it| !it.is_empty());
        is_waiting.then_some(self.end)
    }

    /// Whether removals wait for a request of this client.
    pub(super) fn awaits(&self, client: ClientId, now: Instant) -> bool {
        self.end > now && self.awaited.as_ref().is_some_and(|it| it.contains(&client))
    }

    /// Notes that a client has leases on its open files, or has ended.
    pub(super) fn note_returned(&mut self, client: ClientId) {
        if let Some(awaited) = &mut self.awaited {
            awaited.remove(&client);
        }
    }
}
