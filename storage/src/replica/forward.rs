//! Forwarding one version to the successor (protocol W7 to W9): what to send next, and what the
//! result of an attempt means.
//!
//! ```text
//!   next      -> Send, then the driver makes one attempt and tells `attempted`
//!             -> End
//!   attempted -> Retry at once, because the successor is another one now
//!             -> Pause, then ask `next` again under the newest map
//!             -> End
//! ```
//!
//! Attempts are repeated until one succeeds, the successor refuses the version permanently, there
//! is no successor any more, or the deadline has passed. `may_be_behind` remembers over all
//! attempts whether a replica behind this one may hold the version: after that, no refusal proves
//! that nothing remains.

use types::{
    chain::ChainTarget,
    rpc::storage::{Change, ForwardReply},
    status::{Outcome, Status, StatusCode},
    target::PublicState,
    version::ChainVersion,
};

/// The state of forwarding one version.
#[derive(Clone, Debug)]
pub(crate) struct Forward {
    /// The change itself carries the whole content, so it suits every successor.
    carries_whole: bool,
    /// The change alone does not help the successor: versions are missing there, or the change has
    /// no payload any more.
    needs_whole: bool,
    /// The successor or a replica behind it may hold the version.
    pub(crate) may_be_behind: bool,
}

/// The position of the sender in its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChainPosition {
    /// It does not take updates any more.
    Outside,
    Tail,
    /// Before this successor.
    Before(ChainTarget),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Send the version to the successor: as the whole chunk that is pending here, or as the
    /// change.
    Send {
        to: ChainTarget,
        whole: bool,
    },
    End(Forwarded),
}

/// The result of one attempt.
#[derive(Clone, Debug)]
pub(crate) enum Attempt {
    /// The successor and all replicas behind it have committed the version, under this version of
    /// the chain.
    Done(ForwardReply, ChainVersion),
    /// The successor did not do it, or did not answer.
    Failed(Status),
    /// The request could not be made, and nothing was sent.
    NotSent(Status),
    /// The pending version here is damaged.
    Unreadable(Status),
    /// The map changed during the attempt, and the successor is another one now.
    Moved,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Then {
    Retry,
    Pause,
    End(Forwarded),
}

/// How forwarding ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Forwarded {
    /// The successor and all replicas behind it have committed the version, under this version of
    /// the chain.
    Done(ForwardReply, ChainVersion),
    /// There is no successor: this target is the tail.
    Tail,
    /// What is sent depends on the pending version here. Forward again when it is written.
    Later,
    /// The successor refused the version permanently, and no replica behind this one has made it.
    Refused(Status),
    /// Replicas behind this one may have made the version.
    Unfinished(Status),
}

/// What the answer of a successor means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// It has not made the version and would refuse it again.
    Refused,
    /// It has not made the version; the map or its state has to change first.
    NotNow,
    /// It has not made the version and needs the whole chunk.
    NeedsWhole,
    /// It may have made the version.
    Unknown,
}

impl Answer {
    fn of(status: &Status) -> Self {
        match status.outcome {
            Outcome::Unknown => Self::Unknown,
            Outcome::Refused if status.code == StatusCode::MissingUpdate => Self::NeedsWhole,
            Outcome::Refused if status.is_final_refusal() => Self::Refused,
            Outcome::Refused => Self::NotNow,
        }
    }
}

impl Forward {
    /// Begins to forward a change. `has_payload`: the payload that belongs to the change is in
    /// memory. A version that an earlier attempt left pending has none.
    pub(crate) fn new(change: Change, has_payload: bool) -> Self {
        let is_complete = has_payload || change.payload_length().is_none();
        Self {
            carries_whole: change.is_whole() && is_complete,
            needs_whole: !is_complete,
            may_be_behind: false,
        }
    }

