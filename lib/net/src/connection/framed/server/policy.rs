//! What a server does with its connections when the policy of the cluster changes (protocol section
//! 15).
//!
//! A connection never changes how it transports data. If a new one would differ, the server retires
//! the old one: the client gets a Goodbye and connects again before its next request, and the
//! requests under way are answered. Only when the cluster becomes protected, the connections of
//! clients without a listed key are closed at once.

use std::{sync::Arc, time::Duration};

use super::{CloseReason, FrameServer, Peer, REQUEST_MS_MAX};
use crate::protection::Protection;

/// Whether a new connection of this client would differ.
fn is_outdated(peer: &Peer, protection: &Protection) -> bool {
    let now = protection.policy().unwrap_or_default().encryption;
    let unlisted = peer.key.filter(|_| peer.identified.is_none());
    peer.encryption.is_some_and(|then| then != now)
        || unlisted.is_some_and(|key| protection.identify_key(key).is_some())
}

impl FrameServer {
    /// Applies each new policy and each new list. Never returns.
    pub(super) async fn follow_policy(self: &Arc<Self>) {
        let Some(protection) = &self.context.protection else {
            return std::future::pending().await;
        };
        let (mut policies, mut lists) = (protection.policies(), protection.subscribe());
        loop {
            // The senders belong to `protection`, so neither of these fails.
            tokio::select! {
                _ = policies.changed() => {}
                _ = lists.changed() => {}
            }
            self.apply_policy(protection);
        }
    }

    /// Applies the policy to a connection that has just begun, because it may have changed during
    /// the greeting. Returns whether its requests may be read.
    pub(super) fn check_policy(self: &Arc<Self>, peer: &Peer) -> bool {
        let Some(protection) = &self.context.protection else {
            return true;
        };
        let is_refused = peer.identified.is_none() && !protection.is_open();
        if is_refused {
            peer.link.close(&CloseReason::Local);
        } else if is_outdated(peer, protection) {
            self.apply_policy(protection);
        }
        !is_refused
    }

    fn apply_policy(self: &Arc<Self>, protection: &Protection) {
        if !protection.is_open() {
            self.connections.close_unknown();
        }
        let limit = Duration::from_millis(REQUEST_MS_MAX.into());
        let why = "the policy of the cluster has changed";
        for peer in self
            .connections
            .choose_to_retire(|peer| is_outdated(peer, protection))
        {
            self.retire(peer, why, CloseReason::Local, limit);
        }
    }
}
