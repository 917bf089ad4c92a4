//! What other operations do for quotas and cache directories (protocol QU1, QU2, TR6). `naming` and
//! `resizing` call these functions, and so does `unlinking::drop_link`. They read nothing if
//! neither the inode nor its directory is counted.

use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::FilesetId,
    id::InodeId,
    inode::{FileKind, Inode},
    limit::{Amount, LimitId, LimitKind},
};

use crate::{
    error::{Border, MetaError, Need},
    limiters::Growth,
    operation::Context,
    resolve,
    store::{
        self,
        filesets::work::{self, Work},
        limit::{self, Counter, LimitMember, Removal, Share},
    },
};

/// An operation that adds at most this part of what is free needs no admission. So each request
/// that runs at the same time as the last one can exceed a limit by this part.
const UNCHECKED_SHARE: u64 = 1000;
/// The most names of one inode that a cache remembers. They are part of one record.
const NAMES_MAX: usize = 64;

/// A file cannot be linked into more quotas, because they are part of one record.
const QUOTAS_MAX: usize = 64;

/// The part of what is free that may be added without admission.
pub(crate) fn unchecked(free: Amount) -> Amount {
    Amount {
        bytes: free.bytes / UNCHECKED_SHARE,
        files: free.files / UNCHECKED_SHARE,
    }
}

/// Returns how much the operation may add, which is at least what it needs.
pub(crate) async fn grow(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    growth: Growth,
) -> Result<Amount, MetaError> {
    let Growth { id, needed, .. } = growth;
    // A mount defers only what its credit covers (protocol DG14).
    if needed == Amount::default()
        || id.kind == LimitKind::Cache && needed.bytes == 0
        || ctx.deferred_ns.is_some()
    {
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
    let granted = growth.within(free).filter(|it| unchecked(free).covers(*it));
    granted.ok_or(MetaError::Needs(Need::Permit(growth)))
}

/// Like `grow`, for an operation that needs an exact amount in a directory.
pub(crate) async fn grow_by(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    needed: Amount,
    directory: Option<InodeId>,
) -> Result<(), MetaError> {
    grow(
        txn,
        ctx,
        Growth {
            id,
            needed,
            spare_bytes: 0,
            directory,
        },
    )
    .await
    .map(drop)
}

/// Makes sure that these limits allow the record of an inode to change.
async fn admit(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    old: &LimitMember,
    new: &LimitMember,
) -> Result<(), MetaError> {
    let before = if old.ids().contains(&id) {
        old.amount(id.kind)
    } else {
        Amount::default()
    };
    let directory = new.names.first().map(|(directory, _)| *directory);
    grow_by(txn, ctx, id, new.amount(id.kind).minus(before), directory).await
}

/// Makes sure that the quotas of a directory allow what the operation is about to add.
pub(crate) async fn check_quota(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    needed: Amount,
) -> Result<(), MetaError> {
    for id in limit::for_entries(txn, directory).await?.ids() {
        if id.kind == LimitKind::Quota {
            grow_by(txn, ctx, id, needed, None).await?;
        }
    }
    Ok(())
}

/// Makes an inode the last one that its cache removes.
pub(crate) async fn touch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    member: &mut LimitMember,
) -> Result<(), MetaError> {
    if let Some(id) = member.cache.map(LimitId::cache)
        && member.turn_ns().is_some()
    {
        limit::add(txn, id, Counter::Turnover, member.cached);
        member.turnover = limit::counter(txn, id, Counter::Turnover).await?;
        member.used_ns = ctx.now_ns;
    }
    Ok(())
}

/// Makes an inode count for another cache, or for none.
pub(crate) fn set_cache(member: &mut LimitMember, inode: &Inode, top: Option<InodeId>) {
    if std::mem::replace(&mut member.cache, top) != top {
        member.names.clear();
        (member.cached, member.removal, member.is_incomplete) = (0, Removal::Never, false);
        member.set_data(limit::data_of(inode));
    }
}

/// Makes an inode count for one more quota. Only one of its names is known to be there.
pub(crate) fn add_quota(member: &mut LimitMember, inode: &Inode, top: InodeId) {
    if !member.has_quota(top) && (inode.nlink <= 1 || member.quotas.len() < QUOTAS_MAX) {
        member.quotas.push(Share {
            top,
            names_outside: inode.nlink.saturating_sub(1),
        });
        member.set_data(limit::data_of(inode));
    }
}

