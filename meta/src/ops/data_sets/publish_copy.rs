//! publish_copy: replaces a file of a data set by an ordinary one with the same content
//! (protocol DS24).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    rpc::meta::{Publish, PublishCopy, PublishCopyRequest},
    upload::FileVersion,
};

use crate::store::object::locate;
use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::check_superuser,
    store,
};

#[async_trait]
impl Operation for PublishCopy {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        PublishCopyRequest { original, copy }: &PublishCopyRequest,
    ) -> Result<(), MetaError> {
        check_superuser(ctx)?;
        let (mode, stale) = (
            ReadMode::Serializable,
            MetaError::Stale { inode: *original },
        );
        let named = store::dentry::load(txn, copy.parent, &copy.name, mode).await?;
        // Another copy was faster, and programs may have changed it.
        let (Some((set, url)), true) = (
            locate(txn, *original).await?,
            named.is_some_and(|it| it.inode == *original),
        ) else {
            return Err(stale);
        };
        let old = store::inode::require(txn, *original, mode).await?;
        Publish::run(txn, ctx, copy).await?;
        let mut new = store::inode::require(txn, copy.inode, mode).await?;
        (new.uid, new.gid, new.mode) = (old.uid, old.gid, old.mode);
        new.times.mtime_ns = old.times.mtime_ns;
        store::inode::store(txn, &new);
        // It need not be uploaded until it changes.
        let source = store::data_set::require(txn, set).await?.source;
        let key = url.strip_prefix(&source).unwrap_or_default();
        if let Some(mut seen) = store::upload::load_file(txn, set, key).await? {
            seen.version = FileVersion::of(&new);
            store::upload::store_file(txn, set, key, &seen);
        }
        Ok(())
    }
}
