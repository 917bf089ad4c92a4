//! prune_objects and prune_data_set remove files of a data set: those whose objects have vanished,
//! or all of them. What users have created in its directories stays, and these directories become
//! ordinary ones, with the quotas and filesets of the directories above (protocol VO5).

use async_trait::async_trait;
use kv::{RangeOptions, ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetState, ObjectFile},
    dentry::Name,
    id::InodeId,
    inode::InodeFlags,
    rpc::meta::{InodeRequest, PruneDataSet, PruneObjects, PruneRequest},
};

use super::{
    import_objects::{last_name, remove_file},
    removals::{remove_uploaded, require_present},
};
use crate::{
    error::MetaError,
    filesets::{limits::counting, membership, naming::unlinking},
    operation::{Context, Operation},
    ops::check_superuser,
    store::{
        self,
        object::{Keyed, Which},
    },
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
            // A directory above was removed. The garbage collector removes everything in it, and
            // then this record.
            return Ok(None);
        }
        if set.state != DataSetState::Removing {
            return Ok(Some(set));
        }
        set.failure = None;
        if remove(txn, ctx, &mut set).await? {
            remove_directory(txn, ctx, &set).await?;
            store::data_set::clear(txn, set.directory);
            store::object::clear_all(txn, set.directory);
            return Ok(None);
        }
        store::data_set::store(txn, &set);
        Ok(Some(set))
    }
}

#[async_trait]
impl Operation for PruneObjects {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &PruneRequest,
    ) -> Result<u32, MetaError> {
        check_superuser(ctx)?;
        let (mut set, _) = require_present(txn, request.data_set).await?;
        let keys = &request.keys[..txn.batch_size(REMOVED).min(request.keys.len())];
        let (fork, before, listed_ns) = (&ctx.fork(), &set, request.listed_ns);
        kv::rehearse(txn, keys, |txn, key| {
            Box::pin(async move { prune_key(txn, fork, &mut before.clone(), key, listed_ns).await })
        })
        .await;
        let bytes = set.bytes;
        for key in keys {
            prune_key(txn, ctx, &mut set, key, listed_ns).await?;
        }
        store::data_set::count_removed(txn, &set, bytes.saturating_sub(set.bytes)).await?;
        store::data_set::store(txn, &set);
        Ok(u32::try_from(keys.len()).unwrap_or(u32::MAX))
    }
}

/// Removes the file of an object that has vanished.
async fn prune_key(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
    key: &str,
    listed_ns: u64,
) -> Result<(), MetaError> {
    let file = store::object::load(txn, set.directory, key).await?;
    let inode = match &file {
        Some(file) => store::inode::load(txn, file.inode, ReadMode::Serializable).await?,
        None => None,
    };
    let seen = store::upload::load_file(txn, set.directory, key).await?;
    let seen = seen.filter(|_| set.options.uploads);
    let known_ns = [
        inode.map(|it| it.times.birth_ns),
        seen.as_ref().map(|it| it.noted_ns),
    ];
    if known_ns
        .into_iter()
        .flatten()
        .any(|known_ns| known_ns > listed_ns)
    {
        // The listing may have passed its key before the object was made.
        return Ok(());
    }
    let mut removed = None;
    if let Some(seen) = seen.as_ref().filter(|seen| !seen.is_under_way()) {
        // A file of a program that stays is uploaded again.
        store::upload::clear_file(txn, set.directory, key);
        removed = remove_uploaded(txn, ctx, set.directory, key, seen).await?;
    }
    if let Some(mut file) = file {
        if key.ends_with('/') {
            file.etag.clear();
            store::object::store(txn, set.directory, key, &file);
        } else {
            remove_file(txn, ctx, set, key, &file).await?;
        }
        // If a program has removed the file here, it may still need the directory.
        if seen.is_none_or(|seen| seen.has_object()) {
            removed = removed.or(Some(key));
        }
    }
    match removed {
        Some(key) => remove_empty_above(txn, ctx, set, key).await,
        None => Ok(()),
    }
}

/// Removes directories that have lost their last file, unless they have an object of their own.
async fn remove_empty_above(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &DataSet,
    key: &str,
) -> Result<(), MetaError> {
    let mut above = key;
    while let Some(slash) = above.rfind('/') {
        let directory = &key[..=slash];
        above = &key[..slash];
        let Some(known) = store::object::load(txn, set.directory, directory).await? else {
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
    if key.ends_with('/') {
        end_directory(txn, ctx, set, key, file).await
    } else {
        remove_file(txn, ctx, set, key, file).await
    }
}

/// Removes a directory, or hands it over to the users who have files in it.
async fn end_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &DataSet,
    key: &str,
    known: &ObjectFile,
) -> Result<(), MetaError> {
    store::object::clear(txn, set.directory, key);
    store::object::clear_directory(
        txn,
        set.directory,
        known.inode,
        &format!("{}{key}", set.source),
    );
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
    if inode.nlink == 0 && inode.data_set != Some(directory) {
        // A user has removed it with its content, which is left to the garbage collector.
        return Ok(());
    }
    if !store::dentry::is_empty(txn, directory).await? {
        let is_top = inode.data_set == Some(directory);
        counting::leave_data_set(txn, &mut inode).await?;
        inode.data_set = None;
        inode.flags.set(InodeFlags::REPLACEABLE, false);
        inode.times.changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        if is_top {
            // The top ends last, so the walk finds only ordinary directories below it.
            Box::pin(membership::rejoin(txn, ctx, directory)).await?;
        }
        return Ok(());
    }
    // A data set that was never listed completely has no name.
    if inode.nlink > 0 {
        store::dentry::clear_unsaved(txn, parent, name);
        store::directory_times::raise(txn, parent, ctx.now_ns);
        store::subdirectories::count(txn, parent, -1);
    }
    unlinking::remove_empty(txn, ctx, &inode).await
}