    /// What to do next. With `is_pending_here` the result is never `Later`, and `Tail` is final:
    /// the version was pending here before the map was read, so a resync that starts under a newer
    /// map finds it.
    pub(crate) fn next(&self, position: ChainPosition, is_pending_here: bool) -> Next {
        let to = match position {
            ChainPosition::Before(successor) => successor,
            ChainPosition::Tail if is_pending_here => return Next::End(Forwarded::Tail),
            ChainPosition::Tail => return Next::End(Forwarded::Later),
            ChainPosition::Outside => {
                let why = "this target has left its chain";
                let status = Status::new(StatusCode::Unreachable, why);
                return Next::End(Forwarded::Unfinished(status));
            }
        };
        let wants_whole = self.needs_whole || to.state == PublicState::Syncing;
        let whole = wants_whole && !self.carries_whole;
        if whole && !is_pending_here {
            return Next::End(Forwarded::Later);
        }
        Next::Send { to, whole }
    }

    /// Takes the result of an attempt that sent the `whole` chunk or the change. `is_over`: the
    /// deadline has passed.
    pub(crate) fn attempted(&mut self, attempt: Attempt, whole: bool, is_over: bool) -> Then {
        let status = match attempt {
            Attempt::Done(reply, under) => {
                self.may_be_behind = true;
                return Then::End(Forwarded::Done(reply, under));
            }
            Attempt::Moved => {
                self.may_be_behind = true;
                return Then::Retry;
            }
            Attempt::Unreadable(status) => {
                return Then::End(Forwarded::Unfinished(status.unknown()));
            }
            Attempt::NotSent(status) => status,
            Attempt::Failed(status) => {
                match Answer::of(&status) {
                    Answer::Refused if self.may_be_behind => {
                        return Then::End(Forwarded::Unfinished(status.unknown()));
                    }
                    Answer::Refused => return Then::End(Forwarded::Refused(status)),
                    Answer::NotNow => {}
                    Answer::NeedsWhole => self.needs_whole |= !whole,
                    Answer::Unknown => self.may_be_behind = true,
                }
                status
            }
        };
        if is_over {
            let why = format!("not forwarded in time: {status}");
            let status = Status::new(StatusCode::DeadlineExceeded, why);
            return Then::End(Forwarded::Unfinished(status));
        }
        Then::Pause
    }
}

#[cfg(test)]
mod tests {
    use types::{
        checksum::Checksum,
        chunk::Update,
        id::TargetId,
        status::Retry,
        version::{ChainVersion, ChunkVersion},
    };

    use super::*;

    const CHAIN: ChainVersion = ChainVersion(3);
    const WRITE: Change = Change::Update(Update::Write {
        offset: 0,
        length: 4,
    });
    const REMOVE: Change = Change::Update(Update::Remove);
    const REPLACE: Change = Change::Replace { length: 4 };

    fn successor(state: PublicState) -> ChainTarget {
        ChainTarget {
            id: TargetId(2),
            state,
        }
    }

    fn reply() -> ForwardReply {
        ForwardReply {
            length: 4,
            commit_version: ChunkVersion(1),
            chain_version: CHAIN,
            checksum: Checksum(5),
        }
    }

    fn failed(code: StatusCode) -> Status {
        Status::new(code, "on purpose")
    }

    /// Every code with both outcomes: an unknown outcome is never taken for a refusal.
    #[test]
    fn only_a_refusal_says_that_the_successor_has_not_made_the_version() {
        for &code in StatusCode::ALL {
            assert_eq!(Answer::of(&failed(code)), Answer::Unknown, "{code:?}");
            let expected = match (code, code.retry()) {
                (StatusCode::MissingUpdate, _) => Answer::NeedsWhole,
                // This may be a code of a later release.
                (StatusCode::Internal, _) => Answer::NotNow,
                (_, Retry::Never) => Answer::Refused,
                (_, Retry::AfterRefresh | Retry::After(_)) => Answer::NotNow,
            };
            assert_eq!(Answer::of(&failed(code).refused()), expected, "{code:?}");
        }
    }

