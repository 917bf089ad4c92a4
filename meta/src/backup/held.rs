//! Sums up how much of each file all chains hold.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use common::collect::CollectTree as _;
use types::{
    chunk::ChunkId,
    id::{ChainId, InodeId},
    routing::RoutingInfo,
    rpc::storage::{HeldOfFile, MeasureFilesReply},
    status::Status,
};

use crate::remote::chunks::Chunks;

/// The files that have chunks, in the order of their inode ids. One page of each chain is in
/// memory.
#[derive(Debug)]
pub struct HeldFiles<'a> {
    chunks: &'a dyn Chunks,
    /// The current page of each chain, by its first file.
    chains: BTreeMap<(InodeId, ChainId), Page>,
}

#[derive(Debug)]
struct Page {
    files: VecDeque<HeldOfFile>,
    next: Option<ChunkId>,
}

impl<'a> HeldFiles<'a> {
    /// Starts with the first page of every chain in the map.
    ///
    /// # Errors
    /// When a chain does not answer.
    pub async fn begin(chunks: &'a dyn Chunks, map: &RoutingInfo) -> Result<Self, Status> {
        let chains = map.tables.values().flat_map(|table| &table.chains);
        // The other members of a group show which layers it has.
        let is_spare = |id: &ChainId| {
            let absent = map.chains.get(id).filter(|chain| chain.head().is_none());
            absent.and_then(|chain| chain.group()?.spare(map)).is_some()
        };
        let chains: BTreeSet<ChainId> = chains.copied().filter(|id| !is_spare(id)).collect_tree();
        let mut held = Self {
            chunks,
            chains: BTreeMap::new(),
        };
        let first = ChunkId {
            inode: InodeId(0),
            index: 0,
        };
        for chain in chains {
            let page = Page {
                files: VecDeque::new(),
                next: Some(first),
            };
            held.put(chain, page).await?;
        }
        Ok(held)
    }

    /// Returns the next file, or `None` after the last one.
    ///
    /// # Errors
    /// When a chain does not answer.
    pub async fn next(&mut self) -> Result<Option<HeldOfFile>, Status> {
        let mut found: Option<HeldOfFile> = None;
        while let Some(first) = self.chains.first_entry() {
            let (inode, chain) = *first.key();
            if found.as_ref().is_some_and(|found| found.inode != inode) {
                break;
            }
            let mut page = first.remove();
            if let Some(part) = page.files.pop_front() {
                found = Some(match found {
                    Some(found) => add_up(found, part),
                    None => part,
                });
            }
            self.put(chain, page).await?;
        }
        Ok(found)
    }

    /// Inserts a chain by its first file. Reads its next page if this one is empty.
    async fn put(&mut self, chain: ChainId, mut page: Page) -> Result<(), Status> {
        while let (true, Some(next)) = (page.files.is_empty(), page.next) {
            let MeasureFilesReply { files, next } = self.chunks.measure_on(chain, next).await?;
            page = Page {
                files: files.into(),
                next,
            };
        }
        // The files of the namespace come last.
        if let Some(first) = page
            .files
            .front()
            .filter(|it| !types::stored_namespace::owns(it.inode))
        {
            self.chains.insert((first.inode, chain), page);
        }
        Ok(())
    }
}

/// Adds up two parts of one file.
fn add_up(one: HeldOfFile, other: HeldOfFile) -> HeldOfFile {
    let last = if one.last.index >= other.last.index {
        one.last
    } else {
        other.last
    };
    HeldOfFile {
        inode: one.inode,
        is_sealed: one.is_sealed || other.is_sealed,
        bytes: one.bytes + other.bytes,
        last,
    }
}
