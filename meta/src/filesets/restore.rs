//! Gives names the content that they have in a snapshot (protocol HI3).
//!
//! Invariant: **the transaction that removes or replaces something has checked that the snapshot
//! `before` has it,** and that the caller could have done the same with system calls. So the server
//! keeps no state, and need not trust the steps that a client sends.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    limit::{Amount, LimitId, Limits},
    rpc::meta::{At, RestoreAction, RestoreRequest, RestoreSnapshot, RestoreStep},
    user::Identity,
};

use super::{
    copies, fill,
    limits::{counting, setting},
    membership,
    removal::Removed,
    settings,
    side::{self, Location, Side},
};
use crate::{
    error::{Border, MetaError, Need},
    filesets::{
        naming::{self, Naming, unlinking},
        snapshots,
    },
    operation::{Context, Operation, Reading, batch},
    resolve::{self, NameLookup},
    rules::permission::{self, Access, TREE_NOTE},
    store::{self, filesets::past::Saved},
};

/// The most steps of one transaction.
const STEPS_MAX: usize = 128;

const CHANGED: MetaError = refusal("it has changed since the restore began");
const WRITTEN: MetaError = refusal("it is open for writing");
const LEFT_OUT: MetaError = refusal("it belongs to a cache or a data set, which no snapshot has");
const HAS_POLICY: MetaError = refusal("it has a quota or is a tree");
const NO_PARENT: MetaError = refusal("its directory is missing");
const NOT_SAVED: MetaError = refusal("the snapshot does not have it");

const fn refusal(reason: &'static str) -> MetaError {
    MetaError::NotRestorable { reason }
}

/// The three states of the fileset.
struct Trees {
    top: InodeId,
    before: Location,
    wanted: Location,
}

/// What steps have added to and taken from the quota of a directory.
struct Usage {
    directory: Inode,
    added: Amount,
    freed: Amount,
}

#[async_trait]
impl Operation for RestoreSnapshot {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;
    const READING: Reading = Reading::Content;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<RestoreRequest>,
    ) -> Result<usize, MetaError> {
        let RestoreRequest {
            before,
            wanted,
            steps,
        } = &request.what;
        let count = steps.len().min(txn.batch_size(STEPS_MAX));
        let ids = ctx
            .more_inodes
            .get(..count)
            .ok_or(MetaError::Needs(Need::Inodes(count)))?;
        let top = settings::directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        permission::check_owner(ctx.identity(), &top)?;
        let trees = &Trees {
            top: top.id,
            before: Location::top(txn, ctx, &top, Some(before)).await?,
            wanted: Location::top(txn, ctx, &top, Some(wanted)).await?,
        };
        let steps = Vec::from_iter(steps.iter().zip(ids));
        let made = batch::each(txn, ctx, &steps, |txn, ctx, (step, id)| {
            Box::pin(trees.apply(txn, ctx, step, **id))
        })
        .await?;
        let count = made.len();
        check_quota(txn, ctx, made).await.map(|()| count)
    }
}

/// Checks the net change, so that a file can be replaced in a quota that has no space for two.
async fn check_quota(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    steps: Vec<Option<Usage>>,
) -> Result<(), MetaError> {
    let mut sums = BTreeMap::<_, [Amount; 2]>::new();
    for step in steps {
        let Some(step) = step else { continue };
        for top in store::limit::member(txn, &step.directory)
            .await?
            .quota_tops()
        {
            let [added, freed] = sums.entry(top).or_default();
            (*added, *freed) = (added.plus(step.added), freed.plus(step.freed));
        }
    }
    for (top, [added, freed]) in sums {
        counting::grow_by(txn, ctx, LimitId::quota(top), added.minus(freed), None).await?;
    }
    Ok(())
}

impl Trees {
    /// Makes one step. A new inode gets the id `fresh`.
    async fn apply(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        RestoreStep { path, action }: &RestoreStep,
        fresh: InodeId,
    ) -> Result<Option<Usage>, MetaError> {
        resolve::check_path(path, b"")?;
        let who = ctx.identity();
        let saved = self.before.below(txn, who, path).await?.whole(txn).await?;
        let location = self.wanted.below(txn, who, path).await?;
        let wanted = match action {
            RestoreAction::Remove => None,
            RestoreAction::PutWritable => {
                Some(with_write(&location.whole(txn).await?.ok_or(NOT_SAVED)?))
            }
            _ => Some(location.whole(txn).await?.ok_or(NOT_SAVED)?),
        };
        let (directory, present) = self.present(txn, who, path).await?;
        let mut link = None;
        if let Some(wanted) = &wanted {
            if let Some(present) = present
                .as_ref()
                .filter(|it| is_directory(it) && is_directory(wanted))
            {
                return set_attributes(txn, ctx, present, saved.as_ref(), wanted).map(|()| None);
            }
            link = self.other_name(txn, who, wanted, action).await?;
            if let Some(present) = &present
                && is_restored(txn, present, wanted, link).await?
            {
                return Ok(None);
            }
        }
        let name = path
            .last()
            .ok_or(refusal("the top of a fileset cannot be removed"))?;
        let (mut added, mut freed) = Default::default();
        if let Some(present) = present {
            freed = remove(txn, ctx, &directory, name, present, saved.as_ref()).await?;
        }
        if let Some(wanted) = wanted {
            permission::check(who, &writable(&directory), Access::WRITE)?;
            let ((inode, quota), naming) = if let Some(id) = link {
                let inode = store::inode::require(txn, id, ReadMode::Serializable).await?;
                if inode.tree != directory.tree {
                    return Err(MetaError::CrossesBorder(Border::Tree));
                }
                ((inode, None), Naming::Link)
            } else {
                added = amount(&wanted.inode);
                (
                    copy(txn, ctx, &location.side, &wanted.inode, &directory, fresh).await?,
                    Naming::Restore,
                )
            };
            let inode = naming::give_name(txn, ctx, inode, &directory, name, naming).await?;
            if let Some(limits) = quota {
                Box::pin(setting::resume_quota(txn, ctx, inode, limits)).await?;
            }
        }
        Ok(Some(Usage {
            directory,
            added,
            freed,
        }))
    }

