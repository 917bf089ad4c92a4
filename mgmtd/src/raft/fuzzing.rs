//! Decodes the messages between members for `tests/fuzz`, which cannot use openraft's types.

use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use serde::{Serialize, de::DeserializeOwned};
use types::codec;

use super::{
    TypeConfig, Vote,
    guard::{Appended, Known, Part, check_append_reply},
    snapshot_store::Meta,
};
use crate::state::{cluster::Cluster, command::Command};

/// The number of kinds of messages.
pub const RAFT_MESSAGES: usize = 8;

/// Decodes a body as one kind of message, and checks it like a member does. The decoded message
/// takes no more memory than the body justifies.
pub fn read_raft(which: usize, body: &[u8]) {
    match which % RAFT_MESSAGES {
        0 => {
            if let Some(request) = read::<AppendEntriesRequest<TypeConfig>>(body) {
                let stored = request.leader_commit;
                let _verdict = known(body).check_append(&request, &|_| stored).is_ok();
                for reply in [Appended::Conflict, Appended::HigherVote(request.vote)] {
                    let _verdict = check_append_reply(&request, &reply).is_ok();
                }
            }
        }
        1 => {
            if let Some(request) = read::<VoteRequest<TypeConfig>>(body) {
                let _verdict = known(body).check_vote(&request).is_ok();
            }
        }
        2 => {
            if let Some(request) = read::<Part>(body) {
                let stored = request.meta.last_log_id;
                let _verdict = known(body).check_snapshot(&request, &|_| stored).is_ok();
            }
        }
        3 => drop(read::<Appended>(body)),
        4 => drop(read::<VoteResponse<TypeConfig>>(body)),
        5 => drop(read::<Command>(body)),
        7 => {
            if let Some(request) = read::<TransferLeaderRequest<TypeConfig>>(body) {
                let _verdict = known(body).check_transfer(&request).is_ok();
            }
        }
        _ => {
            if let Some(cluster) = read::<Cluster>(body) {
                let _verdict = cluster.check().is_ok();
            }
        }
    }
}

/// A member whose state is also chosen by the fuzzer.
fn known(body: &[u8]) -> Known {
    let meta = codec::decode_body::<Meta>(body).unwrap_or_default();
    Known {
        own: 1,
        is_voter: true,
        vote: Vote::new_committed(body.len() as u64 % 5, 2),
        committed: meta.last_log_id,
        configured: *meta.last_membership.log_id(),
        accepted: None,
    }
}

fn read<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<T> {
    let value: T = codec::decode_body(body).ok()?;
    let encoded = codec::encode_body(&value);
    assert!(encoded.len() <= body.len(), "more was read than was sent");
    let again: T = codec::decode_body(&encoded).expect("what was encoded can be read");
    assert_eq!(codec::encode_body(&again), encoded);
    Some(value)
}

/// Valid messages, each with its kind.
pub fn raft_samples() -> Vec<(u8, Vec<u8>)> {
    let mut samples = Vec::new();
    for fill in 0..4_u8 {
        let bytes = vec![fill; 1 << 16];
        let mut put =
            |kind: u8, sample: Option<Vec<u8>>| samples.extend(sample.map(|sample| (kind, sample)));
        put(0, sample::<AppendEntriesRequest<TypeConfig>>(&bytes));
        put(1, sample::<VoteRequest<TypeConfig>>(&bytes));
        put(2, sample::<Part>(&bytes));
        put(3, sample::<Appended>(&bytes));
        put(4, sample::<VoteResponse<TypeConfig>>(&bytes));
        put(5, sample::<Command>(&bytes));
        put(6, sample::<Cluster>(&bytes));
        put(7, sample::<TransferLeaderRequest<TypeConfig>>(&bytes));
    }
    samples
}

fn sample<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    let (value, _) = postcard::take_from_bytes::<T>(bytes).ok()?;
    Some(codec::encode_body(&value))
}
