//! Which version a read returns (protocol D1, D2).
//!
//! | this target | answer |
//! | --- | --- |
//! | is the head | its committed version, which all replicas behind it have committed, durably |
//! | is a follower, and the head has committed its version | its committed version |
//! | is a follower, and the head perhaps has not | ask the head first |
//!
//! Readers never see a pending version: the head commits a version after all other replicas, and no
//! replica shows it before that (`confirm`).

use types::{chunk::ChunkMeta, rpc::storage::ReadMode, version::ChunkVersion};

/// One of the two versions of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Committed,
    Pending,
}

/// What a read does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// The chunk does not exist.
    NotFound,
    /// Return this version.
    Take {
        side: Side,
        version: ChunkVersion,
        length: u32,
    },
    /// Wait until the head has committed the version that is committed here, then look again.
    Confirm,
}

/// Whether the head has committed the version that this target has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmed {
    Yes,
    Perhaps,
}

/// Chooses the version. Look up `confirmed` *after* `meta`, because a version is listed as
/// unconfirmed before it is committed.
pub(crate) fn choose(mode: ReadMode, meta: Option<&ChunkMeta>, confirmed: Confirmed) -> Choice {
    let Some(meta) = meta else {
        return Choice::NotFound;
    };
    match (mode, confirmed) {
        (ReadMode::Uncommitted | ReadMode::Stored, _) if meta.pending.is_some() => {
            take(meta, Side::Pending)
        }
        (ReadMode::Uncommitted | ReadMode::Stored, _)
        | (ReadMode::Linearizable, Confirmed::Yes) => take(meta, Side::Committed),
        (ReadMode::Linearizable, Confirmed::Perhaps) => Choice::Confirm,
    }
}

fn take(meta: &ChunkMeta, side: Side) -> Choice {
    let (exists, version, length) = match (side, &meta.pending) {
        (Side::Pending, Some(pending)) => (pending.exists, pending.update_version, pending.length),
        _ => (meta.exists, meta.commit_version, meta.length),
    };
    if exists {
        Choice::Take {
            side,
            version,
            length,
        }
    } else {
        Choice::NotFound
    }
}

#[cfg(test)]
mod tests {
    use types::{
        checksum::Checksum,
        chunk::{ChunkId, PendingMeta},
        id::InodeId,
        version::ChainVersion,
    };

    use super::*;

    const COMMITTED: Choice = Choice::Take {
        side: Side::Committed,
        version: ChunkVersion(5),
        length: 10,
    };
    const PENDING: Choice = Choice::Take {
        side: Side::Pending,
        version: ChunkVersion(6),
        length: 20,
    };

    fn meta(has_pending: bool) -> ChunkMeta {
        ChunkMeta {
            id: ChunkId {
                inode: InodeId(1),
                index: 0,
            },
            exists: true,
            length: 10,
            commit_version: ChunkVersion(5),
            chain_version: ChainVersion(8),
            checksum: Checksum(1),
            tag: None,
            pending: has_pending.then_some(PendingMeta {
                update_version: ChunkVersion(6),
                exists: true,
                length: 20,
                chain_version: ChainVersion(8),
                checksum: Checksum(2),
                tag: None,
            }),
        }
    }

    #[test]
    fn only_what_the_head_has_committed_is_shown() {
        for has_pending in [false, true] {
            let meta = meta(has_pending);
            let choose = |confirmed| choose(ReadMode::Linearizable, Some(&meta), confirmed);
            assert_eq!(choose(Confirmed::Yes), COMMITTED);
            assert_eq!(choose(Confirmed::Perhaps), Choice::Confirm);
        }
    }

    #[test]
    fn an_uncommitted_read_takes_what_is_there() {
        for confirmed in [Confirmed::Yes, Confirmed::Perhaps] {
            let choose =
                |meta: Option<ChunkMeta>| choose(ReadMode::Uncommitted, meta.as_ref(), confirmed);
            assert_eq!(choose(Some(meta(true))), PENDING);
            assert_eq!(choose(Some(meta(false))), COMMITTED);
            assert_eq!(choose(None), Choice::NotFound);
        }
    }

    #[test]
    fn a_removed_chunk_is_not_found_once_the_head_has_removed_it() {
        let floor = ChunkMeta {
            exists: false,
            ..meta(false)
        };
        let choose = |meta, confirmed| choose(ReadMode::Linearizable, meta, confirmed);
        assert_eq!(choose(Some(&floor), Confirmed::Yes), Choice::NotFound);
        assert_eq!(choose(Some(&floor), Confirmed::Perhaps), Choice::Confirm);
        assert_eq!(choose(None, Confirmed::Yes), Choice::NotFound);
    }
}
