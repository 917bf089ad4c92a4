//! Closes during an outage. After one close has failed because data could not be written in time,
//! others that would wait for the same chains fail at once. Otherwise a killed process with many
//! open files would stay for a minute for each of them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::Requester;
use common::{env::Instant, sync::Mutex};
use types::{id::ChainId, status::Status};

use super::too_late;
use crate::{
    tables::{open_file::OpenFile, write_buffer::SegmentId},
    write::Writes,
};

/// A chain counts as unavailable if data waits for it for this long.
const LONG: Duration = Duration::from_secs(10);

/// When a close has last failed.
#[derive(Debug, Default)]
pub(crate) struct Outages(Mutex<Option<Instant>>);

impl Writes {
    /// Does the same as `write_back` for close(2).
    pub(crate) async fn write_back_at_close(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
    ) -> Result<(), Status> {
        if self.waits_in_vain(file) && !self.ctx.waits_without_limit() {
            return Err(too_late(file));
        }
        let written = self.write_back(file).await;
        if written.is_err() && !Requester::has_left() {
            *self.outages.0.lock() = Some(self.ctx.env().now());
        }
        written
    }

    /// Whether a file has data for a chain that is away since before a close has failed.
    fn waits_in_vain(&self, file: &OpenFile) -> bool {
        let Some(failed) = *self.outages.0.lock() else {
            return false;
        };
        let (now, chains) = (self.ctx.env().now(), self.waits_for(file));
        let files = self.behind.files();
        !chains.is_empty()
            && files.iter().any(|other| {
                let since = other.buffer.lock().waits_since();
                let is_away = |since| since <= failed && since + LONG <= now;
                since.is_some_and(is_away) && !chains.is_disjoint(&self.waits_for(other))
            })
    }

    /// The chains for which the oldest buffered data of a file waits.
    fn waits_for(&self, file: &OpenFile) -> BTreeSet<ChainId> {
        oldest_offset(file)
            .map(|start| self.ctx.chains_of(&file.layout, &(start..start + 1)))
            .unwrap_or_default()
    }
}

/// Where the oldest buffered data of a file belongs.
fn oldest_offset(file: &OpenFile) -> Option<u64> {
    let (oldest, segment) = {
        let buffer = file.buffer.lock();
        (buffer.oldest()?, buffer.segment_bytes())
    };
    Some(match oldest {
        SegmentId::Segment(number) => number * segment,
        SegmentId::End => file.length(),
    })
}
