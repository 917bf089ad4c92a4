//! Notes the uses of files in cache directories, and removes the files that were not used for the longest time (protocol TR6).

use std::collections::BTreeSet;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::InodeData,
    limit::{LimitId, LimitKind, Limits},
    rpc::meta::{CacheUse, NoteUses, USES_MAX},
};

use super::{Context, Operation, counting, rename::DEPTH_MAX, unlink};
use crate::{
    error::MetaError,
    store::{
        self,
        limit::{self, Counter, Member, Tops},
    },
};

const SECOND_NS: u64 = 1_000_000_000;
/// A use is stored only if the file has gone this part of its way to removal, by bytes or by age. Otherwise each read would be a write.
const NOTED_SHARE: u64 = 8;
/// It is stored in any case after this many seconds.
const NOTED_SECONDS: u64 = 3600;
/// How many files one transaction removes at most.
const REMOVALS_MAX: usize = 128;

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
        for (inode, used) in uses {
            let old = limit::load_member(txn, *inode).await?;
            let Some(id) = old.tops.get(LimitKind::Cache) else {
                continue;
            };
            let Some(limits) = limit::load(txn, id).await? else {
                continue;
            };
            limit::add(txn, id, Counter::Hits, used.hits.into());
            limit::add(txn, id, Counter::Misses, used.misses.into());
            let turnover = limit::counter(txn, id, Counter::Turnover).await?;
            if is_worth_noting(&limits, &old, (turnover, ctx.now_ns)) {
                let mut new = old.clone();
                counting::touch(txn, ctx, &mut new).await?;
                limit::replace(txn, *inode, &old, &new);
            }
        }
        Ok(())
    }
}

fn is_worth_noting(limits: &Limits, member: &Member, (turnover, now_ns): (u64, u64)) -> bool {
    let seconds = now_ns.saturating_sub(member.used_ns) / SECOND_NS;
    let is_due = |limit: Option<u64>, gone| limit.is_some_and(|limit| gone >= limit / NOTED_SHARE);
    seconds >= NOTED_SECONDS
        || is_due(limits.age_seconds, seconds)
        || is_due(limits.bytes, turnover.wrapping_sub(member.turnover))
}

/// What one transaction has done to a cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evicted {
    /// The bytes that the cache had before.
    pub(crate) found_bytes: u64,
    /// Whether another transaction may find more to remove.
    pub(crate) has_progress: bool,
    /// The time from which the next search can continue.
    pub(crate) next_ns: u64,
}

/// Removes the oldest files of a cache until at most `kept_bytes` are left, and those that are too old. Skips the files that were last used
/// before `from_ns`. The transaction itself finds out how much has to go, so a retry after a commit with an unknown result removes no more.
pub(crate) async fn evict(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    (kept_bytes, from_ns): (u64, u64),
) -> Result<Evicted, MetaError> {
    let mut evicted = Evicted::default();
    let Some(limits) = limit::load(txn, id).await? else {
        return Ok(evicted);
    };
    let age_ns = limits.age_seconds.map(|it| it.saturating_mul(SECOND_NS));
    let expired_ns = age_ns.map_or(0, |age| ctx.now_ns.saturating_sub(age));
    let oldest = limit::oldest(txn, id.top, from_ns, REMOVALS_MAX).await?;
    // A file whose transaction was slow can be behind the start of the search.
    evicted.has_progress = oldest.is_empty() && from_ns > 0;
    let mut inside = BTreeSet::new();
    let mut left = limit::counter(txn, id, Counter::Bytes).await?;
    evicted.found_bytes = left;
    for (used_ns, inode) in oldest {
        evicted.next_ns = used_ns;
        if left <= kept_bytes && used_ns >= expired_ns {
            break;
        }
        if let Some(bytes) = remove(txn, ctx, id, (used_ns, inode), &mut inside).await? {
            left = left.saturating_sub(bytes);
            evicted.has_progress = true;
        }
    }
    Ok(evicted)
}

/// Takes a file out of its cache, and removes its name if that is still in the cache. Returns the bytes that this frees, or `None`
/// if the file stays because it is being written.
async fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    (used_ns, inode): (u64, InodeId),
    inside: &mut BTreeSet<InodeId>,
) -> Result<Option<u64>, MetaError> {
    let mode = ReadMode::Serializable;
    let old = limit::load_member(txn, inode).await?;
    let is_current = old.tops.cache == Some(id.top) && old.used_ns == used_ns;
    let Some((parent, name)) = old.name.as_ref().filter(|_| is_current) else {
        limit::clear_use(txn, id.top, (used_ns, inode));
        return Ok(Some(0));
    };
    if store::session::any(txn, inode, None).await? {
        let mut new = old.clone();
        counting::touch(txn, ctx, &mut new).await?;
        limit::replace(txn, inode, &old, &new);
        return Ok(None);
    }
    let dentry = store::dentry::load(txn, *parent, name, mode).await?;
    let is_there = dentry.is_some_and(|dentry| dentry.inode == inode)
        && is_inside(txn, *parent, id.top, inside).await?;
    // If the file has another name, that may be outside of the cache. So it stops counting in any case.
    let mut file = store::inode::require(txn, inode, mode).await?;
    let tops = Tops {
        cache: None,
        ..old.tops
    };
    counting::assign(txn, ctx, (&mut file, &old), tops, None).await?;
    if is_there {
        store::dentry::clear(txn, *parent, name);
        store::directory_times::raise(txn, *parent, ctx.now_ns);
        unlink::drop_link(txn, ctx, file, None).await?;
        limit::add(txn, id, Counter::Removals, 1);
    }
    Ok(Some(old.length))
}

/// Whether a directory and all above it, up to the top, belong to a cache. The record of a file does not prove that: after an interrupted
/// count, its directory may have left the cache. `inside` has the directories for which this is known.
async fn is_inside(
    txn: &mut dyn Transaction,
    directory: InodeId,
    top: InodeId,
    inside: &mut BTreeSet<InodeId>,
) -> Result<bool, MetaError> {
    let (mut at, mut passed) = (directory, Vec::new());
    while at != top && !inside.contains(&at) {
        let is_member = limit::load_member(txn, at).await?.tops.cache == Some(top);
        let found = store::inode::load(txn, at, ReadMode::Serializable).await?;
        passed.push(at);
        match found.map(|inode| inode.data) {
            Some(InodeData::Directory { parent, .. }) if is_member && passed.len() < DEPTH_MAX => {
                at = parent
            }
            _ => return Ok(false),
        }
    }
    inside.extend(passed);
    Ok(true)
}
