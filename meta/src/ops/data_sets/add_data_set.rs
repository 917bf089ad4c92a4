//! add_data_set: binds a new directory to a bucket (protocol DS1). The directory gets its name when
//! the bucket has been listed (`change_data_set`).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetOptions, DataSetState, Listing},
    fileset::Policy,
    id::InodeId,
    inode::{Inode, InodeData, InodeFlags},
    layout::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN},
    rpc::meta::{AddDataSet, AddDataSetRequest},
    upload::Upload,
};

use super::import_objects::directory_mode;
use crate::{
    error::MetaError,
    filesets::{naming::new_inode, policies},
    operation::{Context, Operation},
    ops::check_superuser,
    resolve,
    rules::permission::{self, Ownership, RIGHTS_MASK},
    store,
};

/// The longest path and the longest URL that are stored. Buckets allow keys of 1024 bytes.
const TEXT_MAX: usize = 8192;

#[async_trait]
impl Operation for AddDataSet {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &AddDataSetRequest,
    ) -> Result<DataSet, MetaError> {
        check_superuser(ctx)?;
        check_request(ctx, request)?;
        let parent = request.parent;
        let set = DataSet {
            directory: ctx.fresh,
            parent,
            path: request.path.clone(),
            source: request.source.clone(),
            options: request.options.clone(),
            state: DataSetState::Listing,
            is_named: false,
            files: 0,
            bytes: 0,
            listing: Listing::default(),
            eviction: None,
            failure: None,
            fetch_failure: None,
            fingerprint: 0,
        };
        resolve::check_name(set.name().as_bytes())?;
        let above = resolve::directory(txn, ctx.identity(), parent, ReadMode::Serializable).await?;
        permission::check_mutable(&above)?;
        if let Some(existing) = find(txn, &set).await? {
            return change_options(txn, existing, request);
        }
        let data = InodeData::Directory {
            parent,
            layout: None,
        };
        let owner = Ownership {
            uid: set.options.uid,
            gid: set.options.gid,
            mode: directory_mode(set.options.mode),
            acls: types::acl::Acls::default(),
            tree: above.tree,
            rare: above.inherited_without_filesets(),
        };
        let mut directory = Inode {
            nlink: 0,
            data_set: Some(ctx.fresh),
            ..new_inode(ctx, owner, data)
        };
        if set.options.uploads {
            directory.flags.set(InodeFlags::REPLACEABLE, true);
            directory.note_extras();
            let upload = Upload {
                directory: set.directory,
                path: set.path.clone(),
                target: set.source.clone(),
                is_data_set: true,
                ..Upload::default()
            };
            store::upload::store(txn, &upload);
        }
        store::object::store_url(txn, set.directory, set.directory, &set.source);
        store::inode::store(txn, &directory);
        store::server::counters::count(txn, ctx.node, 1);
        store::data_set::store(txn, &set);
        policies::begin(txn, ctx, &mut directory, Policy::DataSet).await?;
        Ok(set)
    }
}

fn check_request(ctx: &Context<'_>, request: &AddDataSetRequest) -> Result<(), MetaError> {
    let refused = |reason| Err(MetaError::InvalidArgument { reason });
    let options = &request.options;
    let size = options.chunk_size;
    if !size.is_power_of_two() || !(CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&size) {
        return refused("the chunk size must be a power of two from 64 KiB to 64 MiB");
    }
    if options.mode & !RIGHTS_MASK != 0 {
        return refused(
            "the mode of a data set has only the bits for reading, writing and executing",
        );
    }
    if options.prefetch == 0 {
        return refused("the multiple for prefetching must be at least 1");
    }
    if request.path.len() > TEXT_MAX {
        return refused("the path of the data set is too long");
    }
    check_url(&request.source)?;
    let table = options.table;
    if table.is_some_and(|table| ctx.routing.newest_table(table).is_none()) {
        return refused("there is no such chain table");
    }
    Ok(())
}

/// Checks the bucket and the prefix of all keys.
pub(crate) fn check_url(url: &str) -> Result<(), MetaError> {
    let bucket = url.strip_prefix("s3://");
    let bucket = bucket.and_then(|rest| rest.split_once('/'));
    let is_url = bucket.is_some_and(|(bucket, prefix)| {
        !bucket.is_empty() && (prefix.is_empty() || prefix.ends_with('/'))
    });
    if is_url && url.len() <= TEXT_MAX {
        Ok(())
    } else {
        Err(MetaError::InvalidArgument {
            reason: "the URL must be s3://BUCKET/ or s3://BUCKET/PREFIX/",
        })
    }
}

/// The data set that has this name already, or will have it when it is listed.
async fn find(txn: &mut dyn Transaction, new: &DataSet) -> Result<Option<DataSet>, MetaError> {
    let parent = new.parent;
    let mode = ReadMode::Serializable;
    let taken = store::dentry::load(txn, parent, new.name().as_bytes(), mode).await?;
    let sets = store::data_set::all(txn).await?;
    let taken: Option<InodeId> = taken.map(|dentry| dentry.inode);
    let mut same = sets.into_iter().filter(|set| match taken {
        Some(inode) => set.directory == inode,
        None => !set.is_named && set.parent == parent && set.name() == new.name(),
    });
    match same.next() {
        Some(set) if set.source == new.source => Ok(Some(set)),
        None if taken.is_none() => Ok(None),
        _ => Err(MetaError::Exists { parent }),
    }
}

/// The owner and the mode are those of the files, which never change.
fn change_options(
    txn: &mut dyn Transaction,
    mut set: DataSet,
    request: &AddDataSetRequest,
) -> Result<DataSet, MetaError> {
    if set.state == DataSetState::Removing {
        return Err(MetaError::InvalidArgument {
            reason: "a data set with this path is being removed; wait until this has ended",
        });
    }
    let fixed =
        |options: &DataSetOptions| (options.uid, options.gid, options.mode, options.uploads);
    if fixed(&set.options) != fixed(&request.options) {
        return Err(MetaError::InvalidArgument {
            reason: "the owner, the mode and --upload of a data set cannot be changed; remove it and add it again",
        });
    }
    set.options.clone_from(&request.options);
    store::data_set::store(txn, &set);
    Ok(set)
}
