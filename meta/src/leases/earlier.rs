//! The clients that come from another server (protocol LE7 and CL17). They may have write
//! leases that this server does not know. If that server was the predecessor of this one, they may
//! also still use what it has told them.
//!
//! A client can only have the lease of a file that no other client has open for writing, and the
//! store has these sessions. So this server assumes a lease for each such file that another client
//! wants to use, until the writer has reported everything or is gone.

use std::collections::{BTreeMap, BTreeSet};

use common::env::Instant;
use types::{
    id::{ClientId, InodeId},
    lease::{MARGIN, TERM},
};

/// The clients that may still have leases from another server.
#[derive(Debug)]
pub(super) struct Earlier {
    /// The clients of the predecessor, each with whether it has given up its leases. Then only
    /// removals of files wait for it, until it has asked for its open files.
    clients: BTreeMap<ClientId, bool>,
    /// When their terms are over.
    end: Instant,
    /// The clients that may have write leases, each with the files for which one was assumed.
    writers: BTreeMap<ClientId, BTreeSet<InodeId>>,
}

impl Earlier {
    pub(super) fn new(clients: BTreeMap<ClientId, bool>, began: Instant) -> Self {
        Self {
            writers: clients.keys().map(|id| (*id, BTreeSet::new())).collect(),
            clients,
            end: began + TERM + MARGIN,
        }
    }

    /// Until when a change by this client has to wait for the other clients of the predecessor.
    pub(super) fn terms_end(
        &mut self,
        client: Option<ClientId>,
        removes: bool,
        now: Instant,
    ) -> Option<Instant> {
        if self.end <= now {
            self.clients.clear();
        }
        let waits = |(other, has_ended): (&ClientId, &bool)| {
            Some(*other) != client && (removes || !has_ended)
        };
        self.clients.iter().any(waits).then_some(self.end)
    }

    /// Whether `terms_end` has found that no change waits any more.
    pub(super) fn is_over(&self) -> bool {
        self.clients.is_empty()
    }

    /// Whether removals wait until this client has asked for its open files.
    pub(super) fn awaits(&self, client: ClientId, now: Instant) -> bool {
        self.end > now && self.clients.get(&client) == Some(&true)
    }

    /// Notes that it has done so.
    pub(super) fn note_asked(&mut self, client: ClientId) {
        if self.clients.get(&client) == Some(&true) {
            self.clients.remove(&client);
        }
    }

    /// Notes that a client may have write leases which this server does not know.
    pub(super) fn add_writer(&mut self, client: ClientId) {
        self.writers.insert(client, BTreeSet::new());
    }

    /// These clients.
    pub(super) fn writers(&self) -> impl Iterator<Item = ClientId> {
        self.writers.keys().copied()
    }

    /// The files of such a client for which a lease was assumed.
    pub(super) fn assumed(&mut self, client: ClientId) -> Option<&mut BTreeSet<InodeId>> {
        self.writers.get_mut(&client)
    }

    /// Notes that a client has no unknown write leases. Returns whether that is new.
    pub(super) fn forget(&mut self, client: ClientId) -> bool {
        self.writers.remove(&client).is_some()
    }
}
