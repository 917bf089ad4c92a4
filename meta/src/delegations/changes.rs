//! Runs a deferred change with the checks of an ordinary request (protocol DG4, DG6). A mount that
//! sends a change which it could not have deferred only ends its own epoch.

use kv::{ReadMode, Reads, Transaction};
use types::{
    id::InodeId,
    inode::{CLOCKS_DIFFER_NS, FileKind, Inode, InodeData},
    lease::Unit,
    rpc::meta::{
        Deferred, DeferredChange, EDITS_MAX, Edit, EditChange, FileStep, Link, Mkdir, NewFile,
        PRIVATE_BYTES_MAX, Rename, RenameMode, Rmdir, Symlink, Unlink, XattrMode,
    },
    user::Identity,
};

use super::ledger::Ledger;
use crate::{
    error::MetaError,
    filesets::{
        limits::reserve,
        naming::{self, Naming},
        writers,
    },
    operation::{Context, Operation, uses},
    resolve,
    rules::{
        grant::{Use, Uses},
        permission,
    },
    store,
};

const NOT_DEFERRABLE: MetaError = MetaError::InvalidArgument {
    reason: "a mount may not defer this change",
};

/// Adds what a change reads in any case.
pub(super) fn add_reads(deferred: &Deferred, reads: &mut Reads) {
    let Deferred { inode, change, .. } = deferred;
    reads.keys.push(store::server::delegation::key(
        Unit::of_file(*inode).group(),
    ));
    for (directory, name) in change.added().into_iter().chain(change.removed()) {
        reads.keys.extend(resolve::keys_to_change(directory, name));
    }
    match change {
        DeferredChange::Create(_) | DeferredChange::Symlink(_) => return,
        DeferredChange::Unlink(_) => reads.ranges.push(store::session::range(*inode)),
        DeferredChange::Rmdir(_) => reads.ranges.push(store::dentry::range(*inode)),
        _ => {}
    }
    reads.keys.extend([
        store::inode::key(*inode).to_vec(),
        store::limit::member_key(*inode),
    ]);
}

/// Makes a change. The context has its user, its time, and its inode as the fresh one.
pub(super) async fn run(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    deferred: &Deferred,
) -> Result<(), MetaError> {
    let (id, change) = (deferred.inode, &deferred.change);
    for directory in change.directories() {
        ledger.check(txn, Unit::Directory(directory)).await?;
    }
    match change {
        DeferredChange::Create(file) => create(txn, ctx, ledger, file).await,
        DeferredChange::Symlink(request) => {
            ledger.use_id(txn, id).await?;
            operate::<Symlink>(txn, ctx, request).await.map(drop)
        }
        DeferredChange::Mkdir(request) if ledger.has_space() => {
            ledger.use_id(txn, id).await?;
            let made = operate::<Mkdir>(txn, ctx, request).await?;
            ledger.add(txn, &made.inode).await.map(drop)
        }
        DeferredChange::Link(request) if request.inode == id && request.session.is_none() => {
            ledger.check(txn, Unit::of_file(id)).await?;
            operate::<Link>(txn, ctx, request).await.map(drop)
        }
        DeferredChange::Unlink(request) if request.hold.is_none() => {
            ledger.check(txn, Unit::of_file(id)).await?;
            check_changed(id, &operate::<Unlink>(txn, ctx, request).await?.inodes)
        }
        DeferredChange::Rmdir(request) => {
            ledger.check(txn, Unit::Directory(id)).await?;
            ledger.remove(txn, Unit::Directory(id)).await?;
            check_changed(id, &operate::<Rmdir>(txn, ctx, request).await?.inodes)
        }
        DeferredChange::Rename(request) if request.mode == RenameMode::NoReplace => {
            let moved = store::inode::require(txn, id, ReadMode::Snapshot).await?;
            if moved.kind() == FileKind::Directory {
                return Err(NOT_DEFERRABLE);
            }
            ledger.check(txn, Unit::of_file(id)).await?;
            check_changed(id, &operate::<Rename>(txn, ctx, request).await?.inodes)
        }
        DeferredChange::Edit(edit) => edit_inode(txn, ctx, ledger, id, edit).await,
        _ => Err(NOT_DEFERRABLE),
    }
}

/// Checks that a name has led to the inode whose delegation was checked.
fn check_changed(id: InodeId, changed: &[InodeId]) -> Result<(), MetaError> {
    (changed == [id]).then_some(()).ok_or(NOT_DEFERRABLE)
}

async fn operate<M: Operation>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &M::Request,
) -> Result<M::Response, MetaError> {
    if let Some(grant) = &ctx.caller.grant {
        uses::check(txn, grant, ctx.identity(), M::uses(request)).await?;
    }
    M::run(txn, ctx, request).await
}

