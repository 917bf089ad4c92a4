//! The operations that read from open files. `read` says how they work.

pub(crate) mod batch;
pub(crate) mod ranges;

use client::Found;
use common::buf::{ProgramBuf, RegisteredBuf};
use types::status::Status;

use crate::{FileSystem, ReadParts, read::Freshness, tables::handles::HandleId};

/// Where the bytes of a read go. A number stands for a buffer with `Freshness::Current`.
#[derive(Debug)]
pub enum ReadInto {
    /// A new buffer for up to so many bytes.
    Buffer(u32, Freshness),
    /// The memory of a program, for a range of one chunk, as fresh as `Freshness::UpToEnd`. **A
    /// late replica may write to it until the caller has ended the loan.** Unless the bytes are
    /// `Landed::There`, its content is undefined.
    Program(ProgramBuf),
}

impl From<u32> for ReadInto {
    fn from(length: u32) -> Self {
        Self::Buffer(length, Freshness::Current)
    }
}

/// The result of a read.
#[derive(Debug)]
pub struct Read {
    /// Fewer than were asked for at the end of the file. `None` if there are none, or if they are
    /// in the memory of the program.
    pub bytes: Option<RegisteredBuf>,
    /// Whether some lie in a hole.
    pub found: Found,
    /// Whether they are in the memory of the program.
    pub landed: Landed,
}

/// Where the bytes of a read are, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Landed {
    /// All are in the memory of the program.
    There,
    /// In a buffer, because of the transport or because another replica was asked.
    InBuffer,
    /// In a buffer, because the caller wanted one, or the read needed more than the chains.
    Assembled,
}

impl FileSystem {
    /// Reads from an open file at `offset`.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file was removed and its content
    /// is gone; `DataLost` when the file has lost a chunk of the range.
    pub async fn read(
        &self,
        handle: HandleId,
        offset: u64,
        into: impl Into<ReadInto>,
    ) -> Result<Read, Status> {
        let (length, freshness) = match into.into() {
            ReadInto::Buffer(length, freshness) => (length, freshness),
            ReadInto::Program(into) => {
                let length = u32::try_from(into.len()).unwrap_or(u32::MAX);
                if let Some(read) = self.land(handle, offset, into).await? {
                    return Ok(read);
                }
                (length, Freshness::UpToEnd)
            }
        };
        let (bytes, found) = self
            .parts
            .reads
            .read_file(handle, offset, length, freshness)
            .await?;
        Ok(Read {
            bytes: bytes.map(|it| it.joined(self.ctx.buffers())),
            found,
            landed: Landed::Assembled,
        })
    }

    /// Like `read`, but does not copy bytes that were read ahead into one buffer.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn read_parts(
        &self,
        handle: HandleId,
        offset: u64,
        length: u32,
        freshness: Freshness,
    ) -> Result<Option<ReadParts>, Status> {
        let read = self
            .parts
            .reads
            .read_file(handle, offset, length, freshness);
        Ok(read.await?.0)
    }
}
