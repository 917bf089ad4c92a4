//! setattr: chmod, chown, utimensat and truncate, also several of them in one request, and chattr.
//!
//! A truncate that has to cut chunks (`length::plan`) only stores an intent here, in the inode and
//! in the garbage queue. `truncate` does the rest. The reply contains the intent, so the service
//! finishes the truncate before it answers, also for a retry.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags, TruncateIntent, signed},
    layout::FILE_LENGTH_MAX,
    lease::Fact,
    rpc::meta::{AttrChange, SetAttr, SetAttrRequest, SetTime},
    user::Identity,
    version::TruncateVersion,
};

use crate::{
    error::{MetaError, Need},
    filesets::writers,
    operation::{Context, Operation},
    ops::{
        files::open,
        resizing::{self, Resize},
    },
    rules::{
        length::{self, Plan},
        permission::{self, Access},
    },
    store::{
        self,
        garbage::{Entry, Garbage},
    },
};

#[async_trait]
impl Operation for SetAttr {
    const RECORDED: bool = true;

    fn first_reads(request: &SetAttrRequest) -> Vec<Vec<u8>> {
        vec![store::inode::key(request.inode).to_vec()]
    }

    fn seen(_request: &SetAttrRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetAttrRequest,
    ) -> Result<Inode, MetaError> {
        let change = &request.change;
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        if *change != AttrChange::default() {
            if change.length.is_some() && inode.data_set.is_some() {
                permission::check_write(ctx.identity(), &inode)?;
            }
            // The mode and the times are not part of an object.
            let others = AttrChange {
                mode: None,
                atime: None,
                mtime: None,
                ..change.clone()
            };
            if !inode.is_replaceable() || inode.is_in_snapshot() || others != AttrChange::default()
            {
                permission::check_mutable(&inode)?;
            }
            check_flags(&inode, change)?;
            // First, because the entry of a truncate in the garbage queue has this time.
            inode.attributes_changed(ctx.now_ns);
        }
        let opened = match request.session {
            Some(session) => store::session::load(txn, inode.id, session)
                .await?
                .is_some_and(|session| session.client == ctx.caller.client),
            None => false,
        };
        check_times(ctx.identity(), &inode, change, opened)?;
        permission::check_chown(ctx.identity(), &inode, change.uid, change.gid)?;
        if let Some(wanted) = change.length {
            check_length(ctx.identity(), &inode, wanted, opened)?;
            open::check_not_running(txn, ctx, &inode).await?;
            store::lacking::check_no_refused_data(txn, &inode).await?;
            let before = inode.clone();
            set_length(txn, ctx, &mut inode, wanted).await?;
            if store::inode::check_not_truncating(&inode).is_err() {
                writers::enter(txn, ctx, &inode).await?;
            }
            resizing::store(txn, ctx, &before, &inode, Resize::Truncate).await?;
            if wanted == 0 && inode.has_extras() {
                // An empty file cannot lack any data.
                store::lacking::clear(txn, inode.id).await?;
            }
        }
        if change.length.is_some() || change.uid.is_some() || change.gid.is_some() {
            store::xattr::drop_capability(txn, &inode).await?;
        }
        if let Some(flags) = change.flags {
            set_flags(txn, ctx, &mut inode, flags).await?;
        }
        set_owner_and_mode(ctx.identity(), &mut inode, change)?;
        set_times(&mut inode, change, ctx.now_ns);
        if change.mtime.is_some() && inode.kind() == FileKind::Directory {
            store::directory_times::clear(txn, inode.id);
        }
        store::inode::store(txn, &inode);
        store::with_content(txn, inode).await
    }
}

/// Refuses what the flags of the inode do not allow. As in Linux, `touch` works on an inode that is
/// append-only.
fn check_flags(inode: &Inode, change: &AttrChange) -> Result<(), MetaError> {
    let touch = AttrChange {
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::Now),
        ..AttrChange::default()
    };
    let only_flags = AttrChange {
        flags: change.flags,
        ..AttrChange::default()
    };
    match change.flags {
        Some(flags) if *change == only_flags && flags == flags.protecting() => Ok(()),
        Some(_) => Err(MetaError::InvalidArgument {
            reason: "only the flags immutable and append-only can be set, and nothing else with them",
        }),
        None if *change == touch && inode.flags.allow_write(true) => Ok(()),
        None => permission::check_unprotected(inode),
    }
}

