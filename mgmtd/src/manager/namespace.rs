//! Records which namespace the cluster has, and where it is stored.

use std::time::Duration;

use common::env::Instant;
use types::{
    id::NamespaceId,
    rpc::mgmtd::RecordStoredNamespaceRequest,
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use super::Manager;
use crate::state::command::Command;

/// How often the maps of the storage nodes are looked at.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Manager {
    /// Records the first namespace. From then on no other one is accepted.
    pub(crate) async fn record_namespace(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.lead(|_, _, _| ())?;
        let recorded = self.propose(Command::RecordNamespace(namespace), deadline);
        recorded.await.map(drop)
    }

    /// See `RaiseStoreCount`.
    pub(crate) async fn raise_store_count(
        &self,
        request: types::rpc::mgmtd::StoreCount,
        deadline: Instant,
    ) -> Result<u64, Status> {
        if self.lead(|_, cluster, _| request.count > cluster.store_count)? {
            self.propose(Command::RaiseStoreCount(request), deadline)
                .await?;
        }
        Ok(self.cluster().store_count)
    }

    /// See `RecordStoredNamespace`.
    pub(crate) async fn record_stored(
        &self,
        request: RecordStoredNamespaceRequest,
        deadline: Instant,
    ) -> Result<RoutingVersion, Status> {
        self.lead(|_, _, _| ())?;
        self.propose(Command::RecordStoredNamespace(request), deadline)
            .await?;
        let version = self.cluster().routing.version;
        while let Some(node) = self
            .lead(|memory, cluster, _| memory.leases.heard().lacking(&cluster.routing, version))?
        {
            if self.env.now() + CHECK_INTERVAL >= deadline {
                return Err(Status::new(
                    StatusCode::DeadlineExceeded,
                    format!("storage node {node} has not stored the new map"),
                ));
            }
            self.env.sleep(CHECK_INTERVAL).await;
        }
        Ok(version)
    }
}
