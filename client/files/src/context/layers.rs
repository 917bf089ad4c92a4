//! Keeps the stacks of open files up to date (protocol LY6, LY9).
//!
//! A stack with a top needs no lease: before it changes, the top is sealed, and the chains say so.
//! A stack without one is valid as long as the attributes are.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::{Content, Found, Layers, StorageClient, is_outdated};
use common::{
    buf::{Payload, RegisteredBuf},
    env::{Instant, Mistake},
};
use futures::future::try_join;
use types::{
    id::InodeId,
    rpc::meta::{Thaw, ThawRequest},
    status::{Outcome, Status, StatusCode},
    user::Identity,
};

use super::Context;
use crate::{
    operation,
    tables::open_file::{OpenFile, Top},
};

/// For how long a client without leases uses a stack that has no top.
const UNLEASED_VALID: Duration = Duration::from_secs(1);

/// How often in a row an operation finds that the stack has changed again. The metadata server
/// needs several requests for each change.
const CHANGES_MAX: usize = 100;

impl Context {
    /// Whether a read may use this stack, unless the chains say otherwise.
    pub(crate) fn is_current(&self, file: &OpenFile, layers: &Layers) -> bool {
        let is_recent = || {
            file.layer_state
                .asked
                .lock()
                .is_some_and(|asked| self.env().now() < asked + UNLEASED_VALID)
        };
        layers.stack().top.is_some()
            || self.cache.valid(file.inode, |known, _| layers.is_of(known)) == Some(true)
            || file
                .state
                .get(|it| it.attributes().inode.is_in_snapshot() && !it.is_replaced)
            || !self.leases().are_granted() && is_recent()
            || self.env().makes_mistake(Mistake::KeepStack)
    }

    /// Makes sure that the stack was asked for after `since`.
    ///
    /// # Errors
    /// `Stale` if the file was removed. Clones may still have its known layers, but it may have
    /// been overwritten since.
    pub(crate) async fn refresh_layers(
        &self,
        file: &OpenFile,
        since: Instant,
    ) -> Result<(), Status> {
        let _asking = operation::wait(self.env(), file.layer_state.asking.lock()).await?;
        if file
            .layer_state
            .asked
            .lock()
            .is_some_and(|asked| asked > since)
        {
            return Ok(());
        }
        let (before, asked) = (file.layers(), self.env().now());
        let doubts = file.layer_state.doubts.load(Ordering::SeqCst);
        let inode = self.fetch(&Identity::of_client(), file).await?;
        if file.state.get(|it| it.is_replaced) {
            return Err(Status::new(
                StatusCode::Stale,
                "the snapshot of the file was removed",
            ));
        }
        file.state
            .apply(|it| it.correct_layers(before.as_ref(), &inode));
        *file.layer_state.asked.lock() = Some(asked);
        // The answer may be older than those that were added meanwhile.
        file.layer_state.doubts.fetch_sub(doubts, Ordering::SeqCst);
        Ok(())
    }

    /// Fills `buf` with the bytes of a file from `offset` on, as `StorageClient::read` does.
    pub(crate) async fn read_content(
        &self,
        file: &OpenFile,
        offset: u64,
        mut buf: RegisteredBuf,
    ) -> Result<(RegisteredBuf, Found), Status> {
        let (storage, began) = (self.storage()?, self.env().now());
        if file
            .layers()
            .is_none_or(|layers| self.is_current(file, &layers))
        {
            let read;
            (read, buf) = self.uses.read(&storage, file, offset, buf).await;
            if !read.as_ref().is_err_and(is_outdated) {
                return read.map(|found| (buf, found));
            }
        } else if let Some(layers) = file.layers().filter(|_| !self.leases().are_granted()) {
            return Box::pin(self.read_while_asking(file, &layers, began, offset, buf)).await;
        }
        Box::pin(self.read_fresh(file, began, offset, buf)).await
    }

    /// Without leases, a stack that is too old is mostly still right. So the read does not wait for
    /// the answer, but counts only with it.
    async fn read_while_asking(
        &self,
        file: &OpenFile,
        layers: &Layers,
        began: Instant,
        offset: u64,
        buf: RegisteredBuf,
    ) -> Result<(RegisteredBuf, Found), Status> {
        let (storage, length) = (self.storage()?, buf.len());
        let reading = async { Ok(storage.read(Content::Layers(layers), offset, buf).await) };
        // Another stack ends the read at once, because the chains of the old one may be away.
        let confirming = async {
            self.refresh_layers(file, began).await.map_err(Some)?;
            let is_same = file
                .layers()
                .is_some_and(|now| now.stack() == layers.stack());
            is_same.then_some(()).ok_or(None)
        };
        match try_join(reading, confirming).await {
            Ok(((read, buf), ())) if !read.as_ref().is_err_and(is_outdated) => {
                read.map(|found| (buf, found))
            }
            Err(Some(status)) => Err(status),
            Ok(_) | Err(None) => {
                self.read_fresh(file, began, offset, self.buffers().allocate(length))
                    .await
            }
        }
    }

