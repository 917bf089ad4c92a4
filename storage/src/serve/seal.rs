//! Seals layers at the head of a chain (protocol LY4).
//!
//! The marker of a layer is the record of a removed chunk, whose version says what the layer is.
//! Such a record needs no space on the disk, and is copied by a resync like any other.

use common::env::{Instant, Mistake};
use futures::future::join_all;
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update},
    id::InodeId,
    layout::CHUNK_SIZE_MIN,
    rpc::storage::{Change, LastChunk, Marker, SealRequest},
    status::Status,
    user::Sharer,
    version::ChunkVersion,
};

use super::{change, file_chunks::as_head, forwarder::NewVersion, gone};
use crate::{
    forwards::Arrived,
    node::Node,
    replica::{role::Standing, sync::next_page},
    target::{LockedChunk, Target},
};

/// Records read from the engine at a time.
const PAGE: usize = 1024;

/// Returns when the markers are durable on all serving replicas, and no chunk of the layers can
/// change any more.
///
/// # Errors
/// When this is not the head, or a version cannot be made. Some of the layers may be sealed then.
pub(crate) async fn seal(
    node: &Node,
    request: &SealRequest,
    deadline: Instant,
) -> Result<Vec<Option<LastChunk>>, Status> {
    let target = &*as_head(node, request.chain, request.chain_version, deadline).await?;
    gone::prepare(node, target, &request.layers).await?;
    let sealing = Sealing {
        node,
        target,
        request,
        deadline,
    };
    // All run to their end, because a version that is abandoned stays pending.
    let sealed = join_all(request.layers.iter().map(|layer| sealing.layer(*layer))).await;
    sealing.check_head()?;
    sealed.into_iter().collect()
}

struct Sealing<'a> {
    node: &'a Node,
    target: &'a Target,
    request: &'a SealRequest,
    deadline: Instant,
}

impl Sealing<'_> {
    async fn layer(&self, layer: InodeId) -> Result<Option<LastChunk>, Status> {
        self.mark(layer).await?;
        // The removals that follow settle what is left.
        if self.request.marker == Marker::Retired {
            return Ok(None);
        }
        // An update that has not seen the marker holds the lock of its chunk until its version is
        // committed or pending.
        if !self.node.env.makes_mistake(Mistake::SealWithoutWaiting) {
            for chunk in self.target.locked_chunks(layer) {
                self.settle(chunk).await?;
            }
            for chunk in self.pending(layer)? {
                self.settle(chunk).await?;
            }
        }
        let last = self
            .target
            .disk
            .engine()?
            .last_chunk(self.target.id, layer)?;
        Ok(last.map(|(index, length)| LastChunk { index, length }))
    }

    async fn mark(&self, layer: InodeId) -> Result<(), Status> {
        let (chunk, marker) = (ChunkId::marker(layer), self.request.marker);
        let _locked = self.settle(chunk).await?;
        let present = match marker {
            Marker::Sealed => gone::marker(self.node, self.target, chunk).await?,
            Marker::Retired => self.target.marker(layer)?,
        };
        if present >= Some(marker) {
            return Ok(());
        }
        super::horizon::unlist(self.node, self.target, layer, self.deadline).await?;
        self.check_head()?;
        let new = NewVersion {
            sharer: Sharer::Urgent,
            arrival: Arrived::InBatch,
            chunk,
            chunk_size: CHUNK_SIZE_MIN,
            change: Change::Update(Update::Remove),
            update_version: ChunkVersion(marker as u32),
            tag: None,
            payload: None,
            checksum: Checksum::default(),
        };
        change::make(self.node, self.target, &new, false, self.deadline)
            .await
            .map(drop)
    }

    /// Takes the lock of a chunk, and finishes its pending version.
    async fn settle(&self, chunk: ChunkId) -> Result<LockedChunk<'_>, Status> {
        let Self {
            node,
            target,
            deadline,
            ..
        } = *self;
        let locked = target.lock_chunk(&node.env, chunk, deadline).await?;
        self.check_head()?;
        if let Some(meta) = target.disk.engine()?.get(target.key(chunk))? {
            change::settle(node, target, &meta, None, deadline).await?;
        }
        Ok(locked)
    }

    fn pending(&self, inode: InodeId) -> Result<Vec<ChunkId>, Status> {
        let (mut found, mut from) = (Vec::new(), Some(ChunkId { inode, index: 0 }));
        while let Some(start) = from.filter(|it| it.inode == inode) {
            let page = self
                .target
                .disk
                .engine()?
                .list_of_file(self.target.id, start, PAGE)?;
            found.extend(
                page.iter()
                    .filter(|it| it.pending.is_some())
                    .map(|it| it.id),
            );
            from = next_page(&page, PAGE);
        }
        Ok(found)
    }

    fn check_head(&self) -> Result<(), Status> {
        let head = |standing: &Standing<'_>| standing.check_head(self.request.chain_version);
        self.node.check(self.target, &self.target.view(), head)
    }
}
