//! What other operations do for quotas and cache directories (protocol QU1, QU2, TR6). `naming` and
//! `resizing` call these functions, and so does `unlink::drop_link`. They read nothing if neither
//! the inode nor its directory is counted.

use kv::Transaction;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
    limit::{Amount, LimitId, LimitKind},
};

use super::{Context, resolve};
use crate::{
    error::{MetaError, Need},
    limiters::Growth,
    store::{
        self,
        limit::{self, Counter, LimitMember, Removal},
    },
};

/// An operation that adds at most this part of what is free needs no admission. So each request
/// that runs at the same time as the last one can exceed a limit by this part.
const UNCHECKED_SHARE: u64 = 1000;
/// The most names of one inode that a cache remembers. They are part of one record.
const NAMES_MAX: usize = 64;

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
    granted.ok_or(MetaError::Needs(Need::Permit(growth)))
}

/// Like `grow`, for an operation that needs an exact amount in a directory.
async fn grow_by(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: Option<LimitId>,
    needed: Amount,
    directory: Option<InodeId>,
) -> Result<(), MetaError> {
    if let Some(id) = id {
        let growth = Growth {
            id,
            needed,
            spare_bytes: 0,
            directory,
        };
        grow(txn, ctx, growth).await?;
    }
    Ok(())
}

/// Makes sure that the limits of this kind allow the record of an inode to change.
async fn admit(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    kind: LimitKind,
    old: &LimitMember,
    new: &LimitMember,
) -> Result<(), MetaError> {
    let id = new.tops.get(kind);
    let needed = if old.tops.get(kind) == id {
        new.amount(kind).minus(old.amount(kind))
    } else {
        new.amount(kind)
    };
    let directory = new.names.first().map(|(directory, _)| *directory);
    grow_by(txn, ctx, id, needed, directory).await
}

/// Makes sure that the quota of a directory allows what the operation is about to add.
pub(super) async fn check_quota(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    needed: Amount,
) -> Result<(), MetaError> {
    let tops = limit::member(txn, directory).await?.tops;
    grow_by(txn, ctx, tops.get(LimitKind::Quota), needed, None).await
}

/// Makes an inode the last one that its cache removes.
pub(super) async fn touch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    member: &mut LimitMember,
) -> Result<(), MetaError> {
    if let Some(id) = member.tops.get(LimitKind::Cache)
        && member.turn_ns().is_some()
    {
        limit::add(txn, id, Counter::Turnover, member.cached);
        member.turnover = limit::counter(txn, id, Counter::Turnover).await?;
        member.used_ns = ctx.now_ns;
    }
    Ok(())
}

/// Makes an inode count for another quota or cache, or for none. Only one of its names is known to
/// be there.
pub(super) fn set_top(
    member: &mut LimitMember,
    inode: &Inode,
    kind: LimitKind,
    top: Option<InodeId>,
) {
    if std::mem::replace(member.tops.top_mut(kind), top) == top {
        return;
    }
    match kind {
        LimitKind::Quota => member.names_outside = top.map_or(0, |_| inode.nlink.saturating_sub(1)),
        LimitKind::Cache => {
            member.names.clear();
            (member.cached, member.removal, member.is_incomplete) = (0, Removal::Never, false);
        }
    }
    member.set_data(limit::data_of(inode));
}

/// Counts all data of an inode for its cache, unless it can never fit there.
async fn count_cached(
    txn: &mut dyn Transaction,
    inode: &Inode,
    member: &mut LimitMember,
) -> Result<(), MetaError> {
    let Some(id) = member.tops.get(LimitKind::Cache) else {
        return Ok(());
    };
    let most = if member.data > member.cached {
        limit::load(txn, id).await?.and_then(|limits| limits.bytes)
    } else {
        None
    };
    let fits = most.is_none_or(|most| member.data <= most);
    member.cached = if fits { member.data } else { 0 };
    if inode.kind() == FileKind::File {
        member.removal = if fits { Removal::InTurn } else { Removal::Now };
    }
    Ok(())
}

/// Notes a name that an inode has in its cache, if it counts for one.
pub(super) async fn add_cached_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    member: &mut LimitMember,
    Name { directory, name }: Name<'_>,
) -> Result<(), MetaError> {
    let name = (directory, name.to_vec());
    let is_new = !member.names.contains(&name) && member.names.len() < NAMES_MAX;
    if member.tops.cache.is_none() || !is_new {
        return Ok(());
    }
    if inode.kind() == FileKind::Directory && member.names.is_empty() {
        member.removal = Removal::WhenEmptied;
    }
    member.names.push(name);
    count_cached(txn, inode, member).await?;
    touch(txn, ctx, member).await
}