    async fn read_fresh(
        &self,
        file: &OpenFile,
        mut since: Instant,
        offset: u64,
        mut buf: RegisteredBuf,
    ) -> Result<(RegisteredBuf, Found), Status> {
        let mut failed = None;
        loop {
            self.refresh_layers(file, since).await?;
            let layers = file.layers().or_else(|| {
                Layers::of(&file.known())
                    .filter(|it| it.stack().version == 0)
                    .map(Arc::new)
            });
            let Some(layers) = layers else {
                since = self.env().now();
                continue;
            };
            let read;
            (read, buf) = self
                .storage()?
                .read(Content::FreshLayers(&layers), offset, buf)
                .await;
            let version = Some(layers.stack().version);
            match read {
                Err(status)
                    if is_outdated(&status)
                        && std::mem::replace(&mut failed, version) != version =>
                {
                    since = self.env().now()
                }
                Err(status) if is_outdated(&status) => {
                    // `Stale` if the file was removed.
                    self.fetch(&Identity::of_client(), file).await?;
                    return Err(lost_layer(file, &status));
                }
                read => return read.map(|found| (buf, found)),
            }
        }
    }

    /// Writes a range to the top layer, and again to the next one if that is sealed. `failed` is an
    /// attempt of the caller. A range of several chunks is repeated as a whole, like one whose
    /// outcome is unknown.
    pub(crate) async fn write_content(
        &self,
        storage: &StorageClient,
        file: &OpenFile,
        offset: u64,
        data: Payload,
        mut failed: Option<Outdated>,
    ) -> Result<(), Status> {
        loop {
            let has_run = failed
                .as_ref()
                .is_some_and(|it| it.status.outcome == Outcome::Unknown);
            let doubt = |status: Status| if has_run { status.unknown() } else { status };
            let top = self.top_of(file, failed.as_ref()).await.map_err(doubt)?;
            let written = match (top.prepare(storage, offset, data.len()).await, &data) {
                (Err(status), _) => Err(status),
                (Ok(()), Payload::Buffer(data)) => {
                    storage
                        .write(top.id, top.layout(), offset, data.clone())
                        .await
                }
                (Ok(()), Payload::Program(from)) => {
                    storage
                        .write_from(top.id, top.layout(), offset, from.clone())
                        .await
                }
            };
            let written = written.map_err(doubt);
            if !Outdated::note(&mut failed, &top, &written) {
                return written;
            }
        }
    }

    /// Where the last byte on the chains ends, or the frozen layers if that is later.
    pub(crate) async fn held_end(&self, file: &OpenFile) -> Result<u64, Status> {
        let (top, storage) = (self.top_of(file, None).await?, self.storage()?);
        let last = storage.last_chunk(top.id, top.layout()).await?;
        let frozen = top.layers.map_or(0, |it| it.stack().limit());
        Ok(last
            .map_or(0, |last| last.file_length(&file.layout))
            .max(frozen))
    }

    /// The layer that this client may write. `failed` is one for which an update has found that the
    /// stack has changed.
    pub(crate) async fn top_of<'a>(
        &self,
        file: &'a OpenFile,
        failed: Option<&Outdated>,
    ) -> Result<Top<'a>, Status> {
        let top = match file.top().filter(|_| failed.is_none()) {
            Some(top) => top,
            None => Box::pin(self.thaw(file, failed))
                .await
                .map_err(Status::refused)?,
        };
        if let Some(layers) = &top.layers {
            // A client with a grant gets the capability for a layer only through its file.
            self.client
                .storage
                .use_layers(layers)
                .map_err(Status::refused)?;
        }
        Ok(top)
    }

    async fn thaw<'a>(
        &self,
        file: &'a OpenFile,
        failed: Option<&Outdated>,
    ) -> Result<Top<'a>, Status> {
        let sealed = failed
            .filter(|it| it.status.code == StatusCode::Sealed)
            .map(|it| it.top);
        if failed.is_some() && sealed.is_none() {
            self.refresh_layers(file, self.env().now()).await?;
        }
        if let Some(failed) = failed.filter(|it| it.count >= CHANGES_MAX) {
            return Err(lost_layer(file, &failed.status));
        }
        loop {
            if file.layer_state.is_doubted() {
                self.refresh_layers(file, self.env().now()).await?;
            }
            let _asking = operation::wait(self.env(), file.layer_state.asking.lock()).await?;
            if let Some(top) = file.top().filter(|top| Some(top.id) != sealed) {
                return Ok(top);
            }
            let (before, request) = (
                file.layers(),
                ThawRequest {
                    inode: file.inode,
                    sealed,
                },
            );
            let inode = self
                .ask_inode::<Thaw>(&Identity::of_client(), &request)
                .await?
                .value;
            file.learn(&inode);
            file.state
                .apply(|it| it.correct_layers(before.as_ref(), &inode));
            file.layer_state
                .thawed
                .store(inode.stack().top.map_or(0, |top| top.0), Ordering::SeqCst);
        }
    }
}

/// The last attempt of an update, which was refused because the stack had changed.
#[derive(Debug)]
pub(crate) struct Outdated {
    top: InodeId,
    status: Status,
    count: usize,
}

impl Outdated {
    /// Notes the result of an attempt. Returns whether the update has to be repeated in another
    /// layer.
    pub(crate) fn note<T>(
        last: &mut Option<Self>,
        top: &Top<'_>,
        result: &Result<T, Status>,
    ) -> bool {
        let Some(status) = result.as_ref().err().filter(|status| is_outdated(status)) else {
            return false;
        };
        let count = last.as_ref().map_or(0, |last| last.count) + 1;
        *last = Some(Self {
            top: top.id,
            status: status.clone(),
            count,
        });
        true
    }
}

fn lost_layer(file: &OpenFile, cause: &Status) -> Status {
    let message = format!(
        "inode {} has lost data: {}; this happens when the namespace is restored from a backup that is older than a removal",
        file.inode, cause.message
    );
    Status::new(StatusCode::DataLost, message)
}
