//! Removals in a data set that is uploaded too (protocol DS26 and DS27). list_removed finds the
//! objects whose files programs have removed, and `remove_uploaded` removes the file of a program
//! whose object has vanished.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetState},
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{
        ListRemoved, ListRemovedReply, ListUploadedRequest, ListedObject, NameRequest, Rmdir,
        Unlink, UnlinkRequest,
    },
    upload::{FileVersion, UploadedFile},
    user::Identity,
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    rules::permission::{self, Access},
    store,
};

/// The keys that one transaction looks at.
const LOOKED_MAX: usize = 256;

#[async_trait]
impl Operation for ListRemoved {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        ListUploadedRequest {
            directory,
            below,
            after,
        }: &ListUploadedRequest,
    ) -> Result<ListRemovedReply, MetaError> {
        let (upload, mut reply) = (
            store::upload::load(txn, *directory).await?,
            ListRemovedReply::default(),
        );
        if !upload.is_some_and(|upload| upload.is_data_set) {
            return Ok(reply);
        }
        // The names are read in this transaction too. So the files that go with the data set itself
        // never count as removed.
        let top = match require_present(txn, *directory).await {
            Err(MetaError::Stale { .. }) => return Ok(reply),
            found => found?.1,
        };
        let (who, top, limit) = (ctx.identity(), &top, txn.batch_size(LOOKED_MAX));
        let (files, more) = store::upload::list_files(txn, *directory, below, after, limit).await?;
        kv::rehearse(txn, &files, |txn, (key, _)| {
            Box::pin(follow(txn, who, top, key))
        })
        .await;
        reply.next = files.last().filter(|_| more).map(|(key, _)| key.clone());
        for (key, file) in files {
            if follow(txn, who, top, &key).await?.is_none() && file.has_object() {
                reply.files.push((key, file));
            }
        }
        Ok(reply)
    }
}

/// A data set and its directory.
///
/// # Errors
/// Stale if it is being removed, alone or with a directory above it.
pub(super) async fn require_present(
    txn: &mut dyn Transaction,
    id: InodeId,
) -> Result<(DataSet, Inode), MetaError> {
    let set = store::data_set::require(txn, id).await?;
    let directory = store::inode::require(txn, id, ReadMode::Serializable).await?;
    if set.state == DataSetState::Removing || directory.nlink == 0 && set.is_named {
        Err(MetaError::Stale { inode: id })
    } else {
        Ok((set, directory))
    }
}

/// The inodes along a key, from the top to its file. `None` if it does not lead to a regular file.
///
/// # Errors
/// AccessDenied if `who` may not list one of the directories.
async fn follow(
    txn: &mut dyn Transaction,
    who: &Identity,
    top: &Inode,
    key: &str,
) -> Result<Option<Vec<Inode>>, MetaError> {
    let (mode, mut above, mut last) = (ReadMode::Serializable, Vec::new(), top.clone());
    for name in key.split('/') {
        if last.kind() != FileKind::Directory {
            return Ok(None);
        }
        permission::check(who, &last, Access::READ)?;
        permission::check(who, &last, Access::SEARCH)?;
        let Some(dentry) = store::dentry::load(txn, last.id, name.as_bytes(), mode).await? else {
            return Ok(None);
        };
        let next = store::inode::require(txn, dentry.inode, mode).await?;
        above.push(std::mem::replace(&mut last, next));
    }
    let is_file = last.kind() == FileKind::File;
    above.push(last);
    Ok(is_file.then_some(above))
}

/// Whether a file of a program is in the bucket as it is here, or was until the object was replaced
/// or removed.
pub(super) async fn is_uploaded(
    txn: &mut dyn Transaction,
    seen: Option<&UploadedFile>,
    file: &Inode,
) -> Result<bool, MetaError> {
    let uploaded = seen.and_then(|seen| seen.version);
    if uploaded.is_none() || uploaded != FileVersion::of(file) || file.is_protected() {
        return Ok(false);
    }
    let sessions = store::session::list(txn, file.id, ReadMode::Serializable).await?;
    Ok(sessions.iter().all(|session| session.runs))
}

/// Notes the time of an object whose content is known. Not if its file was removed, because another
/// cluster may have written it again since.
pub(super) async fn note_time(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: InodeId,
    object: &ListedObject,
    seen: &UploadedFile,
) -> Result<(), MetaError> {
    let top = store::inode::require(txn, set, ReadMode::Serializable).await?;
    if follow(txn, ctx.identity(), &top, &object.key)
        .await?
        .is_some()
    {
        let seen = UploadedFile {
            modified_ns: object.modified_ns,
            ..seen.clone()
        };
        store::upload::store_file(txn, set, &object.key, &seen);
    }
    Ok(())
}

/// Removes the file of a program if it has the content of an object that has vanished, and the
/// directories of programs that become empty. Returns the key of the last name that it has removed.
pub(super) async fn remove_uploaded<'a>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: InodeId,
    key: &'a str,
    seen: &UploadedFile,
) -> Result<Option<&'a str>, MetaError> {
    let top = store::inode::require(txn, set, ReadMode::Serializable).await?;
    let Some(path) = follow(txn, ctx.identity(), &top, key).await? else {
        return Ok(None);
    };
    let (mut removed, mut left) = (None, key);
    for (directory, inode) in path.iter().zip(&path[1..]).rev() {
        let (above, name) = left.rsplit_once('/').unwrap_or(("", left));
        let (parent, name) = (directory.id, name.as_bytes().to_vec());
        if inode.data_set.is_some() || inode.is_protected() || directory.is_protected() {
            break;
        }
        if inode.kind() == FileKind::File && is_uploaded(txn, Some(seen), inode).await? {
            Unlink::run(
                txn,
                ctx,
                &UnlinkRequest {
                    parent,
                    name,
                    hold: None,
                    is_temporary: false,
                },
            )
            .await?;
        } else if removed.is_some()
            && !inode.has_extras()
            && store::dentry::is_empty(txn, inode.id).await?
        {
            Rmdir::run(txn, ctx, &NameRequest { parent, name }).await?;
        } else {
            break;
        }
        (removed, left) = (Some(left), above);
    }
    Ok(removed)
}
