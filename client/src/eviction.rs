//! Evicts other clients, so that their files and locks are free at once (protocol FA4).
//!
//! Each step can be repeated. If the last ones never happen, the rights of the clients end like
//! those of dead ones (protocol M7).

use std::time::Duration;

use common::env::Instant;
use discovery::Retries;
use futures::future::{join_all, try_join_all};
use types::{
    access::without_key,
    id::ClientId,
    lease::{MARGIN, TERM},
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::{meta::ReleaseHeld, mgmtd::EvictClients, storage::SettleUpdates},
    status::{Status, StatusCode},
    timeouts::{META_ATTEMPT_LIMIT, UPDATE_ATTEMPT_LIMIT},
    user::Identity,
};

use crate::client::Client;

/// Earlier requests have ended by then.
const LIMIT: Duration = UPDATE_ATTEMPT_LIMIT.saturating_mul(2);

impl Client {
    /// Makes all servers refuse these clients, and ends their locks, sessions and leases. **What
    /// they have not sent is lost.** Needs the key of an admin.
    ///
    /// # Errors
    /// When a server that is alive does not confirm it.
    pub async fn evict(&self, clients: Vec<ClientId>) -> Result<(), Status> {
        let (env, deadline) = (&self.env, self.env.now() + LIMIT);
        self.mgmtd
            .call_within::<EvictClients>(&clients, deadline, META_ATTEMPT_LIMIT)
            .await?;
        let terms_end = env.now() + TERM + MARGIN;
        let mut retries = Retries::new(env, &self.routing, "eviction", deadline);
        loop {
            let map = self.routing.current();
            match self.stop_at_all_servers(&map, &clients, deadline).await {
                // Otherwise a chain may have another head.
                Ok(()) if self.routing.current().chains == map.chains => break,
                Ok(()) => {}
                Err(status) => retries.wait(status, map.version).await?,
            }
        }
        env.sleep_until(terms_end).await;
        // Any server that serves can have their write leases of 0.3.0. The others refuse.
        let (map, caller) = (self.routing.current(), self.endpoint.own_caller());
        let release = |address| {
            self.endpoint
                .ask::<ReleaseHeld>(address, &caller, &clients, deadline)
        };
        if !join_all(alive(&map, NodeKind::Meta).map(release))
            .await
            .iter()
            .any(Result::is_ok)
        {
            self.meta
                .call::<ReleaseHeld>(&Identity::root(), &clients)
                .await?;
        }
        Ok(())
    }

    /// A storage node that is not alive gets no lease before it has the list (protocol AU4).
    async fn stop_at_all_servers(
        &self,
        map: &RoutingInfo,
        clients: &[ClientId],
        deadline: Instant,
    ) -> Result<(), Status> {
        let servers = alive(map, NodeKind::Storage).chain(alive(map, NodeKind::Meta));
        try_join_all(servers.map(async |address| {
            let has_evicted =
                net::probe::has_evicted(&self.endpoint, address, clients, deadline).await?;
            let why = || format!("earlier requests still run at {}", without_key(address));
            has_evicted
                .then_some(())
                .ok_or_else(|| Status::new(StatusCode::InProgress, why()))
        }))
        .await?;
        let caller = self.endpoint.own_caller();
        let settle = |address| {
            self.endpoint
                .ask::<SettleUpdates>(address, &caller, &(), deadline)
        };
        try_join_all(alive(map, NodeKind::Storage).map(settle))
            .await
            .map(drop)
    }
}

fn alive(map: &RoutingInfo, kind: NodeKind) -> impl Iterator<Item = &str> {
    let nodes = map
        .nodes
        .values()
        .filter(move |it| it.kind == kind && it.status == NodeStatus::Alive);
    nodes.filter_map(|it| it.addresses.first().map(String::as_str))
}
