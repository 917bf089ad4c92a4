//! Writes the data that a deferred create carries to the chains (protocol DG8).

use std::sync::Arc;

use client::{BegunUpdate, Requester};
use futures::future::BoxFuture;
use types::{status::Status, timeouts::SEND_LIMIT};

use crate::{context::Context, delegations::log::Data};

/// The write of the data of a new file.
pub(super) type Storing = BoxFuture<'static, Result<(), Status>>;

/// Stores the data of a new file for its user, after the updates that the previous process has
/// begun.
pub(super) async fn write(
    ctx: Arc<Context>,
    data: Arc<Data>,
    user: u32,
    begun: Vec<BegunUpdate>,
) -> Result<(), Status> {
    let storage = ctx.client.storage.until(ctx.env().now() + SEND_LIMIT);
    for update in begun {
        if let Err(status) = storage.finish(&update, SEND_LIMIT).await {
            tracing::debug!(inode = data.inode.0, %status, "an update of the previous process has failed");
        }
    }
    let written = storage.write(data.inode, &data.layout, 0, data.bytes.clone());
    Requester::background(user).run(written).await
}
