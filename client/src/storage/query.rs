//! Queries to chains: the last chunk of a file, its chunks, and the files that have chunks on a
//! chain. Also removes chunks.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
};

use common::{collect::CollectTree as _, env::Instant};
use discovery::{Retries, is_silence};
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use types::{
    capability::{Capability, Right},
    chain::Chain,
    chunk::{ChunkId, Update},
    id::{ChainId, InodeId},
    layout::Layout,
    routing::RoutingInfo,
    rpc::{
        Rpc,
        storage::{
            FoundChunk, Guard, LastChunk, ListFiles, ListFilesReply, ListFilesRequest,
            MeasureFiles, MeasureFilesReply, QueryChunks, QueryChunksReply, QueryChunksRequest,
            QueryLastChunk, QueryLastChunkRequest,
        },
    },
    status::{Outcome, Status, StatusCode},
    timeouts::UPDATE_ATTEMPT_LIMIT,
};

use crate::{
    Requester,
    storage::{PARTS_MAX, Shared, StorageClient},
    stripe,
};

/// Chunks in one answer. They are removed within one deadline.
const CHUNKS_LIMIT: u32 = 256;
/// Files in one answer.
const FILES_LIMIT: u32 = 1000;

/// Asks for a page of the files on a chain, from a chunk on.
fn files_from(chain: &Chain, from: ChunkId) -> ListFilesRequest {
    ListFilesRequest {
        chain: chain.id,
        chain_version: chain.version,
        from,
        limit: FILES_LIMIT,
    }
}

