//! The steps by which one replica makes one version of a chunk and commits it
//! (protocol W6, W7, W10, W11).
//!
//! ```text
//!   a new version:                  WriteAndForward, or Write when the disk may be full
//!                                     |
//!   left pending by an attempt:       +-> Forward -> Commit
//! ```
//!
//! `Forward` follows when the successor needs the chunk as it is pending here, or when the map
//! changed meanwhile: a resync that started under the newer map may have passed this chunk before
//! the version was pending here.
//!
//! What a failure leaves behind:
//!
//! | here | behind this replica | then |
//! | --- | --- | --- |
//! | not written | nothing | `Fail`: refused |
//! | not written | perhaps made | `Leave`: this replica is behind the others and leaves its chain, to be resynced |
//! | written | refused permanently | `Discard`, so that a full disk does not leave a version that cannot be finished |
//! | written | anything else | `Fail`: unknown. The version stays pending and is finished before the chunk's next update |
//! | written | made with other content | `Leave` |
//!
//! When the chunk had a pending version before, nothing is discarded and nothing is refused: that
//! version may have got further.

use types::{
    checksum::Checksum,
    chunk::ChunkMeta,
    layout::CHUNK_SIZE_MIN,
    rpc::storage::ForwardReply,
    status::{Status, StatusCode},
    version::{ChainVersion, ChunkVersion},
};

use crate::replica::forward::Forwarded;

/// A version as one replica made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Made {
    pub(crate) version: ChunkVersion,
    pub(crate) length: u32,
    pub(crate) checksum: Checksum,
}

impl Made {
    /// The version that is pending in a chunk's record.
    pub(crate) fn pending(meta: &ChunkMeta) -> Option<Self> {
        let pending = meta.pending.as_ref()?;
        Some(Self {
            version: pending.update_version,
            length: pending.length,
            checksum: pending.checksum,
        })
    }

    fn check(self, reply: &ForwardReply) -> Result<(), Divergence> {
        let theirs = Self {
            version: reply.commit_version,
            length: reply.length,
            checksum: reply.checksum,
        };
        if self == theirs {
            return Ok(());
        }
        Err(Divergence { mine: self, theirs })
    }
}

/// Two replicas made different content of one version. The one that notices does not commit it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this replica made {mine:?}, its successor {theirs:?}")]
pub(crate) struct Divergence {
    mine: Made,
    theirs: Made,
}

/// The smallest chunk size that holds this many bytes, for a chunk whose file is not known here.
pub(crate) fn size_class(length: u32) -> u32 {
    length.max(CHUNK_SIZE_MIN).next_power_of_two()
}

/// Why the version was not written here.
#[derive(Clone, Debug)]
pub(crate) struct NotWritten {
    /// Refused, when nothing has changed here.
    pub(crate) status: Status,
    /// Stored bytes that the new version keeps cannot be read, and a predecessor can send the whole
    /// chunk instead.
    pub(crate) wants_whole: bool,
}

/// What the driver does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Write the version here as the pending one and forward it, both at the same time.
    WriteAndForward,
    /// Write the version here as the pending one.
    Write,
    /// Forward the version, which is pending here.
    Forward,
    /// Commit the version here. That ends the steps.
    Commit,
    /// Remove the pending version here, and fail with this refusal.
    Discard(Status),
    /// Fail.
    Fail(Status),
    /// Take this target out of its chain, and fail.
    Leave(Status),
}

/// What was pending here before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before {
    Nothing,
    /// Another attempt at a version, which this one replaces.
    Replaced,
    /// This very version.
    This(Made),
}

/// The state of one version on its way through this replica.
#[derive(Clone, Debug)]
pub(crate) struct Steps {
    before: Before,
    made: Option<Made>,
}

impl Steps {
    pub(crate) fn new(before: Before) -> Self {
        let made = match before {
            Before::This(made) => Some(made),
            Before::Nothing | Before::Replaced => None,
        };
        Self { before, made }
    }

    /// The first step. `has_space`: the disk certainly has space for the version, so it may be
    /// forwarded before it is written (W7).
    pub(crate) fn first(&self, has_space: bool) -> Step {
        match self.before {
            Before::This(_) => Step::Forward,
            Before::Nothing | Before::Replaced if has_space => Step::WriteAndForward,
            Before::Nothing | Before::Replaced => Step::Write,
        }
    }

