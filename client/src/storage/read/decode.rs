//! Computes a range of a data shard from the same range of other shards (protocol EC6). The machine
//! reads these like all other parts.

use std::sync::Arc;

use common::buf::{Destination, RegisteredBuf};
use futures::future::BoxFuture;
use types::{
    code::Group,
    status::{Status, StatusCode},
};

use super::{
    Call, buffer_of,
    machine::Decode,
    wanted::{Stored, Wanted},
};
use crate::{metrics, storage::Shared, stripe};

impl Shared {
    /// Does the work, and tells the machine. In a box, because the machine can ask for this again.
    pub(super) fn decode(self: Arc<Self>, decode: Decode) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let result = self.compute(&decode).await.map(Destination::Buffer);
            self.step(self.env.now(), |machine, world| {
                machine.decoded(world, &decode, result)
            });
        })
    }

    async fn compute(self: &Arc<Self>, decode: &Decode) -> Result<RegisteredBuf, Status> {
        let (range, pool) = (decode.range, self.endpoint.buffers());
        let group = stripe::group_of(&self.routing.current(), &decode.layout, range.chunk.index)?;
        let (code, length) = (group.code, range.length as usize);
        let mut shards = Vec::from_iter((0..code.width()).map(|_| None::<RegisteredBuf>));
        let mut others = (0..code.data + code.parity).filter(|shard| *shard != decode.shard);
        let (mut needed, mut failures) =
            (usize::from(code.data), Vec::from_iter(decode.cause.clone()));
        while needed > 0 {
            let part = |shard: u8| {
                let (layout, position) = (decode.layout.clone(), (shard.into(), None));
                let wanted = Wanted {
                    layout,
                    chunk: range,
                    position,
                    stored: Stored::Source(shard),
                };
                (wanted, Destination::Buffer(pool.allocate(length)))
            };
            let parts: super::Parts = others.by_ref().take(needed).map(part).collect();
            if parts.is_empty() {
                return Err(explain(group, failures));
            }
            let mut call = Call::begin(self.clone(), parts, decode.deadline, decode.user);
            while let Some(ended) = call.next().await {
                match ended.result {
                    Ok(_) => {
                        shards[ended.position.0] = buffer_of(ended.into);
                        needed -= 1;
                    }
                    Err(status) if status.code == StatusCode::LayerGone => return Err(status),
                    Err(status) => failures.push(status),
                }
            }
        }
        let (mut bytes, shards) = (
            pool.allocate(length),
            Vec::from_iter(shards.iter().map(Option::as_deref)),
        );
        erasure::decode(code, &shards, decode.shard.into(), &mut bytes)?;
        metrics::decoded(length);
        Ok(bytes)
    }
}

/// The error for too few shards. It is final only if the stripe is missing on so many members that
/// no other one could help.
fn explain(group: Group, mut failures: Vec<Status>) -> Status {
    let is_missing = |status: &Status| status.code == StatusCode::ChunkNotFound;
    let (name, parity) = (group.first, usize::from(group.code.parity));
    if failures.iter().filter(|it| is_missing(it)).count() > parity {
        let message = format!("more than {parity} members of group {name} lack a stripe");
        return Status::new(StatusCode::LayerGone, message);
    }
    failures.retain(|it| !is_missing(it));
    let late = || Status::new(StatusCode::DeadlineExceeded, "a member is late");
    let mut status = failures.pop().unwrap_or_else(late);
    status.message = format!(
        "fewer than {} members of group {name} can be read: {}",
        group.code.data, status.message
    );
    status
}
