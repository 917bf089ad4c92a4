//! Gives capabilities for chunks to clients that have a grant (protocol AU12).
//!
//! They follow each response that shows files, so that opening a file needs no further request. A
//! client asks for one when it has none, or when its capability has ended.

use std::sync::Arc;

use common::env::Instant;
use kv::{Kv as _, ReadMode, Transaction, transact};
use net::{Incoming, Router, capabilities::Limited};
use types::{
    capability::{ATTACHED_MAX, Capability, Rights},
    envelope::ReplyFields,
    id::InodeId,
    inode::{Inode, InodeFlags},
    rpc::meta::{CapabilityRequest, GetAttr, GetCapability, GetLayerCapability, InodeRequest},
    status::{Status, StatusCode},
};

use super::Namespace;
use crate::{
    error::MetaError,
    operation::executor::Server as _,
    rules::{grant, permission},
    store,
};

/// The rights of a mount to the chunks of the ids that it has reserved (protocol DG13).
pub(super) const NEW_FILE: Rights = Rights {
    read: true,
    write: true,
};

/// Adds to a reply the capabilities of a client for those of these inodes that it may read or
/// write.
pub(super) fn attach(
    reply: &mut ReplyFields,
    client: &Limited,
    inodes: Vec<&Inode>,
    has_session: bool,
    now: Instant,
) {
    let issue = |inode: &Inode| {
        let (rights, stack) = (plain_rights(client, inode), inode.stack());
        // Most files have one layer. For the others, the client asks.
        let layer = stack.top.or(stack.frozen.first().map(|layer| layer.id))?;
        let rights = to_layer(rights, inode, layer, has_session);
        let rights = Some(rights).filter(|rights| *rights != Rights::default())?;
        Some((layer, client.issue(layer, rights, now)?))
    };
    let issued = inodes.into_iter().filter_map(issue).take(ATTACHED_MAX);
    reply.capabilities = issued.collect();
}

/// The rights to a layer of a file that follow from those to the file (protocol LY10). `is_known`
/// says that the server knows of the writer.
fn to_layer(rights: Rights, file: &Inode, layer: InodeId, is_known: bool) -> Rights {
    if file.stack().top == Some(layer) {
        Rights {
            write: rights.write && (is_known || !file.has_filesets()),
            ..rights
        }
    } else {
        Rights {
            write: false,
            ..rights
        }
    }
}

/// The rights that a client can get without a change of the file.
fn plain_rights(client: &Limited, inode: &Inode) -> Rights {
    let rights = grant::rights(&client.grant, inode);
    Rights {
        write: rights.write && !grant::may_be_privileged(&client.grant, inode),
        ..rights
    }
}

/// Ends the privileges of a program that the client is about to write. Returns its rights
/// afterwards.
async fn before_write(
    txn: &mut dyn Transaction,
    client: &Limited,
    now_ns: u64,
    inode: InodeId,
) -> Result<Rights, MetaError> {
    let mut inode = store::inode::require(txn, inode, ReadMode::Serializable).await?;
    let (rights, mode) = (
        grant::rights(&client.grant, &inode),
        permission::without_set_id(&inode),
    );
    if rights.write {
        store::xattr::drop_capability(txn, &inode).await?;
    }
    if rights.write && mode != inode.mode {
        inode.mode = mode;
        inode.times.changed(now_ns);
        store::inode::store(txn, &inode);
    }
    Ok(rights)
}

async fn get(
    namespace: &Namespace,
    request: &CapabilityRequest,
    layer: InodeId,
    incoming: &Incoming,
) -> Result<Option<Capability>, Status> {
    let Some(client) = incoming.limited() else {
        return Ok(None);
    };
    let (caller, deadline, id) = (&incoming.caller, incoming.deadline, request.inode);
    let reserved =
        store::server::delegation::reserved_for(&mut *namespace.kv.begin(), layer).await?;
    if reserved.is_some_and(|it| it.client == caller.client) {
        return issue(namespace, client, layer, NEW_FILE);
    }
    let inode = namespace
        .run::<GetAttr>(caller, deadline, &InodeRequest { inode: id })
        .await?;
    let stack = inode.stack();
    if !stack.has(layer) || request.writes && stack.top != Some(layer) {
        return Err(Status::new(
            StatusCode::Sealed,
            format!("inode {id} has other layers by now"),
        ));
    }
    let mut rights = plain_rights(client, &inode);
    if request.writes && rights != grant::rights(&client.grant, &inode) {
        let ctx = namespace.context(caller, InodeId(0));
        let author = Some(crate::leases::Author::of(caller, deadline));
        let (kv, now_ns) = (
            namespace.kv.on_behalf_of(author, &ctx.open_elsewhere),
            ctx.now_ns,
        );
        let changed = transact(&namespace.env, &kv, deadline, |txn| {
            Box::pin(before_write(txn, client, now_ns, id))
        });
        rights = changed.await?;
    }
    let mut is_known = inode.flags.contains(InodeFlags::MAY_BE_WRITTEN);
    if request.writes && inode.has_filesets() && !is_known {
        let sessions =
            store::session::list(&mut *namespace.kv.begin(), id, ReadMode::Snapshot).await?;
        is_known = sessions
            .iter()
            .any(|it| !it.runs && it.client.key_part() == caller.client.key_part());
    }
    issue(
        namespace,
        client,
        layer,
        to_layer(rights, &inode, layer, is_known),
    )
}

fn issue(
    namespace: &Namespace,
    client: &Limited,
    layer: InodeId,
    rights: Rights,
) -> Result<Option<Capability>, Status> {
    let issued = client.issue(layer, rights, namespace.env.now());
    let message = "this metadata server has not got the secret for capabilities from a manager yet";
    issued
        .map(Some)
        .ok_or_else(|| Status::new(StatusCode::NotReady, message))
}

pub(super) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<GetCapability, _>(async |namespace, request, incoming| {
            get(&namespace, &request, request.inode, &incoming).await
        })
        .on::<GetLayerCapability, _>(async |namespace, request, incoming| {
            let issued = get(&namespace, &request.file, request.layer, &incoming).await;
            // The client may have another file with this layer.
            issued.map_err(|status| {
                if status.code == StatusCode::Stale {
                    Status {
                        code: StatusCode::LayerGone,
                        ..status
                    }
                } else {
                    status
                }
            })
        })
}