    /// The version was written here or not, and forwarded meanwhile as far as possible. `now` is
    /// the version of the chain.
    pub(crate) fn written(
        &mut self,
        written: Result<Made, NotWritten>,
        forwarded: Forwarded,
        may_be_behind: bool,
        now: ChainVersion,
    ) -> Step {
        match written {
            Ok(made) => self.made = Some(made),
            Err(error) => return self.not_written(error, may_be_behind),
        }
        match forwarded {
            Forwarded::Later | Forwarded::Tail => Step::Forward,
            Forwarded::Done(_, under) if under != now => Step::Forward,
            forwarded => self.forwarded(forwarded),
        }
    }

    fn not_written(&self, error: NotWritten, may_be_behind: bool) -> Step {
        if may_be_behind {
            let why = "replicas behind this one may hold a version that was not written here";
            let message = format!("{why}: {}", error.status.message);
            return Step::Leave(Status::new(error.status.code, message));
        }
        let status = if error.wants_whole {
            Status::new(StatusCode::MissingUpdate, error.status.message).refused()
        } else {
            error.status
        };
        match self.before {
            Before::Nothing => Step::Fail(status),
            Before::Replaced | Before::This(_) => Step::Fail(status.unknown()),
        }
    }

    /// The version was forwarded while it was pending here.
    pub(crate) fn forwarded(&self, forwarded: Forwarded) -> Step {
        match (forwarded, self.made) {
            (Forwarded::Tail, Some(_)) => Step::Commit,
            (Forwarded::Done(reply, _), Some(made)) => match made.check(&reply) {
                Ok(()) => Step::Commit,
                Err(divergence) => {
                    let status = Status::new(StatusCode::ReplicaDiverged, divergence.to_string());
                    Step::Leave(status)
                }
            },
            (Forwarded::Refused(status), _) => match self.before {
                Before::Nothing => Step::Discard(status),
                Before::Replaced => Step::Fail(status.unknown()),
                // This attempt has changed nothing: the version was pending before and still is.
                Before::This(_) => Step::Fail(status),
            },
            (Forwarded::Unfinished(status), _) => Step::Fail(status.unknown()),
            (Forwarded::Later | Forwarded::Tail | Forwarded::Done(..), _) => {
                let why = "the version was not forwarded";
                Step::Fail(Status::new(StatusCode::Internal, why))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use types::status::Outcome;

    use super::*;

    const OLD: ChainVersion = ChainVersion(3);
    const NOW: ChainVersion = ChainVersion(4);
    const MADE: Made = Made {
        version: ChunkVersion(3),
        length: 10,
        checksum: Checksum(5),
    };

    /// What is true of the chain, whatever the steps know of it.
    #[derive(Clone, Copy, Debug)]
    struct World {
        /// The version is pending here.
        is_here: bool,
        /// A replica behind may hold the version.
        may_be_behind: bool,
        /// Every replica behind has committed the same content, or there is none: known under the
        /// newest map, with the version pending here.
        is_settled_behind: bool,
    }

    fn reply(checksum: u32) -> ForwardReply {
        ForwardReply {
            length: MADE.length,
            commit_version: MADE.version,
            chain_version: OLD,
            checksum: Checksum(checksum),
        }
    }

    fn status(code: StatusCode) -> Status {
        Status::new(code, "on purpose")
    }

    /// How writing can end.
    fn writes() -> [Result<Made, NotWritten>; 4] {
        let failed = |status, wants_whole| {
            Err(NotWritten {
                status,
                wants_whole,
            })
        };
        [
            Ok(MADE),
            failed(status(StatusCode::DiskFailed), false),
            failed(status(StatusCode::NoSpace).refused(), false),
            failed(status(StatusCode::ChunkCorrupt).refused(), true),
        ]
    }

    /// How forwarding can end, with whether a replica behind may hold the version then.
    fn ends(was_behind: bool, is_pending_here: bool) -> Vec<(Forwarded, bool)> {
        let mut ends = vec![
            (Forwarded::Done(reply(5), NOW), true),
            (Forwarded::Done(reply(5), OLD), true),
            (Forwarded::Done(reply(6), NOW), true),
            (
                Forwarded::Unfinished(status(StatusCode::DeadlineExceeded)),
                true,
            ),
            (
                Forwarded::Unfinished(status(StatusCode::Unreachable)),
                was_behind,
            ),
        ];
        if is_pending_here {
            ends.push((Forwarded::Tail, was_behind));
        } else {
            ends.push((Forwarded::Later, false));
            ends.push((Forwarded::Later, true));
        }
        if !was_behind {
            let refusal = status(StatusCode::NoSpace).refused();
            ends.push((Forwarded::Refused(refusal), false));
        }
        ends
    }

    /// Whether the end of forwarding proves that the version may be committed here.
    fn settles(forwarded: &Forwarded, is_pending_here: bool) -> bool {
        match forwarded {
            Forwarded::Done(reply, under) => {
                reply.checksum == MADE.checksum && (is_pending_here || *under == NOW)
            }
            Forwarded::Tail => is_pending_here,
            Forwarded::Later | Forwarded::Refused(_) | Forwarded::Unfinished(_) => false,
        }
    }

    /// Takes a step in every way that it can end, and checks what is true at the end of each path.
    fn explore(steps: &Steps, step: Step, world: World, paths: &mut u32) {
        let before = steps.before;
        let mut go_on = |steps: Steps, step, world| explore(&steps, step, world, paths);
        match step {
            Step::WriteAndForward | Step::Write => {
                assert!(!matches!(before, Before::This(_)));
                let meanwhile = match step {
                    Step::Write => vec![(Forwarded::Later, false)],
                    _ => ends(false, false),
                };
                for (forwarded, behind) in meanwhile {
                    for written in writes() {
                        let world = World {
                            is_here: written.is_ok(),
                            may_be_behind: behind,
                            is_settled_behind: settles(&forwarded, false),
                        };
                        let mut steps = steps.clone();
                        let step = steps.written(written, forwarded.clone(), behind, NOW);
                        go_on(steps, step, world);
                    }
                }
            }
            Step::Forward => {
                assert!(world.is_here, "forwarded and not pending here");
                for (forwarded, may_be_behind) in ends(world.may_be_behind, true) {
                    let world = World {
                        may_be_behind,
                        is_settled_behind: settles(&forwarded, true),
                        ..world
                    };
                    go_on(steps.clone(), steps.forwarded(forwarded), world);
                }
            }
            Step::Commit => {
                assert!(world.is_here && world.is_settled_behind, "{world:?}");
                *paths += 1;
            }
            Step::Discard(status) => {
                assert_eq!(
                    before,
                    Before::Nothing,
                    "an older version may have got further"
                );
                assert!(world.is_here && !world.may_be_behind, "{world:?}");
                assert_eq!(status.outcome, Outcome::Refused);
                *paths += 1;
            }
            Step::Fail(status) => {
                let is_new = !matches!(before, Before::This(_));
                if status.outcome == Outcome::Refused {
                    assert!(!world.may_be_behind, "{status} {world:?}");
                    assert!(!(is_new && world.is_here), "{status} {world:?}");
                    assert_ne!(before, Before::Replaced);
                }
                assert!(
                    world.is_here || !world.may_be_behind,
                    "this replica is behind the others and stays: {status} {world:?}"
                );
                *paths += 1;
            }
            Step::Leave(status) => {
                assert_eq!(status.outcome, Outcome::Unknown);
                assert!(world.may_be_behind, "it leaves without need");
                *paths += 1;
            }
        }
    }

    /// Every path through the steps, with every way in which writing and forwarding can end.
    #[test]
    fn a_version_is_committed_only_when_it_is_everywhere_and_refused_only_when_it_is_nowhere() {
        let mut paths = 0;
        for before in [Before::Nothing, Before::Replaced, Before::This(MADE)] {
            for has_space in [false, true] {
                let steps = Steps::new(before);
                let world = World {
                    is_here: matches!(before, Before::This(_)),
                    may_be_behind: false,
                    is_settled_behind: false,
                };
                explore(&steps, steps.first(has_space), world, &mut paths);
            }
        }
        assert!(paths > 100, "{paths} paths");
    }

    #[test]
    fn any_difference_is_a_divergence() {
        let same = reply(5);
        assert_eq!(MADE.check(&same), Ok(()));
        for other in [
            ForwardReply {
                length: 11,
                ..same.clone()
            },
            ForwardReply {
                commit_version: ChunkVersion(4),
                ..same.clone()
            },
            reply(6),
        ] {
            assert!(MADE.check(&other).is_err());
        }
    }

    #[test]
    fn a_successor_whose_bytes_are_damaged_asks_for_the_whole_chunk() {
        let damaged = || NotWritten {
            status: status(StatusCode::ChunkCorrupt).refused(),
            wants_whole: true,
        };
        let step =
            |before| match Steps::new(before).written(Err(damaged()), Forwarded::Later, false, NOW)
            {
                Step::Fail(status) => (status.code, status.outcome),
                other => panic!("{other:?}"),
            };
        let missing = StatusCode::MissingUpdate;
        assert_eq!(step(Before::Nothing), (missing, Outcome::Refused));
        assert_eq!(step(Before::Replaced), (missing, Outcome::Unknown));
    }
}
