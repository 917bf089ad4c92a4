//! Refuses evicted clients, and tells when their last request has ended (protocol FA4).
//!
//! Each request holds the list that has admitted it. So when no earlier list is in use, no request
//! of a client on the present one runs.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use types::id::ClientId;

/// One version of the list of evicted clients.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    pub(crate) evicted: BTreeSet<ClientId>,
    earlier: Vec<Weak<Fence>>,
}

impl Fence {
    pub(crate) fn replace(present: &mut Arc<Self>, evicted: BTreeSet<ClientId>) {
        if present.evicted != evicted {
            let in_use = present
                .earlier
                .iter()
                .filter(|it| it.strong_count() > 0)
                .cloned();
            let earlier = in_use.chain([Arc::downgrade(present)]).collect();
            *present = Arc::new(Self { evicted, earlier });
        }
    }

    pub(crate) fn has_stopped(&self, clients: &[ClientId]) -> bool {
        clients.iter().all(|it| self.evicted.contains(it))
            && self.earlier.iter().all(|it| it.strong_count() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_stopped_when_all_earlier_requests_have_ended() {
        let mut fence = Arc::<Fence>::default();
        let request = fence.clone();
        Fence::replace(&mut fence, [ClientId(1)].into());
        Fence::replace(&mut fence, [ClientId(1), ClientId(2)].into());
        assert!(!fence.has_stopped(&[ClientId(1)]));
        drop(request);
        assert!(fence.has_stopped(&[ClientId(1)]) && !fence.has_stopped(&[ClientId(3)]));
    }
}
