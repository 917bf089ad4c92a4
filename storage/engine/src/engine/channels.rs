//! The channel table of a target: the result of the last update of each channel
//! (`crate::channels`).

use std::time::Duration;

use types::{id::TargetId, rpc::storage::ChannelDone};

use super::Engine;
use crate::{
    channels::StoredDone,
    error::EngineError,
    log::entry::LogEntry,
    stored::{ChunkKey, StoredHead},
};

/// The maximum number of channels in one entry of the log. It keeps an entry much shorter than a
/// segment.
const ENTRY_CHANNELS: usize = 256;

/// So many of the oldest results are dated, to tell the age of the forgotten ones.
const DATED_RESULTS: usize = 255;

impl Engine {
    /// The result of the last update of each channel that was committed at this target or adopted
    /// from another replica. Oldest commit first.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub fn channels(&self, target: TargetId) -> Result<Vec<ChannelDone>, EngineError> {
        self.inner.health.check()?;
        let state = self.inner.state.lock();
        Ok(state.target(target)?.channels.in_order())
    }

    /// How old the results are at least that the table of a target has forgotten; `None` if it has
    /// forgotten none.
    ///
    /// They were committed before all results that it still has. These have no times, but each is
    /// at least as old as the newest version of its chunk. The median counts, because a single
    /// version can be committed long after it was written.
    ///
    /// # Errors
    /// `UnknownTarget`.
    pub fn forgotten_age(&self, target: TargetId) -> Result<Option<Duration>, EngineError> {
        let state = self.inner.state.lock();
        let table = &state.target(target)?.channels;
        if !table.may_have_forgotten() {
            return Ok(None);
        }
        let oldest = table.in_order().into_iter();
        let written = oldest.filter_map(|it| {
            state.written_seconds(ChunkKey {
                target,
                chunk: it.chunk,
            })
        });
        let mut written: Vec<u32> = written.take(DATED_RESULTS).collect();
        written.sort_unstable();
        let now = StoredHead::seconds_of(self.inner.env.wall());
        // Both times are rounded down.
        let age = written
            .get(written.len() / 2)
            .map_or(0, |it| now.saturating_sub(*it).saturating_sub(1));
        Ok(Some(Duration::from_secs(age.into())))
    }

    /// Adds the results that another replica knows, durably. For each channel the result with the
    /// higher sequence number is kept.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn adopt_channels(
        &self,
        target: TargetId,
        channels: &[ChannelDone],
    ) -> Result<(), EngineError> {
        self.inner.health.check()?;
        self.inner.wait_for_log_space().await?;
        self.inner.committer.wait_for_space().await?;
        {
            let mut state = self.inner.state.lock();
            state.target(target)?;
            for piece in channels.chunks(ENTRY_CHANNELS) {
                let done: Vec<StoredDone> = piece.iter().map(StoredDone::from).collect();
                let after = state.put_channels(target, done.iter().copied());
                self.enqueue_plain(after, &LogEntry::ChannelsAdopted { target, done });
            }
        }
        self.sync().await
    }

    /// Removes all results of a target's channels, durably.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn clear_channels(&self, target: TargetId) -> Result<(), EngineError> {
        self.inner.health.check()?;
        {
            let mut state = self.inner.state.lock();
            state.target(target)?;
            let after = state.clear_channels(target);
            if !after.is_empty() {
                self.enqueue_plain(after, &LogEntry::ChannelsCleared { target });
            }
        }
        // Sync even when the table is empty: an earlier call may have cleared it without waiting
        // for the sync.
        self.sync().await
    }
}
