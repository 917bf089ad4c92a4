//! The walk that visits all names below a directory, in many transactions, while programs go on
//! (protocol VO3). Its position is in `WORK`, so any server can continue it.

use async_trait::async_trait;
use kv::Transaction;
use types::{dentry::Name, fileset::FilesetId, id::InodeId};

use crate::{
    error::MetaError,
    operation::{Context, batch},
    store::{
        self,
        filesets::work::{self, Work},
    },
};

/// How many names one transaction visits.
const NAMES_MAX: usize = 128;

/// What a walk does with each name.
#[async_trait]
pub(super) trait Visitor: Sync {
    /// What it finds out about a name.
    type Found: Send;

    /// Visits a name. To enter a subdirectory, this stores an entry in `WORK`.
    async fn visit(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        name: Name<'_>,
        inode: InodeId,
    ) -> Result<Self::Found, MetaError>;
}

/// Visits some names of the directories in `WORK`. `None` if there are no such directories.
pub(super) async fn step<V: Visitor>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
    work: Work,
    visitor: &V,
) -> Result<Option<Vec<V::Found>>, MetaError> {
    let limit = txn.batch_size(NAMES_MAX);
    // Not those that this transaction adds: a name that is created in one of them meanwhile would
    // be missed.
    let directories = work::list(txn, id, work, InodeId(0), limit.div_ceil(4)).await?;
    kv::rehearse(txn, &directories, |txn, (directory, last)| {
        Box::pin(store::dentry::list(txn, *directory, last, limit))
    })
    .await;
    // `None` stands for the end of a directory.
    let mut steps = Vec::new();
    for (directory, last) in &directories {
        let (names, more) = store::dentry::list(txn, *directory, last, limit).await?;
        let names = names.into_iter().map(Some).chain((!more).then_some(None));
        steps.extend(names.map(|named| (*directory, named)));
        if steps.len() >= limit {
            break;
        }
    }
    let found = batch::each(txn, ctx, &steps, |txn, ctx, (directory, named)| {
        Box::pin(async move {
            let Some((name, dentry)) = named else {
                work::clear(txn, id, work, *directory);
                return Ok(None);
            };
            work::store(txn, id, work, *directory, name);
            visitor
                .visit(txn, ctx, Name::new(*directory, name), dentry.inode)
                .await
                .map(Some)
        })
    })
    .await?;
    Ok((!directories.is_empty()).then(|| found.into_iter().flatten().collect()))
}
