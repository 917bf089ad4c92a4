//! What a mover is responsible for.

use std::collections::BTreeMap;

use client::Client;
use types::{
    chunk::ChunkId,
    data_set::DataSet,
    id::{InodeId, NodeId},
    rpc::{
        Rpc,
        meta::{
            ChangeDataSet, ChangeDataSetRequest, DataSetChange, ListObjects, ListObjectsReply,
            ListObjectsRequest, ListUploaded, ListUploadedRequest,
        },
    },
    status::Status,
    upload::UploadedFile,
    user::Identity,
};

/// This mover as a client of the cluster.
#[derive(Clone, Debug)]
pub(crate) struct Duty {
    pub(crate) client: Client,
    pub(crate) node: NodeId,
}

impl Duty {
    /// Calls a metadata server as the superuser.
    pub(crate) async fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        self.client.meta.call::<M>(&Identity::root(), request).await
    }

    /// Changes the record of a data set, and returns it.
    pub(crate) async fn change(
        &self,
        data_set: InodeId,
        change: DataSetChange,
    ) -> Result<DataSet, Status> {
        self.ask::<ChangeDataSet>(&ChangeDataSetRequest { data_set, change })
            .await
    }

    /// The first files of a part of a data set (`is_below`) after a key.
    pub(crate) async fn objects(
        &self,
        data_set: InodeId,
        below: &str,
        after: &str,
        limit: u32,
    ) -> Result<ListObjectsReply, Status> {
        let (below, after) = (below.to_owned(), after.to_owned());
        self.ask::<ListObjects>(&ListObjectsRequest {
            data_set,
            below,
            after,
            limit,
        })
        .await
    }

    /// What is known of the objects of a part of an uploaded directory (`is_below`), by key.
    pub(crate) async fn uploaded(
        &self,
        directory: InodeId,
        below: &str,
    ) -> Result<BTreeMap<String, UploadedFile>, Status> {
        let (mut known, mut after) = (BTreeMap::new(), String::new());
        loop {
            let request = ListUploadedRequest {
                directory,
                below: below.to_owned(),
                after,
            };
            let page = self.ask::<ListUploaded>(&request).await?;
            let last = page.files.last().map(|(key, _)| key.clone());
            known.extend(page.files);
            match last {
                Some(last) if page.more => after = last,
                _ => return Ok(known),
            }
        }
    }

    /// Seconds since 1970.
    pub(crate) fn now_s(&self) -> u64 {
        self.client.env.wall().0 / 1_000_000_000
    }

    /// Whether this mover does the work on the whole directory.
    pub(crate) fn has(&self, directory: InodeId) -> bool {
        self.fetches(ChunkId::all_of(directory))
    }

    /// Whether clients ask this mover for the chunk.
    pub(crate) fn fetches(&self, chunk: ChunkId) -> bool {
        let map = self.client.routing.current();
        let first = map.movers_for(chunk).first().map(|node| node.id);
        first == Some(self.node)
    }
}
