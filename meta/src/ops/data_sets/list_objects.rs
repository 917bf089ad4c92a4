//! list_objects: a page of the files of a data set in the order of their keys.

use async_trait::async_trait;
use kv::{RangeOptions, ReadMode, Transaction};
use types::rpc::meta::{LISTED_MAX, ListObjects, ListObjectsReply, ListObjectsRequest};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::check_superuser,
    store::{self, object::Which},
};

#[async_trait]
impl Operation for ListObjects {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ListObjectsRequest,
    ) -> Result<ListObjectsReply, MetaError> {
        check_superuser(ctx)?;
        let which = Which {
            set: request.data_set,
            below: &request.below,
            after: &request.after,
        };
        let options = RangeOptions {
            limit: (request.limit as usize).clamp(1, LISTED_MAX),
            reverse: false,
        };
        let listed = store::object::list(txn, which, options, ReadMode::Snapshot);
        let (mut files, more) = listed.await?;
        let last = files.last().map(|(key, _)| key.clone());
        files.retain(|(_, file)| !file.etag.is_empty());
        Ok(ListObjectsReply {
            files,
            next: last.filter(|_| more),
        })
    }
}
