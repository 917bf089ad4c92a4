//! Writes coded layers, and finds their missing shards (protocol EC3, EC11). A shard is stored once
//! and never changes, so all of this can be repeated, also by several processes at the same time.

use std::{collections::BTreeMap, time::Duration};

use common::buf::{RegisteredBuf, SharedBuf};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use types::{
    chunk::ChunkId,
    code::{BLOCK, Coding},
    id::InodeId,
    layer::{Layer, Stack},
    layout::Layout,
    rpc::mover::{Encode, EncodeRequest},
    status::{Status, StatusCode},
};

use super::{Found, Layers, PARTS_MAX, StorageClient, content::Content};
use crate::stripe;

/// The stripes that a process codes at the same time. Each needs memory for all of its shards.
pub(super) const STRIPES_MAX: usize = 8;

/// How long a mover may take for a request. Then the caller does the work itself.
const MOVER_LIMIT: Duration = Duration::from_secs(30);

impl StorageClient {
    /// Lets a mover do `encode`. Without one that succeeds, this process does it.
    ///
    /// # Errors
    /// As `encode`.
    pub async fn encode_anywhere(&self, request: &EncodeRequest) -> Result<(), Status> {
        let (shared, map) = (&self.shared, self.shared.routing.current());
        let first = ChunkId {
            inode: request.layer.id,
            index: request.stripes.start,
        };
        if let Some(mover) = map.movers_for(first).first()
            && let Ok(Some(address)) = mover.address()
        {
            let (caller, until) = (shared.caller(), shared.env.now() + MOVER_LIMIT);
            match shared
                .endpoint
                .ask::<Encode>(address, &caller, request, until)
                .await
            {
                Ok(()) => return Ok(()),
                Err(status) => tracing::debug!(%status, "a mover has not coded its stripes"),
            }
        }
        self.encode(request).await
    }

    /// Reads stripes from their sources, computes their parity, and stores all shards.
    ///
    /// # Errors
    /// `InvalidArgument` if the request is not valid, `DataLost` if the sources lack bytes; else as
    /// `read` and `write`.
    pub async fn encode(&self, request: &EncodeRequest) -> Result<(), Status> {
        let EncodeRequest {
            sources,
            layer,
            stripes,
        } = request;
        stripe::check_layout(&layer.layout)?;
        let fits = |it: &Coding| {
            stripes.end <= it.stripes()
                && sources
                    .first()
                    .is_some_and(|first| first.limit == it.length)
        };
        let invalid = || {
            Status::new(
                StatusCode::InvalidArgument,
                "the stripes do not fit their sources",
            )
        };
        let coding = layer.layout.coding().filter(fits).ok_or_else(invalid)?;
        // Until the map has the table.
        self.columns(&layer.layout).await?;
        let (mut plain, frozen) = (layer.layout.clone(), sources.clone());
        plain.rare.edit().coding = None;
        let sources = &Layers::new(
            layer.id,
            Stack {
                frozen,
                ..Stack::default()
            },
            plain,
        );
        let mut stripes = stream::iter(stripes.clone())
            .map(|stripe| self.encode_stripe(sources, layer, coding, stripe))
            .buffer_unordered(STRIPES_MAX);
        // All updates run to their end, because an abandoned one keeps its channel.
        let mut result = Ok(());
        while let Some(done) = stripes.next().await {
            result = result.and(done);
        }
        result
    }

    async fn encode_stripe(
        &self,
        sources: &Layers,
        layer: &Layer,
        coding: Coding,
        index: u32,
    ) -> Result<(), Status> {
        let _memory = self.shared.encoding.acquire().await;
        let (range, pool) = (coding.range_of(index), self.shared.endpoint.buffers());
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let (found, bytes) = self
            .read(
                Content::FreshLayers(sources),
                range.start,
                pool.allocate(length),
            )
            .await;
        if found? != Found::All {
            let message = format!(
                "the sources of layer {} lack bytes after {}",
                layer.id, range.start
            );
            return Err(Status::new(StatusCode::DataLost, message));
        }
        let (bytes, code) = (bytes.freeze(), coding.code);
        let size = length
            .next_multiple_of(BLOCK as usize)
            .min(coding.shard_size as usize);
        let data = Vec::from_iter((0..code.data.into()).map(|shard: usize| {
            let part = length.min(shard * size)..length.min((shard + 1) * size);
            if part.len() == size {
                return bytes.slice(part);
            }
            let mut padded = pool.allocate_zeroed(size);
            padded[..part.len()].copy_from_slice(&bytes[part]);
            padded.freeze()
        }));
        let mut parity = Vec::from_iter((0..code.parity).map(|_| pool.allocate(size)));
        let compute = move || {
            let sources = Vec::from_iter(data.iter().map(|it| &it[..]));
            erasure::encode(
                code,
                &sources,
                &mut Vec::from_iter(parity.iter_mut().map(|it| &mut it[..])),
            )?;
            Ok::<_, Status>(Vec::from_iter(
                data.into_iter()
                    .chain(parity.into_iter().map(RegisteredBuf::freeze)),
            ))
        };
        let shards = self.shared.env.blocking(compute).await?;
        self.store_shards(
            &layer.layout,
            ChunkId {
                inode: layer.id,
                index,
            },
            shards,
        )
        .await
    }

    async fn store_shards(
        &self,
        layout: &Layout,
        stripe: ChunkId,
        shards: Vec<SharedBuf>,
    ) -> Result<(), Status> {
        let map = &self.shared.routing.current();
        let group = stripe::group_of(map, layout, stripe.index)?;
        let store = |(number, shard): (usize, SharedBuf)| async move {
            let layout = stripe::only_on(map, group.chain_of(stripe, number))?;
            self.store_first(
                &layout,
                stripe,
                shard.slice(0..erasure::stored_length(&shard)),
            )
            .await
        };
        let stored = join_all(Vec::from_iter(shards.into_iter().enumerate().map(store))).await;
        stored.into_iter().collect()
    }

    /// The stripes of a coded layer that lack shards, each with the number of these.
    ///
    /// # Errors
    /// When a member did not answer before the deadline.
    pub async fn missing_shards(
        &self,
        layer: InodeId,
        layout: &Layout,
    ) -> Result<BTreeMap<u32, usize>, Status> {
        let (chains, Some(coding)) = (self.columns(layout).await?, layout.coding()) else {
            return Ok(BTreeMap::new());
        };
        let (width, columns) = (coding.code.width(), layout.stripe_size as usize);
        let list = |(position, chain)| async move {
            Ok::<_, Status>((position / width, self.chunks_of(chain, layer).await?))
        };
        let lists = Vec::from_iter(chains.into_iter().enumerate().map(list));
        let (mut lists, mut missing) = (
            stream::iter(lists).buffer_unordered(PARTS_MAX),
            vec![width; coding.stripes() as usize],
        );
        while let Some((column, shards)) = lists.try_next().await? {
            // A shard that has only a pending version may still be discarded.
            let committed = shards
                .iter()
                .filter(|it| it.version.0 > 0)
                .map(|it| it.index as usize);
            for stripe in committed.filter(|stripe| stripe % columns == column) {
                if let Some(count) = missing.get_mut(stripe) {
                    *count = count.saturating_sub(1);
                }
            }
        }
        Ok((0..).zip(missing).filter(|(_, count)| *count > 0).collect())
    }
}
