//! Data that programs have written before this client was cut off from the cluster, or suspended (protocol LE12).
//!
//! **Other hosts may have written the same bytes meanwhile, so the old data would replace newer data.** The metadata server tells a client
//! how long it was away, and the inode of a file says whether others have written it since.

use std::{future, pin::pin, time::Duration};

use client::MaySend;
use common::env::Instant;
use types::{
    id::InodeId,
    inode::InodeData,
    lease::TERM,
    rpc::meta::{GetAttr, InodeRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{FileSystem, open_file::OpenFile};

/// The pause between two questions to the leases or to a server.
const PAUSE: Duration = Duration::from_millis(50);

impl FileSystem {
    /// Sends data that programs have written at `written`. Gives up if the data is older than what others have written, or if it was
    /// written under a lock that has ended.
    pub(crate) async fn while_current(
        &self,
        file: &OpenFile,
        written: Instant,
        sending: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        let mut sending = pin!(self.while_locked(file, sending));
        // The interruption after which no other client had written the file.
        let mut unchanged = None;
        loop {
            let until = match self.leases().may_send(written) {
                MaySend::Always => return sending.await,
                MaySend::Until(until) => until,
                MaySend::IfUnchanged { cut, .. } if unchanged == Some(cut) => {
                    self.env().now() + TERM
                }
                MaySend::IfUnchanged { cut, since_ns } => {
                    if self.was_written_since(file.inode, since_ns).await? {
                        return Err(written_elsewhere(file.inode));
                    }
                    unchanged = Some(cut);
                    continue;
                }
                MaySend::Later => {
                    self.check_connected()?;
                    self.env().sleep(PAUSE).await;
                    continue;
                }
            };
            // The process may have been suspended, and then its timers are late.
            let in_time = future::poll_fn(|context| match self.env().now() < until {
                true => sending.as_mut().poll(context).map(Some),
                false => std::task::Poll::Ready(None),
            });
            if let Ok(Some(sent)) = self.env().timeout_at(until, in_time).await {
                return sent;
            }
        }
    }

    /// Whether another client has changed the content of a file since this time.
    async fn was_written_since(&self, inode: InodeId, since_ns: u64) -> Result<bool, Status> {
        let (own, request) = (Identity::of_client(), InodeRequest { inode });
        loop {
            match self.ask::<GetAttr>(&own, &request).await {
                Ok(found) => {
                    let client = self.shared.client.id;
                    return Ok(match found.data {
                        InodeData::File { written_by, .. } => {
                            written_by.others_since(client, since_ns)
                        }
                        _ => false,
                    });
                }
                Err(status) if matches!(status.code, StatusCode::Stale | StatusCode::NotFound) => {
                    return Err(status);
                }
                Err(_) => {
                    self.check_connected()?;
                    self.env().sleep(PAUSE).await;
                }
            }
        }
    }
}

fn written_elsewhere(inode: InodeId) -> Status {
    let message = format!(
        "this client was cut off from the cluster or suspended, and another one has written inode {inode} meanwhile; what was written here before is older"
    );
    Status::new(StatusCode::DataLost, message)
}
