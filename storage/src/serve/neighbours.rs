//! Checks that a request between storage nodes comes from the node that has the right place in the
//! chain (protocol AU15). So a stolen node reaches only the chains whose chunks it has anyway.

use net::Incoming;
use types::{
    access::{Principal, Role},
    id::ChainId,
    status::Status,
    version::ChainVersion,
};

use crate::{node::Node, replica::role::Refusal};

/// Which node may send a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sender {
    /// That of the target directly before this node's.
    Predecessor,
    /// That of any target of the chain, or of its group.
    Member,
    /// The predecessor, or any member while no target serves (DU4).
    Comparing,
}

/// The sender of a request, if it is known to be a storage node.
pub(crate) fn storage_node(incoming: &Incoming) -> Option<&Principal> {
    let principal = incoming.identified.as_ref().map(|peer| &peer.principal);
    principal.filter(|principal| principal.role == Role::Storage)
}

/// Checks a request if a storage node has sent it to a protected node. The role of all others
/// decides what they may do.
///
/// # Errors
/// `WrongRole`; `ChainVersionMismatch` if the request is for another version of the chain.
pub(crate) async fn check(
    node: &Node,
    incoming: &Incoming,
    chain: ChainId,
    version: ChainVersion,
    wanted: Sender,
) -> Result<(), Status> {
    let Some(sender) = storage_node(incoming) else {
        return Ok(());
    };
    let target = node.target_of(chain)?;
    let view = node.catch_up(&target, version, incoming.deadline).await;
    // The handler requires the same version, so it acts on the chain that is checked here.
    if view.chain.version != version {
        let (mine, theirs) = (view.chain.version, version);
        return Err(Refusal::ChainVersion { mine, theirs }.status(view.routing));
    }
    let map = node.routing.current();
    let is_senders = |id| map.targets.get(&id).map(|target| target.node) == sender.node;
    let is_allowed = match wanted {
        Sender::Comparing if view.chain.head().is_none() => view
            .chain
            .targets
            .iter()
            .any(|member| is_senders(member.id)),
        Sender::Predecessor | Sender::Comparing => {
            let before = view.chain.predecessor(target.id);
            before.is_some_and(|before| is_senders(before.id))
        }
        Sender::Member => {
            let group = view
                .chain
                .group()
                .into_iter()
                .flat_map(|group| group.members(&map));
            let mut targets = group.chain([&*view.chain]).flat_map(|chain| &chain.targets);
            targets.any(|member| is_senders(member.id))
        }
    };
    let refusal = || Refusal::OtherSender { chain }.status(view.routing);
    is_allowed.then_some(()).ok_or_else(refusal)
}
