//! close: ends a write session and applies its report of the length (protocol L1 to L4).
//!
//! A report cannot be used when the file was truncated since, and there is none when the client
//! died. The length is unknown then. The last session to end asks the chains for it; an earlier one
//! leaves a mark (`store::unreported`). A usual close reads neither other sessions nor chains. A
//! close of a session that does not exist is a retry: it changes no times and ends nothing twice.
//!
//! The last session also counts the holes if a report may have changed them. Only this count sets
//! `InodeFlags::HOLES_KNOWN`, because no client writes meanwhile.

use async_trait::async_trait;
use common::env::Mistake;
use kv::{ReadMode, Reads, Transaction};
use types::{
    id::SessionId,
    inode::{Inode, InodeData, InodeFlags},
    layer::Stack,
    layout::Layout,
    lease::Fact,
    rpc::meta::{Close, CloseRequest, LengthReport},
};

use crate::{
    error::{MetaError, Need},
    filesets::{naming::unlinking, writers},
    operation::{AskedChains, Context, Operation},
    ops::{
        resizing::{self, Resize},
        shown,
    },
    remote::chunks::chains_of,
    rules::{
        grant::{self, Use},
        permission::{self, Access},
    },
    store::{self, filesets::references},
};

#[async_trait]
impl Operation for Close {
    /// A retry may arrive after another client has removed the file, which the session no longer
    /// keeps.
    const RECORDED: bool = true;

    fn is_recorded(request: &CloseRequest) -> bool {
        request.keeps_removed
    }

    fn first_reads(request: &CloseRequest) -> Vec<Vec<u8>> {
        vec![
            store::inode::key(request.inode).to_vec(),
            store::session::key(request.inode, request.session),
            store::session::unreported::key(request.inode).to_vec(),
        ]
    }

    fn seen(_request: &CloseRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &CloseRequest,
    ) -> Result<Inode, MetaError> {
        if request.inode.source().is_some() {
            return store::inode::require(txn, request.inode, ReadMode::Snapshot).await;
        }
        super::edits::run(txn, ctx, request.inode, &request.edits).await?;
        let inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        if txn.is_remote() && inode.is_counted() {
            txn.prefetch(Reads {
                keys: vec![store::limit::member_key(inode.id)],
                ranges: vec![store::session::range(inode.id)],
            })
            .await?;
        }
        let grant = ctx.caller.grant.as_deref();
        if grant.is_some_and(|grant| grant::check(grant, &inode, Use::Write).is_err())
            && request.length.is_some()
        {
            // The client has lost the right to write since it opened the file. The chains know how
            // far it got.
            let inode = end(txn, ctx, inode, request.session, Ending::Lost).await?;
            return shown(txn, inode).await;
        }
        let ending = match request.length {
            Some(report) => {
                // Also if the report changes nothing, which `resizing` would accept.
                permission::check_mutable(&inode)?;
                Ending::Report(report)
            }
            None => Ending::NothingWritten,
        };
        if let Some(report) = request.length
            && request.keeps_removed
            && report.truncate_version != inode.truncate_version()
        {
            // The program may use the file for a long time, and so may other writers. So the client
            // has to report the length now.
            return Err(MetaError::TruncateVersionMismatch {
                inode: inode.id,
                reported: report.truncate_version,
                current: inode.truncate_version(),
            });
        }
        let inode = if request.keeps_removed && inode.nlink == 0 {
            report(txn, ctx, inode, request.session, ending).await?
        } else {
            if inode.nlink == 0 {
                ctx.open_elsewhere.closes(inode.id, request.session);
            }
            end(txn, ctx, inode, request.session, ending).await?
        };
        shown(txn, inode).await
    }
}

/// How a session ends.
#[derive(Clone, Copy, Debug)]
pub enum Ending {
    /// The client reports how far it wrote.
    Report(LengthReport),
    /// The client wrote nothing since its last report.
    NothingWritten,
    /// The client was lost without a report (protocol M7).
    Lost,
}

/// Applies a report, and leaves the session. Returns the inode as it is stored afterwards.
async fn report(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut inode: Inode,
    session: SessionId,
    ending: Ending,
) -> Result<Inode, MetaError> {
    let before = inode.clone();
    let known = ctx.session(txn, inode.id, session).await?;
    if !apply(ctx, &mut inode, ending, known.is_some())? {
        store::session::unreported::set(txn, inode.id);
    }
    count_for_limits(ctx, &mut inode, ending)?;
    store::xattr::drop_capability(txn, &inode).await?;
    resizing::store(txn, ctx, &before, &inode, Resize::Report).await?;
    Ok(inode)
}

