//! change_data_set: begins or ends work on a data set. The movers do the work.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetState, EXAMPLES_MAX, Eviction},
    inode::FileKind,
    rpc::meta::{ChangeDataSet, ChangeDataSetRequest, DataSetChange},
    upload::shortened,
};

use crate::{
    error::MetaError,
    filesets::{limits::counting, naming},
    operation::{Context, Operation},
    ops::check_superuser,
    store,
};

#[async_trait]
impl Operation for ChangeDataSet {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ChangeDataSetRequest,
    ) -> Result<DataSet, MetaError> {
        check_superuser(ctx)?;
        let mut set = store::data_set::require(txn, request.data_set).await?;
        match &request.change {
            DataSetChange::Failed(failure) => set.failure.clone_from(failure),
            DataSetChange::FetchFailed(failure) => {
                let now_s = ctx.now_ns / 1_000_000_000;
                set.fetch_failure = failure
                    .as_ref()
                    .map(|text| (shortened(text).to_owned(), now_s));
            }
            DataSetChange::Remove => {
                set.state = DataSetState::Removing;
                (set.eviction, set.failure) = (None, None);
                if let Some(mut upload) = store::upload::load(txn, set.directory).await? {
                    upload.ends |= upload.is_data_set;
                    store::upload::store(txn, &upload);
                }
            }
            DataSetChange::Listed(..) if set.state == DataSetState::Removing => return Ok(set),
            DataSetChange::Listed(listing, is_done) => {
                set.listing.clone_from(listing);
                set.listing.examples.truncate(EXAMPLES_MAX);
                set.failure = None;
                if *is_done {
                    finish(txn, ctx, &mut set).await?;
                }
            }
            DataSetChange::Evict(below) if set.state == DataSetState::Ready => {
                set.eviction = Some(Eviction {
                    below: below.clone(),
                    ..Eviction::default()
                });
                set.failure = None;
            }
            DataSetChange::Evict(_) => {
                return Err(MetaError::InvalidArgument {
                    reason: "the data set is being listed or removed; wait until this has ended",
                });
            }
            // An operator may have begun another one, or the data set is being removed.
            DataSetChange::Progress { from, .. } if set.eviction.as_ref() != Some(from) => {
                return Ok(set);
            }
            DataSetChange::Progress { to, .. } => (set.eviction, set.failure) = (to.clone(), None),
        }
        store::data_set::store(txn, &set);
        Ok(set)
    }
}

/// The end of a listing.
async fn finish(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
) -> Result<(), MetaError> {
    if !set.is_named {
        set.failure = publish(txn, ctx, set).await?.err();
    }
    if set.failure.is_none() {
        (set.is_named, set.state) = (true, DataSetState::Ready);
        set.listing.ended_ns = ctx.now_ns;
        set.fetch_failure = None;
    }
    Ok(())
}

/// Gives the directory its name, so that programs see it. Returns why this is impossible.
async fn publish(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &DataSet,
) -> Result<Result<(), String>, MetaError> {
    let mode = ReadMode::Serializable;
    let above = store::inode::load(txn, set.parent, mode).await?;
    let Some(above) = above.filter(|it| it.kind() == FileKind::Directory && it.nlink > 0) else {
        return Ok(Err(format!(
            "the directory above {} was removed meanwhile; remove the data set and add it again",
            set.path
        )));
    };
    let name = set.name().as_bytes();
    if store::dentry::load(txn, set.parent, name, mode)
        .await?
        .is_some()
    {
        return Ok(Err(format!(
            "something else has been created at {} meanwhile; rename that, and the data set will appear",
            set.path
        )));
    }
    let mut directory = store::inode::require(txn, set.directory, mode).await?;
    directory.nlink = 1;
    directory.times.changed(ctx.now_ns);
    counting::adopt(txn, &mut directory, &above).await?;
    naming::give_imported_name(txn, &directory, set.parent, set.name());
    store::directory_times::raise(txn, set.parent, ctx.now_ns);
    store::subdirectories::count(txn, set.parent, 1);
    Ok(Ok(()))
}
