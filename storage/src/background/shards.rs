//! Reads from the other members of a group, and computes the shards of this one
//! (protocol EC8, EC9). It needs no metadata, because all shards of a stripe have the same chunk
//! id.

use std::{collections::BTreeMap, time::Duration};

use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::Mistake,
};
use futures::future::{join_all, try_join_all};
use net::Bulk;
use types::{
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta},
    code::{Group, SHARD_SIZE_MAX},
    id::{ChainId, TargetId},
    rpc::{
        BulkIndex,
        storage::{
            ListChunksRequest, ListShards, ReadChunks, ReadDone, ReadItem, ReadMode, ReadRequest,
        },
    },
    status::{Status, StatusCode},
};

use crate::{metrics, node::Node, replica::role::address_of};

/// How long another node may take to answer.
const LIMIT: Duration = Duration::from_secs(10);

/// The records in one reply.
const PAGE: u32 = 1024;

/// Reads the beginning of a chunk from a target of another node. The buffer has zeros behind the
/// end of the chunk.
pub(super) async fn read(
    node: &Node,
    chain: &Chain,
    target: TargetId,
    mode: ReadMode,
    chunk: ChunkId,
    length: u32,
) -> Result<(ReadDone, RegisteredBuf), Status> {
    let address = address_of(&node.routing.current(), target)?;
    let item = ReadItem {
        chain: chain.id,
        chain_version: chain.version,
        target,
        chunk,
        offset: 0,
        length,
        destination: BulkIndex(0),
        destination_offset: 0,
        capability: None,
    };
    let request = ReadRequest {
        reads: vec![item],
        mode,
    };
    let bulk = Bulk {
        destinations: vec![node.endpoint.buffers().allocate(length as usize)],
        ..Bulk::default()
    };
    let (mut caller, deadline) = (node.caller(), node.env.now() + LIMIT);
    // Replicas of sealed layers have to be repaired too (protocol LY9). For a shard, `Sealed` says
    // that it is being removed.
    if chain.group().is_none() {
        caller.fields.frozen = Some(Box::new([1, 0, 0, 0]));
    }
    let mut reply = node
        .endpoint
        .for_chunks_of(chunk.inode)
        .call::<ReadChunks>(&address, &caller, &request, bulk, deadline)
        .await;
    let malformed = || Status::new(StatusCode::Malformed, "the reply does not fit the read");
    let done = reply.result?.results.pop().ok_or_else(malformed)??;
    let fits = |buf: &RegisteredBuf| {
        buf.len() == length as usize && done.length == done.chunk_length.min(length)
    };
    let mut buf = reply
        .destinations
        .pop()
        .filter(fits)
        .ok_or_else(malformed)?;
    let (bytes, rest) = buf.split_at_mut(done.length as usize);
    if Checksum::of(bytes) != done.checksum {
        let why = "the bytes read do not match their checksum";
        return Err(Status::new(StatusCode::ChecksumMismatch, why));
    }
    rest.fill(0);
    Ok((done, buf))
}

/// A member of a group.
#[derive(Clone, Copy)]
pub(super) struct GroupMember<'a> {
    pub(super) node: &'a Node,
    pub(super) group: Group,
    pub(super) chain: ChainId,
}

/// The stripes that enough of the other members have, each with the length of its longest shard,
/// and where the next page begins.
pub(super) type Stripes = (Vec<(ChunkId, u32)>, Option<ChunkId>);

impl<'a> GroupMember<'a> {
    /// `None` for a chain with replicas.
    pub(super) fn of(node: &'a Node, chain: &Chain) -> Option<Self> {
        Some(Self {
            node,
            group: chain.group()?,
            chain: chain.id,
        })
    }

    /// The other members that serve, with their targets. Only these are known to have all of their
    /// shards.
    fn others(self) -> Vec<(Chain, TargetId)> {
        let map = self.node.routing.current();
        let others = self.group.members(&map).filter(|it| it.id != self.chain);
        others
            .filter_map(|it| Some((it.clone(), it.head()?)))
            .collect()
    }

