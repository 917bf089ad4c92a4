//! Finds and punches holes in files with layers (protocol LY12).
//!
//! The chains list the chunks that exist, a page at a time. So the requests and the memory depend
//! on the data in a range, and not on its length.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use types::{
    chunk::{ChunkId, Update},
    rpc::storage::Guard,
    status::Status,
};

use super::Layers;
use crate::storage::{PARTS_MAX, StorageClient};

/// The most chunks of a coded layer in one listing. It has all chunks, so no chain is asked.
const CODED_MAX: u32 = 1 << 14;
/// The most chunks that are emptied within one deadline.
const EMPTIED_MAX: usize = 1024;

/// All chunks that the layers of a file have in the first part of a range.
struct Listing {
    /// The lengths of the chunks by their indices, for each layer from the top down.
    lists: Vec<BTreeMap<u32, u32>>,
    /// The index with which that part ends.
    last: u32,
}

impl Listing {
    /// Where the rest of the range begins, if it has one.
    fn next(&self, indices: &RangeInclusive<u32>) -> Option<u32> {
        self.last.checked_add(1).filter(|it| indices.contains(it))
    }
}

/// The chunks in which these lists show bytes of the file.
fn with_data(layers: &Layers, lists: Vec<BTreeMap<u32, u32>>) -> BTreeSet<u32> {
    let shown = layers.stack.visible(lists).into_iter();
    shown.filter(|it| it.1 > 0).map(|it| it.0).collect()
}

impl StorageClient {
    /// The first of these chunks in which a file with layers has data.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub async fn next_data_in(
        &self,
        layers: &Layers,
        indices: RangeInclusive<u32>,
    ) -> Result<Option<u32>, Status> {
        let mut from = indices.clone().next();
        while let Some(first) = from {
            let listing = self.list_layers(layers, first, *indices.end()).await?;
            from = listing.next(&indices);
            if let Some(index) = with_data(layers, listing.lists).first() {
                return Ok(Some(*index));
            }
        }
        Ok(None)
    }

    /// The first of these chunks in which a file with layers has no data.
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub async fn next_hole_in(
        &self,
        layers: &Layers,
        indices: RangeInclusive<u32>,
    ) -> Result<Option<u32>, Status> {
        let mut from = indices.clone().next();
        while let Some(first) = from {
            let listing = self.list_layers(layers, first, *indices.end()).await?;
            from = listing.next(&indices);
            let data = with_data(layers, listing.lists);
            if let Some(index) = (first..=listing.last).find(|it| !data.contains(it)) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Makes whole chunks read as zeros. Below the limit of the frozen layers, those that exist
    /// become empty chunks of the top.
    ///
    /// **The caller has to check afterwards that the file still has these frozen layers,** because
    /// a removed layer is listed as an empty one.
    ///
    /// # Errors
    /// As `remove_chunks`.
    pub async fn punch_layers(
        &self,
        layers: &Layers,
        indices: RangeInclusive<u32>,
    ) -> Result<(), Status> {
        self.use_layers(layers)?;
        let (Some(inode), layout) = (layers.stack.top, &layers.layout) else {
            return Ok(());
        };
        let frozen_count = layers.stack.limit().div_ceil(layout.chunk_size.into());
        let frozen_count = u32::try_from(frozen_count).unwrap_or(u32::MAX);
        let mut from = indices.clone().next();
        while let Some(first) = from.filter(|it| *it < frozen_count) {
            let last = (frozen_count - 1).min(*indices.end());
            let mut listing = self.list_layers(layers, first, last).await?;
            from = listing.next(&indices);
            // Also the empty chunks of the top, whose only version may be a pending one.
            let own = std::mem::take(&mut listing.lists[0]);
            let mut emptied = with_data(layers, listing.lists);
            emptied.extend(own.into_keys());
            for page in Vec::from_iter(emptied).chunks(EMPTIED_MAX) {
                for update in [Update::Extend { length: 0 }, Update::Truncate { length: 0 }] {
                    let change = |&index| (ChunkId { inode, index }, update, Guard::None);
                    self.shared
                        .change(layout, page.iter().map(change).collect(), self.deadline())
                        .await?;
                }
            }
        }
        if let Some(first) = from {
            self.remove_chunks(inode, layout, first..=*indices.end())
                .await?;
        }
        Ok(())
    }

    /// Asks each chain of each layer for one page of its chunks from `first` on. The listing ends
    /// with `last`, or with the shortest page.
    async fn list_layers(
        &self,
        layers: &Layers,
        first: u32,
        mut last: u32,
    ) -> Result<Listing, Status> {
        self.use_layers(layers)?;
        let mut columns = Vec::new();
        for (layer, layout) in layers.stack.all(&layers.layout) {
            columns.push(match layout.coding() {
                Some(_) => (layer, Vec::new()),
                None => (layer, self.columns(layout).await?),
            });
        }
        let (mut lists, mut requests) = (vec![BTreeMap::new(); columns.len()], Vec::new());
        for (position, (layer, columns)) in columns.iter().enumerate() {
            let chain_of = move |index: u32| columns[index as usize % columns.len()];
            for chain in BTreeSet::from_iter((first..=last).take(columns.len()).map(chain_of)) {
                requests.push(async move {
                    let deadline = self.deadline();
                    let mut page = self
                        .shared
                        .chunks_on(chain, *layer, first, deadline)
                        .await?;
                    // A chunk on another chain than its own is never read.
                    page.chunks.retain(|it| chain_of(it.index) == chain);
                    Ok::<_, Status>((position, page))
                });
            }
        }
        let mut pages = stream::iter(requests).buffer_unordered(PARTS_MAX);
        while let Some((position, page)) = pages.try_next().await? {
            last = page.next.map_or(last, |next| last.min(next - 1));
            lists[position].extend(page.chunks.iter().map(|it| (it.index, it.length)));
        }
        // Only the lowest layer can be coded.
        if let Some((layer, list)) = layers.stack.frozen.last().zip(lists.last_mut())
            && layer.layout.is_coded()
            && layer.bytes_of(first) > 0
        {
            last = last.min(first.saturating_add(CODED_MAX - 1));
            let chunks = (first..=last).map(|index| (index, layer.bytes_of(index)));
            list.extend(chunks.take_while(|it| it.1 > 0));
        }
        for list in &mut lists {
            list.retain(|index, _| *index <= last);
        }
        Ok(Listing { lists, last })
    }
}
