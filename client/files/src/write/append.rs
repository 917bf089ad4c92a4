//! Appends: writes at the end of a file, wherever that is when the chains take the data.

use client::AppendRecord;
use common::buf::SharedBuf;
use types::{
    status::{Outcome, Status, StatusCode},
    user::Identity,
};

use crate::{
    cache::inode::InodeState,
    tables::open_file::OpenFile,
    write::{Writes, append_border::Border},
};

/// The result of an append.
#[derive(Debug)]
pub(crate) struct Appended {
    /// How many of the bytes were written.
    pub(crate) written: usize,
    /// Where the last of them ends.
    pub(crate) end: u64,
    /// Why the others were not. `Status::outcome` says whether some of them may be in the file nevertheless.
    pub(crate) result: Result<(), Status>,
}

/// The maximum number of attempts for an append while other clients append to the same file.
const APPENDS_MAX: u32 = 1000;

impl Writes {
    /// Writes at the current end of the file, all in one piece unless a chain refuses a part of it. `record` counts the
    /// bytes.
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
        let storage = self.ctx.storage().map_err(Status::refused)?;
        self.ctx
            .fetch(identity, file)
            .await
            .map_err(Status::refused)?;
        if file.draft().is_some_and(|draft| draft.report.ask_chains) {
            // Another client has truncated the file, so earlier writes of this client may be gone.
            let reported = self.reports.reported(identity, file).await;
            reported.map_err(Status::refused)?;
        }
        *end = file.length();
        for _ in 0..APPENDS_MAX {
            let began = file.truncate_version();
            let rest = data.slice(*done..data.len());
            border
                .lock(*end, rest.len())
                .await
                .map_err(Status::refused)?;
            let record = record.after(*done);
            let appended = storage.append(file.inode, &file.layout, *end, &rest, record);
            let (written, result) = appended.await;
            (*end, *done) = (*end + written as u64, *done + written);
            if written > 0 {
                if file.append_changes_holes() {
                    file.state.apply(InodeState::changed_holes);
                }
                file.state.apply(|it| it.wrote(*end, began));
            }
            match result {
                // Another client was faster. The metadata server may not know its length yet, but the chains do.
                Err(status) if status.code == StatusCode::NotAtEnd => {
                    let last = storage.last_chunk(file.inode, &file.layout).await;
                    let last = last.map_err(Status::refused)?;
                    *end = (*end).max(last.map_or(0, |last| last.file_length(&file.layout)));
                }
                result => return result,
            }
        }
        let message = format!(
            "other clients were faster in {APPENDS_MAX} attempts to append to inode {}",
            file.inode
        );
        Err(Status::new(StatusCode::TransactionConflict, message).refused())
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