/// Forgets a name that an inode had in its cache. With the last one, it stops counting for the
/// cache.
pub(super) fn forget_cached_name(member: &mut LimitMember, inode: &Inode, name: Name<'_>) {
    let count = member.names.len();
    member.names.retain(|it| Name::new(it.0, &it.1) != name);
    if count > 0 && member.names.is_empty() {
        set_top(member, inode, LimitKind::Cache, None);
    }
}

/// Stores the record of an inode, whatever the limits are, and the inode too if that changes it.
pub(super) async fn save(
    txn: &mut dyn Transaction,
    inode: &mut Inode,
    old: &LimitMember,
    new: &LimitMember,
) -> Result<(), MetaError> {
    if old.is_counted() || new.is_counted() {
        limit::replace(txn, inode.id, old, new);
    }
    if inode.is_counted() != new.is_counted() {
        inode.set_counted(new.is_counted());
        store::inode::store(txn, inode);
    }
    if old.tops == new.tops {
        Ok(())
    } else {
        limit::clear_unused(txn, old.tops).await
    }
}

/// Counts an inode that is new in a directory, under this name or without one. It must be as it is
/// stored.
pub(super) async fn enter(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    directory: &Inode,
    name: Option<&[u8]>,
) -> Result<(), MetaError> {
    let mut tops = limit::member(txn, directory).await?.tops;
    resolve::prefetch_change(txn, directory, None).await?;
    let old = limit::member(txn, inode).await?;
    let mut new = old.clone();
    if inode.nlink > 1 {
        if tops.cache.is_some() {
            return Err(MetaError::NotPermitted {
                reason: "a cache directory takes no hard link to a file that has a name; rename or copy the file",
            });
        }
        linked(txn, inode, &mut new, tops.quota).await?;
    } else {
        for kind in LimitKind::ALL {
            set_top(&mut new, inode, kind, *tops.top_mut(kind));
        }
        new.is_unnamed = name.is_none();
        new.names.clear();
        if let Some(name) = name {
            add_cached_name(txn, ctx, inode, &mut new, Name::new(directory.id, name)).await?;
            if let Some(top) = tops.cache.filter(|_| inode.kind() == FileKind::Directory) {
                new.is_incomplete =
                    name_directory(txn, ctx, top, Name::new(directory.id, name)).await?;
            }
        }
    }
    for kind in LimitKind::ALL {
        admit(txn, ctx, kind, &old, &new).await?;
    }
    save(txn, inode, &old, &new).await
}

/// Stores a copy from a snapshot, and counts it for its quota without a check (protocol CL5).
pub(super) async fn adopt(
    txn: &mut dyn Transaction,
    inode: &mut Inode,
    directory: &Inode,
) -> Result<(), MetaError> {
    let mut new = LimitMember::default();
    set_top(
        &mut new,
        inode,
        LimitKind::Quota,
        limit::member(txn, directory).await?.tops.quota,
    );
    store::inode::store(txn, inode);
    save(txn, inode, &LimitMember::default(), &new).await
}

/// Notes that a directory gets a name in a cache. Returns whether the cache has lately removed one
/// with the same path.
async fn name_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: InodeId,
    name: Name<'_>,
) -> Result<bool, MetaError> {
    let path = limit::CachedPath::load(txn, top, name).await?;
    // This ends a check of the whole directory, which could miss the new path.
    if let Some((whole, old)) = &path.whole {
        let mut new = old.clone();
        touch(txn, ctx, &mut new).await?;
        limit::replace(txn, *whole, old, &new);
    }
    path.take_emptied(txn).await
}

/// Counts a further name of an inode, in a directory that has this quota.
async fn linked(
    txn: &mut dyn Transaction,
    inode: &Inode,
    member: &mut LimitMember,
    quota: Option<InodeId>,
) -> Result<(), MetaError> {
    match (member.tops.quota, quota) {
        (own, other) if own == other => {}
        (None, _) => set_top(member, inode, LimitKind::Quota, quota),
        (Some(own), other) => {
            // If the file has a name outside of its quota, or a count is under way, the new name
            // may be beside an old one.
            let mut is_foreign = member.names_outside == 0 && other.is_some();
            for top in other.into_iter().chain([own]) {
                is_foreign = is_foreign && completeness(txn, top).await? == Some(true);
            }
            if is_foreign {
                return Err(MetaError::OtherLimits);
            }
            member.names_outside += 1;
        }
    }
    Ok(())
}

/// Whether all content of a directory is counted for its quota. `None` if it has none.
async fn completeness(txn: &mut dyn Transaction, top: InodeId) -> Result<Option<bool>, MetaError> {
    let kind = LimitKind::Quota;
    let limits = limit::load(txn, LimitId { kind, top }).await?;
    Ok(limits.map(|limits| limits.is_complete))
}