/// Ends a session of a file. Returns the inode as it is stored afterwards.
pub async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut inode: Inode,
    session: SessionId,
    ending: Ending,
) -> Result<Inode, MetaError> {
    let before = inode.clone();
    let found = ctx.session(txn, inode.id, session).await?;
    let known = found.is_some();
    let writes = found.as_ref().is_some_and(|session| !session.runs);
    let ending = match found {
        // It wrote nothing, also if its client was lost.
        Some(session) if session.runs => Ending::NothingWritten,
        _ => ending,
    };
    let usable = apply(ctx, &mut inode, ending, known)?;
    if writes && matches!(ending, Ending::Lost) {
        inode.flags.set(InodeFlags::UNFINISHED, true);
    }
    let mut uncertain = false;
    if known {
        if matches!(ending, Ending::Report(_)) {
            store::xattr::drop_capability(txn, &inode).await?;
        }
        store::session::clear(txn, inode.id, session);
        let unreported = store::session::unreported::is_set(txn, inode.id).await?;
        uncertain = !usable || unreported;
    }
    let is_writer = writes || matches!(ending, Ending::Report(_));
    let must_count = is_writer && inode.nlink > 0 && wants_count(ctx, &inode);
    if known && inode.nlink == 0 || uncertain || must_count {
        let last = !store::session::any(txn, inode.id, Some(session)).await?;
        match (last, inode.nlink) {
            (true, 0) => {
                if uncertain && inode.rare.trashed_ns.is_some() {
                    take_asked(ctx, &mut inode, Count::No)?;
                }
                store::session::unreported::clear(txn, inode.id);
                end_writing(txn, &mut inode).await?;
                // Readers on other clients may keep the file.
                resizing::store(txn, ctx, &before, &inode, Resize::Close).await?;
                unlinking::discard(txn, ctx, &inode).await?;
                return Ok(inode);
            }
            (true, _) => {
                take_asked(ctx, &mut inode, Count::Final(content_of(&before)))?;
                store::session::unreported::clear(txn, inode.id);
            }
            (false, _) => {
                if known && !usable {
                    store::session::unreported::set(txn, inode.id);
                }
                count_for_limits(ctx, &mut inode, ending)?;
            }
        }
    }
    end_writing(txn, &mut inode).await?;
    resizing::store(txn, ctx, &before, &inode, Resize::Close).await?;
    if writes && inode.rare.layers.as_ref().is_some_and(Stack::may_hide) {
        references::queue_merge(txn, inode.id, ctx.now_ns);
    }
    // A frozen file has no entry, and removing none would conflict with a snapshot.
    if inode.has_filesets() && inode.stack().top.is_some() {
        Box::pin(writers::update(txn, &inode)).await?;
    }
    Ok(inode)
}

/// Decides whether a file is finished, if its last writer has gone.
async fn end_writing(txn: &mut dyn Transaction, inode: &mut Inode) -> Result<(), MetaError> {
    if store::inode::tags::is_being_written(inode)
        && !store::session::has_writer(txn, inode.id).await?
    {
        store::inode::tags::end_writing(inode)?;
    }
    Ok(())
}

/// Applies the end of a session to the inode. Returns false when the length remains uncertain.
fn apply(
    ctx: &Context<'_>,
    inode: &mut Inode,
    ending: Ending,
    known: bool,
) -> Result<bool, MetaError> {
    let usable = apply_report(ctx, inode, ending, known)?;
    if known && !usable {
        inode.flags.set(InodeFlags::HOLES_KNOWN, false);
        if !ctx.env.makes_mistake(Mistake::ForgetLostSession) {
            doubt(inode);
        }
    }
    Ok(usable)
}

