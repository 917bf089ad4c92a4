//! Counts what was in a directory before its limits began or ended (protocol QU4). The command
//! makes the steps, and a server goes on if it stops.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::FilesetId,
    id::InodeId,
    inode::{FileKind, Inode},
    limit::{LimitId, LimitKind, Limits},
    rpc::meta::ContinueCount,
};

use super::counting;
use crate::{
    error::MetaError,
    filesets::walk::{self, Visitor},
    operation::{Context, Operation},
    store::{
        self,
        filesets::{
            fileset,
            tasks::Task,
            work::{self, Work},
        },
        limit::{self, COUNTS, Count},
    },
};

/// A server takes over when no client has made a step for this long.
const PATIENCE_NS: u64 = 3_000_000_000;

fn work_of(id: LimitId) -> (FilesetId, Work) {
    (
        FilesetId(id.top.0),
        match id.kind {
            LimitKind::Quota => Work::Quota,
            LimitKind::Cache => Work::Cache,
        },
    )
}

/// Begins the count, unless the directory is empty. Returns whether it is.
///
/// # Errors
/// InProgress until the previous count has ended.
pub(super) async fn begin(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
) -> Result<bool, MetaError> {
    if COUNTS
        .load(txn, id, ReadMode::Serializable)
        .await?
        .is_some()
    {
        return Err(MetaError::InProgress {
            what: "the files are still being counted after the last change of the limits",
        });
    }
    if store::dentry::is_empty(txn, id.top).await? {
        return Ok(true);
    }
    let (owner, work) = work_of(id);
    work::store(txn, owner, work, id.top, b"");
    COUNTS.store(
        txn,
        id,
        &Count {
            user: ctx.identity().author(),
            names: 0,
            alive_ns: ctx.now_ns,
        },
    );
    ctx.add_task(txn, Task::Count(id));
    Ok(false)
}

#[async_trait]
impl Operation for ContinueCount {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        id: &LimitId,
    ) -> Result<Option<u64>, MetaError> {
        match COUNTS.load(txn, *id, ReadMode::Serializable).await? {
            Some(count) => {
                step(
                    txn,
                    ctx,
                    *id,
                    Count {
                        alive_ns: ctx.now_ns,
                        ..count
                    },
                )
                .await
            }
            None => Ok(None),
        }
    }
}

/// Makes a step if no client does. Returns when the next one is due.
pub(crate) async fn take_over(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
) -> Result<Option<u64>, MetaError> {
    match COUNTS.load(txn, id, ReadMode::Serializable).await? {
        Some(count) if ctx.now_ns.abs_diff(count.alive_ns) < PATIENCE_NS => {
            Ok(Some(ctx.now_ns + PATIENCE_NS))
        }
        Some(count) => Ok(step(txn, ctx, id, count).await?.map(|_| ctx.now_ns)),
        None => Ok(None),
    }
}

/// Returns the number of names so far, unless the count has ended.
async fn step(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    mut count: Count,
) -> Result<Option<u64>, MetaError> {
    let (owner, work) = work_of(id);
    let visited = walk::step(
        txn,
        ctx,
        owner,
        work,
        &Counting {
            id,
            user: count.user,
        },
    )
    .await?;
    if visited.is_some() || work::has(txn, owner, work).await? {
        count.names += visited.map_or(0, |it| it.len() as u64);
        COUNTS.store(txn, id, &count);
        return Ok(Some(count.names));
    }
    COUNTS.clear(txn, id);
    if let Some(limits) = limit::load(txn, id).await? {
        limit::store(
            txn,
            id,
            Some(&Limits {
                is_complete: true,
                ..limits
            }),
        );
    }
    Ok(None)
}

/// Makes each inode count as its directory does.
struct Counting {
    id: LimitId,
    user: u32,
}

#[async_trait]
impl Visitor for Counting {
    type Found = ();

    async fn visit(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        name: Name<'_>,
        inode: InodeId,
    ) -> Result<(), MetaError> {
        // Every change of the name writes the inode, so this read conflicts with it. No snapshot
        // shows what an inode counts for, so nothing is saved.
        let found = store::inode::load_unsaved(txn, inode, ReadMode::Serializable).await?;
        let Some(mut inode) = found.filter(|it| !it.is_in_snapshot()) else {
            return Ok(());
        };
        let directory = store::inode::require(txn, name.directory, ReadMode::Snapshot).await?;
        let (above, old) = (
            limit::for_entries(txn, &directory).await?,
            limit::member(txn, &inode).await?,
        );
        let (mut new, top) = (old.clone(), self.id.top);
        let (owner, work) = work_of(self.id);
        let mut descends = inode.kind() == FileKind::Directory;
        if inode.data_set.is_some_and(|it| it != inode.id) {
            // Only the files of programs count.
        } else if self.id.kind == LimitKind::Quota {
            for share in new.quotas.iter_mut().filter(|it| it.top == top) {
                share.names_outside = share.names_outside.saturating_sub(1);
            }
            counting::follow_quota(txn, &mut new, &inode, &above, top);
            descends = false;
        } else if self
            .follows_cache(txn, [&directory, &inode], above.cache, old.cache)
            .await?
        {
            counting::set_cache(&mut new, &inode, above.cache);
            counting::add_cached_name(txn, ctx, &inode, &mut new, name).await?;
            // It may have been a part of a whole directory.
            limit::restore_use(txn, inode.id, &old);
        } else {
            descends = false;
        }
        if descends {
            work::store(txn, owner, work, inode.id, b"");
        }
        counting::save(txn, &mut inode, &old, &new).await
    }
}

impl Counting {
    /// Whether an inode of the cache `own` follows its directory into the cache `above`.
    async fn follows_cache(
        &self,
        txn: &mut dyn Transaction,
        [directory, inode]: [&Inode; 2],
        above: Option<InodeId>,
        own: Option<InodeId>,
    ) -> Result<bool, MetaError> {
        if own == Some(inode.id) {
            return Ok(false);
        }
        if above.is_none() {
            // It may count for the cache of another name.
            return Ok(inode.nlink <= 1 || own == Some(self.id.top));
        }
        // A user must not let a cache remove files that this user could not remove.
        let owns = |it: &Inode| [0, it.uid].contains(&self.user);
        let filesets = fileset::load_all(txn, inode.filesets()).await?;
        // The content of a fileset must not be removed behind the back of its snapshots.
        Ok(owns(directory)
            && (inode.kind() != FileKind::Directory || owns(inode))
            && !filesets.iter().any(|(_, it)| it.is_active()))
    }
}
