//! rename, with NOREPLACE, EXCHANGE and WHITEOUT (protocol N5).
//!
//! A directory cannot be moved below itself. A transaction that moves a directory to another parent
//! reads all inodes from the new parent up to the root for conflict, and writes the inode of the
//! moved directory. When two moves together would create a cycle, one of them conflicts, runs again
//! and sees the result of the other.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    id::{InodeId, ROOT_INODE},
    inode::{FileKind, Inode, InodeData, SpecialKind},
    lease::Fact,
    rpc::meta::{ChangedNames, Hold, MakeNode, MakeNodeRequest, Rename, RenameMode, RenameRequest},
    user::Identity,
};

use super::publish::creating;
use crate::{
    error::{Border, MetaError, Need},
    filesets::{
        membership,
        naming::{self, Naming, unlinking},
        removal::Removed,
        snapshots,
    },
    operation::{Context, Operation},
    ops::{files::open, seen_change},
    resolve::{self, DEPTH_MAX, Found, NameLookup},
    rules::permission::{self, Access},
    store,
};

#[async_trait]
impl Operation for Rename {
    const RECORDED: bool = true;

    fn hold(request: &RenameRequest) -> Option<&Hold> {
        request.hold.as_ref()
    }

    fn first_reads(request: &RenameRequest) -> Vec<Vec<u8>> {
        let mut keys = resolve::keys_to_change(request.parent, &request.name);
        keys.extend(resolve::keys_to_change(
            request.new_parent,
            &request.new_name,
        ));
        keys
    }

    fn seen(request: &RenameRequest, changed: &ChangedNames) -> Vec<Fact> {
        let (from, to) = (&request.name, &request.new_name);
        seen_change(
            &[
                Name::new(request.parent, from),
                Name::new(request.new_parent, to),
            ],
            changed,
        )
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RenameRequest,
    ) -> Result<ChangedNames, MetaError> {
        if request.parent.snapshot_top().is_some() && request.new_parent.snapshot_top().is_none() {
            return Err(MetaError::CrossesBorder(Border::Tree));
        }
        let who = ctx.identity();
        let names = [
            Name::new(request.parent, &request.name),
            Name::new(request.new_parent, &request.new_name),
        ];
        kv::rehearse(txn, names, |txn, it| {
            Box::pin(resolve::lookup_name(txn, who, it.directory, it.name))
        })
        .await;
        let old = resolve::existing_name(txn, who, request.parent, &request.name).await?;
        let new = resolve::lookup_name(txn, who, request.new_parent, &request.new_name).await?;
        let mut directories = vec![old.directory.clone()];
        let mut inodes = vec![old.inode.id];
        match &new {
            NameLookup::Free(directory) => directories.push(directory.clone()),
            NameLookup::Taken(found) => {
                directories.push(found.directory.clone());
                inodes.push(found.inode.id);
            }
        }
        if directories.iter().any(|directory| {
            directory.tree != old.directory.tree
                || old.directory.is_in_snapshot() && !directory.is_in_snapshot()
        }) {
            return Err(MetaError::CrossesBorder(Border::Tree));
        }
        let uncovered = if directories.iter().any(Inode::has_filesets) {
            Box::pin(uncovered(txn, request, &old, &new)).await?
        } else {
            None
        };
        let held = change(txn, ctx, request, old, new).await?;
        // Only now, so that a rename that is refused anyway adds no directory to a fileset.
        if let Some(need) = uncovered {
            return Err(MetaError::Needs(need));
        }
        // If both names belong to one file, the old one is still there.
        if request.mode.leaves_whiteout() && inodes.first() != inodes.get(1) {
            make_whiteout(txn, ctx, request).await?;
        }
        directories.dedup_by_key(|directory| directory.id);
        for directory in &mut directories {
            *directory = crate::ops::changed_directory(txn, ctx, directory.clone()).await?;
        }
        Ok(ChangedNames {
            directories,
            inodes,
            held,
        })
    }
}

/// What has to happen before the trash covers all that the request moves (protocol TS5).
async fn uncovered(
    txn: &mut dyn Transaction,
    request: &RenameRequest,
    old: &Found,
    new: &NameLookup,
) -> Result<Option<Need>, MetaError> {
    let to = match new {
        _ if request.parent == request.new_parent => return Ok(None),
        NameLookup::Free(directory) => directory,
        NameLookup::Taken(found) => &found.directory,
    };
    match (membership::uncovered(txn, &old.inode, to).await?, new) {
        (None, NameLookup::Taken(new)) if request.mode == RenameMode::Exchange => {
            membership::uncovered(txn, &new.inode, &old.directory).await
        }
        (need, _) => Ok(need),
    }
}

/// Creates a whiteout under the old name, which is free by now.
async fn make_whiteout(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &RenameRequest,
) -> Result<(), MetaError> {
    let fresh = ctx.more_inodes.first();
    let fresh = *fresh.ok_or(MetaError::Needs(Need::Inodes(1)))?;
    let whiteout = MakeNodeRequest {
        parent: request.parent,
        name: request.name.clone(),
        mode: 0,
        umask: 0,
        kind: SpecialKind::CharacterDevice,
        device: 0,
    };
    MakeNode::run(txn, &creating(ctx, fresh), &whiteout).await?;
    Ok(())
}

