//! prune_data_set: removes some files of a data set: those whose objects have vanished, or all of them if the data set is removed.
//! What users have created in its directories stays, and these directories become ordinary ones.

use async_trait::async_trait;
use kv::{RangeOptions, ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetState, ObjectFile},
    dentry::Name,
    id::InodeId,
    rpc::meta::{InodeRequest, PruneDataSet},
};

use super::import_objects::{last_name, remove_file};
use crate::{
    error::MetaError,
    ops::{Context, Operation, check_superuser, names::rmdir},
    store,
    store::object::{Keyed, Which},
};

/// How many files one transaction removes.
const REMOVED: usize = 128;

#[async_trait]
impl Operation for PruneDataSet {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Option<DataSet>, MetaError> {
        check_superuser(ctx)?;
        let Some(mut set) = store::data_set::load(txn, request.inode).await? else {
            return Ok(None);
        };
        let directory = store::inode::load(txn, set.directory, ReadMode::Serializable).await?;
        if directory.is_none_or(|directory| directory.nlink == 0 && set.is_named) {
            // A directory above was removed. The garbage collector removes everything in it, and then this record.
            return Ok(None);
        }
        set.failure = None;
        let is_done = match set.state {
            DataSetState::Pruning => prune(txn, ctx, &mut set).await?,
            DataSetState::Removing => {
                if remove(txn, ctx, &mut set).await? {
                    remove_directory(txn, ctx, &set).await?;
                    store::data_set::clear(txn, set.directory);
                    return Ok(None);
                }
                false
            }
            DataSetState::Listing | DataSetState::Ready | DataSetState::Refreshing { .. } => {
                return Ok(Some(set));
            }
        };
        if is_done {
            set.state = DataSetState::Ready;
        }
        store::data_set::store(txn, &set);
        Ok(Some(set))
    }
}

/// Removes files whose objects have vanished. Returns whether these were all.
async fn prune(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
) -> Result<bool, MetaError> {
    let count = txn.batch_size(REMOVED);
    let (keys, more) = store::object::gone(txn, set.directory, count).await?;
    let (fork, before) = (&ctx.fork(), &*set);
    kv::rehearse(txn, &keys, |txn, key| {
        Box::pin(async move { prune_key(txn, fork, &mut before.clone(), key).await })
    })
    .await;
    let mut removed_bytes = 0_u64;
    for key in &keys {
        removed_bytes = removed_bytes.saturating_add(prune_key(txn, ctx, set, key).await?);
    }
    store::data_set::count_removed(txn, set, removed_bytes).await?;
    Ok(!more)
}

/// Removes the file of an object that has vanished. Returns its length.
async fn prune_key(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
    key: &str,
) -> Result<u64, MetaError> {
    let mut length = 0;
    match store::object::load(txn, set.directory, key).await? {
        Some(mut file) if key.ends_with('/') => {
            file.etag.clear();
            store::object::clear(txn, set.directory, key);
            store::object::store(txn, set.directory, key, &file);
        }
        Some(file) => {
            length = file.length;
            remove_file(txn, ctx, set, key, &file).await?;
        }
        None => store::object::clear(txn, set.directory, key),
    }
    remove_empty_above(txn, ctx, set.directory, key).await?;
    Ok(length)
}

/// Removes directories that have lost their last file, unless they have an object of their own.
async fn remove_empty_above(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: InodeId,
    key: &str,
) -> Result<(), MetaError> {
    let mut above = key;
    while let Some(slash) = above.rfind('/') {
        let directory = &key[..=slash];
        above = &key[..slash];
        let Some(known) = store::object::load(txn, set, directory).await? else {
            return Ok(());
        };
        if !known.etag.is_empty() || !store::dentry::is_empty(txn, known.inode).await? {
            return Ok(());
        }
        end_directory(txn, ctx, set, directory, &known).await?;
    }
    Ok(())
}

/// Removes some files from the end. Returns whether these were all.
async fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
) -> Result<bool, MetaError> {
    let all = Which {
        set: set.directory,
        below: "",
        after: "",
        up_to: None,
    };
    // A directory comes after everything in it.
    let options = RangeOptions {
        limit: txn.batch_size(REMOVED),
        reverse: true,
    };
    let found = store::object::list(txn, all, options, ReadMode::Serializable);
    let (files, more) = found.await?;
    let (fork, before) = (&ctx.fork(), &*set);
    kv::rehearse(txn, &files, |txn, keyed| {
        Box::pin(async move { remove_key(txn, fork, &mut before.clone(), keyed).await })
    })
    .await;
    for keyed in &files {
        remove_key(txn, ctx, set, keyed).await?;
    }
    Ok(!more)
}

async fn remove_key(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
    (key, file): &Keyed,
) -> Result<(), MetaError> {
    match key.ends_with('/') {
        true => end_directory(txn, ctx, set.directory, key, file).await,
        false => remove_file(txn, ctx, set, key, file).await,
    }
}

/// Removes a directory, or hands it over to the users who have files in it.
async fn end_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: InodeId,
    key: &str,
    known: &ObjectFile,
) -> Result<(), MetaError> {
    store::object::clear(txn, set, key);
    let name = last_name(key.trim_end_matches('/')).as_bytes();
    end(txn, ctx, known.inode, Name::new(known.parent, name)).await
}

async fn remove_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &DataSet,
) -> Result<(), MetaError> {
    let name = Name::new(set.parent, set.name().as_bytes());
    end(txn, ctx, set.directory, name).await
}

async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: InodeId,
    Name {
        directory: parent,
        name,
    }: Name<'_>,
) -> Result<(), MetaError> {
    let found = store::inode::load(txn, directory, ReadMode::Serializable).await?;
    let Some(mut inode) = found else {
        return Ok(());
    };
    if !store::dentry::is_empty(txn, directory).await? {
        inode.data_set = None;
        inode.times.changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        return Ok(());
    }
    // A data set that was never listed completely has no name.
    if inode.nlink > 0 {
        store::dentry::clear(txn, parent, name);
        store::directory_times::raise(txn, parent, ctx.now_ns);
        store::subdirectories::count(txn, parent, -1);
    }
    rmdir::remove_empty(txn, ctx, &inode).await
}
