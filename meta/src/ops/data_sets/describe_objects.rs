//! describe_objects: which objects the inodes of data sets stand for, and when their directories
//! were last used (protocol DS11).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    data_set::{SOURCE_ATTRIBUTE, Source, directory_of},
    id::InodeId,
    inode::FileKind,
    rpc::meta::{DescribeObjects, Described, LISTED_MAX},
};

use crate::{
    error::MetaError,
    ops::{Context, Operation, batch, check_superuser},
    store,
};

#[async_trait]
impl Operation for DescribeObjects {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &Vec<InodeId>,
    ) -> Result<Vec<Option<Described>>, MetaError> {
        check_superuser(ctx)?;
        let inodes = &request[..txn.batch_size(LISTED_MAX).min(request.len())];
        batch::each(txn, ctx, inodes, |txn, _, inode| {
            Box::pin(describe(txn, *inode))
        })
        .await
    }
}

/// The data set of a file or directory, and its URL.
pub(super) async fn locate(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<(InodeId, String)>, MetaError> {
    let found = store::inode::load(txn, inode, ReadMode::Snapshot).await?;
    let Some((set, kind)) = found.and_then(|it| Some((it.data_set?, it.kind()))) else {
        return Ok(None);
    };
    let url = match kind {
        FileKind::Directory => store::object::load_url(txn, set, inode).await?,
        _ => {
            let source = store::xattr::load(txn, inode, SOURCE_ATTRIBUTE).await?;
            source.and_then(|source| Some(Source::of_attribute(&source)?.url))
        }
    };
    Ok(url.map(|url| (set, url)))
}

async fn describe(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<Described>, MetaError> {
    let Some((data_set, url)) = locate(txn, inode).await? else {
        return Ok(None);
    };
    let used_s = store::object::last_use(txn, data_set, directory_of(&url)).await?;
    Ok(Some(Described {
        data_set,
        url,
        used_s,
    }))
}

/// Notes that a file of a data set was read or fetched.
pub(crate) async fn note_use(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: InodeId,
) -> Result<(), MetaError> {
    if let Some((set, url)) = locate(txn, inode).await? {
        store::object::note_use(txn, set, directory_of(&url), ctx.now_ns / 1_000_000_000);
    }
    Ok(())
}