/// Makes an inode immutable or append-only, or ends that (protocol N10).
async fn set_flags(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    flags: InodeFlags,
) -> Result<(), MetaError> {
    let is_suitable = matches!(inode.kind(), FileKind::File | FileKind::Directory);
    if !ctx.identity().is_root() || !is_suitable || inode.data_set.is_some() || inode.nlink == 0 {
        return Err(MetaError::NotPermitted {
            reason: "only the superuser can change flags, and only of files and directories that have a name and belong to no data set",
        });
    }
    if !inode.flags.contains(flags) {
        // Their writes go to the chains, where nothing would stop them.
        if ctx
            .is_written(
                txn,
                inode.id,
                Some(ctx.caller.client),
                ReadMode::Serializable,
            )
            .await?
        {
            return Err(MetaError::ProgramWritten { inode: inode.id });
        }
    }
    inode.flags.set(InodeFlags::PROTECTING, false);
    inode.flags.set(flags, true);
    store::protected::mark(txn, inode.id, inode.is_protected());
    Ok(())
}

/// Setting a given time requires ownership. Setting the current time requires only write
/// permission.
fn check_times(
    who: &Identity,
    inode: &Inode,
    change: &AttrChange,
    opened: bool,
) -> Result<(), MetaError> {
    let times = [change.atime, change.mtime];
    if times.iter().all(Option::is_none) || who.acts_as_owner(inode) {
        return Ok(());
    }
    let touched = times == [Some(SetTime::Now); 2];
    let with_truncate = change.length.is_some() && times == [None, Some(SetTime::Now)];
    if !touched && !with_truncate {
        return permission::check_owner(who, inode);
    }
    if opened {
        return Ok(());
    }
    permission::check(who, inode, Access::WRITE)
}

fn check_length(who: &Identity, inode: &Inode, wanted: u64, opened: bool) -> Result<(), MetaError> {
    match inode.kind() {
        FileKind::File => {}
        FileKind::Directory => return Err(MetaError::IsDirectory { inode: inode.id }),
        FileKind::Symlink | FileKind::Special(_) => {
            return Err(MetaError::InvalidArgument {
                reason: "only files have a length to set",
            });
        }
    }
    if wanted > FILE_LENGTH_MAX {
        return Err(MetaError::FileTooLarge { length: wanted });
    }
    if opened {
        return Ok(());
    }
    permission::check(who, inode, Access::WRITE)
}

async fn set_length(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    wanted: u64,
) -> Result<(), MetaError> {
    let exact = is_exact(txn, inode.id).await?;
    inode.mode = permission::mode_after_write(ctx.identity(), inode);
    inode.times.mtime_ns = signed(ctx.now_ns);
    inode.written_by(ctx.caller.client, ctx.now_ns);
    let InodeData::File {
        length,
        truncate_version,
        truncating,
        holes,
        ..
    } = &mut inode.data
    else {
        return Ok(());
    };
    if truncating.is_some() {
        return Err(MetaError::Needs(Need::FinishTruncate(inode.id)));
    }
    match length::plan(*length, exact, wanted) {
        Plan::Nothing => return Ok(()),
        Plan::Grow => {
            *holes += wanted - *length;
            *length = wanted;
        }
        Plan::Cut => {
            *truncating = Some(TruncateIntent { length: wanted });
            let entry = Entry {
                queued_ns: inode.times.ctime_ns,
                inode: inode.id,
                garbage: Garbage::Truncate,
            };
            store::garbage::store(txn, entry);
        }
    }
    *truncate_version = TruncateVersion(truncate_version.0 + 1);
    Ok(())
}

/// Whether the stored length is exact (protocol L2).
async fn is_exact(txn: &mut dyn Transaction, inode: InodeId) -> Result<bool, MetaError> {
    let open = store::session::any(txn, inode, None).await?;
    Ok(!open && !store::session::unreported::is_set(txn, inode).await?)
}

fn set_owner_and_mode(
    who: &Identity,
    inode: &mut Inode,
    change: &AttrChange,
) -> Result<(), MetaError> {
    let gid = change.gid.unwrap_or(inode.gid);
    let mode = match change.mode {
        Some(mode) => permission::chmod(who, inode, gid, mode)?,
        None if change.uid.is_some() || change.gid.is_some() => permission::without_set_id(inode),
        None => inode.mode,
    };
    inode.mode = mode;
    inode.uid = change.uid.unwrap_or(inode.uid);
    inode.gid = gid;
    Ok(())
}

fn set_times(inode: &mut Inode, change: &AttrChange, now_ns: u64) {
    let time = |time| match time {
        SetTime::Now => signed(now_ns),
        SetTime::At(ns) => ns,
    };
    if let Some(atime) = change.atime {
        inode.times.atime_ns = time(atime);
    }
    if let Some(mtime) = change.mtime {
        inode.times.mtime_ns = time(mtime);
    }
}