/// Checks that the grant of the client allows its user to change an inode.
async fn check_grant(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: InodeId,
) -> Result<(), MetaError> {
    if let Some(grant) = &ctx.caller.grant {
        let uses = Uses {
            inodes: vec![(inode, Use::Change)],
            is_for_client: false,
        };
        uses::check(txn, grant, ctx.identity(), Some(uses)).await?;
    }
    Ok(())
}

/// Stores a file with its length and its attributes at once.
async fn create(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    new: &NewFile,
) -> Result<(), MetaError> {
    let (who, layout) = (ctx.identity(), ledger.use_id(txn, ctx.fresh).await?);
    check_grant(txn, ctx, new.parent).await?;
    let directory = resolve::free_name(txn, who, new.parent, &new.name).await?;
    let length_max = PRIVATE_BYTES_MAX.min(layout.chunk_size.into());
    let owner = permission::of_new(who, &directory, FileKind::File, new.mode, new.umask);
    let mut file = naming::new_inode(ctx, owner, InodeData::empty_file(layout));
    // The mount can write the chunks, so the file must not run with the rights of its owner.
    if new.steps.len() > EDITS_MAX || permission::without_set_id(&file) != file.mode {
        return Err(NOT_DEFERRABLE);
    }
    for step in &new.steps {
        let mut step = step.clone();
        let (FileStep::Written { at_ns, .. } | FileStep::Edit(Edit { at_ns, .. })) = &mut step;
        *at_ns = limited(ctx, *at_ns, file.times.ctime_ns);
        match &step {
            FileStep::Written { length, .. } if *length > length_max => return Err(NOT_DEFERRABLE),
            FileStep::Written { .. } => {}
            FileStep::Edit(edit) => prepare_edit(txn, who, &file, edit).await?,
        }
        step.apply(ctx.caller.client, &mut file);
    }

    if new.is_refused {
        store::lacking::set(txn, &mut file, &new.name);
    }
    let refused = new.is_refused.then_some(store::lacking::REFUSED_DATA);
    for session in new.session.into_iter().chain(refused) {
        ctx.store_session(txn, file.id, session);
        writers::enter(txn, ctx, &file).await?;
    }
    let file = naming::give_name(txn, ctx, file, &directory, &new.name, Naming::Create).await?;
    if new.session.is_some() && file.is_counted() {
        reserve::first_bytes(txn, ctx, &file, new.reserved.min(PRIVATE_BYTES_MAX)).await?;
    }
    Ok(())
}

/// Checks an edit, and stores what it changes outside of the inode.
async fn prepare_edit(
    txn: &mut dyn Transaction,
    who: &Identity,
    inode: &Inode,
    edit: &Edit,
) -> Result<(), MetaError> {
    if !edit.is_allowed(who, inode) {
        return Err(NOT_DEFERRABLE);
    }
    match &edit.change {
        EditChange::Xattr(name, value) => {
            store::xattr::set(txn, inode.id, name, value, XattrMode::Any).await?
        }
        EditChange::Attributes(change) => {
            if change.uid.is_some() || change.gid.is_some() {
                store::xattr::drop_capability(txn, inode).await?;
            }
            if change.mtime.is_some() && inode.kind() == FileKind::Directory {
                store::directory_times::clear(txn, inode.id);
            }
        }
        EditChange::Acl(_) | EditChange::DefaultAcl(_) => {}
    }
    Ok(())
}

async fn edit_inode(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    id: InodeId,
    edit: &Edit,
) -> Result<(), MetaError> {
    check_grant(txn, ctx, id).await?;
    // A file without a name ends with its last session, which the mount does not wait for.
    let Some(mut inode) = store::inode::load(txn, id, ReadMode::Serializable).await? else {
        return ledger.check(txn, Unit::of_file(id)).await;
    };
    ledger.check(txn, Unit::of(&inode)).await?;
    prepare_edit(txn, ctx.identity(), &inode, edit).await?;
    let at_ns = limited(ctx, edit.at_ns, inode.times.ctime_ns);
    let mut counted = inode.clone();
    counted.attributes_changed(at_ns);
    Edit {
        at_ns,
        ..edit.clone()
    }
    .apply(&mut inode);
    // The creator of the file may have edits of its own, and reads from the version which of them
    // were made. So this counts like an ordinary request (protocol CL14).
    inode.rare.edit().attribute_version = counted.rare.attribute_version;
    store::inode::store(txn, &inode);
    Ok(())
}

/// The time of a change that follows one at `before_ns`. A mount with a wrong clock must not move
/// it far into the future.
fn limited(ctx: &Context<'_>, at_ns: u64, before_ns: u64) -> u64 {
    let latest_ns = ctx.now_ns.saturating_add(CLOCKS_DIFFER_NS);
    at_ns.min(latest_ns.max(before_ns.saturating_add(1)))
}
