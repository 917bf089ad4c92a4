//! The steps of the machine for a data shard that cannot be read: it is decoded from other shards
//! (protocol EC5, EC6).

use common::env::Instant;
use discovery::is_for_another_replica;
use types::{
    layout::{ChunkRange, Layout},
    rpc::storage::ReadItem,
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use super::{Found, Machine, Memory, Output, PartId, Stored, World};

/// A range of a data shard has to be computed from other shards. The machine has to get this back
/// with `decoded`.
#[derive(Debug)]
pub(in crate::storage::read) struct Decode {
    pub(in crate::storage::read) user: u32,
    pub(in crate::storage::read) part: PartId,
    pub(in crate::storage::read) layout: Layout,
    pub(in crate::storage::read) range: ChunkRange,
    pub(in crate::storage::read) shard: u8,
    /// Why the shard cannot be read. `None` if it is only late.
    pub(in crate::storage::read) cause: Option<Status>,
    pub(in crate::storage::read) deadline: Instant,
    used: RoutingVersion,
}

/// A missing shard is never a hole.
pub(super) fn missing(item: &ReadItem) -> Status {
    let message = format!(
        "chain {} lacks its shard of stripe {}",
        item.chain, item.chunk
    );
    Status::new(StatusCode::ChunkNotFound, message)
}

impl<M: Memory> Machine<M> {
    /// Goes on with a part that no replica can answer now.
    pub(super) fn give_up(
        &mut self,
        world: &World<'_>,
        id: PartId,
        status: Status,
        used: RoutingVersion,
    ) {
        let part = &mut self.parts[id.0];
        let is_of_member =
            is_for_another_replica(status.code) || status.code == StatusCode::ChunkNotFound;
        match part.wanted.stored {
            Stored::Shard(_) if is_of_member && !part.is_decoded => {
                let cost = part.wanted.cost();
                self.load(id, cost);
                self.decode(world, id, Some(status));
            }
            Stored::Source(_) => {
                part.holders += 1;
                self.end(world, id, Err(status), None);
            }
            // Decoding has just failed as a hedge, so it has to be tried again with this knowledge.
            Stored::Shard(_) if status.code == StatusCode::ChunkNotFound => {
                part.is_decoded = false;
                self.give_up(world, id, status, used);
            }
            Stored::Shard(_) | Stored::Replicas => self.wait(id, Some((status, used))),
        }
    }

    pub(super) fn decode(&mut self, world: &World<'_>, id: PartId, cause: Option<Status>) {
        let part = &mut self.parts[id.0];
        let Stored::Shard(shard) = part.wanted.stored else {
            return;
        };
        (part.holders, part.is_decoded) = (part.holders + 1, true);
        self.outputs.push(Output::Decode(Box::new(Decode {
            user: self.calls[part.call.0].user,
            part: id,
            layout: part.wanted.layout.clone(),
            range: part.wanted.chunk,
            shard,
            cause,
            deadline: self.calls[part.call.0].deadline,
            used: world.map.version,
        })));
    }

    /// Takes the bytes that a `Decode` has computed.
    pub(in crate::storage::read) fn decoded(
        &mut self,
        world: &World<'_>,
        decode: &Decode,
        result: Result<M, Status>,
    ) {
        let id = decode.part;
        if !self.is_wanted(id) {
            return self.release(id);
        }
        let part = &mut self.parts[id.0];
        match result {
            Ok(bytes) => {
                self.outputs
                    .extend((part.holders > 1).then_some(Output::HedgeWon));
                self.end(world, id, Ok(Found::All), Some(bytes));
            }
            Err(_) if part.holders > 1 => part.holders -= 1,
            Err(status) => {
                let (call, first) = (part.call, part.failure.take());
                part.holders = 0;
                self.unload(id);
                match first {
                    Some(first) => self.give_up(world, id, first.0, first.1),
                    None => self.wait(id, Some((status, decode.used))),
                }
                self.go_on(world, call);
            }
        }
    }
}
