//! Handles for programs that use open files of a mount without its kernel, through rings. Such a
//! handle stays open after the program has closed its descriptor, and the kernel's page cache does
//! not see what is written through it.

use futures::future::BoxFuture;
use types::{id::InodeId, status::Status};

use crate::{
    FileSystem,
    tables::handles::{FileHandle, HandleId},
};

/// Another handle of an open file.
#[derive(Clone, Copy, Debug)]
pub struct Duplicate {
    /// The handle. It has to be closed.
    pub handle: HandleId,
    /// The handle with which the file was opened. The next process needs both.
    pub first: HandleId,
    /// The file.
    pub inode: InodeId,
    /// Whether the file was opened for reading.
    pub can_read: bool,
    /// Whether the file was opened for writing.
    pub can_write: bool,
    /// The size of its chunks in bytes.
    pub chunk_size: u32,
}

impl Duplicate {
    fn of(handle: HandleId, open: &FileHandle) -> Self {
        Self {
            handle,
            first: open.id,
            inode: open.file.inode,
            can_read: open.can_read,
            can_write: open.can_write,
            chunk_size: open.file.layout.chunk_size,
        }
    }
}

impl FileSystem {
    /// Gives an open file another handle, like dup(2). The file is closed at the metadata server
    /// after the last of its handles. This sends no request.
    ///
    /// # Errors
    /// `BadSession` when there is no such open file.
    pub fn duplicate(&self, handle: HandleId) -> Result<Duplicate, Status> {
        let (handle, open) = self.ctx.handles.duplicate(handle)?;
        Ok(Duplicate::of(handle, &open))
    }

    /// A handle that the previous process has made with [`duplicate`](Self::duplicate), and that
    /// [`resume`](Self::resume) has taken over.
    ///
    /// # Errors
    /// `BadSession` when there is no such handle.
    pub fn resumed_duplicate(&self, handle: HandleId) -> Result<Duplicate, Status> {
        let open = self.ctx.handles.file(handle)?;
        Ok(Duplicate::of(handle, &open))
    }

    /// Makes the [`PageCache`](crate::PageCache) drop what is older than the writes that have
    /// bypassed it and are complete. Work that holds a permit of [`admit`](Self::admit) must go on
    /// while this waits.
    pub fn refresh_page_cache<'a>(&'a self, handle: HandleId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let open = self.ctx.handles.file(handle);
            if let (Some(cache), Ok(open)) = (&self.ctx.page_cache, open) {
                let user = open.identity.uid;
                cache.written_past(user, open.file.inode).await;
            }
        })
    }
}