impl StorageClient {
    /// The highest chunk of a file that has bytes, over all chains of its stripe; the file's length
    /// is `index * chunk_size + length`.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub fn last_chunk<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
    ) -> BoxFuture<'a, Result<Option<LastChunk>, Status>> {
        Box::pin(async move {
            let shared = &*self.shared;
            let chains = self.chains(layout).await?;
            let deadline = self.deadline();
            let found: Vec<Option<LastChunk>> = stream::iter(chains)
                .map(|chain| async move { shared.last_chunk_on(chain, inode, deadline).await })
                .buffer_unordered(PARTS_MAX)
                .try_collect()
                .await?;
            Ok(found.into_iter().flatten().max_by_key(|last| last.index))
        })
    }

    /// Removes the chunks of a file with these indices on every chain of its stripe, and returns
    /// their number. Each is removed exactly once, so data that is written after a removal stays.
    ///
    /// # Errors
    /// When a chain did not do this before the deadline. Another call continues the work.
    pub fn remove_chunks<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
        indices: RangeInclusive<u32>,
    ) -> BoxFuture<'a, Result<u64, Status>> {
        Box::pin(async move {
            let shared = &self.shared;
            let chains = self.chains(layout).await?;
            let indices = &indices;
            // All removals run to their end, even when one has failed: an abandoned removal could
            // still remove what is written later.
            let removed: Vec<Result<u64, Status>> = stream::iter(chains)
                .map(|chain| async move { shared.remove_on(chain, inode, indices).await })
                .buffer_unordered(PARTS_MAX)
                .collect()
                .await;
            let changed = removed.iter().any(|result| match result {
                Ok(count) => *count > 0,
                Err(status) => status.outcome == Outcome::Unknown,
            });
            let sum: Result<u64, Status> = removed.into_iter().sum();
            sum.map_err(|status| if changed { status.unknown() } else { status })
        })
    }

    /// Chunks of a file from the one that would hold the byte at offset `length`, and whether there
    /// may be more.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub fn chunks_behind<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
        length: u64,
    ) -> BoxFuture<'a, Result<(Vec<FoundChunk>, bool), Status>> {
        Box::pin(async move {
            let shared = &self.shared;
            let columns = &self.columns(layout).await?;
            let chains: BTreeSet<ChainId> = columns.iter().copied().collect_tree();
            let Some((first, _)) = boundary(layout, length) else {
                return Ok((Vec::new(), false));
            };
            let deadline = self.deadline();
            let pages: Vec<QueryChunksReply> = stream::iter(chains)
                .map(|chain| async move {
                    let page = shared.chunks_on(chain, inode, first, deadline).await?;
                    shared
                        .without_strays(chain, columns, inode, page, deadline)
                        .await
                })
                .buffer_unordered(PARTS_MAX)
                .try_collect()
                .await?;
            let more = pages.iter().any(|page| page.next.is_some());
            let found = pages.into_iter().flat_map(|page| page.chunks);
            Ok((found.collect(), more))
        })
    }

    /// Cuts the chunks that were found behind the first `length` bytes of a file, each only if it
    /// has not changed since. All cuts run to their end, even when one has failed.
    ///
    /// # Errors
    /// `ChunkChanged` when a chunk has changed; other codes when a chain did not do this before the
    /// deadline.
    pub fn cut_chunks<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
        length: u64,
        found: Vec<FoundChunk>,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let Some((first, kept)) = boundary(layout, length) else {
                return Ok(());
            };
            let cuts = found.into_iter().map(|chunk| {
                let update = if chunk.index == first && kept > 0 {
                    Update::Truncate { length: kept }
                } else {
                    Update::Remove
                };
                let id = ChunkId {
                    inode,
                    index: chunk.index,
                };
                (id, update, Guard::Until(chunk.version))
            });
            let deadline = self.deadline();
            self.shared.change(layout, cuts.collect(), deadline).await?;
            Ok(())
        })
    }

    /// How many bytes the chunks of a file hold: its length without the holes.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub fn bytes_held<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
    ) -> BoxFuture<'a, Result<u64, Status>> {
        Box::pin(async move {
            if let Some(coding) = layout.coding() {
                return Ok(coding.length);
            }
            let shared = &self.shared;
            let chains = self.chains(layout).await?;
            let deadline = self.deadline();
            let held: Vec<u64> = stream::iter(chains)
                .map(|chain| async move { shared.bytes_held_on(chain, inode, deadline).await })
                .buffer_unordered(PARTS_MAX)
                .try_collect()
                .await?;
            Ok(held.into_iter().sum())
        })
    }

    /// How many bytes the chunks of a file hold on one chain.
    ///
    /// # Errors
    /// When the chain did not answer before the deadline.
    pub fn bytes_on<'a>(
        &'a self,
        chain: ChainId,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<u64, Status>> {
        Box::pin(async move {
            let deadline = self.deadline();
            self.shared.bytes_held_on(chain, inode, deadline).await
        })
    }

    /// The first chunk from `from` on that a file has.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub fn next_chunk<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
        from: u32,
    ) -> BoxFuture<'a, Result<Option<u32>, Status>> {
        Box::pin(async move {
            let shared = &self.shared;
            let chains = self.chains(layout).await?;
            let deadline = self.deadline();
            let pages: Vec<QueryChunksReply> = stream::iter(chains)
                .map(|chain| async move { shared.chunks_on(chain, inode, from, deadline).await })
                .buffer_unordered(PARTS_MAX)
                .try_collect()
                .await?;
            let firsts = pages.iter().filter_map(|page| page.chunks.first());
            Ok(firsts.map(|chunk| chunk.index).min())
        })
    }

    /// The first of these chunks that a file does not have.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub fn next_hole<'a>(
        &'a self,
        inode: InodeId,
        layout: &'a Layout,
        indices: RangeInclusive<u32>,
    ) -> BoxFuture<'a, Result<Option<u32>, Status>> {
        Box::pin(async move {
            let columns = self.columns(layout).await?;
            let mut pages: BTreeMap<ChainId, QueryChunksReply> = BTreeMap::new();
            for index in indices {
                let chain = columns[index as usize % columns.len()];
                let is_beyond =
                    |page: &QueryChunksReply| page.next.is_some_and(|next| next <= index);
                if pages.get(&chain).is_none_or(is_beyond) {
                    let deadline = self.deadline();
                    let page = self.shared.chunks_on(chain, inode, index, deadline).await?;
                    pages.insert(chain, page);
                }
                let found = &pages[&chain].chunks;
                if found
                    .binary_search_by_key(&index, |chunk| chunk.index)
                    .is_err()
                {
                    return Ok(Some(index));
                }
            }
            Ok(None)
        })
    }

    /// A page of the files that have chunks on a chain, from a chunk on.
    ///
    /// # Errors
    /// When the chain did not answer before the deadline.
    pub fn files_on<'a>(
        &'a self,
        chain: ChainId,
        from: ChunkId,
    ) -> BoxFuture<'a, Result<ListFilesReply, Status>> {
        Box::pin(async move {
            let request = |chain: &Chain, _| files_from(chain, from);
            let is_good = |page: &ListFilesReply| {
                let rising = page.files.windows(2).all(|pair| pair[0] < pair[1]);
                let begins = page.files.first().is_none_or(|first| *first >= from.inode);
                let last = page.files.last().copied().unwrap_or(from.inode);
                let goes_on = page
                    .next
                    .is_none_or(|next| next > from && next.inode >= last);
                rising && begins && goes_on && page.files.len() <= FILES_LIMIT as usize
            };
            let deadline = self.deadline();
            self.shared
                .ask_head::<ListFiles>(chain, None, request, is_good, deadline)
                .await
        })
    }

    /// How much a chain holds of each file, a page of them from a chunk on.
    ///
    /// # Errors
    /// When the chain did not answer before the deadline.
    pub fn measure_on<'a>(
        &'a self,
        chain: ChainId,
        from: ChunkId,
    ) -> BoxFuture<'a, Result<MeasureFilesReply, Status>> {
        Box::pin(async move {
            let request = |chain: &Chain, _| files_from(chain, from);
            let is_good = |page: &MeasureFilesReply| {
                let files = &page.files;
                let rising = files.windows(2).all(|pair| pair[0].inode < pair[1].inode);
                let first = files.first().map_or(from.inode, |file| file.inode);
                let last = files.last().map_or(from.inode, |file| file.inode);
                let goes_on = page
                    .next
                    .is_none_or(|next| next > from && next.inode >= last);
                rising && first >= from.inode && goes_on
            };
            let deadline = self.deadline();
            self.shared
                .ask_head::<MeasureFiles>(chain, None, request, is_good, deadline)
                .await
        })
    }

    /// All chunks that a chain has of a file, also those that its layout does not put there.
    ///
    /// # Errors
    /// When the chain did not answer before the deadline.
    pub fn chunks_of(
        &self,
        chain: ChainId,
        inode: InodeId,
    ) -> BoxFuture<'_, Result<Vec<FoundChunk>, Status>> {
        Box::pin(async move {
            let (mut all, mut from) = (Vec::new(), Some(0));
            while let Some(index) = from {
                let page = self
                    .shared
                    .chunks_on(chain, inode, index, self.deadline())
                    .await?;
                all.extend(page.chunks);
                from = page.next;
            }
            Ok(all)
        })
    }

    /// Whether a chain has chunks of a file.
    ///
    /// # Errors
    /// When the chain did not answer before the deadline.
    pub fn has_chunks_on<'a>(
        &'a self,
        chain: ChainId,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<bool, Status>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let page = self.shared.chunks_on(chain, inode, 0, deadline).await?;
            Ok(!page.chunks.is_empty())
        })
    }

    /// Removes the chunks that one chain holds of a file whose layout is not known any more, and
    /// returns their number.
    ///
    /// # Errors
    /// When the chain did not do this before the deadline. Another call continues the work.
    pub fn remove_from<'a>(
        &'a self,
        chain: ChainId,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<u64, Status>> {
        self.remove_some_from(chain, inode, 0..=u32::MAX)
    }

    /// Like `remove_from`, but only for the chunks with these indices.
    ///
    /// # Errors
    /// See `remove_from`.
    pub fn remove_some_from(
        &self,
        chain: ChainId,
        inode: InodeId,
        indices: RangeInclusive<u32>,
    ) -> BoxFuture<'_, Result<u64, Status>> {
        Box::pin(async move { self.shared.remove_on(chain, inode, &indices).await })
    }

    /// The chains of a layout, each once.
    async fn chains(&self, layout: &Layout) -> Result<BTreeSet<ChainId>, Status> {
        Ok(self.columns(layout).await?.into_iter().collect())
    }

    /// The chains of a layout by column. Waits until the map contains them.
    pub(super) async fn columns(&self, layout: &Layout) -> Result<Vec<ChainId>, Status> {
        stripe::check_layout(layout)?;
        let mut retries = self.shared.retries("storage.chains", self.deadline());
        loop {
            let map = self.shared.routing.current();
            match stripe::columns_of(&map, layout) {
                Ok(columns) => return Ok(columns),
                Err(status) => retries.wait(status, map.version).await?,
            }
        }
    }
}

