//! Reports the fence and the refused data of a mount to the managers, so that `penstock status`
//! names them (protocol DG15, DG21). A mount that has neither sends nothing.

use std::sync::{Arc, Weak};

use common::worker::{Next, Worker};
use types::{
    rpc::mgmtd::{ReportWriteBack, WriteBackReport},
    timeouts::REPORT_INTERVAL,
};

use crate::{FileSystem, context::Context};

impl FileSystem {
    /// Why this client has discarded changes and where their files are, if it is fenced
    /// (protocol DG21).
    pub fn fence_cause(&self) -> Option<String> {
        let state = self.ctx.delegations.lock();
        state.fence.as_ref().map(|it| it.cause().message)
    }
}

/// Repeats the report while its cause lasts, because the managers let it expire.
pub(crate) struct StatusReports {
    ctx: Weak<Context>,
    reported: WriteBackReport,
}

impl StatusReports {
    pub(crate) fn new(ctx: &Arc<Context>) -> Self {
        Self {
            ctx: Arc::downgrade(ctx),
            reported: WriteBackReport::default(),
        }
    }
}

fn report_of(ctx: &Context) -> WriteBackReport {
    let state = ctx.delegations.lock();
    let (fence, refused_count) = (state.fence.clone(), state.refused.len() as u64);
    let refused = Vec::from_iter(
        state
            .refused
            .keys()
            .copied()
            .take(WriteBackReport::NAMED_MAX),
    );
    // The paths come from the page cache, which has locks of its own.
    drop(state);
    let saved_in = fence.iter().flat_map(|it| &it.saved_in);
    let saved_in = saved_in.take(WriteBackReport::NAMED_MAX).cloned().collect();
    WriteBackReport {
        fence: fence.map(|it| it.reason),
        saved_in,
        refused_count,
        refused: refused.into_iter().map(|it| ctx.describe(it)).collect(),
    }
}

impl Worker for StatusReports {
    fn name(&self) -> &'static str {
        "write-back-reports"
    }

    async fn step(&mut self) -> Next {
        let Some(ctx) = self.ctx.upgrade() else {
            return Next::Done;
        };
        let report = report_of(&ctx);
        if report != WriteBackReport::default() || report != self.reported {
            let (request, deadline) = ((ctx.client.id, report), ctx.env().now() + REPORT_INTERVAL);
            let result = ctx
                .client
                .mgmtd
                .call::<ReportWriteBack>(&request, deadline)
                .await;
            match result {
                Ok(()) => self.reported = request.1,
                Err(status) => tracing::debug!(%status, "cannot report a fence or refused data"),
            }
        }
        Next::Wait(REPORT_INTERVAL / 2)
    }

    fn status(&self) -> String {
        self.reported.fence.clone().unwrap_or_default()
    }
}
