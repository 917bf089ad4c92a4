//! Makes one write of the ranges of an `Update::Scatter` (protocol W16).

use engine::{EngineError, Hashed, ReadVersion};
use role::OPERATION_COST;
use types::{
    chunk::{Update, scatter},
    rpc::storage::{Change, UpdateItem},
    status::{Status, StatusCode},
};

use super::{change, forwarder::NewVersion};
use crate::{node::Node, target::Target};

/// The bytes that the write of this update has, beyond those of its payload.
pub(super) fn added_bytes(item: &UpdateItem, payload: usize) -> usize {
    match item.update {
        Update::Scatter { length, .. } => (length as usize).saturating_sub(payload),
        _ => 0,
    }
}

/// Replaces scattered ranges by a write of their whole span, with the committed bytes between them.
/// The caller holds the chunk lock, and no version is pending.
///
/// # Errors
/// Nothing has changed then.
pub(super) async fn fill(node: &Node, target: &Target, new: &mut NewVersion) -> Result<(), Status> {
    let (Change::Update(Update::Scatter { offset, length }), Some(ranges)) =
        (new.change, &new.payload)
    else {
        return Ok(());
    };
    let (engine, queue) = (target.disk.engine()?, &target.disk.queue);
    let (client, cost) = (new.client(), OPERATION_COST + u64::from(length));
    let permit = queue.enter(&node.env, new.sharer, client, cost).await;
    let key = target.key(new.chunk);
    let old = match engine
        .read(key, ReadVersion::Committed, offset, length)
        .await
    {
        Ok(read) => Some(read.data),
        Err(EngineError::NotFound { .. }) => None,
        Err(error) => return Err(change::not_written(node, target, new.chunk, error).status),
    };
    drop(permit);
    let old = old.as_deref().unwrap_or_default();
    let mut span = node.endpoint.buffers().allocate(length as usize);
    span[..old.len()].copy_from_slice(old);
    span[old.len()..].fill(0);
    if scatter::apply(ranges, &mut span).is_none() {
        let why = format!("the ranges of the update do not have a span of {length} bytes");
        return Err(Status::new(StatusCode::InvalidArgument, why).refused());
    }
    let span = Hashed::new(span.freeze());
    new.change = Change::Update(Update::Write { offset, length });
    (new.checksum, new.payload) = (span.whole(), Some(span));
    Ok(())
}