fn apply_report(
    ctx: &Context<'_>,
    inode: &mut Inode,
    ending: Ending,
    known: bool,
) -> Result<bool, MetaError> {
    let report = match ending {
        Ending::Report(report) => report,
        Ending::NothingWritten => return Ok(true),
        Ending::Lost => return Ok(false),
    };
    let may_write = known || permission::check(ctx.identity(), inode, Access::WRITE).is_ok();

    if !may_write {
        // A retry, whose report was applied the first time, or a client without the right to write.
        return Ok(true);
    }
    let mode = permission::mode_after_write(ctx.identity(), inode);
    match resizing::take_report(inode, report) {
        Err(MetaError::TruncateVersionMismatch { .. }) => return Ok(false),
        taken => taken?,
    }
    if known {
        inode.mode = mode;
        inode.times.reported(report.modified, ctx.now_ns);
        inode.written_by(ctx.caller.client, ctx.now_ns);
    }
    note_holes(inode, report);
    Ok(!report.ask_chains)
}

/// Notes that updates of a file may still be on their way to the chains (protocol SN2).
pub(crate) fn doubt(file: &mut Inode) {
    file.flags.set(
        InodeFlags::MAY_BE_WRITTEN,
        file.data_set.is_none() && file.stack().top.is_some(),
    );
}

/// Notes whether the writes of a report may have changed the holes.
pub(crate) fn note_holes(inode: &mut Inode, report: LengthReport) {
    if report.count_holes || report.ask_chains {
        inode.flags.set(InodeFlags::HOLES_KNOWN, false);
    }
}

/// Whether the holes of a file have to be counted, and can be. Otherwise a later writer does it.
fn wants_count(ctx: &Context<'_>, inode: &Inode) -> bool {
    let is_known = inode.flags.contains(InodeFlags::HOLES_KNOWN) || inode.data_set.is_some();
    !is_known && inode.layout().is_some_and(|layout| can_count(ctx, layout))
}

/// Counts the holes that a report has changed although other sessions continue, because a quota or
/// cache would take them for data.
fn count_for_limits(ctx: &Context<'_>, inode: &mut Inode, ending: Ending) -> Result<(), MetaError> {
    let has_changed = matches!(ending, Ending::Report(report) if report.count_holes);
    if has_changed && inode.is_counted() && inode.layout().is_some_and(|it| can_count(ctx, it)) {
        take_asked(ctx, inode, Count::Estimate)
    } else {
        Ok(())
    }
}

/// Whether the chains of a file can be asked how much data they hold. A request does not wait for
/// an unavailable chain just to learn the size of the holes.
pub(crate) fn can_count(ctx: &Context<'_>, layout: &Layout) -> bool {
    let is_unavailable = |id| {
        let chain = ctx.routing.chains.get(&id);
        chain.is_some_and(|chain| chain.head().is_none())
    };
    !chains_of(&ctx.routing, layout)
        .into_iter()
        .any(is_unavailable)
}

/// Whether the data in the chunks is counted, which gives the size of the holes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Count {
    No,
    /// While clients may write, so that the result can be a little too high or too low.
    Estimate,
    /// No client writes. The argument is `content_of` the stored inode: a count from before another
    /// writer's report is repeated.
    Final((i64, u64)),
}

/// See `AskedChains::content`.
pub(crate) fn content_of(inode: &Inode) -> (i64, u64) {
    (inode.times.mtime_ns, inode.length())
}

/// Applies what the chains said about the length and the holes, or requests to ask them.
pub(crate) fn take_asked(
    ctx: &Context<'_>,
    inode: &mut Inode,
    count: Count,
) -> Result<(), MetaError> {
    let stack = inode.stack();
    let InodeData::File {
        length,
        truncate_version,
        layout,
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
    let content = match count {
        Count::Final(content) => Some(content),
        Count::No | Count::Estimate => None,
    };
    let count = count != Count::No;
    let fits = |asked: &AskedChains| {
        asked.inode == inode.id
            && asked.stack_version == stack.version
            && asked.truncate_version == *truncate_version
            && (asked.held.is_some() || !count)
            && content.is_none_or(|content| asked.content == Some(content))
    };
    let Some(asked) = ctx.asked.filter(fits) else {
        return Err(MetaError::Needs(Need::AskChains {
            inode: inode.id,
            layout: layout.clone(),
            stack: Box::new(stack),
            truncate_version: *truncate_version,
            content,
            count,
        }));
    };
    *length = (*length).max(asked.length);
    if let Some(held) = asked.held {
        *holes = length.saturating_sub(held);
    }
    if content.is_some() {
        inode.flags.set(InodeFlags::HOLES_KNOWN, true);
    }
    Ok(())
}
