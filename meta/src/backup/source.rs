//! What a backup is made from: a metadata server and the map of the managers.

use async_trait::async_trait;
use client::Client;
use types::{
    id::InodeId,
    inode::Inode,
    routing::RoutingInfo,
    rpc::{
        backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
        meta::{BeginBackup, EndBackup, GetAttr, InodeRequest, NoteBackup, ReadBackup},
    },
    status::{Status, StatusCode},
    user::Identity,
};

/// The metadata server that the records come from, and the managers' map.
#[async_trait]
pub trait Source: Sync {
    /// Takes a snapshot of the store.
    async fn begin(&self) -> Result<BeginBackupReply, Status>;
    /// Reads a page of the snapshot.
    async fn read(&self, request: &ReadBackupRequest) -> Result<ReadBackupReply, Status>;
    /// Drops the snapshot.
    async fn end(&self) -> Result<(), Status>;
    /// Records that a backup is complete.
    async fn note(&self, taken_ns: u64) -> Result<(), Status>;
    /// Returns the present state of an inode, or `None` if it does not exist any more.
    async fn inode(&self, inode: InodeId) -> Result<Option<Inode>, Status>;
    /// The managers' map.
    fn map(&self) -> RoutingInfo;

    /// Whether the records may be older than the chunks, which then say nothing about holes.
    fn is_past(&self) -> bool {
        false
    }
}

#[async_trait]
impl Source for Client {
    async fn begin(&self) -> Result<BeginBackupReply, Status> {
        self.meta.call::<BeginBackup>(&Identity::root(), &()).await
    }

    async fn read(&self, request: &ReadBackupRequest) -> Result<ReadBackupReply, Status> {
        let root = Identity::root();
        self.meta.call::<ReadBackup>(&root, request).await
    }

    async fn end(&self) -> Result<(), Status> {
        self.meta.call::<EndBackup>(&Identity::root(), &()).await
    }

    async fn note(&self, taken_ns: u64) -> Result<(), Status> {
        let root = Identity::root();
        self.meta.call::<NoteBackup>(&root, &taken_ns).await
    }

    async fn inode(&self, inode: InodeId) -> Result<Option<Inode>, Status> {
        let (root, request) = (Identity::root(), InodeRequest { inode });
        match self.meta.call::<GetAttr>(&root, &request).await {
            Ok(inode) => Ok(Some(inode)),
            Err(status) if status.code == StatusCode::Stale => Ok(None),
            Err(status) => Err(status),
        }
    }

    fn map(&self) -> RoutingInfo {
        RoutingInfo::clone(&self.routing.current())
    }
}