    /// Every change, every position, before and after the version is pending here.
    #[test]
    fn the_whole_chunk_is_sent_only_when_it_is_needed_and_pending_here() {
        for (change, has_payload) in [(WRITE, true), (REMOVE, false), (REPLACE, true)] {
            for is_pending_here in [false, true] {
                let forward = Forward::new(change, has_payload);
                let next = |position| forward.next(position, is_pending_here);
                let serving = successor(PublicState::Serving);
                let sent = Next::Send {
                    to: serving,
                    whole: false,
                };
                assert_eq!(next(ChainPosition::Before(serving)), sent);
                let syncing = successor(PublicState::Syncing);
                let expected = match (change, is_pending_here) {
                    (WRITE, false) => Next::End(Forwarded::Later),
                    (change, _) => Next::Send {
                        to: syncing,
                        whole: change == WRITE,
                    },
                };
                assert_eq!(next(ChainPosition::Before(syncing)), expected);
                let tail = if is_pending_here {
                    Forwarded::Tail
                } else {
                    Forwarded::Later
                };
                assert_eq!(next(ChainPosition::Tail), Next::End(tail));
                let outside = next(ChainPosition::Outside);
                assert!(matches!(outside, Next::End(Forwarded::Unfinished(_))));
            }
        }
        // A version that an earlier attempt left pending has no payload.
        let settling = Forward::new(REPLACE, false);
        let to = successor(PublicState::Serving);
        assert_eq!(
            settling.next(ChainPosition::Before(to), true),
            Next::Send { to, whole: true }
        );
    }

    #[test]
    fn a_successor_that_lacks_versions_gets_the_whole_chunk() {
        let mut forward = Forward::new(WRITE, true);
        let missing = Attempt::Failed(failed(StatusCode::MissingUpdate).refused());
        assert_eq!(forward.attempted(missing, false, false), Then::Pause);
        let position = ChainPosition::Before(successor(PublicState::Serving));
        assert_eq!(forward.next(position, false), Next::End(Forwarded::Later));
        assert!(matches!(
            forward.next(position, true),
            Next::Send { whole: true, .. }
        ));
        assert!(!forward.may_be_behind);
    }

    /// All results of an attempt, with whether a replica behind may hold the version after it.
    fn attempts() -> [(Attempt, bool); 8] {
        [
            (Attempt::Done(reply(), CHAIN), true),
            (Attempt::Moved, true),
            (Attempt::Failed(failed(StatusCode::Unreachable)), true),
            (Attempt::Failed(failed(StatusCode::NoSpace)), true),
            (
                Attempt::Failed(failed(StatusCode::NoSpace).refused()),
                false,
            ),
            (
                Attempt::Failed(failed(StatusCode::WrongRole).refused()),
                false,
            ),
            (Attempt::NotSent(failed(StatusCode::UnknownTarget)), false),
            (Attempt::Unreadable(failed(StatusCode::ChunkCorrupt)), false),
        ]
    }

    /// Every sequence of up to four attempts, each of them the last one in time or not.
    #[test]
    fn a_version_is_refused_only_when_no_attempt_can_have_made_it() {
        fn explore(forward: &Forward, behind: bool, depth: u32, ends: &mut [u32; 3]) {
            for (attempt, makes) in attempts() {
                for is_over in [false, true] {
                    let mut forward = forward.clone();
                    let behind = behind || makes;
                    let then = forward.attempted(attempt.clone(), false, is_over);
                    assert_eq!(forward.may_be_behind, behind);
                    match then {
                        Then::End(Forwarded::Refused(status)) => {
                            assert!(!behind && status.outcome == Outcome::Refused);
                            ends[0] += 1;
                        }
                        Then::End(Forwarded::Unfinished(status)) => {
                            assert_eq!(status.outcome, Outcome::Unknown);
                            ends[1] += 1;
                        }
                        Then::End(ended) => {
                            assert!(matches!(ended, Forwarded::Done(..)));
                            ends[2] += 1;
                        }
                        Then::Retry | Then::Pause if depth > 1 => {
                            explore(&forward, behind, depth - 1, ends);
                        }
                        Then::Retry | Then::Pause => {}
                    }
                }
            }
        }
        let mut ends = [0; 3];
        explore(&Forward::new(WRITE, true), false, 4, &mut ends);
        assert!(ends.iter().all(|count| *count > 10), "{ends:?}");
    }
}