    /// A page of the stripes from this one on.
    ///
    /// # Errors
    /// When too few others serve, or one of them does not answer.
    pub(super) async fn list(self, from: ChunkId) -> Result<Stripes, Status> {
        let (node, others, needed) = (self.node, self.others(), usize::from(self.group.code.data));
        if others.len() < needed && !node.env.makes_mistake(Mistake::RebuildFromStaleMember) {
            let why = format!(
                "only {} other members of group {} serve",
                others.len(),
                self.group.first
            );
            return Err(Status::new(StatusCode::WrongRole, why));
        }
        let ask = |(chain, target): (Chain, TargetId)| async move {
            let request = ListChunksRequest {
                chain: chain.id,
                chain_version: chain.version,
                target,
                from,
                limit: PAGE,
            };
            let (address, until) = (
                address_of(&node.routing.current(), target)?,
                node.env.now() + LIMIT,
            );
            node.endpoint
                .ask::<ListShards>(&address, &node.caller(), &request, until)
                .await
        };
        let pages = try_join_all(Vec::from_iter(others.into_iter().map(ask))).await?;
        // Only so far all have answered.
        let next = pages.iter().filter_map(|page| page.next).min();
        if next.is_some_and(|next| next <= from) {
            return Err(Status::new(
                StatusCode::Malformed,
                "a list of shards does not continue",
            ));
        }
        let is_shard = |it: &&ChunkMeta| {
            it.id != ChunkId::HORIZON
                && it.exists
                && it.length <= SHARD_SIZE_MAX
                && next.is_none_or(|end| it.id < end)
        };
        let mut found = BTreeMap::<ChunkId, (usize, u32)>::new();
        for shard in pages.iter().flat_map(|page| &page.chunks).filter(is_shard) {
            let (count, longest) = found.entry(shard.id).or_default();
            (*count, *longest) = (*count + 1, shard.length.max(*longest));
        }
        // The others belong to layers that are being written or removed.
        let whole = found.into_iter().filter(|(_, (count, _))| *count >= needed);
        Ok((
            whole.map(|(id, (_, longest))| (id, longest)).collect(),
            next,
        ))
    }

    /// Computes the shard of this member, which has at most `length` bytes. Up to `spare` more
    /// shards than necessary have to agree. `None` if the stripe is being removed.
    ///
    /// # Errors
    /// When too few members can be read, or their shards contradict each other.
    pub(super) async fn decode(
        self,
        stripe: ChunkId,
        length: u32,
        spare: usize,
    ) -> Result<Option<SharedBuf>, Status> {
        let (node, group, code) = (self.node, self.group, self.group.code);
        let mut shards = Vec::from_iter((0..code.width()).map(|_| None::<RegisteredBuf>));
        let mut others = self.others();
        // So that all members share the work.
        others.sort_by_key(|(chain, _)| group.shard_on(stripe, chain.id));
        let (mut others, mut failure, mut missing) = (others.iter().peekable(), None, 0);
        let (needed, mut count) = (usize::from(code.data), 0);
        while count < needed + spare && others.peek().is_some() {
            let reads =
                others
                    .by_ref()
                    .take(needed + spare - count)
                    .map(|(chain, target)| async move {
                        let read = read(
                            node,
                            chain,
                            *target,
                            ReadMode::Linearizable,
                            stripe,
                            length.max(1),
                        );
                        (group.shard_on(stripe, chain.id), read.await)
                    });
            for (shard, result) in join_all(Vec::from_iter(reads)).await {
                match result {
                    Ok((done, bytes)) => {
                        metrics::shard_read(done.length);
                        (shards[shard], count) = (Some(bytes), count + 1);
                    }
                    // Only the collector sets a marker on a coded layer.
                    Err(status) if status.code == StatusCode::Sealed => return Ok(None),
                    Err(status) if status.code == StatusCode::ChunkNotFound => missing += 1,
                    Err(status) => failure = Some(status),
                }
            }
        }
        if count < needed {
            let why = format!(
                "only {count} other members of group {} serve stripe {stripe}",
                group.first
            );
            return if missing >= code.parity {
                Ok(None)
            } else {
                Err(failure.unwrap_or_else(|| Status::new(StatusCode::WrongRole, why)))
            };
        }
        let (mut bytes, own) = (
            node.endpoint.buffers().allocate(length.max(1) as usize),
            group.shard_on(stripe, self.chain),
        );
        let compute = move || {
            erasure::decode(
                code,
                &Vec::from_iter(shards.iter().map(Option::as_deref)),
                own,
                &mut bytes,
            )?;
            bytes.truncate(erasure::stored_length(&bytes));
            Ok(Some(bytes.freeze()))
        };
        node.env.blocking(compute).await
    }

    /// The bytes that a record of this member describes.
    ///
    /// # Errors
    /// As `decode`, and `DataLost` if the other members give other bytes.
    pub(super) async fn reproduce(
        self,
        meta: &ChunkMeta,
        length: u32,
        spare: usize,
    ) -> Result<Option<SharedBuf>, Status> {
        let decoded = self
            .decode(meta.id, length.min(SHARD_SIZE_MAX), spare)
            .await?;
        match decoded {
            Some(bytes)
                if bytes.len() != meta.length as usize || Checksum::of(&bytes) != meta.checksum =>
            {
                Err(erasure::CodeError::Inconsistent.into())
            }
            decoded => Ok(decoded),
        }
    }
}
