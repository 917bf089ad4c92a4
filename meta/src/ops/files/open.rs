//! open: checks permissions. Opening for writing stores a session (protocol L1). Opens of one file
//! do not conflict.
//!
//! Opening a program to run it also stores a session. Other clients cannot write the file meanwhile
//! (ETXTBSY), and a file that another client writes cannot be run: the kernels do not know of each
//! other. The kernel of the same client checks this by itself, and knows earlier when the program
//! has ended.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::{InodeId, SessionId},
    inode::{FileKind, Inode},
    lease::Fact,
    rpc::meta::{Open, OpenRequest, Reclaim, ReclaimRequest, Run, RunRequest},
    session::FileSession,
};

use crate::{
    error::MetaError,
    filesets::writers,
    operation::{Context, Operation, Reading},
    ops::shown,
    rules::permission::{self, Access},
    store,
};

/// The permission bits that allow users to execute a file.
const ANYBODY_EXECUTES: u32 = 0o111;

#[async_trait]
impl Operation for Open {
    const RECORDED: bool = false;
    const READING: Reading = Reading::Content;

    fn is_read(request: &OpenRequest) -> bool {
        request.session.is_none()
    }

    fn seen(_request: &OpenRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    fn opens_for_writing(request: &OpenRequest) -> bool {
        request.session.is_some()
    }

    fn files(inode: &Inode) -> Vec<&Inode> {
        vec![inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &OpenRequest,
    ) -> Result<Inode, MetaError> {
        let mode = match request.session {
            Some(_) => ReadMode::Serializable,
            None => ReadMode::Snapshot,
        };
        let mut inode = store::inode::require(txn, request.inode, mode).await?;
        if request.read {
            permission::check(ctx.identity(), &inode, Access::READ)?;
            check_whole(txn, &inode).await?;
        }
        if let Some(session) = request.session {
            match inode.kind() {
                FileKind::File => {}
                FileKind::Directory => return Err(MetaError::IsDirectory { inode: inode.id }),
                FileKind::Symlink | FileKind::Special(_) => {
                    return Err(MetaError::InvalidArgument {
                        reason: "only files can be opened for writing",
                    });
                }
            }
            begin_writing(txn, ctx, &mut inode, session).await?;
        }
        shown(txn, inode).await
    }
}

/// Opens an existing file for writing. The new session then decides whether the file is finished
/// (protocol DS30).
pub(crate) async fn begin_writing(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    session: SessionId,
) -> Result<(), MetaError> {
    permission::check_write(ctx.identity(), inode)?;
    store::lacking::check_no_refused_data(txn, inode).await?;
    check_not_running(txn, ctx, inode).await?;
    begin_session(txn, ctx, inode, session).await?;
    // A file with a top layer gets the note when that is frozen.
    if inode.is_unfinished() || inode.stack().top.is_none() {
        store::inode::tags::begin_writing(inode)?;
        store::inode::store(txn, inode);
    }
    Ok(())
}

#[async_trait]
impl Operation for Run {
    const RECORDED: bool = false;
    const READING: Reading = Reading::Content;

    fn seen(_request: &RunRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    fn files(inode: &Inode) -> Vec<&Inode> {
        vec![inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RunRequest,
    ) -> Result<Inode, MetaError> {
        // The session keeps the file if it is removed, so the inode must still exist when the
        // transaction commits. In a snapshot, a file needs no session.
        let mode = request
            .inode
            .source()
            .map_or(ReadMode::Serializable, |_| ReadMode::Snapshot);
        let inode = store::inode::require(txn, request.inode, mode).await?;
        if inode.kind() != FileKind::File {
            return Err(MetaError::InvalidArgument {
                reason: "only files can be run",
            });
        }
        permission::check(ctx.identity(), &inode, Access::EXECUTE)?;
        check_whole(txn, &inode).await?;
        if inode.is_in_snapshot() {
            return Ok(inode);
        }
        // Not read with conflict, because many clients may start the same program at the same time.
        if ctx
            .is_written(txn, inode.id, Some(ctx.caller.client), ReadMode::Snapshot)
            .await?
        {
            return Err(MetaError::ProgramWritten { inode: inode.id });
        }
        check_not_foreign(txn, ctx, inode.id, request.session).await?;
        let session = FileSession {
            runs: true,
            ..ctx.new_session(inode.id, request.session)
        };
        store::session::store(txn, &session);
        shown(txn, inode).await
    }
}

/// The check of old data that a mount of 0.3.0 sends (protocol CL17). It gets no lease.
#[async_trait]
impl Operation for Reclaim {
    const RECORDED: bool = false;
    const READING: Reading = Reading::Content;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ReclaimRequest,
    ) -> Result<bool, MetaError> {
        let (client, mode) = (ctx.caller.client, ReadMode::Serializable);
        let inode = store::inode::require(txn, request.inode, mode).await?;
        let writers = store::session::elsewhere(txn, inode.id, client, false, mode).await?;
        Ok(writers.is_empty() && !inode.was_written_by_others(client, request.since_ns))
    }
}

/// Refuses to change the content of a program that another client runs. Files without the
/// permission to execute are not checked, because no program can begin to run from them.
pub(crate) async fn check_not_running(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<(), MetaError> {
    if inode.mode & ANYBODY_EXECUTES == 0 {
        return Ok(());
    }
    let mode = ReadMode::Serializable;
    let running = store::session::elsewhere(txn, inode.id, ctx.caller.client, true, mode).await?;
    if !running.is_empty() {
        return Err(MetaError::ProgramRuns { inode: inode.id });
    }
    // `Run` reads the inode, so it fails to commit if it did not see the session that follows.
    store::inode::store(txn, inode);
    Ok(())
}

/// Refuses a file that has lost chunks in a restore, because they would read as zeros.
pub(crate) async fn check_whole(txn: &mut dyn Transaction, inode: &Inode) -> Result<(), MetaError> {
    let is_lacking = inode.has_extras()
        && match inode.id.source() {
            Some(_) => {
                Box::pin(store::inode::view::with_extras(txn, inode.clone()))
                    .await?
                    .is_lacking
            }
            None => store::lacking::is_set(txn, inode.id).await?,
        };
    if is_lacking {
        return Err(MetaError::DataLost { inode: inode.id });
    }
    Ok(())
}

/// Starts a write session on an existing file, after an unfinished truncate. A file without names
/// has another session, or its inode would have been removed.
pub(crate) async fn begin_session(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    session: SessionId,
) -> Result<(), MetaError> {
    store::inode::check_not_truncating(inode)?;
    check_not_foreign(txn, ctx, inode.id, session).await?;
    ctx.store_session(txn, inode.id, session);
    // Without a top, it is entered when it gets one.
    if inode.has_filesets() && inode.stack().top.is_some() {
        Box::pin(writers::enter(txn, ctx, inode)).await?;
    }
    Ok(())
}

/// Refuses a client with a grant that would take over the session of another key (protocol AU9).
async fn check_not_foreign(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: InodeId,
    id: SessionId,
) -> Result<(), MetaError> {
    if ctx.caller.grant.is_none() {
        return Ok(());
    }
    match store::session::load(txn, inode, id).await? {
        Some(session) if ctx.is_foreign(&session) => Err(MetaError::AccessDenied { inode }),
        _ => Ok(()),
    }
}
