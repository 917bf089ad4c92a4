//! The worker that reports the lengths of files that are being written, every second (protocol L3),
//! so that others see the files grow, and little has to be determined from the chains when this
//! client dies. Also checks the free space of the cluster while programs write (protocol B6), gives
//! back spare bytes (QU5), and reports what programs have read of data sets (DS19).

use std::{sync::Weak, time::Duration};

use common::worker::{Next, Worker};
use futures::{StreamExt, stream};

use crate::{parts::Parts, tables::open_file::OpenFile};

const INTERVAL: Duration = Duration::from_secs(1);
/// How many rounds pass between two reports of what was read.
const READ_ROUNDS: u64 = 5;
/// Reports under way at a time.
const PARALLEL: usize = 16;

/// The worker that sends the regular reports, above all the lengths of files that are being
/// written.
pub(crate) struct Reporter {
    /// Weak, so that the file system ends when the program has dropped it.
    parts: Weak<Parts>,
    reported: usize,
    rounds: u64,
}

impl Reporter {
    pub(crate) fn new(parts: Weak<Parts>) -> Self {
        Self {
            parts,
            reported: 0,
            rounds: 0,
        }
    }
}

impl Worker for Reporter {
    fn name(&self) -> &'static str {
        "length-reports"
    }

    async fn step(&mut self) -> Next {
        let Some(parts) = self.parts.upgrade() else {
            return Next::Done;
        };
        let (parts, reports) = (&*parts, &parts.reports);
        let mut unreported = parts.ctx.files.matching(OpenFile::has_unreported);
        // Such a report would hold up the next rounds.
        unreported.retain(|file| !reports.report_needs_absent_chain(file));
        self.reported = unreported.len();
        stream::iter(unreported)
            .for_each_concurrent(PARALLEL, |file| async move {
                if let Err(status) = reports.report_sent(&file).await {
                    tracing::warn!(inode = file.inode.0, %status, "cannot report a length yet");
                }
            })
            .await;
        parts.writes.look_at_space().await;
        parts.quotas.give_back_idle().await;
        self.rounds += 1;
        if self.rounds.is_multiple_of(READ_ROUNDS) {
            parts.usage.report_uses().await;
        }
        Next::Wait(INTERVAL)
    }

    fn status(&self) -> String {
        format!("{} files reported in the last round", self.reported)
    }
}
