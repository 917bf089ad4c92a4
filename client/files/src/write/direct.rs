//! Writes that bypass the buffer, and return when their bytes are on the chains.

use std::pin::pin;

use client::StorageClient;
use common::buf::{Payload, SharedBuf};
use types::{
    status::{Outcome, Status, StatusCode},
    timeouts::{NO_LIMIT, SEND_LIMIT},
};

use crate::{tables::open_file::OpenFile, write::Writes};

/// The bytes of a write that does not use the buffer.
pub(crate) enum DirectData {
    Whole(Payload),
    /// Bytes with their offsets, in order. What lies between them stays.
    Runs(Vec<(u64, SharedBuf)>),
}

impl DirectData {
    /// The distance from the first byte to the end of the last one.
    pub(crate) fn span(&self) -> usize {
        match self {
            Self::Whole(data) => data.len(),
            Self::Runs(runs) => runs.first().zip(runs.last()).map_or(0, |(first, last)| {
                usize::try_from(last.0 - first.0).map_or(usize::MAX, |it| it + last.1.len())
            }),
        }
    }
}

/// The first failure among the results of runs. Other runs may have changed the file.
fn of_all(results: Vec<Result<(), Status>>) -> Result<(), Status> {
    let mut outcomes = results
        .iter()
        .map(|it| it.as_ref().map_err(|it| it.outcome));
    let is_unchanged = outcomes.all(|it| it == Err(Outcome::Refused));
    let first: Result<(), Status> = results.into_iter().collect();
    first.map_err(|it| if is_unchanged { it } else { it.unknown() })
}

impl Writes {
    /// Writes for a program that waits. If the outcome stays unknown for so long that the replicas
    /// may forget it, this is checked and sent anew, like buffered data (protocol HM3).
    pub(crate) async fn write_directly(
        &self,
        storage: &StorageClient,
        file: &OpenFile,
        offset: u64,
        data: DirectData,
    ) -> Result<(), Status> {
        let (mut written_again, seen_ns) = (false, file.seen_ns());
        loop {
            let writing = pin!(async {
                match &data {
                    DirectData::Whole(data) => {
                        self.ctx
                            .write_content(storage, file, offset, data.clone(), None)
                            .await
                    }
                    DirectData::Runs(runs) => {
                        of_all(Box::pin(self.write_all(storage, file, runs)).await)
                    }
                }
            });
            match self.under_locks(file, writing).await {
                Err(status)
                    if status.code == StatusCode::DeadlineExceeded
                        && self.ctx.waits_without_limit() =>
                {
                    let waited = self.ctx.env().now() + NO_LIMIT - self.ctx.deadline()?;
                    let since_ns = self.ctx.env().wall().0.saturating_sub(
                        u64::try_from(waited.max(SEND_LIMIT).as_nanos()).unwrap_or(u64::MAX),
                    );
                    let since_ns = since_ns.max(seen_ns);
                    Box::pin(self.check_unchanged(file, since_ns)).await?;
                    written_again = true;
                }
                written if written_again => return written.map_err(Status::unknown),
                written => return written,
            }
        }
    }
}
