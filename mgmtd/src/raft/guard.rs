//! Checks the messages of other members. openraft trusts its peers: it asserts what correct members
//! never violate, and a failed assertion stops the Raft member of this process. So every message is
//! checked before openraft gets it. A message that no correct member sends is refused with the
//! reason. All functions are pure.
//!
//! A member that lies consistently cannot be detected.

use openraft::{
    EntryPayload, Membership,
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse},
};
use serde::{Deserialize, Serialize};
use types::status::{Status, StatusCode};

use super::{LogId, TypeConfig, Vote, snapshot_store::Meta};

/// The most terms that another member can be ahead. A term rises by one with each election, so this
/// is more than a century with an election every second.
const TERMS_AHEAD_MAX: u64 = 1 << 32;
/// The greatest index of an entry. No log gets this long, and higher indexes cannot overflow.
const INDEX_MAX: u64 = 1 << 60;

type Node = openraft::BasicNode;

/// The reply to entries. That of openraft also has ids of entries, which would have to be checked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Appended {
    Success,
    Conflict,
    HigherVote(Vote),
}

/// A part of a snapshot. The reply is the vote of the receiver.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) vote: Vote,
    pub(super) meta: Meta,
    /// A random number that all parts of one attempt share.
    pub(super) attempt: u64,
    pub(super) offset: usize,
    pub(super) data: Vec<u8>,
    pub(super) done: bool,
}

/// What this member knows. Messages are checked against it.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub(super) own: u64,
    pub(super) is_voter: bool,
    pub(super) vote: Vote,
    /// The last entry that this member knows to be committed. No correct leader replaces it.
    pub(super) committed: Option<LogId>,
    /// The last but one entry with the members of the group. It was committed before the next one
    /// was written, even if this member has not learned that.
    pub(super) configured: Option<LogId>,
    /// The entry up to which the log here equals that of the sender, which only appends to it.
    pub(super) accepted: Option<LogId>,
}

/// The error for a message that no correct member sends.
pub(super) fn refuse(why: impl Into<String>) -> Status {
    let message = format!("a member of the manager group sent {}", why.into());
    Status::new(StatusCode::Malformed, message)
}

fn holds(condition: bool, why: &'static str) -> Result<(), Status> {
    if condition { Ok(()) } else { Err(refuse(why)) }
}

impl Known {
    /// Checks a request for a vote.
    ///
    /// # Errors
    /// Malformed, for a message that no correct member sends.
    pub(super) fn check_vote(&self, request: &VoteRequest<TypeConfig>) -> Result<(), Status> {
        self.check_sender(&request.vote)?;
        holds(
            !request.vote.committed,
            "a request for a vote after it was elected",
        )?;
        check_id(request.last_log_id.as_ref(), &request.vote)
    }

    /// Checks the message with which a leader names its successor.
    ///
    /// # Errors
    /// Malformed, for a message that no correct leader sends.
    pub(super) fn check_transfer(
        &self,
        request: &TransferLeaderRequest<TypeConfig>,
    ) -> Result<(), Status> {
        self.check_leader(request.from_leader())?;
        holds(
            self.is_voter || *request.to_node_id() != self.own,
            "a successor without a vote",
        )?;
        check_id(request.last_log_id(), request.from_leader())
    }

