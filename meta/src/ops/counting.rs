//! What other operations do for quotas and cache directories (protocol QU1, QU2, TR6). An operation calls these functions when it gives an
//! inode a name or changes the length of a file. They read nothing if neither the inode nor its directory is counted.

use kv::Transaction;
use types::{
    id::InodeId,
    inode::{FileKind, Inode},
    limit::{Amount, LimitId, LimitKind},
};

use super::Context;
use crate::{
    error::{MetaError, Need},
    limiters::Growth,
    store::{
        self,
        limit::{self, Counter, Member, Tops},
    },
};

/// An operation that adds at most this part of what is free needs no admission. So each request that runs at the same time as the last
/// one can exceed a limit by this part.
const UNCHECKED_SHARE: u64 = 1000;

/// Returns how much the operation may add, which is at least what it needs.
pub(super) async fn grow(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    growth: Growth,
) -> Result<Amount, MetaError> {
    let Growth { id, needed, .. } = growth;
    if needed == Amount::default() || id.kind == LimitKind::Cache && needed.bytes == 0 {
        return Ok(needed);
    }
    let mut admissions = ctx.admissions.iter();
    if let Some(admission) = admissions.find(|it| it.id == id && it.amount.covers(needed)) {
        return Ok(admission.amount);
    }
    let Some(limits) = limit::load(txn, id).await? else {
        return Ok(needed);
    };
    let free = limits.free(limit::used(txn, id).await?).unwrap_or_default();
    let unchecked = Amount {
        bytes: free.bytes / UNCHECKED_SHARE,
        files: free.files / UNCHECKED_SHARE,
    };
    let granted = growth.within(free).filter(|it| unchecked.covers(*it));
    granted.ok_or(MetaError::Needs(Need::Admission(growth)))
}

/// The same for an operation that needs an exact amount.
async fn grow_by(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    (id, needed): (Option<LimitId>, Amount),
) -> Result<(), MetaError> {
    if let Some(id) = id {
        let growth = Growth {
            id,
            needed,
            spare_bytes: 0,
        };
        grow(txn, ctx, growth).await?;
    }
    Ok(())
}

/// Makes sure that the quota of a directory allows what the operation is about to add.
pub(super) async fn check_quota(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    needed: Amount,
) -> Result<(), MetaError> {
    let tops = limit::member(txn, directory).await?.tops;
    grow_by(txn, ctx, (tops.get(LimitKind::Quota), needed)).await
}

/// Makes a file the last one that its cache removes.
pub(super) async fn touch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    member: &mut Member,
) -> Result<(), MetaError> {
    if let Some(id) = member.tops.get(LimitKind::Cache)
        && member.name.is_some()
    {
        limit::add(txn, id, Counter::Turnover, member.length);
        member.turnover = limit::counter(txn, id, Counter::Turnover).await?;
        member.used_ns = ctx.now_ns;
    }
    Ok(())
}

/// Makes an inode count for `tops`, whatever the limits are, and stores it if that changes it. `name` is where it is.
pub(super) async fn assign(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    (inode, old): (&mut Inode, &Member),
    tops: Tops,
    name: Option<(InodeId, &[u8])>,
) -> Result<(), MetaError> {
    let name = name.filter(|_| tops.cache.is_some() && inode.kind() == FileKind::File);
    let mut new = Member {
        tops,
        length: inode.length(),
        name: name.map(|(directory, name)| (directory, name.to_vec())),
        ..old.clone()
    };
    if (tops.cache, &new.name) != (old.tops.cache, &old.name) {
        touch(txn, ctx, &mut new).await?;
    }
    if old.is_counted() || new.is_counted() {
        limit::replace(txn, inode.id, old, &new);
    }
    if inode.is_counted() != new.is_counted() {
        inode.set_counted(new.is_counted());
        store::inode::store(txn, inode);
    }
    match old.tops == tops {
        true => Ok(()),
        false => limit::clear_unused(txn, old.tops).await,
    }
}

/// Counts an inode that is new in a directory, under this name or without one. It must be as it is stored.
pub(super) async fn enter(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    (directory, name): (&Inode, Option<&[u8]>),
) -> Result<(), MetaError> {
    let tops = limit::member(txn, directory).await?.tops;
    let old = limit::member(txn, inode).await?;
    if old.tops != tops && inode.nlink > 1 {
        // The file can count for only one of its directories.
        return Err(MetaError::OtherLimits);
    }
    let new = Member {
        length: inode.length(),
        ..old.clone()
    };
    for kind in LimitKind::ALL {
        let entered = tops.get(kind).filter(|id| old.tops.get(kind) != Some(*id));
        grow_by(txn, ctx, (entered, new.amount(kind))).await?;
    }
    let name = name.map(|name| (directory.id, name));
    assign(txn, ctx, (inode, &old), tops, name).await
}

/// Counts an inode that was renamed from a directory to a name. If it `stays`, it must not count for other limits than before.
pub(super) async fn moved(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    (mut inode, stays): (Inode, bool),
    (from, to, name): (&Inode, &Inode, &[u8]),
) -> Result<(), MetaError> {
    let is_directory = inode.kind() == FileKind::Directory;
    if !stays && !is_directory && inode.nlink == 1 {
        return enter(txn, ctx, &mut inode, (to, Some(name))).await;
    }
    let tops = limit::member(txn, to).await?.tops;
    if limit::member(txn, from).await?.tops != tops {
        return Err(MetaError::OtherLimits);
    }
    let old = limit::member(txn, &inode).await?;
    if !is_directory {
        return match old.tops == tops || inode.nlink == 1 {
            true => assign(txn, ctx, (&mut inode, &old), tops, Some((to.id, name))).await,
            // It counts for the directory of another name.
            false => Ok(()),
        };
    }
    // A count that is under way could miss a directory that it has not reached yet.
    let is_reached = [tops.quota, Some(inode.id)].contains(&old.tops.quota)
        && [tops.cache, Some(inode.id), None].contains(&old.tops.cache);
    match is_reached || inode.data_set.is_some() {
        true => Ok(()),
        false => Err(MetaError::OtherLimits),
    }
}

/// Why the length of a file may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resize {
    /// A writer has reported it. A quota does not refuse that, because the data is written already.
    Report,
    /// The same at the end of a session. The last one releases the reserved space.
    Close,
    /// A truncate. It releases the reserved space too.
    Truncate,
}

/// Counts the length that a file has now.
pub(super) async fn resized(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    why: Resize,
) -> Result<(), MetaError> {
    let old = limit::member(txn, inode).await?;
    if !old.is_counted() {
        return Ok(());
    }
    let mut new = Member {
        length: inode.length(),
        ..old.clone()
    };
    let is_last = why == Resize::Close
        && old.reserved > 0
        && !store::session::any(txn, inode.id, None).await?;
    if is_last || why == Resize::Truncate {
        new.reserved = 0;
    }
    for kind in LimitKind::ALL {
        // The end of the session of a removed file must not wait, because a cache that removes files can cause it.
        let is_removed = why == Resize::Close && inode.nlink == 0;
        if kind == LimitKind::Cache && !is_removed || why == Resize::Truncate {
            let needed = new.amount(kind).minus(old.amount(kind));
            grow_by(txn, ctx, (old.tops.get(kind), needed)).await?;
        }
    }
    if new.length != old.length {
        touch(txn, ctx, &mut new).await?;
    }
    limit::replace(txn, inode.id, &old, &new);
    Ok(())
}
