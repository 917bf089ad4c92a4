//! A part of a read, and the chain that has its bytes: that of a chunk, or the member of a group
//! that has a shard (protocol EC2).

use types::{
    chain::Chain,
    layout::{ChunkRange, Layout},
    routing::RoutingInfo,
    status::Status,
};

use crate::stripe;

/// For the caller: the index of a range, and the number of the part if the range has several.
pub(super) type Position = (usize, Option<usize>);

/// A part that a caller wants.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) layout: Layout,
    pub(super) chunk: ChunkRange,
    pub(super) position: Position,
    pub(super) stored: Stored,
}

/// How the bytes of a part are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stored {
    Replicas,
    /// In the data shard with this number. The chunk is its stripe.
    Shard(u8),
    /// In a shard from which another one is decoded. It is asked only once.
    Source(u8),
}

impl Wanted {
    /// `chunk` is a part of `Layout::split`.
    pub(super) fn new(layout: &Layout, mut chunk: ChunkRange, position: Position) -> Self {
        let stored = layout.coding().map_or(Stored::Replicas, |coding| {
            let (number, data) = (chunk.chunk.index, u32::from(coding.code.data));
            chunk.chunk.index = number / data;
            Stored::Shard(u8::try_from(number % data).unwrap_or(0))
        });
        Self {
            layout: layout.clone(),
            chunk,
            position,
            stored,
        }
    }

    pub(super) fn chain<'a>(&self, map: &'a RoutingInfo) -> Result<&'a Chain, Status> {
        let chunk = self.chunk.chunk;
        match self.stored {
            Stored::Replicas => stripe::chain_of(map, &self.layout, chunk.index),
            Stored::Shard(shard) | Stored::Source(shard) => {
                let group = stripe::group_of(map, &self.layout, chunk.index)?;
                stripe::chain(map, group.chain_of(chunk, shard.into()))
            }
        }
    }

    /// How many ranges another attempt reads.
    pub(super) fn cost(&self) -> usize {
        self.layout.coding().map_or(1, |it| it.code.data.into())
    }
}