/// Changes the names. Returns the file that is replaced and that the request's `Hold` keeps.
async fn change(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &RenameRequest,
    old: Found,
    new: NameLookup,
) -> Result<Option<InodeId>, MetaError> {
    let who = ctx.identity();
    match (request.mode, new) {
        (RenameMode::Exchange, NameLookup::Taken(new)) => {
            exchange(txn, ctx, request, old, *new).await?;
            Ok(None)
        }
        (RenameMode::Exchange, NameLookup::Free(_)) => Err(MetaError::NotFound {
            parent: request.new_parent,
        }),
        (RenameMode::NoReplace | RenameMode::NoReplaceAndWhiteout, NameLookup::Taken(_)) => {
            Err(MetaError::Exists {
                parent: request.new_parent,
            })
        }
        (RenameMode::Replace | RenameMode::ReplaceAndWhiteout, NameLookup::Taken(new)) => {
            replace(txn, ctx, request, old, *new).await
        }
        (_, NameLookup::Free(directory)) => {
            check_move(who, request, &old)?;
            permission::check(who, &directory, Access::WRITE)?;
            check_circle(txn, request.parent, request.new_parent, &old.inode).await?;
            put(txn, ctx, request, old, &directory).await?;
            Ok(None)
        }
    }
}

/// Returns the replaced file if the request's `Hold` keeps it.
async fn replace(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &RenameRequest,
    old: Found,
    new: Found,
) -> Result<Option<InodeId>, MetaError> {
    if old.inode.id == new.inode.id {
        // POSIX: when both names belong to one file, both are kept.
        return Ok(None);
    }
    check_move(ctx.identity(), request, &old)?;
    permission::check_remove(ctx.identity(), &new.directory, &new.inode)?;
    // A file without its data must not replace another one (protocol DG15).
    open::check_whole(txn, &old.inode).await?;
    check_circle(txn, request.parent, request.new_parent, &old.inode).await?;
    let inode = new.inode.id;
    let directories = [&old, &new].map(|found| found.inode.kind() == FileKind::Directory);
    let held = match directories {
        [true, false] => return Err(MetaError::NotDirectory { inode }),
        [false, true] => return Err(MetaError::IsDirectory { inode }),
        [true, true] => {
            snapshots::remove_named(
                txn,
                ctx,
                new.inode,
                Name::new(request.new_parent, &request.new_name),
                Removed::Temporary,
            )
            .await?;
            None
        }
        [false, false] => {
            let name = Name::new(request.new_parent, &request.new_name);
            unlinking::drop_link(
                txn,
                ctx,
                new.inode,
                name,
                request.hold.as_ref(),
                Removed::Temporary,
            )
            .await?
        }
    };
    put(txn, ctx, request, old, &new.directory).await?;
    Ok(held)
}

/// Gives `old` the new name, which is in the directory `to`.
async fn put(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &RenameRequest,
    old: Found,
    to: &Inode,
) -> Result<(), MetaError> {
    naming::remove_name(txn, ctx, &old.directory, &request.name).await?;
    let naming = Naming::Rename {
        from: &old.directory,
        name: &request.name,
        is_exchange: false,
    };
    naming::give_name(txn, ctx, old.inode, to, &request.new_name, naming).await?;
    Ok(())
}

async fn exchange(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &RenameRequest,
    old: Found,
    new: Found,
) -> Result<(), MetaError> {
    if old.inode.id == new.inode.id {
        return Ok(());
    }
    check_move(ctx.identity(), request, &old)?;
    check_move(ctx.identity(), request, &new)?;
    open::check_whole(txn, &old.inode).await?;
    open::check_whole(txn, &new.inode).await?;
    check_circle(txn, request.parent, request.new_parent, &old.inode).await?;
    check_circle(txn, request.new_parent, request.parent, &new.inode).await?;
    let (old, new) = ((&old, &request.name), (&new, &request.new_name));
    for ((moved, name), (other, new_name)) in [(old, new), (new, old)] {
        let naming = Naming::Rename {
            from: &moved.directory,
            name,
            is_exchange: true,
        };
        naming::give_name(
            txn,
            ctx,
            moved.inode.clone(),
            &other.directory,
            new_name,
            naming,
        )
        .await?;
    }
    Ok(())
}

/// Checks whether `who` may move an inode. A directory that gets a new parent must be writable,
/// because its `..` changes.
fn check_move(who: &Identity, request: &RenameRequest, found: &Found) -> Result<(), MetaError> {
    permission::check_remove(who, &found.directory, &found.inode)?;
    if found.inode.kind() == FileKind::Directory && found.inode.is_replaceable() {
        return Err(MetaError::CrossesBorder(Border::Objects));
    }
    if found.inode.kind() == FileKind::Directory && request.parent != request.new_parent {
        permission::check(who, &found.inode, Access::WRITE)?;
    }
    Ok(())
}

/// Refuses to move a directory from `from` to `into` when `into` is the directory itself or lies
/// below it.
async fn check_circle(
    txn: &mut dyn Transaction,
    from: InodeId,
    into: InodeId,
    moved: &Inode,
) -> Result<(), MetaError> {
    if moved.kind() != FileKind::Directory || from == into {
        return Ok(());
    }
    let mut at = into;
    for _ in 0..DEPTH_MAX {
        if at == moved.id {
            return Err(MetaError::InvalidArgument {
                reason: "a directory cannot be moved below itself",
            });
        }
        if at == ROOT_INODE {
            return Ok(());
        }
        let inode = store::inode::require(txn, at, ReadMode::Serializable).await?;
        let InodeData::Directory { parent, .. } = inode.data else {
            return Err(MetaError::NotDirectory { inode: at });
        };
        at = parent;
    }
    Err(MetaError::TooLong {
        what: "a path of directories",
        length: DEPTH_MAX,
    })
}
