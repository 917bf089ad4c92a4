//! The channel table of a target: the result of the last update of each channel
//! (`crate::channels`).

use types::{id::TargetId, rpc::storage::ChannelDone};

use super::Engine;
use crate::{channels::StoredDone, error::EngineError, log::entry::LogEntry};

/// The maximum number of channels in one entry of the log. It keeps an entry much shorter than a
/// segment.
const ENTRY_CHANNELS: usize = 256;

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