    /// The directory of a path in the present, and what the path leads to. Both are read for
    /// conflict. The top counts as its own directory.
    async fn present(
        &self,
        txn: &mut dyn Transaction,
        who: &Identity,
        path: &[Vec<u8>],
    ) -> Result<(Inode, Option<Saved>), MetaError> {
        let Some((last, names)) = path.split_last() else {
            let top = resolve::directory(txn, who, self.top, ReadMode::Serializable).await?;
            return Ok((top.clone(), Some(Saved::of(txn, top).await?)));
        };
        let mut parent = self.top;
        for name in names {
            resolve::directory(txn, who, parent, ReadMode::Snapshot).await?;
            let dentry = store::dentry::load(txn, parent, name, ReadMode::Serializable).await?;
            parent = dentry
                .filter(|it| it.kind == FileKind::Directory)
                .ok_or(NO_PARENT)?
                .inode;
        }
        let (directory, inode) = match resolve::lookup_name(txn, who, parent, last).await? {
            NameLookup::Free(directory) => (directory, None),
            NameLookup::Taken(found) => (found.directory, Some(found.inode)),
        };
        for inode in inode.iter().chain([&directory]) {
            if membership::is_left_out(txn, inode).await? {
                return Err(LEFT_OUT);
            }
        }
        Ok(match inode {
            Some(inode) => (directory, Some(Saved::of(txn, inode).await?)),
            None => (directory, None),
        })
    }

    /// The present file of which `wanted` becomes a further name: its restored copy, or the
    /// original if that is unchanged.
    async fn other_name(
        &self,
        txn: &mut dyn Transaction,
        who: &Identity,
        wanted: &Saved,
        action: &RestoreAction,
    ) -> Result<Option<InodeId>, MetaError> {
        if !side::has_links(&wanted.inode) {
            return Ok(None);
        }
        let found = if let RestoreAction::Link(path) = action {
            resolve::check_path(path, b"")?;
            self.present(txn, who, path).await?.1
        } else {
            // The original may lie in a closed directory by now, so only its owner gets a link.
            match store::inode::load(txn, wanted.inode.id, ReadMode::Serializable).await? {
                Some(it) if it.nlink > 0 && permission::check_owner(who, &it).is_ok() => {
                    Some(Saved::of(txn, it).await?)
                }
                _ => None,
            }
        };
        // As with the setting protected_hardlinks of Linux.
        let may_link = |it: &Inode| {
            permission::check_owner(who, it).is_ok()
                || who.may(it, 0o6) && permission::without_set_id(it) == it.mode
        };
        match found.filter(|it| may_link(&it.inode) && is_same(it, wanted)) {
            Some(found) if !store::session::is_busy(txn, &found.inode).await? => {
                Ok(Some(found.inode.id))
            }
            _ => Ok(None),
        }
    }
}

fn is_directory(it: &Saved) -> bool {
    it.inode.kind() == FileKind::Directory
}

/// The extended attributes that a restore compares and sets.
fn xattrs(it: &Saved) -> impl Iterator<Item = &(Vec<u8>, Vec<u8>)> {
    it.xattrs.iter().filter(|(name, _)| name != TREE_NOTE)
}

/// Ignores the times that a restore itself changes: the ctime, and the mtime of directories.
fn is_same(one: &Saved, other: &Saved) -> bool {
    side::same_rights(&one.inode, &other.inode)
        && side::same_content(&one.inode, &other.inode)
        && xattrs(one).eq(xattrs(other))
        && (is_directory(one) || one.inode.times.mtime_ns == other.inode.times.mtime_ns)
}

/// Whether a file can keep its inode, for example because an interrupted restore has made it.
async fn is_restored(
    txn: &mut dyn Transaction,
    present: &Saved,
    wanted: &Saved,
    link: Option<InodeId>,
) -> Result<bool, MetaError> {
    let (own, other) = (&present.inode, &wanted.inode);
    let has_right_names = match link {
        Some(id) => own.id == id,
        None => own.id == other.id || !side::has_links(own),
    };
    Ok(has_right_names && is_same(present, wanted) && !store::session::is_busy(txn, own).await?)
}

