//! What a server does with its connections when the policy of the cluster changes (protocol section 15).
//!
//! A connection never changes how it transports data. If a new one would differ, the server retires the old one: the client
//! gets a Goodbye and connects again before its next request, and the requests under way are answered.

use std::{sync::Arc, time::Duration};

use super::{CloseReason, FrameServer, Peer, REQUEST_MS_MAX};
use crate::protection::Protection;

/// Whether a new connection of this client would differ.
fn is_outdated(peer: &Peer, protection: &Protection) -> bool {
    let now = protection.policy().encryption;
    peer.encryption.is_some_and(|then| then != now)
}

impl FrameServer {
    /// Applies each new policy. Never returns.
    pub(super) async fn follow_policy(self: &Arc<Self>) {
        if let Some(protection) = &self.context.protection {
            let mut policies = protection.policies();
            while policies.changed().await.is_ok() {
                self.apply_policy(protection);
            }
        }
        std::future::pending().await
    }

    /// Applies the policy to a connection that has just begun, because it may have changed during the greeting.
    pub(super) fn check_policy(self: &Arc<Self>, peer: &Peer) {
        let protection = self.context.protection.as_ref();
        if let Some(protection) = protection.filter(|protection| is_outdated(peer, protection)) {
            self.apply_policy(protection);
        }
    }

    fn apply_policy(self: &Arc<Self>, protection: &Protection) {
        let limit = Duration::from_millis(REQUEST_MS_MAX.into());
        let why = "the policy of the cluster has changed";
        for peer in self
            .connections
            .choose_to_retire(|peer| is_outdated(peer, protection))
        {
            self.retire(peer, (why, CloseReason::Local), limit);
        }
    }
}