    /// Checks the entries of a leader. `stored` returns the id of the entry at an index of the log
    /// here.
    ///
    /// # Errors
    /// Malformed, for a message that no correct leader sends.
    pub(super) fn check_append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        stored: &dyn Fn(u64) -> Option<LogId>,
    ) -> Result<(), Status> {
        let vote = &request.vote;
        self.check_leader(vote)?;
        if self.is_outvoted(vote) {
            return Ok(());
        }
        let mut last = request.prev_log_id;
        check_id(last.as_ref(), vote)?;
        self.check_final(last.as_ref(), stored)?;
        for entry in &request.entries {
            let id = entry.log_id;
            check_id(Some(&id), vote)?;
            let next = last.map_or(0, |last| last.index + 1);
            holds(id.index == next, "entries with a gap between them")?;
            holds(Some(id) > last, "entries of falling terms")?;
            self.check_final(Some(&id), stored)?;
            if let EntryPayload::Membership(membership) = &entry.payload {
                check_members(membership)?;
            }
            last = Some(id);
        }
        self.check_commit(request, last, stored)
    }

    /// Checks that the leader's commit index belongs to the same history as the entries that it
    /// sends.
    fn check_commit(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        last: Option<LogId>,
        stored: &dyn Fn(u64) -> Option<LogId>,
    ) -> Result<(), Status> {
        let Some(commit) = request.leader_commit else {
            return Ok(());
        };
        check_id(Some(&commit), &request.vote)?;
        self.check_final(Some(&commit), stored)?;
        let sent = request.entries.iter().map(|entry| entry.log_id);
        let mut same = sent
            .chain(request.prev_log_id)
            .filter(|id| id.index == commit.index);
        let in_order = last.is_none_or(|last| (commit.index > last.index) == (commit > last));
        // If both logs are equal up to the sent entries, they are also equal at an earlier commit.
        let prev = request.prev_log_id;
        let joins =
            prev.is_some_and(|prev| commit.index < prev.index && stored(prev.index) == Some(prev));
        let here = stored(commit.index).filter(|_| joins);
        holds(
            in_order && same.all(|id| id == commit) && here.is_none_or(|here| here == commit),
            "a commit index that contradicts its entries",
        )
    }

    /// Checks that the sender does not replace an entry that is final here.
    fn check_final(
        &self,
        id: Option<&LogId>,
        stored: &dyn Fn(u64) -> Option<LogId>,
    ) -> Result<(), Status> {
        let Some(id) = id else {
            return Ok(());
        };
        let final_entries = [self.committed, self.configured, self.accepted];
        let contradicts = final_entries.into_iter().flatten().any(|last| {
            if id.index > last.index {
                *id < last
            } else {
                *id > last || stored(id.index).is_some_and(|here| here != *id)
            }
        });
        holds(
            !contradicts,
            "entries that contradict entries which are final",
        )
    }

    /// Checks a part of a snapshot.
    ///
    /// # Errors
    /// Malformed, for a message that no correct leader sends.
    pub(super) fn check_snapshot(
        &self,
        request: &Part,
        stored: &dyn Fn(u64) -> Option<LogId>,
    ) -> Result<(), Status> {
        self.check_leader(&request.vote)?;
        if self.is_outvoted(&request.vote) {
            return Ok(());
        }
        let meta = &request.meta;
        let Some(last) = meta.last_log_id else {
            return Err(refuse("a snapshot without a last entry"));
        };
        check_id(Some(&last), &request.vote)?;
        self.check_final(Some(&last), stored)?;
        // openraft would remove all entries that it does not know to be committed, and with them
        // the members of the group.
        let replaces = stored(last.index).is_some_and(|here| here != last);
        holds(
            !replaces || self.configured <= self.committed,
            "a snapshot that contradicts the members known here",
        )?;
        let membership = &meta.last_membership;
        holds(
            *membership.log_id() <= meta.last_log_id,
            "a snapshot with members of a later entry",
        )?;
        check_members(membership.membership())
    }

    /// Returns whether the message is from a former leader. openraft answers it with the newer vote
    /// and ignores the rest.
    fn is_outvoted(&self, vote: &Vote) -> bool {
        *vote < self.vote
    }

    /// Checks what is true of every message of a leader.
    ///
    /// # Errors
    /// Malformed, for a message that no correct leader sends.
    pub(super) fn check_leader(&self, vote: &Vote) -> Result<(), Status> {
        self.check_sender(vote)?;
        holds(vote.committed, "a leader's message without being elected")
    }

    /// Checks the id and the term of the sender. Whether the sender belongs to the group cannot be
    /// checked: the entry that adds it may not have arrived here yet, and a removed leader still
    /// has to send the entry that removes it.
    fn check_sender(&self, vote: &Vote) -> Result<(), Status> {
        let sender = vote.leader_id.node_id;
        holds(sender != self.own, "a message with the id of this member")?;
        holds(
            is_id(sender),
            "a message with an id that no member can have",
        )?;
        check_term(vote, &self.vote)
    }
}

fn is_id(member: u64) -> bool {
    u32::try_from(member).is_ok()
}

/// Checks the members of a group. There are two sets of voters while the group changes, and one
/// otherwise. openraft expects an address for each voter.
fn check_members(membership: &Membership<u64, Node>) -> Result<(), Status> {
    let sets = membership.get_joint_config();
    let has_votes = !sets.is_empty() && sets.iter().all(|set| !set.is_empty());
    holds(
        has_votes && sets.len() <= 2,
        "a group without a possible majority",
    )?;
    let known = membership
        .voter_ids()
        .all(|id| is_id(id) && membership.get_node(&id).is_some());
    holds(known, "a group with a member without an address")
}

fn check_term(vote: &Vote, known: &Vote) -> Result<(), Status> {
    let longest = known.leader_id.term.saturating_add(TERMS_AHEAD_MAX);
    holds(
        vote.leader_id.term <= longest,
        "a term that is too far ahead",
    )
}

/// Checks the vote in a reply. `asked` is the vote in the request. The reply cannot contain a vote
/// for the asker in a later term than it has asked for: the asker would believe that it is a
/// candidate, or even a leader.
pub(super) fn check_vote_in_reply(vote: &Vote, asked: &Vote) -> Result<(), Status> {
    check_term(vote, asked)?;
    let for_asker = vote.leader_id.node_id == asked.leader_id.node_id;
    holds(
        !for_asker || vote.leader_id.term <= asked.leader_id.term,
        "a vote that was not requested",
    )
}

/// Checks the id of an entry: it was written by the sender or by an earlier leader.
fn check_id(id: Option<&LogId>, vote: &Vote) -> Result<(), Status> {
    let Some(id) = id else {
        return Ok(());
    };
    holds(id.index <= INDEX_MAX, "an index that is too large")?;
    let (entry, sender) = (&id.leader_id, &vote.leader_id);
    let older = (entry.term, entry.node_id) <= (sender.term, sender.node_id);
    holds(older, "an entry of a later term than its own")
}

/// Checks the reply to a request for a vote.
///
/// # Errors
/// Malformed, for a reply that no correct member sends.
pub(super) fn check_vote_reply(
    request: &VoteRequest<TypeConfig>,
    reply: &VoteResponse<TypeConfig>,
) -> Result<(), Status> {
    check_vote_in_reply(&reply.vote, &request.vote)?;
    let last = reply.last_log_id.as_ref();
    holds(
        last.is_none_or(|id| id.index <= INDEX_MAX),
        "an index that is too large",
    )
}

/// Checks the reply to entries.
///
/// # Errors
/// Malformed, for a reply that no correct member sends.
pub(super) fn check_append_reply(
    request: &AppendEntriesRequest<TypeConfig>,
    reply: &Appended,
) -> Result<(), Status> {
    match reply {
        Appended::Success => Ok(()),
        Appended::Conflict => holds(
            request.prev_log_id.is_some(),
            "a conflict at the beginning of the log",
        ),
        Appended::HigherVote(vote) => {
            check_vote_in_reply(vote, &request.vote)?;
            holds(*vote > request.vote, "a higher vote that is not higher")
        }
    }
}
