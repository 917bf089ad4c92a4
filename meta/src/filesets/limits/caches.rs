//! Notes the uses of files in cache directories (protocol TR6).

use async_trait::async_trait;
use kv::Transaction;
use types::{
    id::InodeId,
    limit::{LimitId, Limits},
    rpc::meta::{CacheUse, NoteUses, USES_MAX},
};

use super::counting;
use crate::{
    error::MetaError,
    operation::{Context, Operation, batch},
    store::limit::{self, Counter, LimitMember},
};

pub(crate) const SECOND_NS: u64 = 1_000_000_000;
/// A use is stored only if the file has gone this part of its way to removal, by bytes or by age.
/// Otherwise each read would be a write.
const NOTED_SHARE: u64 = 8;
/// It is stored in any case after this many seconds.
const NOTED_SECONDS: u64 = 3600;

#[async_trait]
impl Operation for NoteUses {
    /// Otherwise a retry would count hits twice.
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        uses: &Vec<(InodeId, CacheUse)>,
    ) -> Result<(), MetaError> {
        if uses.len() > USES_MAX {
            return Err(MetaError::InvalidArgument {
                reason: "the request has too many uses",
            });
        }
        // The rest is dropped if the store is so slow that batches have become too old. Uses only
        // improve the order of removals.
        let uses = &uses[..txn.batch_size(USES_MAX).min(uses.len())];
        batch::each(txn, ctx, uses, |txn, ctx, (inode, used)| {
            Box::pin(note(txn, ctx, *inode, used))
        })
        .await
        .map(drop)
    }
}

async fn note(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: InodeId,
    used: &CacheUse,
) -> Result<(), MetaError> {
    if inode.is_cached() {
        return crate::store::object::note_file_use(txn, inode, ctx.now_ns).await;
    }
    let old = limit::load_member(txn, inode).await?;
    let Some(id) = old.cache.map(LimitId::cache) else {
        return Ok(());
    };
    let Some(limits) = limit::load(txn, id).await? else {
        return Ok(());
    };
    limit::add(txn, id, Counter::Hits, used.hits.into());
    limit::add(txn, id, Counter::Misses, used.misses.into());
    let turnover = limit::counter(txn, id, Counter::Turnover).await?;
    if is_worth_noting(&limits, &old, turnover, ctx.now_ns) {
        let mut new = old.clone();
        counting::touch(txn, ctx, &mut new).await?;
        limit::replace(txn, inode, &old, &new);
    }
    Ok(())
}

fn is_worth_noting(limits: &Limits, member: &LimitMember, turnover: u64, now_ns: u64) -> bool {
    let seconds = now_ns.saturating_sub(member.used_ns) / SECOND_NS;
    let is_due = |limit: Option<u64>, gone| limit.is_some_and(|limit| gone >= limit / NOTED_SHARE);
    seconds >= NOTED_SECONDS
        || is_due(limits.age_seconds, seconds)
        || is_due(limits.bytes, turnover.wrapping_sub(member.turnover))
}
