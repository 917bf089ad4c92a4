//! Waits for the data of all files, and says which of it is not stored (protocol DU11).
//!
//! Programs can write through a mapping after their last close, and many ignore its result. So the
//! end of a client and syncfs(2) report such a loss too.

use std::{fmt, time::Duration};

use discovery::OPERATION_LIMIT;
use futures::{StreamExt as _, future::BoxFuture, stream};
use serde::{Deserialize, Serialize};
use types::{
    id::InodeId,
    rpc::meta::{GetAttr, InodeRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{FileSystem, operation, tables::open_file::OpenFile};

/// The files about which a metadata server is asked at the same time.
const PARALLEL: usize = 64;
/// How long it may take to find out which of the files with lost data were removed.
const REMOVED_LIMIT: Duration = Duration::from_secs(5);

/// A file of which data is not stored, although `write` has succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unwritten {
    /// Its last known path and its inode, for people.
    pub file: String,
    /// Why the data is not stored.
    pub status: Status,
    /// Whether the client has given up. Otherwise it still has the data, and keeps trying.
    pub is_lost: bool,
}

impl Unwritten {
    /// The changes in the write-back log, instead of one file.
    pub(crate) fn of_log(status: Status, is_lost: bool) -> Self {
        Self {
            file: String::from("the last changes of names"),
            status,
            is_lost,
        }
    }
}

impl fmt::Display for Unwritten {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.file, self.status.message)
    }
}

impl FileSystem {
    /// Waits until everything that was written through this client is on the chains, and the
    /// metadata server knows all lengths. Returns the files for which this has failed within 60 s,
    /// and those with lost data that no [`sync`](Self::sync) has reported.
    pub fn write_all(&self) -> BoxFuture<'_, Vec<Unwritten>> {
        Box::pin(async move {
            let mut unwritten = self.write_dirty_in_time().await;
            unwritten.extend(self.lost(self.failures().await));
            unwritten
        })
    }

    /// Makes all data durable that was written through this client (syncfs(2)).
    ///
    /// # Errors
    /// That of the first file that [`write_all`](Self::write_all) returns.
    pub fn sync_all(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let mut unwritten = operation::run(self.ctx.deadline()?, self.write_dirty()).await;
            let failures = self.failures().await;
            // No program can sync removed files, so they would be reported for ever.
            for (inode, ..) in failures.iter().filter(|(.., is_removed)| *is_removed) {
                self.ctx.errors.forget(*inode);
            }
            unwritten.extend(self.lost(failures));
            match unwritten.into_iter().next() {
                Some(first) => Err(first.status),
                None => Ok(()),
            }
        })
    }

    async fn write_dirty_in_time(&self) -> Vec<Unwritten> {
        operation::run(self.env().now() + OPERATION_LIMIT, self.write_dirty()).await
    }

    async fn write_dirty(&self) -> Vec<Unwritten> {
        if let Err(status) = operation::wait(self.env(), self.all_resumed()).await {
            return vec![Unwritten {
                file: String::from("the files of the previous process"),
                status,
                is_lost: false,
            }];
        }
        let log = self
            .ctx
            .until_durable(self.top())
            .await
            .err()
            .map(|status| Unwritten::of_log(status, self.ctx.delegations.unstored().is_empty()));
        let written =
            self.ctx
                .files
                .matching(OpenFile::is_dirty)
                .into_iter()
                .map(|file| async move {
                    let status = self.parts.writes.report_writes(&file).await.err()?;
                    Some(Unwritten {
                        file: self.ctx.describe(file.inode),
                        status,
                        is_lost: !file.is_dirty(),
                    })
                });
        let written: Vec<_> = written.collect();
        let written = stream::iter(written).buffer_unordered(PARALLEL);
        let written: Vec<_> = written.filter_map(std::future::ready).collect().await;
        log.into_iter().chain(written).collect()
    }

    /// The files with lost data that no `sync` has reported. Removed ones count only if their data
    /// was discarded after an interruption, because another host may have moved them elsewhere
    /// without it (protocol LE12).
    fn lost(&self, failures: Vec<(InodeId, Status, bool)>) -> Vec<Unwritten> {
        failures
            .into_iter()
            .filter(|(_, status, is_removed)| !is_removed || status.code == StatusCode::DataLost)
            .map(|(inode, status, _)| Unwritten {
                file: self.ctx.describe(inode),
                status,
                is_lost: true,
            })
            .collect()
    }

    /// The failures that no `sync` has reported, and whether their files were removed.
    async fn failures(&self) -> Vec<(InodeId, Status, bool)> {
        let deadline = self.env().now() + REMOVED_LIMIT;
        let failures = self.ctx.errors.all_unseen().into_iter();
        let asked = failures.map(|(inode, status)| async move {
            let (own, request) = (Identity::of_client(), InodeRequest { inode });
            let found = operation::run(deadline, self.ctx.ask::<GetAttr>(&own, &request)).await;
            let is_removed = found.is_err_and(|error| error.code == StatusCode::Stale);
            (inode, status, is_removed)
        });
        let asked: Vec<_> = asked.collect();
        stream::iter(asked).buffered(PARALLEL).collect().await
    }

    /// Ends this client at once, without asking any server. **Buffered data is lost.** Returns
    /// these files, like `disconnect`.
    pub async fn abort(&self) -> Vec<Unwritten> {
        self.ctx.connection.0.trigger();
        self.left_unwritten().await
    }

    /// What is lost because this client ends now. Also writes it to the log.
    pub(crate) async fn left_unwritten(&self) -> Vec<Unwritten> {
        let dirty = self
            .ctx
            .files
            .matching(OpenFile::is_dirty)
            .into_iter()
            .map(|file| {
                let message = if file.buffer.lock().is_empty() {
                    "no metadata server has accepted its length before this client ended"
                } else {
                    "its storage nodes have not taken the data before this client ended"
                };
                Unwritten {
                    file: self.ctx.describe(file.inode),
                    status: Status::new(StatusCode::DataLost, message),
                    is_lost: true,
                }
            });
        let lost = |file, status| Unwritten {
            file,
            status,
            is_lost: true,
        };
        let status = Status::new(
            StatusCode::DataLost,
            "the cluster has not taken its last changes before this client ended",
        );
        let deferred = self
            .ctx
            .delegations
            .unstored()
            .into_iter()
            .map(|it| lost(self.ctx.describe(it), status.clone()));
        let fence = self
            .ctx
            .delegations
            .fence()
            .map(|it| Unwritten::of_log(it, true));
        let mut unwritten: Vec<_> = fence.into_iter().chain(deferred).chain(dirty).collect();
        for Unwritten { file, status, .. } in &unwritten {
            tracing::error!(file, %status, "data that a program has written is lost");
        }
        unwritten.extend(self.lost(self.failures().await));
        unwritten
    }
}
