//! The clients of the previous server (protocol LE7 and DU1). They may still use what that server has told them, and they may have write
//! leases that this server does not know.
//!
//! A client can only have the lease of a file that no other client has open for writing, and the store has these sessions. So this server
//! assumes a lease for each such file that another client wants to use, until the writer has reported everything or is gone.

use std::collections::{BTreeMap, BTreeSet};

use common::env::Instant;
use types::{
    id::{ClientId, InodeId},
    lease::{MARGIN, TERM},
};

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Earlier {
    clients: BTreeSet<ClientId>,
    /// When this server began.
    began: Instant,
    /// The clients that may have write leases, each with the files for which one was assumed.
    writers: BTreeMap<ClientId, BTreeSet<InodeId>>,
}

impl Earlier {
    pub(super) fn new(clients: impl IntoIterator<Item = ClientId>, began: Instant) -> Self {
        let clients: BTreeSet<ClientId> = clients.into_iter().collect();
        Self {
            writers: clients.iter().map(|id| (*id, BTreeSet::new())).collect(),
            clients,
            began,
        }
    }

    /// Until when other clients than this one may use what the previous server has told them.
    pub(super) fn terms_end(&self, client: Option<ClientId>, now: Instant) -> Option<Instant> {
        let end = self.began + TERM + MARGIN;
        (end > now && self.clients.iter().any(|other| Some(*other) != client)).then_some(end)
    }

    /// The clients that may have write leases which this server does not know.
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
