//! Gives capabilities for chunks to clients that have a grant (protocol AU12).
//!
//! They follow each response that shows files, so that opening a file needs no further request. A client asks for one when it has none, or
//! when its capability has ended.

use std::sync::Arc;

use common::env::Instant;
use net::{Incoming, Router, capabilities::Limited};
use types::{
    capability::{Capability, Rights},
    id::InodeId,
    inode::Inode,
    rpc::meta::{GetAttr, GetCapability, InodeRequest},
    status::{Status, StatusCode},
};

use super::Namespace;
use crate::grant;

/// The capabilities of a client for those of these inodes that it may read or write.
pub(super) fn for_files(
    client: &Limited,
    inodes: Vec<&Inode>,
    now: Instant,
) -> Vec<(InodeId, Capability)> {
    let issue = |inode: &Inode| {
        let rights = grant::rights(&client.grant, inode);
        let rights = Some(rights).filter(|rights| *rights != Rights::default())?;
        Some((inode.id, client.issue(inode.id, rights, now)?))
    };
    inodes.into_iter().filter_map(issue).collect()
}

async fn get(
    namespace: &Namespace,
    request: &InodeRequest,
    incoming: &Incoming,
) -> Result<Option<Capability>, Status> {
    let Some(client) = incoming.limited() else {
        return Ok(None);
    };
    let found = namespace.run::<GetAttr>(&incoming.caller, incoming.deadline, request);
    let inode = found.await?;
    let rights = grant::rights(&client.grant, &inode);
    let issued = client.issue(inode.id, rights, namespace.env.now());
    let message = "this metadata server has not got the secret for capabilities from a manager yet";
    issued
        .map(Some)
        .ok_or_else(|| Status::new(StatusCode::NotReady, message))
}

pub(super) fn routes(namespace: &Arc<Namespace>) -> Router {
    let namespace = namespace.clone();
    Router::new().on::<GetCapability, _, _>(move |request, incoming| {
        let namespace = namespace.clone();
        async move { get(&namespace, &request, &incoming).await }
    })
}
