//! The one way to read a range of a file, whatever holds its bytes and wherever they go.

use std::sync::atomic::{AtomicUsize, Ordering};

use common::buf::{ProgramBuf, RegisteredBuf};
use futures::future::join_all;
use types::{id::InodeId, layout::Layout, status::Status};

use super::{
    StorageClient,
    layers::Layers,
    read::{Found, join},
};
use crate::stripe;

/// What holds the bytes of a file.
#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    /// The chunks or stripes with this id.
    Chunks(InodeId, &'a Layout),
    /// The layers of a clone, a snapshot or a coded file. A read fails if the top is sealed.
    Layers(&'a Layers),
    /// Layers that were asked for after the read had begun. They are right even if the top is
    /// being frozen.
    FreshLayers(&'a Layers),
    /// An object in a bucket, of which the chains may have chunks. A range must lie inside of it.
    /// The bytes that come from a mover are added to the counter.
    Object(InodeId, &'a Layout, &'a AtomicUsize),
}

/// Memory that [`StorageClient::read`] can fill.
pub trait ReadTarget: Sized {
    /// What the caller gets back, also after a failure.
    type Back;

    /// See [`StorageClient::read`].
    fn read_from(
        self,
        client: &StorageClient,
        content: Content<'_>,
        offset: u64,
    ) -> impl Future<Output = (Result<Found, Status>, Self::Back)> + Send;
}

impl StorageClient {
    /// Fills `into` with the bytes of a file from `offset` on. After a failure, its content is
    /// undefined.
    ///
    /// # Errors
    /// When no replica, mover or bucket has answered before the deadline. For layers, also those of
    /// [`is_outdated`](crate::is_outdated). For an object, `Stale` when it has changed or is gone,
    /// and `BucketRefused`.
    pub fn read<T: ReadTarget>(
        &self,
        content: Content<'_>,
        offset: u64,
        into: T,
    ) -> impl Future<Output = (Result<Found, Status>, T::Back)> + Send {
        into.read_from(self, content, offset)
    }

    /// Reads content of which each chunk can be somewhere else.
    async fn read_each_chunk(
        &self,
        content: Content<'_>,
        offset: u64,
        mut buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        let (inode, layout, checked) = match content {
            Content::Layers(it) => (it.file, it.layout(), self.use_layers(it)),
            Content::FreshLayers(it) => (it.file, &it.layout().for_frozen(), self.use_layers(it)),
            Content::Chunks(inode, layout) | Content::Object(inode, layout, _) => {
                (inode, layout, stripe::check_layout(layout))
            }
        };
        let length = buf.len();
        let checked = checked.and_then(|()| stripe::check_end(layout, offset, length));
        if checked.is_err() || length == 0 {
            return (checked.map(|()| Found::All), buf);
        }
        let parts = Vec::from_iter(layout.split(inode, offset, length as u64).map(|part| {
            let buf = buf.split_to(part.length as usize);
            async move {
                if let Content::Layers(layers) | Content::FreshLayers(layers) = content {
                    return self.read_part(layers, layout, part, buf).await;
                }
                let (missed, buf) = self.read_or_fetch_part(layout, part, buf).await;
                if let (Content::Object(.., sum), Ok(bytes)) = (content, &missed) {
                    sum.fetch_add(*bytes, Ordering::Relaxed);
                }
                (missed.map(|_| Found::All), buf)
            }
        }));
        let (results, parts): (Vec<_>, Vec<_>) = join_all(parts).await.into_iter().unzip();
        let found = results
            .into_iter()
            .try_fold(Found::All, |all, found| Ok(all.max(found?)));
        (
            found,
            join(parts.into_iter(), length, self.shared.endpoint.buffers()),
        )
    }
}

/// Missing bytes read as zeros. The caller gets this buffer back, or another of the same length.
impl ReadTarget for RegisteredBuf {
    type Back = Self;

    async fn read_from(
        self,
        client: &StorageClient,
        content: Content<'_>,
        offset: u64,
    ) -> (Result<Found, Status>, Self) {
        match content {
            Content::Chunks(inode, layout) => client.read_chunks(inode, layout, offset, self).await,
            // In a box, because ordinary reads should not carry its memory.
            _ => Box::pin(client.read_each_chunk(content, offset, self)).await,
        }
    }
}

/// The memory of a program, for a range of one chunk (protocol ZC2). Only `Found::All` means that
/// it is filled, and no mover is asked. The caller gets a buffer if the bytes are there instead:
/// the transport cannot write to such memory, or another replica was asked.
///
/// **A late replica may write to the range until the caller has ended its loan.**
impl ReadTarget for ProgramBuf {
    type Back = Option<RegisteredBuf>;

    async fn read_from(
        self,
        client: &StorageClient,
        content: Content<'_>,
        offset: u64,
    ) -> (Result<Found, Status>, Self::Back) {
        let read = match content {
            Content::Chunks(inode, layout) => client.read_into(inode, layout, offset, self).await,
            Content::Layers(layers) | Content::FreshLayers(layers) => {
                return (client.read_layers_into(layers, offset, &self).await, None);
            }
            Content::Object(inode, layout, _) if client.is_served(layout, offset) => {
                let read = client
                    .before_bucket()
                    .read_into(inode, layout, offset, self)
                    .await;
                read.or(Ok((Found::NotAll, None)))
            }
            Content::Object(..) => Ok((Found::NotAll, None)),
        };
        match read {
            Ok((found, buf)) => (Ok(found), buf),
            Err(status) => (Err(status), None),
        }
    }
}
