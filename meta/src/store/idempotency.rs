//! `ANSW` + client id + channel (big-endian) -> the result of the channel's last change, so that a
//! retry changes nothing and gets the same result (protocol N2).
//!
//! A client has one request under way in each channel, so one result per channel is enough.
//! A failure is stored only if another attempt of the request may still be under way.

use std::time::Duration;

use bytes::Bytes;
use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use types::{
    codec::{self, DecodeError, Versioned},
    id::{ChannelId, ClientId, RequestId},
    rpc::{Caller, Rpc},
    status::{Status, StatusCode},
};

use super::decode;
use crate::{error::MetaError, store::counters::number};

pub(super) const PREFIX: [u8; 4] = *b"ANSW";

/// The key of the time of the newest result that was removed: a little-endian number of 8 bytes.
pub(super) const DROPPED: [u8; 4] = *b"ANDR";
/// The result of a younger request has not been removed.
pub(crate) const YOUNG: Duration = Duration::from_secs(20 * 60);
/// How much the clocks of the servers may differ.
pub(crate) const CLOCK_MARGIN: Duration = Duration::from_secs(5 * 60);

/// Stands for the method if the response is the `Status` of a failure.
const FAILED: u16 = 0;

#[derive(Serialize, Deserialize)]
struct Answer {
    request: RequestId,
    /// Nanoseconds since 1970.
    stored_ns: u64,
    method: u16,
    /// The encoded response. A vector would have the same encoding, made byte by byte.
    response: Bytes,
}

impl Versioned for Answer {
    const VERSION: u16 = 1;
}

/// The key of the result of a channel's last change.
pub fn key(client: ClientId, channel: ChannelId) -> [u8; 22] {
    super::joined(&[&PREFIX, &client.0.to_be_bytes(), &channel.0.to_be_bytes()])
}

/// The key of the result of a request.
pub fn key_of(caller: &Caller) -> [u8; 22] {
    key(caller.client, caller.request.channel())
}

/// The encoded response to `caller`'s request, if it ran before. Concurrent runs of one request
/// conflict.
pub async fn replay(
    txn: &mut dyn Transaction,
    caller: &Caller,
    method: u16,
) -> Result<Option<Vec<u8>>, MetaError> {
    let key = key_of(caller);
    let Some(value) = txn.get(&key, ReadMode::Serializable).await? else {
        return Ok(None);
    };
    let answer: Answer = decode(&key, &value)?;
    if answer.request < caller.request {
        return Ok(None);
    }
    // This is a delayed copy of a request. Its client has received the result, or has given up.
    if answer.request > caller.request {
        return Err(MetaError::InvalidArgument {
            reason: "a later request of the same channel has taken effect",
        });
    }
    if answer.method == FAILED {
        return Err(MetaError::Remote(decode_response(
            caller,
            &answer.response,
        )?));
    }
    if answer.method != method {
        return Err(MetaError::InvalidArgument {
            reason: "the request id was used for another method",
        });
    }
    Ok(Some(answer.response.into()))
}

/// Checks that a request without a stored result may run (protocol HM3, HM6).
pub(crate) async fn check_new(
    txn: &mut dyn Transaction,
    caller: &Caller,
    now_ns: u64,
) -> Result<(), MetaError> {
    let age_s = u64::from(caller.fields.age_s);
    if age_s >= YOUNG.as_secs()
        && let Some(dropped) = txn.get(&DROPPED, ReadMode::Serializable).await?
        && number(&DROPPED, &dropped)?
            >= now_ns.saturating_sub((age_s + CLOCK_MARGIN.as_secs()) * 1_000_000_000)
    {
        let why = format!(
            "the request was first sent {age_s} s ago, and the server no longer knows whether it has run"
        );
        return Err(Status::new(StatusCode::Abandoned, why).into());
    }
    if caller.fields.is_cancelled {
        return Err(Status::abandoned().into());
    }
    Ok(())
}

/// Decodes what `replay` has returned.
pub(crate) fn decode_response<T: DeserializeOwned>(
    caller: &Caller,
    response: &[u8],
) -> Result<T, MetaError> {
    codec::decode_body(response).map_err(|source| MetaError::Corrupt {
        key: super::printable(&key_of(caller)),
        source,
    })
}

/// Stores the result of `caller`'s request.
pub fn record<M: Rpc>(
    txn: &mut dyn Transaction,
    caller: &Caller,
    now_ns: u64,
    response: &M::Response,
) {
    store(txn, caller, now_ns, M::METHOD, codec::encode_body(response));
}

/// Stores that `caller`'s request has failed, so that no other attempt takes effect. Returns false
/// if one has done so meanwhile.
pub async fn record_failure(
    txn: &mut dyn Transaction,
    caller: &Caller,
    now_ns: u64,
    method: u16,
    failure: &Status,
) -> Result<bool, MetaError> {
    let key = key_of(caller);
    if let Some(value) = txn.get(&key, ReadMode::Serializable).await? {
        let answer: Answer = decode(&key, &value)?;
        if answer.request >= caller.request {
            return Ok((answer.request, answer.method) != (caller.request, method));
        }
    }
    store(txn, caller, now_ns, FAILED, codec::encode_body(failure));
    Ok(true)
}

