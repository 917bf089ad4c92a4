//! The actions of operators. What only the leader's memory can tell is checked here, and the rest
//! when the entry is applied (`action`).

use common::env::Instant;
use types::{
    rpc::operator::{
        AddTargetReply, AddTargetRequest, AppendTableRequest, ForceLastServingRequest, Loss,
        RemoveTargetRequest, RotateChainReply, RotateChainRequest, SetPreferredRequest,
    },
    status::{Status, StatusCode},
    version::ChainTableVersion,
};

use super::{Manager, Memory};
use crate::state::{
    apply,
    cluster::Cluster,
    command::{Acted, Action, Asked, Command, Location, Outcome},
};

impl Manager {
    /// Appends a version to a chain table.
    pub(crate) async fn append_table(
        &self,
        request: AppendTableRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<ChainTableVersion, Status> {
        let (table, chains) = (request.table, request.chains);
        let action = Action::AppendTable { table, chains };
        match self.act(action, asked, deadline).await? {
            Acted::Appended(version) => Ok(version),
            other => Err(unexpected(&other)),
        }
    }

    /// Adds a target on a working disk.
    pub(crate) async fn add_target(
        &self,
        request: AddTargetRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<AddTargetReply, Status> {
        self.lead(|memory, _, _| check_disk(memory, &request))??;
        let (node, disk) = (request.node, request.disk);
        let action = Action::AddReplica {
            chain: request.chain,
            location: Location { node, disk },
        };
        match self.act(action, asked, deadline).await? {
            Acted::Added(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes an Offline target.
    pub(crate) async fn remove_target(
        &self,
        request: RemoveTargetRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (target, replicas) = (request.target, request.replicas);
        let action = Action::RemoveTarget { target, replicas };
        match self.act(action, asked, deadline).await? {
            Acted::Removed => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the preferred order of a chain.
    pub(crate) async fn set_preferred(
        &self,
        request: SetPreferredRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (chain, order) = (request.chain, request.order);
        let action = Action::SetPreferred { chain, order };
        match self.act(action, asked, deadline).await? {
            Acted::Preferred => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Begins one step towards the preferred order.
    pub(crate) async fn rotate_chain(
        &self,
        request: RotateChainRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<RotateChainReply, Status> {
        let chain = request.chain;
        match self.act(Action::Rotate { chain }, asked, deadline).await? {
            Acted::Rotating(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Forces a chain to continue with a target that may lack acknowledged writes.
    pub(crate) async fn force_last_serving(
        &self,
        request: ForceLastServingRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Loss, Status> {
        self.lead(|memory, cluster, _| check_settled(memory, cluster))??;
        let ForceLastServingRequest {
            chain,
            target,
            loss,
        } = request;
        // A member of a group keeps its own rules, because it can be rebuilt.
        let is_stale = self.lead(|memory, cluster, _| {
            let has_replicas = cluster
                .routing
                .chains
                .get(&chain)
                .is_some_and(|it| it.group().is_none());
            has_replicas
                && memory
                    .leases
                    .heard()
                    .stale_version(&cluster.routing, target)
                    .is_some()
        })?;
        let action = if is_stale {
            Action::ForceStale {
                chain,
                target,
                loss,
            }
        } else {
            Action::ForceLastServing {
                chain,
                target,
                loss,
            }
        };
        match self.act(action, asked, deadline).await? {
            Acted::Forced(loss) => {
                tracing::warn!(
                    chain = %loss.chain,
                    version = %loss.version,
                    target = %loss.target,
                    "an operator forced a chain to continue with a target that may lack acknowledged writes"
                );
                Ok(loss)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Lists the losses that operators have accepted.
    pub(crate) fn losses(&self) -> Result<Vec<Loss>, Status> {
        self.lead(|_, cluster, _| cluster.losses.clone())
    }

    /// Puts an action into the log. Then the leader's loop computes what follows from it.
    pub(super) async fn act(
        &self,
        action: Action,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Acted, Status> {
        self.lead(|_, _, _| ())?;
        tracing::debug!(?action, "action of an operator");
        let command = Command::Act { action, asked };
        // Tried on a copy of the state first, so that a wrong action, or one that is too long for
        // an entry, does not get into the log.
        apply::apply(&mut Cluster::clone(&self.cluster()), &command).accepted()?;
        match self.propose(command, deadline).await? {
            Outcome::Acted(acted) => {
                self.news.notify_one();
                Ok(acted)
            }
            other => Err(unexpected(&other)),
        }
    }
}

/// The error for a request whose id was used before for another kind of request. That is a bug of
/// the caller.
pub(super) fn unexpected(result: &impl std::fmt::Debug) -> Status {
    let message =
        format!("the id of this request was used before, for a request with the result {result:?}");
    Status::new(StatusCode::InvalidArgument, message)
}

/// Checks that the node has reported the disk, and that the disk is in service: otherwise it could
/// never hold the target.
fn check_disk(memory: &Memory, request: &AddTargetRequest) -> Result<(), Status> {
    let (node, disk) = (request.node, request.disk);
    let disks = memory.leases.heard().disks_of(node);
    if disks.is_empty() {
        let message = format!(
            "node {node} has not reported its disks to this manager: is it a storage node, and does it run?"
        );
        return Err(Status::new(StatusCode::NotReady, message));
    }
    match disks.iter().find(|report| report.disk == disk) {
        None => {
            let message = format!("node {node} has {} disks, and no disk {disk}", disks.len());
            Err(Status::new(StatusCode::UnknownEntity, message))
        }
        Some(report) => match &report.failure {
            Some(failure) => {
                let message = format!("disk {disk} of node {node} is out of service: {failure}");
                Err(Status::new(StatusCode::Conflict, message))
            }
            None => Ok(()),
        },
    }
}

/// Checks that this leader has heard from all storage nodes. Before that, it does not know which
/// targets are about to return.
fn check_settled(memory: &Memory, cluster: &Cluster) -> Result<(), Status> {
    if memory.leases.has_settled(cluster) {
        return Ok(());
    }
    let message = "this manager has not heard from all storage nodes yet; one of the last serving targets may be about to \
                   return. Try again in a few seconds";
    Err(Status::new(StatusCode::NotReady, message))
}