/// Programs make read-only directories, which their owner could change after a chmod.
fn writable(directory: &Inode) -> Inode {
    Inode {
        mode: directory.mode | 0o200,
        ..directory.clone()
    }
}

fn with_write(it: &Saved) -> Saved {
    Saved {
        inode: writable(&it.inode),
        ..it.clone()
    }
}

fn amount(inode: &Inode) -> Amount {
    Amount {
        bytes: store::limit::data_of(inode),
        files: 1,
    }
}

/// Removes a name that is `saved`. Returns what that frees in its quota.
async fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    name: &[u8],
    present: Saved,
    saved: Option<&Saved>,
) -> Result<Amount, MetaError> {
    let inode = &present.inode;
    permission::check_remove(ctx.identity(), &writable(directory), inode)?;
    if ctx
        .is_written(txn, inode.id, None, ReadMode::Serializable)
        .await?
        || store::session::is_busy(txn, inode).await?
    {
        return Err(WRITTEN);
    }
    if !saved.is_some_and(|saved| is_same(&present, saved)) {
        return Err(CHANGED);
    }
    let freed = if side::has_links(inode) {
        Amount::default()
    } else {
        amount(inode)
    };
    let location = Name::new(directory.id, name);
    if !is_directory(&present) {
        unlinking::drop_link(txn, ctx, present.inode, location, None, Removed::Temporary).await?;
    } else if inode.is_top_of_tree() || store::limit::member(txn, inode).await?.has_quota(inode.id)
    {
        return Err(HAS_POLICY);
    } else {
        snapshots::remove_named(txn, ctx, present.inode, location, Removed::Temporary).await?;
    }
    naming::remove_name(txn, ctx, directory, name)
        .await
        .map(|()| freed)
}

/// A new inode for one of a snapshot, and the quota with which that was removed. Its owner and its
/// setuid bits are those of a clone.
async fn copy(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    side: &Side,
    wanted: &Inode,
    directory: &Inode,
    fresh: InodeId,
) -> Result<(Inode, Option<Limits>), MetaError> {
    let Side::Snapshot(origin) = side else {
        return Err(NOT_SAVED);
    };
    if matches!(wanted.data, InodeData::Special { device: 1.., .. }) && !ctx.identity().is_root() {
        return Err(refusal("only root can make a device"));
    }
    let mut saved = fill::source(txn, ctx, origin, wanted.id)
        .await?
        .ok_or(NOT_SAVED)?;
    let creator = ctx.identity().author();
    copies::adapt_saved(origin, &mut saved);
    copies::adapt_saved(
        &Origin {
            creator,
            ..origin.clone()
        },
        &mut saved,
    );
    if creator != 0 && !ctx.identity().is_member(saved.inode.gid) {
        saved.inode.mode = permission::without_set_id(&saved.inode);
    }
    saved.xattrs.retain(|(name, _)| name != TREE_NOTE);
    let quota = store::inode::tags::take_quota(&mut saved.inode)?;
    Ok((copies::make(txn, saved, fresh, directory, None), quota))
}

/// Gives a directory its owner, permissions, extended attributes and mtime back.
fn set_attributes(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    present: &Saved,
    saved: Option<&Saved>,
    wanted: &Saved,
) -> Result<(), MetaError> {
    let (who, old, new) = (ctx.identity(), &present.inode, &wanted.inode);
    let allowed = permission::check_owner(who, old).and(permission::check_unprotected(old));
    if is_same(present, wanted) {
        // The mtime of another user's directory is no reason to fail.
        if allowed.is_err() || old.times.mtime_ns == new.times.mtime_ns {
            return Ok(());
        }
    } else if !saved.is_some_and(|saved| is_same(present, saved))
        && !is_same(present, &with_write(wanted))
    {
        return Err(CHANGED);
    }
    allowed?;
    permission::check_chown(who, old, Some(new.uid), Some(new.gid))?;
    let mut inode = Inode {
        uid: new.uid,
        gid: new.gid,
        acls: new.acls.clone(),
        ..old.clone()
    };
    if new.mode != old.mode {
        inode.mode = permission::chmod(who, old, new.gid, new.mode)?;
    }
    for (name, _) in xattrs(present).filter(|it| !wanted.xattrs.contains(it)) {
        permission::check_xattr(who, &writable(old), name, Access::WRITE)?;
        store::xattr::clear(txn, old.id, name);
    }
    for (name, value) in xattrs(wanted).filter(|it| !present.xattrs.contains(it)) {
        permission::check_xattr(who, &writable(old), name, Access::WRITE)?;
        store::xattr::store(txn, old.id, name, value);
        inode.flags.set(InodeFlags::HAS_EXTRAS, true);
    }
    inode.times.mtime_ns = new.times.mtime_ns;
    inode.times.changed(ctx.now_ns);
    store::directory_times::clear(txn, old.id);
    store::inode::store(txn, &inode);
    Ok(())
}
