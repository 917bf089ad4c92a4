//! The position of a resync in the list of chunks, and when the resync may continue there after the
//! chain changed (protocol S4).
//!
//! All chunks before the cursor are equal, and stay equal because the predecessor forwards every
//! update (W9). This holds within one version of the chain, and in the next version if the same
//! target is still syncing. When a version was missed, the predecessor may have changed chunks
//! alone, or the target may have lost its disk: then the walk starts at the first chunk again. That
//! is cheap, because equal chunks are only compared.

use std::collections::BTreeSet;

use types::{
    chunk::ChunkId,
    id::TargetId,
    status::{Status, StatusCode},
    version::ChainVersion,
};

use crate::replica::sync::FIRST_CHUNK;

/// Chunks that are skipped at most. With more of them the walk stops where it is, because such a
/// disk should not resync others.
const LEFT_MAX: usize = 1000;

/// How far the resync of a successor has come, and in which version of the chain.
#[derive(Clone, Debug)]
pub(super) struct Walk {
    pub(super) successor: TargetId,
    pub(super) version: ChainVersion,
    pub(super) cursor: ChunkId,
    /// The successor was told that it holds everything.
    pub(super) finished: bool,
    /// Chunks before the cursor that are not equal, because they could not be read or sent.
    pub(super) left: BTreeSet<ChunkId>,
}

impl Walk {
    /// The walk for `successor` at `version`. It continues the old one when no version was missed.
    pub(super) fn resume(old: Option<Walk>, successor: TargetId, version: ChainVersion) -> Self {
        match old {
            Some(old)
                if old.successor == successor
                    && (old.version == version || old.version.is_followed_by(version)) =>
            {
                let finished = old.finished && old.version == version;
                Self {
                    version,
                    finished,
                    ..old
                }
            }
            _ => Self {
                successor,
                version,
                cursor: FIRST_CHUNK,
                finished: false,
                left: BTreeSet::new(),
            },
        }
    }

    /// Whether the walk is at its start.
    pub(super) fn is_new(&self) -> bool {
        self.cursor == FIRST_CHUNK && !self.finished
    }

    /// Skips chunks of a page until the end.
    ///
    /// # Errors
    /// When there are too many of them.
    pub(super) fn leave(&mut self, chunks: &[(ChunkId, Status)]) -> Result<(), Status> {
        if self.left.len() + chunks.len() > LEFT_MAX
            && let Some((chunk, status)) = chunks.first()
        {
            let message = format!(
                "more than {LEFT_MAX} chunks cannot be sent; one is chunk {chunk}: {}",
                status.message
            );
            return Err(Status::new(status.code, message));
        }
        self.left.extend(chunks.iter().map(|(chunk, _)| *chunk));
        Ok(())
    }
}

/// Whether a failure concerns one chunk only, so that others may still be sent. A chunk that is
/// locked or slow is tried again at the end as well. `reach` finds a successor that does not answer
/// at all.
pub(super) fn is_about_one_chunk(code: StatusCode) -> bool {
    matches!(
        code,
        StatusCode::ChunkCorrupt | StatusCode::DeadlineExceeded
    )
}

#[cfg(test)]
mod tests {
    use types::id::InodeId;

    use super::*;

    const SYNCING: TargetId = TargetId(3);

    fn chunk(index: u32) -> ChunkId {
        let inode = InodeId(1);
        ChunkId { inode, index }
    }

    fn far() -> Walk {
        let mut walk = Walk::resume(None, SYNCING, ChainVersion(7));
        assert!(walk.is_new());
        walk.cursor = chunk(5000);
        walk.finished = true;
        walk.left.insert(chunk(3));
        walk
    }

    #[test]
    fn the_next_version_with_the_same_target_goes_on_at_the_cursor() {
        for version in [7, 8] {
            let walk = Walk::resume(Some(far()), SYNCING, ChainVersion(version));
            assert_eq!((walk.cursor, walk.version.0), (chunk(5000), version));
            assert_eq!(walk.left, [chunk(3)].into());
            // The successor was told under one version of the chain. Under the next one it has to
            // be told again.
            assert_eq!(walk.finished, version == 7);
        }
    }

    #[test]
    fn after_a_missed_version_or_for_another_target_everything_is_compared() {
        for (target, version) in [(SYNCING, 9), (SYNCING, 6), (TargetId(4), 8)] {
            let walk = Walk::resume(Some(far()), target, ChainVersion(version));
            assert!(walk.is_new() && walk.left.is_empty() && !walk.finished);
        }
    }

    #[test]
    fn not_more_than_a_number_of_chunks_is_passed_over() {
        let mut walk = Walk::resume(None, SYNCING, ChainVersion(1));
        let status = Status::new(StatusCode::ChunkCorrupt, "rotten");
        for index in 0..LEFT_MAX as u32 {
            walk.leave(&[(chunk(index), status.clone())]).unwrap();
        }
        let refused = walk.leave(&[(chunk(9999), status)]).unwrap_err();
        assert!(refused.message.contains("rotten"), "{refused}");
        assert_eq!(walk.left.len(), LEFT_MAX);
    }
}