/// Counts an inode that has lost a name. Its number of names is the new one.
pub(super) async fn unlinked(
    txn: &mut dyn Transaction,
    inode: &mut Inode,
    name: Name<'_>,
) -> Result<(), MetaError> {
    let old = limit::member(txn, inode).await?;
    if !old.is_counted() {
        return Ok(());
    }
    let mut new = old.clone();
    if inode.nlink == 0 {
        (new.is_unnamed, new.names_outside) = (true, 0);
        new.names.clear();
        return save(txn, inode, &old, &new).await;
    }
    forget_cached_name(&mut new, inode, name);
    if let Some(top) = old.tops.quota.filter(|_| old.names_outside > 0) {
        if limit::load_member(txn, name.directory).await?.tops.quota != Some(top) {
            new.names_outside -= 1;
        } else if old.names_outside >= inode.nlink {
            match completeness(txn, top).await? {
                Some(true) | None => set_top(&mut new, inode, LimitKind::Quota, None),
                // A count that is under way takes the names that it has not reached for outside
                // ones.
                Some(false) => new.names_outside -= 1,
            }
        }
    }
    save(txn, inode, &old, &new).await
}

/// Counts an inode that was renamed from one name to another. If it `stays`, it must not count for
/// other limits than before.
pub(super) async fn moved(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    stays: bool,
    [(from, old_name), (to, name)]: [(&Inode, &[u8]); 2],
) -> Result<(), MetaError> {
    let is_directory = inode.kind() == FileKind::Directory;
    let left = limit::member(txn, from).await?.tops;
    let tops = limit::member(txn, to).await?.tops;
    if !is_directory && inode.nlink == 1 && (!stays || left == tops) {
        return enter(txn, ctx, inode, to, Some(name)).await;
    }
    let leaves_cache = !is_directory && !stays && left.quota == tops.quota && tops.cache.is_none();
    if left != tops && !leaves_cache {
        return Err(MetaError::OtherLimits);
    }
    let old = limit::member(txn, inode).await?;
    // A count that is under way could miss a directory that it has not reached yet.
    let is_reached = [tops.quota, Some(inode.id)].contains(&old.tops.quota)
        && [tops.cache, Some(inode.id), None].contains(&old.tops.cache);
    if is_directory && !is_reached && inode.data_set.is_none() {
        return Err(MetaError::OtherLimits);
    }
    let mut new = old.clone();
    if let Some(top) = tops.cache.filter(|_| tops.cache == old.tops.cache) {
        new.names.retain(|it| (it.0, &*it.1) != (from.id, old_name));
        add_cached_name(txn, ctx, inode, &mut new, Name::new(to.id, name)).await?;
        if is_directory {
            // Programs fill a directory and then rename it, so that others find all of its content
            // or none.
            if old.is_incomplete {
                return Err(MetaError::Incomplete { inode: inode.id });
            }
            name_directory(txn, ctx, top, Name::new(to.id, name)).await?;
            new.removal = Removal::InTurn;
            touch(txn, ctx, &mut new).await?;
        }
    } else if !is_directory {
        forget_cached_name(&mut new, inode, Name::new(from.id, old_name));
    }
    save(txn, inode, &old, &new).await
}

/// Keeps a directory of a cache when it is emptied. `penstock.kv` knows its directory by the inode.
pub(super) async fn keep_directory(
    txn: &mut dyn Transaction,
    directory: &Inode,
) -> Result<(), MetaError> {
    let old = limit::member(txn, directory).await?;
    if old.removal == Removal::WhenEmptied {
        let mut new = old.clone();
        new.removal = Removal::Never;
        limit::replace(txn, directory.id, &old, &new);
    }
    Ok(())
}

/// Why the data of a file may have changed. A quota refuses none of them: the data is written
/// already, and a truncate adds none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resize {
    /// A writer has reported it.
    Report,
    /// A writer has reported it at the end of a session. The last one releases the reserved space.
    Close,
    /// A truncate. It releases the reserved space too.
    Truncate,
}

/// Counts the data that a file has now.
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
    let mut new = old.clone();
    new.set_data(limit::data_of(inode));
    let is_last = why == Resize::Close
        && old.reserved > 0
        && !store::session::any(txn, inode.id, None).await?;
    if is_last || why == Resize::Truncate {
        new.reserved = 0;
    }
    // The end of the session of a removed file must not wait, because a cache that removes files
    // can cause it.
    if why == Resize::Close && inode.nlink > 0 {
        count_cached(txn, inode, &mut new).await?;
        admit(txn, ctx, LimitKind::Cache, &old, &new).await?;
    }
    if new.cached != old.cached {
        touch(txn, ctx, &mut new).await?;
    }
    limit::replace(txn, inode.id, &old, &new);
    Ok(())
}