impl Shared {
    async fn last_chunk_on(
        &self,
        chain: ChainId,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<Option<LastChunk>, Status> {
        let mut retries = self.retries("storage.query_last_chunk", deadline);
        let mut tried = Vec::new();
        loop {
            let shown = self.capability(inode, Right::Query, deadline).await?;
            let map = self.routing.current();
            let asked = self.last_chunk_once(chain, inode, shown, &map, &mut tried, &retries);
            let result = asked
                .await
                .inspect_err(|status| self.failed_with(shown, inode, status));
            match result {
                Ok(last) => return Ok(last),
                Err(status) => retries.wait(status, map.version).await?,
            }
        }
    }

    async fn last_chunk_once(
        &self,
        chain: ChainId,
        inode: InodeId,
        capability: Option<Capability>,
        map: &Arc<RoutingInfo>,
        tried: &mut Vec<types::id::TargetId>,
        retries: &Retries<'_>,
    ) -> Result<Option<LastChunk>, Status> {
        let chain = stripe::chain(map, chain)?;
        let serving: Vec<_> = chain.serving().collect();
        if serving.iter().all(|target| tried.contains(target)) {
            tried.clear();
        }
        let ticket = self
            .choice
            .choose(
                map,
                chain,
                tried,
                Requester::user().unwrap_or(0),
                self.env.now(),
                |_| false,
            )
            .ok_or_else(|| stripe::not_serving(chain))?;
        tried.push(ticket.target);
        let request = QueryLastChunkRequest {
            chain: chain.id,
            chain_version: chain.version,
            target: ticket.target,
            inode,
            capability,
        };
        let address = stripe::address_of(map, ticket.target)?;
        let until = retries.attempt_deadline(self.options.read_attempt);
        let caller = self.caller();
        let asked = self
            .endpoint
            .ask::<QueryLastChunk>(address, &caller, &request, until);
        let serves = |map: &RoutingInfo| stripe::serves(map, chain.id, ticket.target);
        let result = self.while_it_holds(serves, asked).await;
        if let Err(status) = &result
            && is_silence(status.code)
        {
            self.choice.avoid(&ticket, self.env.now());
        }
        result
    }

    /// Removes the chunks on one chain. The time limit starts again with each page, so a long file
    /// may take long.
    async fn remove_on(
        self: &Arc<Self>,
        chain: ChainId,
        inode: InodeId,
        indices: &RangeInclusive<u32>,
    ) -> Result<u64, Status> {
        // Not the layout of the file, because a faulty client may have written chunks that belong
        // on another chain.
        let layout = &stripe::only_on(&self.routing.current(), chain)?;
        let (mut removed, mut from) = (0, Some(*indices.start()));
        while let Some(from_index) = from.filter(|index| indices.contains(index)) {
            let deadline = self.deadline();
            let page = self.chunks_on(chain, inode, from_index, deadline).await;
            let page = page.map_err(|status| partly(removed, status))?;
            let ids = page.chunks.into_iter().map(|chunk| chunk.index);
            let ids = ids
                .filter(|index| indices.contains(index))
                .map(|index| (ChunkId { inode, index }, Update::Remove, Guard::None));
            let changed = self.change(layout, ids.collect(), deadline).await;
            removed += changed.map_err(|status| partly(removed, status))?;
            from = page.next;
        }
        Ok(removed)
    }

    /// Removes the chunks of a page that belong on another chain of the stripe `columns`, and
    /// returns the others. Only a faulty client writes such chunks. A truncate would cut them on
    /// the other chain, and find them again and again.
    async fn without_strays(
        self: &Arc<Self>,
        chain: ChainId,
        columns: &[ChainId],
        inode: InodeId,
        mut page: QueryChunksReply,
        deadline: Instant,
    ) -> Result<QueryChunksReply, Status> {
        let is_stray =
            |chunk: &mut FoundChunk| columns[chunk.index as usize % columns.len()] != chain;
        let removal =
            |FoundChunk { index, .. }| (ChunkId { inode, index }, Update::Remove, Guard::None);
        let strays: Vec<_> = page.chunks.extract_if(.., is_stray).map(removal).collect();
        if !strays.is_empty() {
            let layout = stripe::only_on(&self.routing.current(), chain)?;
            self.change(&layout, strays, deadline).await?;
        }
        Ok(page)
    }

    async fn bytes_held_on(
        &self,
        chain: ChainId,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let (mut held, mut from) = (0, Some(0));
        while let Some(first) = from {
            let page = self.chunks_on(chain, inode, first, deadline).await?;
            let lengths = page.chunks.iter().map(|chunk| u64::from(chunk.length));
            held += lengths.sum::<u64>();
            from = page.next;
        }
        Ok(held)
    }

    /// A page of a file's chunks on a chain.
    pub(super) async fn chunks_on(
        &self,
        chain: ChainId,
        inode: InodeId,
        from_index: u32,
        deadline: Instant,
    ) -> Result<QueryChunksReply, Status> {
        let request = |chain: &Chain, capability| QueryChunksRequest {
            chain: chain.id,
            chain_version: chain.version,
            inode,
            from_index,
            limit: CHUNKS_LIMIT,
            capability,
        };
        let is_good = |page: &QueryChunksReply| makes_sense(page, from_index);
        self.ask_head::<QueryChunks>(chain, Some(inode), request, is_good, deadline)
            .await
    }

    /// Asks the head of a chain until its answer is valid. A request about one `file` shows its
    /// capability.
    pub(super) async fn ask_head<M: Rpc>(
        &self,
        chain: ChainId,
        file: Option<InodeId>,
        request: impl Fn(&Chain, Option<Capability>) -> M::Request,
        is_good: impl Fn(&M::Response) -> bool,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        let mut retries = self.retries(M::NAME, deadline);
        loop {
            let shown = match file {
                Some(inode) => self.capability(inode, Right::Query, deadline).await?,
                None => None,
            };
            let request = |chain: &Chain| request(chain, shown);
            let map = self.routing.current();
            let until = retries.attempt_deadline(UPDATE_ATTEMPT_LIMIT);
            let asked = self.ask_head_once::<M>(&map, chain, &request, until).await;
            if let (Some(inode), Err(status)) = (file, &asked) {
                self.failed_with(shown, inode, status);
            }
            let malformed = || {
                let why = format!("{} of chain {chain} was answered with nonsense", M::NAME);
                Status::new(StatusCode::Malformed, why)
            };
            match asked.and_then(|reply| is_good(&reply).then_some(reply).ok_or_else(malformed)) {
                Ok(reply) => return Ok(reply),
                Err(status) => retries.wait(status, map.version).await?,
            }
        }
    }

    async fn ask_head_once<M: Rpc>(
        &self,
        map: &RoutingInfo,
        chain: ChainId,
        request: &impl Fn(&Chain) -> M::Request,
        until: Instant,
    ) -> Result<M::Response, Status> {
        let chain = stripe::chain(map, chain)?;
        let head = stripe::head(chain)?;
        let address = stripe::address_of(map, head)?;
        let (request, caller) = (request(chain), self.caller());
        let asked = self.endpoint.ask::<M>(address, &caller, &request, until);
        let is_head = |map: &RoutingInfo| stripe::is_head(map, chain.id, head);
        self.while_it_holds(is_head, asked).await
    }
}

/// The error of a removal that failed after it had removed `removed` chunks. Its outcome is a
/// refusal only if this number is 0.
fn partly(removed: u64, status: Status) -> Status {
    if removed == 0 {
        status
    } else {
        status.unknown()
    }
}

/// The first chunk that loses bytes when a file is cut, and how many of its bytes stay. `None`:
/// there cannot be such a chunk.
fn boundary(layout: &Layout, length: u64) -> Option<(u32, u32)> {
    let size = u64::from(layout.chunk_size.max(1));
    let first = u32::try_from(length / size).ok()?;
    Some((first, u32::try_from(length % size).ok()?))
}

/// Whether a page starts where it was asked for, is in order, and ends before the next one.
fn makes_sense(page: &QueryChunksReply, from_index: u32) -> bool {
    let chunks = &page.chunks;
    let rising = chunks.windows(2).all(|pair| pair[0].index < pair[1].index);
    let begins = chunks.first().is_none_or(|first| first.index >= from_index);
    let goes_on = page
        .next
        .is_none_or(|next| chunks.last().is_some_and(|last| last.index < next));
    rising && begins && goes_on && chunks.len() <= CHUNKS_LIMIT as usize
}