fn store(
    txn: &mut dyn Transaction,
    caller: &Caller,
    stored_ns: u64,
    method: u16,
    response: Vec<u8>,
) {
    let answer = Answer {
        request: caller.request,
        stored_ns,
        method,
        response: response.into(),
    };
    txn.set(&key_of(caller), &codec::encode(&answer));
}

/// The outcome of pruning one page of results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// How many results were removed.
    pub removed: usize,
    /// The keys that were not read yet; `None` after the last page.
    pub rest: Option<KeyRange>,
}

/// The keys of all stored results.
pub fn range_of_all() -> KeyRange {
    KeyRange::prefix(&PREFIX)
}

/// Reads the first `limit` results of `range`, and removes those stored before `before_ns`.
pub async fn prune(
    txn: &mut dyn Transaction,
    range: KeyRange,
    before_ns: u64,
    limit: usize,
) -> Result<Pruned, MetaError> {
    let options = RangeOptions {
        limit,
        reverse: false,
    };
    let page = txn.get_range(range.clone(), options, ReadMode::Snapshot);
    let page = page.await?;
    let mut removed = 0;
    for (key, value) in &page.items {
        match codec::decode::<Answer>(value) {
            Ok(answer) if answer.stored_ns >= before_ns => continue,
            // Another release stored it, and its servers will prune it.
            Err(DecodeError::Version { .. }) => continue,
            Err(error) => tracing::warn!(%error, "removing a damaged stored result"),
            Ok(old) => txn.atomic_max(&DROPPED, old.stored_ns),
        }
        // The client may be storing its next result at this moment.
        txn.add_read_conflict(KeyRange::single(key));
        txn.clear(key);
        removed += 1;
    }
    let rest = page.rest(&range, false);
    Ok(Pruned { removed, rest })
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};
    use types::{
        envelope::RequestFields,
        rpc::meta::{Rmdir, SetXattr, StatFs, StatFsReply},
        user::Identity,
    };

    use super::*;

    fn caller(request: u64) -> Caller {
        Caller {
            client: ClientId(0x1122),
            request: RequestId::new(ChannelId(0), request),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        }
    }

    async fn replayed<M: Rpc>(
        txn: &mut dyn Transaction,
        caller: &Caller,
    ) -> Result<Option<M::Response>, MetaError> {
        let stored = replay(txn, caller, M::METHOD).await?;
        stored
            .map(|bytes| decode_response(caller, &bytes))
            .transpose()
    }

    #[tokio::test]
    async fn a_record_answers_its_own_request_only() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let reply = StatFsReply {
            inode_count: 3,
            ..StatFsReply::default()
        };
        assert_eq!(replayed::<StatFs>(&mut *txn, &caller(1)).await, Ok(None));
        record::<StatFs>(&mut *txn, &caller(1), 10, &reply);
        let again = replayed::<StatFs>(&mut *txn, &caller(1)).await;
        assert_eq!(again, Ok(Some(reply)));
        assert_eq!(replayed::<StatFs>(&mut *txn, &caller(2)).await, Ok(None));
        let other = replayed::<Rmdir>(&mut *txn, &caller(1)).await;
        assert!(matches!(other, Err(MetaError::InvalidArgument { .. })));
    }

    #[tokio::test]
    async fn what_a_later_request_has_overtaken_does_not_run() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        record::<SetXattr>(&mut *txn, &caller(2), 10, &());
        let late = replayed::<SetXattr>(&mut *txn, &caller(1)).await;
        assert!(matches!(late, Err(MetaError::InvalidArgument { .. })));
        record::<SetXattr>(&mut *txn, &caller(3), 10, &());
        let late = replayed::<SetXattr>(&mut *txn, &caller(2)).await;
        assert!(matches!(late, Err(MetaError::InvalidArgument { .. })));
        assert_eq!(
            replayed::<SetXattr>(&mut *txn, &caller(3)).await,
            Ok(Some(()))
        );
    }

    #[tokio::test]
    async fn only_old_answers_are_pruned_page_by_page() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let caller = |channel| Caller {
            request: RequestId::new(ChannelId(channel), 1),
            ..caller(1)
        };
        for (channel, now_ns) in [(1, 10), (2, 30), (3, 20)] {
            record::<SetXattr>(&mut *txn, &caller(channel), now_ns, &());
        }
        txn.set(&key(ClientId(1), ChannelId(0)), b"\x01\0");
        let first = prune(&mut *txn, range_of_all(), 30, 2).await.unwrap();
        assert_eq!(first.removed, 2);
        let rest = prune(&mut *txn, first.rest.unwrap(), 30, 2).await;
        let expected = Pruned {
            removed: 1,
            rest: None,
        };
        assert_eq!(rest, Ok(expected));
        assert_eq!(replayed::<SetXattr>(&mut *txn, &caller(3)).await, Ok(None));
        assert_eq!(
            replayed::<SetXattr>(&mut *txn, &caller(2)).await,
            Ok(Some(()))
        );
    }
}
