//! The cluster manager as the namespace needs it, behind a trait so that tests need no manager.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use common::env::Instant;
use types::{
    id::NodeId, routing::RoutingInfo, rpc::mgmtd::SpaceReply, session::ClientSession,
    status::Status, version::RoutingVersion,
};

/// The cluster as this server sees it.
#[async_trait]
pub trait Cluster: Send + Sync + fmt::Debug + 'static {
    /// The id of this server's node.
    fn node(&self) -> NodeId;

    /// The newest map that this server knows.
    fn routing(&self) -> Arc<RoutingInfo>;

    /// The space of all storage nodes.
    async fn space(&self, deadline: Instant) -> Result<SpaceReply, Status>;

    /// A number that is given out only once.
    async fn take_version(&self, deadline: Instant) -> Result<RoutingVersion, Status>;

    /// The clients that are alive.
    async fn clients(&self, deadline: Instant) -> Result<Vec<ClientSession>, Status>;
}
