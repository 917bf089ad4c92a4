//! Appends: writes at the end of a file, wherever that is when the chains take the data
//! (protocol L8).
//!
//! Other clients may append or truncate at any time, and this client may be paused at any point. So
//! the chain checks each part. Inside a chunk it is enough that the chunk ends where the part
//! begins. At the start of a chunk, or behind a hole, that says nothing about the bytes before.
//! There the client first makes sure that the chunk exists, and then that no truncate has begun
//! since it found the end. A later truncate finds the chunk and cuts it, and the chain refuses the
//! part.

use client::{AppendRecord, WriteRange};
use common::buf::SharedBuf;
use types::{
    rpc::storage::Guard,
    status::{Outcome, Status, StatusCode},
    user::Identity,
    version::TruncateVersion,
};

use crate::{
    cache::inode::InodeState,
    context::layers::Outdated,
    tables::open_file::{OpenFile, Top},
    write::{
        Writes,
        append_border::{Border, is_border},
    },
};

/// The result of an append.
#[derive(Debug)]
pub(crate) struct Appended {
    /// How many of the bytes were written.
    pub(crate) written: usize,
    /// Where the last of them ends.
    pub(crate) end: u64,
    /// Why the others were not. `Status::outcome` says whether some of them may be in the file
    /// nevertheless.
    pub(crate) result: Result<(), Status>,
}

/// How often an append tries again while other clients append to the same file.
const APPENDS_MAX: u32 = 1000;

/// Where a file ends, unless another client has changed it since.
#[derive(Clone, Copy, Debug)]
struct End {
    offset: u64,
    /// The file had this version before the offset was found.
    version: TruncateVersion,
    /// No chunk holds the byte before the offset.
    follows_hole: bool,
}

impl Writes {
    /// Writes at the current end of the file, all in one piece unless a chain refuses a part of it.
    /// `record` counts the bytes.
    pub(crate) async fn append_at_end(
        &self,
        identity: &Identity,
        file: &OpenFile,
        data: SharedBuf,
        record: AppendRecord<'_>,
    ) -> Appended {
        let (mut written, mut end) = (0, 0);
        let mut border = Border::new(&self.lock_requests, file);
        let result =
            self.append_parts(identity, &data, record, &mut written, &mut end, &mut border);
        let result = result.await;
        note_unknown(file, &result);
        drop(border);
        Appended {
            written,
            end,
            result,
        }
    }

    async fn append_parts(
        &self,
        identity: &Identity,
        data: &SharedBuf,
        record: AppendRecord<'_>,
        done: &mut usize,
        end: &mut u64,
        border: &mut Border<'_>,
    ) -> Result<(), Status> {
        let file = border.file;
        let mut at = self
            .known_end(identity, file)
            .await
            .map_err(Status::refused)?;
        let mut refusals = 0;
        while *done < data.len() {
            *end = at.offset;
            let (began, rest) = (file.truncate_version(), data.slice(*done..data.len()));
            border
                .lock(at.offset, rest.len())
                .await
                .map_err(Status::refused)?;
            match self
                .append_part(identity, file, at, rest, record.after(*done))
                .await
            {
                Ok(written) => {
                    (*end, *done) = (*end + written as u64, *done + written);
                    (at.offset, at.follows_hole) = (*end, false);
                    if file.append_changes_holes() {
                        file.state.apply(InodeState::changed_holes);
                    }
                    file.state.apply(|it| it.wrote(*end, began));
                }
                Err(status)
                    if !matches!(status.code, StatusCode::NotAtEnd | StatusCode::ChunkChanged) =>
                {
                    return Err(status);
                }
                Err(_) if refusals == APPENDS_MAX => {
                    let message = format!(
                        "other clients were faster in {APPENDS_MAX} attempts to append to inode {}",
                        file.inode
                    );
                    return Err(Status::new(StatusCode::TransactionConflict, message).refused());
                }
                Err(_) => {
                    refusals += 1;
                    at = self
                        .find_end(identity, file, at)
                        .await
                        .map_err(Status::refused)?;
                }
            }
        }
        Ok(())
    }

    /// Writes the bytes that belong to one chunk, and returns their number.
    ///
    /// # Errors
    /// `NotAtEnd` or `ChunkChanged` if the file may end elsewhere.
    async fn append_part(
        &self,
        identity: &Identity,
        file: &OpenFile,
        at: End,
        data: SharedBuf,
        record: AppendRecord<'_>,
    ) -> Result<usize, Status> {
        let mut failed = None;
        loop {
            let top = self.ctx.top_of(file, failed.as_ref()).await?;
            let appended = self
                .append_to(identity, &top, at, data.clone(), record)
                .await;
            if !Outdated::note(&mut failed, &top, &appended) {
                return appended;
            }
        }
    }

    async fn append_to(
        &self,
        identity: &Identity,
        top: &Top<'_>,
        at: End,
        data: SharedBuf,
        record: AppendRecord<'_>,
    ) -> Result<usize, Status> {
        let (file, storage) = (top.file, self.ctx.storage().map_err(Status::refused)?);
        top.prepare(&storage, at.offset, 0).await?;
        let range = WriteRange {
            inode: top.id,
            layout: top.layout(),
            offset: at.offset,
            data,
        };
        let mut guard = Guard::AtEnd;
        if at.follows_hole || is_border(at.offset, file.layout.chunk_size) {
            guard = storage
                .prepare_append(&range)
                .await
                .map_err(Status::refused)?;
            self.ctx
                .fetch_writers(identity, file)
                .await
                .map_err(Status::refused)?;
            if file.truncate_version() != at.version {
                return Err(Status::new(StatusCode::NotAtEnd, "the file was truncated").refused());
            }
        }
        storage.append(range, guard, record).await
    }

    /// The end according to the metadata server and the writes of this client. Waits for a truncate
    /// that is under way.
    async fn known_end(&self, identity: &Identity, file: &OpenFile) -> Result<End, Status> {
        self.ctx.fetch_writers(identity, file).await?;
        if file.draft().is_some_and(|draft| draft.report.ask_chains) {
            // Another client has truncated the file, so earlier writes of this client may be gone.
            self.reports.reported(identity, file).await?;
        }
        Ok(file.state.get(|state| End {
            offset: state.sure_length(),
            version: state.truncate_version(),
            follows_hole: false,
        }))
    }

    /// The end after a part was refused at `tried`.
    async fn find_end(
        &self,
        identity: &Identity,
        file: &OpenFile,
        tried: End,
    ) -> Result<End, Status> {
        let held = self.ctx.held_end(file).await?;
        if held > tried.offset {
            // Another client was faster. The metadata server may not know its length yet.
            return Ok(End {
                offset: held,
                follows_hole: false,
                ..tried
            });
        }
        let known = self.known_end(identity, file).await?;
        if known.version == tried.version {
            return Ok(End {
                follows_hole: true,
                ..tried
            });
        }
        // If the truncate has left the bytes before this part, the rest of a record stays with its
        // beginning.
        Ok(if self.ctx.held_end(file).await? == tried.offset {
            End {
                offset: tried.offset,
                ..known
            }
        } else {
            known
        })
    }
}

/// Notes a failed write of which a part may be on the chains.
pub(crate) fn note_unknown(file: &OpenFile, written: &Result<(), Status>) {
    if written
        .as_ref()
        .is_err_and(|status| status.outcome != Outcome::Refused)
    {
        file.state.apply(InodeState::doubt_length);
    }
}
