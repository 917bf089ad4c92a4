//! Whole files that appear under their names when they are complete, with one request to a metadata
//! server each (protocol TR7).
//!
//! A `Publisher` has a stock of files without names, which one request refills. Each of them has a
//! session, and is removed when that ends. So a process that is killed leaves nothing behind. No
//! other code knows these files, and they need no handles or buffers: the data goes straight to the
//! chains.

use std::time::Duration;

use common::env::Instant;
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use tokio::sync::Mutex;
use types::{
    dentry::Name,
    id::{InodeId, SessionId},
    inode::{Inode, Modified},
    rpc::meta::{
        CreateUnnamed, CreateUnnamedRequest, LengthReport, Publish, PublishRequest, UNNAMED_MAX,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use super::{create::NewMode, names::Changed};
use crate::{FileSystem, operation};

/// Older files of a stock are not used, because they have inherited the settings that their
/// directory had then.
pub(crate) const STOCK_AGE_MAX: Duration = Duration::from_secs(10);
/// Data is copied and sent in pieces of this size.
const PIECE_BYTES: usize = 4 << 20;
/// How many pieces of one file are sent at the same time.
const PIECES_MAX: usize = 16;

/// What happens if the name of a new file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfTaken {
    /// The new file replaces the old one.
    Replace,
    /// The old file stays, and the error is `Exists`.
    Fail,
}

/// Creates the files of one user in one directory. See [`FileSystem::publish`].
#[derive(Debug)]
pub struct Publisher {
    identity: Identity,
    directory: InodeId,
    mode: NewMode,
    /// Locked while it is refilled, so that one request serves all tasks that wait.
    stock: Mutex<Vec<Unnamed>>,
}

/// A file without a name.
#[derive(Debug)]
struct Unnamed {
    inode: Inode,
    session: SessionId,
    created: Instant,
}

impl Publisher {
    /// Asks no server. Call [`FileSystem::discard_stock`] at the end.
    pub fn new(identity: Identity, directory: InodeId, mode: NewMode) -> Self {
        Self {
            identity,
            directory,
            mode,
            stock: Mutex::default(),
        }
    }
}

impl FileSystem {
    /// Creates a file with this content. It gets its name when all of the content is on the chains.
    ///
    /// # Errors
    /// `Exists`, `IsDirectory`, `AccessDenied`, `NotPermitted`, `NameTooLong`, `NoSpace`,
    /// `QuotaExceeded`; `Stale` when the directory was removed.
    pub fn publish<'a>(
        &'a self,
        publisher: &'a Publisher,
        name: &'a [u8],
        content: &'a [u8],
        if_taken: IfTaken,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            match self.publish_once(publisher, name, content, if_taken).await {
                // The files of the stock are gone if the metadata server has ended their sessions.
                Err(status) if status.code == StatusCode::Stale => {
                    self.discard_stock(publisher).await;
                    self.publish_once(publisher, name, content, if_taken).await
                }
                published => published,
            }
        })
    }

    /// Removes the files that a publisher has in stock, in the background. `disconnect` waits for
    /// that.
    pub async fn discard_stock(&self, publisher: &Publisher) {
        for file in publisher.stock.lock().await.drain(..) {
            self.discard(publisher, &file);
        }
    }

    fn discard(&self, publisher: &Publisher, file: &Unnamed) {
        self.parts
            .closes
            .end_session_later(&publisher.identity, file.inode.id, file.session);
    }

    async fn publish_once(
        &self,
        publisher: &Publisher,
        name: &[u8],
        content: &[u8],
        if_taken: IfTaken,
    ) -> Result<(), Status> {
        let (identity, parent) = (&publisher.identity, publisher.directory);
        // The wait for the stock counts. Otherwise the tasks would fail one after the other while
        // no server answers.
        let file = operation::run(self.ctx.deadline()?, self.take_unnamed(publisher)).await?;
        let published = async {
            self.write_whole(&file.inode, content).await?;
            let removing = match if_taken {
                IfTaken::Replace => Some(self.removing(identity, parent, name).await),
                IfTaken::Fail => None,
            };
            let request = PublishRequest {
                inode: file.inode.id,
                session: file.session,
                length: LengthReport {
                    end: content.len() as u64,
                    truncate_version: file.inode.truncate_version(),
                    ask_chains: false,
                    count_holes: false,
                    modified: Modified::Now,
                },
                parent,
                name: name.to_vec(),
                replaces: if_taken == IfTaken::Replace,
                hold: removing.as_ref().and_then(|it| it.hold.clone()),
            };
            self.change_names::<Publish>(
                identity,
                request,
                Changed::Sets(Name::new(parent, name)),
                removing,
            )
            .await
        };
        let published = published.await.map(drop);
        // If the request has taken effect after all, the session has ended, and this changes
        // nothing.
        published.inspect_err(|_| self.discard(publisher, &file))
    }

    async fn take_unnamed(&self, publisher: &Publisher) -> Result<Unnamed, Status> {
        let mut stock = publisher.stock.lock().await;
        while let Some(file) = stock.pop() {
            if self.env().now() < file.created + STOCK_AGE_MAX {
                return Ok(file);
            }
            self.discard(publisher, &file);
        }
        let (session, created) = (self.ctx.new_session(), self.env().now());
        let mut request = CreateUnnamedRequest {
            parent: publisher.directory,
            mode: publisher.mode.permissions(),
            umask: publisher.mode.umask,
            session,
            count: UNNAMED_MAX,
        };
        let mut inodes = self
            .ctx
            .ask::<CreateUnnamed>(&publisher.identity, &request)
            .await;
        if matches!(&inodes, Err(status) if status.code == StatusCode::QuotaExceeded) {
            request.count = 1;
            inodes = self
                .ctx
                .ask::<CreateUnnamed>(&publisher.identity, &request)
                .await;
        }
        stock.extend(inodes?.into_iter().map(|inode| Unnamed {
            inode,
            session,
            created,
        }));
        stock.pop().ok_or_else(no_file)
    }

    async fn write_whole(&self, file: &Inode, content: &[u8]) -> Result<(), Status> {
        let layout = file.layout().ok_or_else(no_file)?;
        let write = |offset: usize| async move {
            let piece = &content[offset..content.len().min(offset + PIECE_BYTES)];
            let (piece, storage) = (
                self.buffers().copy_from(piece).freeze(),
                self.ctx.storage()?,
            );
            storage.write(file.id, layout, offset as u64, piece).await
        };
        let offsets = stream::iter((0..content.len()).step_by(PIECE_BYTES)).map(Ok);
        offsets.try_for_each_concurrent(PIECES_MAX, write).await
    }
}

fn no_file() -> Status {
    let message = "the metadata server has answered a request for new files without a file";
    Status::new(StatusCode::Internal, message)
}
