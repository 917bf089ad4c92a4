//! sync: applies a writer's report of the length, periodically and at fsync (protocol L3, L6).
//!
//! A report with an old truncate version is refused. The writer then reads the inode again.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{Sync, SyncRequest},
};

use super::close::{Count, can_count, note_holes, take_asked};
use crate::{
    error::MetaError,
    filesets::writers,
    operation::{Context, Operation},
    ops::{
        resizing::{self, Resize},
        shown,
    },
    rules::permission::{self, Access},
    store,
};

#[async_trait]
impl Operation for Sync {
    /// A delayed copy of a report would undo later changes of the modification time and of the
    /// setuid bit.
    const RECORDED: bool = true;

    fn is_recorded(request: &SyncRequest) -> bool {
        request.length.is_some()
    }

    fn first_reads(request: &SyncRequest) -> Vec<Vec<u8>> {
        vec![store::inode::key(request.inode).to_vec()]
    }

    fn seen(_request: &SyncRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SyncRequest,
    ) -> Result<Inode, MetaError> {
        let Some(report) = request.length else {
            let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
            return shown(txn, inode).await;
        };
        super::edits::run(txn, ctx, request.inode, &request.edits).await?;
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        let before = inode.clone();
        if let Err(denied) = permission::check(ctx.identity(), &inode, Access::WRITE) {
            // A client that opened the file with write permission may continue to write.
            let known = match request.session {
                Some(session) => ctx.session(txn, inode.id, session).await?,
                None => None,
            };
            known.ok_or(denied)?;
        }

        inode.mode = permission::mode_after_write(ctx.identity(), &inode);
        inode.times.reported(report.modified, ctx.now_ns);
        inode.written_by(ctx.caller.client, ctx.now_ns);
        resizing::take_report(&mut inode, report)?;
        let count_holes = report.count_holes && inode.layout().is_some_and(|it| can_count(ctx, it));
        // An fsync happens often and should not wait for the count. The holes are counted when the
        // file is closed. But a quota would take them for data until then.
        let count_now = count_holes && (!request.durable || inode.is_counted());
        if report.ask_chains || count_now {
            let count = if count_now {
                Count::Estimate
            } else {
                Count::No
            };
            take_asked(ctx, &mut inode, count)?;
        }
        note_holes(&mut inode, report);
        if report.ask_chains {
            super::close::doubt(&mut inode);
            writers::update(txn, &inode).await?;
        }
        store::xattr::drop_capability(txn, &inode).await?;
        resizing::store(txn, ctx, &before, &inode, Resize::Report).await?;
        shown(txn, inode).await
    }
}