/// Makes an inode follow its directory, whose record is `above`, into a quota or out of it. The
/// count of that quota is under way, and goes on below the inode.
pub(crate) fn follow_quota(
    txn: &mut dyn Transaction,
    member: &mut LimitMember,
    inode: &Inode,
    above: &LimitMember,
    top: InodeId,
) {
    if member.has_quota(top) == above.has_quota(top) || top == inode.id {
        return;
    }
    if above.has_quota(top) {
        add_quota(member, inode, top);
        member.quotas.sort_by_key(|own| {
            above
                .quotas
                .iter()
                .position(|it| it.top == own.top)
                .unwrap_or(usize::MAX)
        });
    } else {
        member.quotas.retain(|it| it.top != top);
    }
    if inode.kind() == FileKind::Directory {
        work::store(txn, FilesetId(top.0), Work::Quota, inode.id, b"");
    }
}

/// Counts all data of an inode for its cache, unless it can never fit there.
async fn count_cached(
    txn: &mut dyn Transaction,
    inode: &Inode,
    member: &mut LimitMember,
) -> Result<(), MetaError> {
    let Some(id) = member.cache.map(LimitId::cache) else {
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
pub(crate) async fn add_cached_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    member: &mut LimitMember,
    Name { directory, name }: Name<'_>,
) -> Result<(), MetaError> {
    let name = (directory, name.to_vec());
    let is_new = !member.names.contains(&name) && member.names.len() < NAMES_MAX;
    if member.cache.is_none() || !is_new {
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
pub(crate) fn forget_cached_name(member: &mut LimitMember, inode: &Inode, name: Name<'_>) {
    let count = member.names.len();
    member.names.retain(|it| Name::new(it.0, &it.1) != name);
    if count > 0 && member.names.is_empty() {
        set_cache(member, inode, None);
    }
}

/// Stores the record of an inode, whatever the limits are, and the inode too if that changes it.
pub(crate) async fn save(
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
    if old.ids() == new.ids() {
        Ok(())
    } else {
        limit::clear_unused(txn, old).await
    }
}

/// Counts an inode that is new in a directory, under this name or without one. It must be as it is
/// stored.
pub(crate) async fn enter(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    directory: &Inode,
    name: Option<&[u8]>,
) -> Result<(), MetaError> {
    let above = limit::for_entries(txn, directory).await?;
    resolve::prefetch_change(txn, directory, None).await?;
    let old = limit::member(txn, inode).await?;
    let mut new = old.clone();
    if inode.nlink > 1 {
        if above.cache.is_some() {
            return Err(MetaError::NotPermitted {
                reason: "a cache directory takes no hard link to a file that has a name; rename or copy the file",
            });
        }
        linked(txn, inode, &mut new, &above).await?;
    } else {
        new.quotas.clone_from(&above.quotas);
        new.set_data(limit::data_of(inode));
        set_cache(&mut new, inode, above.cache);
        new.is_unnamed = name.is_none();
        new.names.clear();
        if let Some(name) = name {
            add_cached_name(txn, ctx, inode, &mut new, Name::new(directory.id, name)).await?;
            if let Some(top) = above.cache.filter(|_| inode.kind() == FileKind::Directory) {
                new.is_incomplete =
                    name_directory(txn, ctx, top, Name::new(directory.id, name)).await?;
            }
        }
    }
    for id in new.ids() {
        admit(txn, ctx, id, &old, &new).await?;
    }
    save(txn, inode, &old, &new).await
}

/// Stores a copy from a snapshot or the top of a data set, and counts it for its quotas without a
/// check (protocol CL5).
pub(crate) async fn adopt(
    txn: &mut dyn Transaction,
    inode: &mut Inode,
    directory: &Inode,
) -> Result<(), MetaError> {
    let new = LimitMember {
        quotas: limit::member(txn, directory).await?.quotas,
        data: limit::data_of(inode),
        ..LimitMember::default()
    };
    store::inode::store(txn, inode);
    save(txn, inode, &LimitMember::default(), &new).await
}

/// Gives a directory that is about to leave its data set the quotas of the top, without a check.
/// From then on, its own record decides what its entries count for.
pub(crate) async fn leave_data_set(
    txn: &mut dyn Transaction,
    directory: &mut Inode,
) -> Result<(), MetaError> {
    let old = limit::member(txn, directory).await?;
    let new = LimitMember {
        quotas: limit::for_entries(txn, directory).await?.quotas,
        data: limit::data_of(directory),
        ..old.clone()
    };
    for top in new.quota_tops() {
        // A count that is under way does not enter a directory that has its quota already.
        if !old.has_quota(top) && completeness(txn, top).await? == Some(false) {
            work::store(txn, FilesetId(top.0), Work::Quota, directory.id, b"");
        }
    }
    save(txn, directory, &old, &new).await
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

/// Counts a further name of an inode, in a directory whose record is `above`.
async fn linked(
    txn: &mut dyn Transaction,
    inode: &Inode,
    member: &mut LimitMember,
    above: &LimitMember,
) -> Result<(), MetaError> {
    // If the file has a name outside of a quota, or a count is under way, the new name may be
    // beside an old one.
    let (mut leaves, mut enters) = (false, false);
    for share in &mut member.quotas {
        if !above.has_quota(share.top) {
            leaves |= share.names_outside == 0 && completeness(txn, share.top).await? == Some(true);
            share.names_outside += 1;
        }
    }
    for top in above.quota_tops() {
        enters |= !member.has_quota(top) && completeness(txn, top).await? == Some(true);
        add_quota(member, inode, top);
        if leaves && enters || !member.has_quota(top) {
            return Err(MetaError::CrossesBorder(Border::Limits));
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
pub(crate) async fn unlinked(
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
        new.is_unnamed = true;
        new.quotas.iter_mut().for_each(|it| it.names_outside = 0);
        new.names.clear();
        return save(txn, inode, &old, &new).await;
    }
    forget_cached_name(&mut new, inode, name);
    for mut share in std::mem::take(&mut new.quotas) {
        if share.names_outside > 0 {
            let directory = store::inode::require(txn, name.directory, ReadMode::Snapshot).await?;
            let was_inside = limit::for_entries(txn, &directory)
                .await?
                .has_quota(share.top);
            let was_last = was_inside && share.names_outside >= inode.nlink;
            // A count that is under way takes the names that it has not reached for outside ones.
            if was_last && completeness(txn, share.top).await? != Some(false) {
                continue;
            }
            share.names_outside -= u32::from(was_last || !was_inside);
        }
        new.quotas.push(share);
    }
    save(txn, inode, &old, &new).await
}

/// Counts an inode that was renamed from one name to another. If it `stays`, it must not count for
/// other limits than before.
pub(crate) async fn moved(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    stays: bool,
    [(from, old_name), (to, name)]: [(&Inode, &[u8]); 2],
) -> Result<(), MetaError> {
    let is_directory = inode.kind() == FileKind::Directory;
    let (left, above) = (
        limit::for_entries(txn, from).await?,
        limit::for_entries(txn, to).await?,
    );
    let is_same = left.ids() == above.ids();
    if !is_directory && inode.nlink == 1 && (!stays || is_same) {
        return enter(txn, ctx, inode, to, Some(name)).await;
    }
    let leaves_cache =
        !is_directory && !stays && left.quotas == above.quotas && above.cache.is_none();
    let old = limit::member(txn, inode).await?;
    // A count that is under way could miss a directory that it has not reached yet.
    let is_reached = !is_directory || [above.cache, Some(inode.id), None].contains(&old.cache);
    if !is_same && !leaves_cache || !is_reached {
        return Err(MetaError::CrossesBorder(Border::Limits));
    }
    let mut new = old.clone();
    let ended = old.quota_tops().into_iter().filter(|_| is_directory);
    for top in above.quota_tops().into_iter().chain(ended) {
        follow_quota(txn, &mut new, inode, &above, top);
    }
    if let Some(top) = above.cache.filter(|_| above.cache == old.cache) {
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
pub(crate) async fn keep_directory(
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
pub(crate) enum Resize {
    /// A writer has reported it.
    Report,
    /// A writer has reported it at the end of a session. The last one releases the reserved space.
    Close,
    /// A truncate. It releases the reserved space too.
    Truncate,
}

/// Counts the data that a file has now.
pub(crate) async fn resized(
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
    if why == Resize::Close
        && inode.nlink > 0
        && let Some(top) = new.cache
    {
        count_cached(txn, inode, &mut new).await?;
        admit(txn, ctx, LimitId::cache(top), &old, &new).await?;
    }
    if new.cached != old.cached {
        touch(txn, ctx, &mut new).await?;
    }
    limit::replace(txn, inode.id, &old, &new);
    Ok(())
}
