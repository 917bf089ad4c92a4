//! Which layer of an open file this client may write (protocol LY6).

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use client::{Content, Layers, StorageClient};
use common::{env::Instant, sync::Mutex};
use types::{id::InodeId, layout::Layout, status::Status};

use super::OpenFile;
use crate::cache::inode::InodeState;

/// What this client has asked about the stack of a file. The stack itself is in `InodeState`.
#[derive(Debug, Default)]
pub(crate) struct LayerState {
    /// The top that the last `Thaw` has returned, or 0. The server knows that this client writes
    /// it, which it does not know of a top that the client has only seen.
    pub(crate) thawed: AtomicU64,
    /// The top may have been frozen without a notice: the stack comes from the previous process, or
    /// this client has shared it. This counts such events since the stack was last asked for.
    pub(crate) doubts: AtomicU64,
    /// When the last answered request for the stack was sent.
    pub(crate) asked: Mutex<Option<Instant>>,
    /// Held during such a request, so that one serves all operations that wait.
    pub(crate) asking: tokio::sync::Mutex<()>,
}

impl LayerState {
    /// Makes the next write ask for the stack.
    pub(crate) fn doubt(&self) {
        self.doubts.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn is_doubted(&self) -> bool {
        self.doubts.load(Ordering::SeqCst) > 0
    }
}

/// A layer that may be written.
#[derive(Debug)]
pub(crate) struct Top<'a> {
    pub(crate) file: &'a OpenFile,
    pub(crate) id: InodeId,
    /// `None` for an ordinary file.
    pub(crate) layers: Option<Arc<Layers>>,
}

impl Top<'_> {
    pub(crate) fn layout(&self) -> &Layout {
        self.layers
            .as_ref()
            .map_or(&self.file.layout, |it| it.layout())
    }

    /// To be called before an update of a range. See `StorageClient::copy_up`.
    pub(crate) async fn prepare(
        &self,
        storage: &StorageClient,
        offset: u64,
        length: usize,
    ) -> Result<(), Status> {
        match &self.layers {
            Some(layers) => {
                Box::pin(storage.copy_up(layers, offset..offset.saturating_add(length as u64)))
                    .await
            }
            None => Ok(()),
        }
    }
}

impl OpenFile {
    /// The newest stack that is known. `None` for an ordinary file.
    pub(crate) fn layers(&self) -> Option<Arc<Layers>> {
        self.state.get(InodeState::layers)
    }

    /// What holds its bytes if it has these layers, and belongs to no data set.
    pub(crate) fn content<'a>(&'a self, layers: Option<&'a Layers>) -> Content<'a> {
        layers.map_or(Content::Chunks(self.inode, &self.layout), Content::Layers)
    }

    /// `None` if a metadata server has to be asked before the next write.
    pub(crate) fn top(&self) -> Option<Top<'_>> {
        if self.layer_state.is_doubted() {
            return None;
        }
        let (layers, thawed) = (
            self.layers(),
            self.layer_state.thawed.load(Ordering::SeqCst),
        );
        let id = match &layers {
            Some(layers) => layers.stack().top.filter(|top| top.0 == thawed)?,
            None => self.inode,
        };
        Some(Top {
            file: self,
            id,
            layers,
        })
    }
}
