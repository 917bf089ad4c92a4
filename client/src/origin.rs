//! What makes an operation repeatable by another process.
//!
//! A mount carries out requests of the kernel. If its process dies, the next process carries out
//! those again that have no answer. The changes of metadata that a request has sent are sent again
//! under the same ids, so they take effect once (protocol N2). Ids that the operation itself
//! chooses, such as those of sessions, are the same as well.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::sync::{Mutex, Skippable};
use handover::{Found, Handover, HandoverRecord, Kind, monotonic_ns};
use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    id::{ClientId, RequestId},
    rpc::{Rpc, meta},
    status::Status,
};

use crate::{
    AppendRecord,
    request_ids::{RequestIds, RequestSlot},
};

/// The requests whose repetition under another id would change something or fail. At most one
/// request of each method is under way in an operation.
pub(crate) const CHANGES: [u16; 24] = [
    meta::SetAttr::METHOD,
    meta::Create::METHOD,
    meta::Mkdir::METHOD,
    meta::Symlink::METHOD,
    meta::Link::METHOD,
    meta::Unlink::METHOD,
    meta::Rmdir::METHOD,
    meta::Rename::METHOD,
    meta::SetXattr::METHOD,
    meta::RemoveXattr::METHOD,
    meta::MakeNode::METHOD,
    meta::SetLock::METHOD,
    meta::SetLayout::METHOD,
    meta::SetFileset::METHOD,
    meta::RemoveFileset::METHOD,
    meta::SetConversion::METHOD,
    meta::CreateSnapshot::METHOD,
    meta::RemoveSnapshot::METHOD,
    meta::RestoreSnapshot::METHOD,
    meta::BeginClone::METHOD,
    meta::ContinueClone::METHOD,
    meta::RestoreTrash::METHOD,
    meta::EmptyTrash::METHOD,
    meta::RecordTransfer::METHOD,
];

/// A request that was sent for an operation.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Change {
    /// The number of the operation.
    origin: u64,
    what: What,
    id: RequestId,
    /// When it was first sent, on the clock that all processes of the host share.
    sent_ns: u64,
}

/// Which of its requests it is. Several requests for locks belong to one operation, so their
/// content matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct What {
    method: u16,
    content: Checksum,
}

impl What {
    pub(crate) fn new(method: u16, body: &[u8]) -> Self {
        Self {
            method,
            content: match method {
                meta::SetLock::METHOD => Checksum::of(body),
                _ => Checksum::default(),
            },
        }
    }
}

/// The operations that other processes may have to repeat.
#[derive(Debug)]
pub struct Origins {
    client: ClientId,
    handover: Handover,
    ids: Arc<RequestIds>,
    /// What the previous process has sent, by the number of the operation.
    earlier: Skippable<BTreeMap<u64, Vec<Found<Change>>>>,
    /// What it has appended to files, by the number of the operation.
    appended: Skippable<BTreeMap<u64, Appended>>,
    /// The operations that are repeated.
    repeated: Skippable<BTreeSet<u64>>,
    /// What it has sent for the others. Their programs may have been killed before the answer.
    orphans: Mutex<Vec<Found<Change>>>,
}

/// How many bytes of an operation that appends to a file are in the file, or in a buffer that the
/// next process finds.
#[derive(Debug)]
pub struct Appended {
    kept: HandoverRecord,
    done: AtomicU64,
}

impl Appended {
    fn learn(&self, bytes: u64) {
        self.done.fetch_max(bytes, Ordering::Relaxed);
        self.set(self.done());
    }

    /// What the previous process has appended.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Notes how many bytes are appended now.
    pub fn set(&self, bytes: u64) {
        self.kept.set(AppendRecord::DONE, bytes);
    }

    /// The record of this.
    pub fn kept(&self) -> &HandoverRecord {
        &self.kept
    }
}

impl Origins {
    pub(crate) fn new(client: ClientId, handover: &Handover) -> Self {
        let (mut earlier, mut used) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for found in handover.found::<Change>(Kind::Change) {
            used.push(found.content.id);
            earlier.entry(found.content.origin).or_default().push(found);
        }
        let appended = handover.found::<u64>(Kind::Append).into_iter();
        let appended = appended.map(|found| {
            let appended = Appended {
                done: AtomicU64::new(found.kept.get(AppendRecord::DONE)),
                kept: found.kept,
            };
            (found.content, appended)
        });
        Self {
            client,
            handover: handover.clone(),
            ids: Arc::new(RequestIds::new(handover, &used)),
            earlier: Skippable::new(earlier),
            appended: Skippable::new(appended.collect()),
            repeated: Skippable::default(),
            orphans: Mutex::default(),
        }
    }

    /// Only these operations of the previous process will be repeated. The others have ended.
    pub fn resume(&self, repeated: &BTreeSet<u64>) {
        let mut earlier = self.earlier.lock();
        earlier.retain(|number, sent| {
            let is_repeated = repeated.contains(number);
            if !is_repeated {
                self.orphans.lock().append(sent);
            }
            is_repeated
        });
        let mut appended = self.appended.lock();
        appended.retain(|number, _| repeated.contains(number));
        *self.repeated.lock() = repeated.clone();
    }

    /// Notes that the previous process has appended `bytes` in total, for the operation that has
    /// this record. Returns false if there is none.
    pub fn note_appended(&self, record: u64, bytes: u64) -> bool {
        let appended = self.appended.lock();
        let found = appended.values().find(|it| it.kept.order() == record);
        found.inspect(|appended| appended.learn(bytes)).is_some()
    }

    /// Notes that the previous process has taken everything that an operation appends.
    pub fn note_taken(&self, origin: u64) {
        if let Some(appended) = self.appended.lock().get(&origin) {
            appended.learn(u64::MAX);
        }
    }

    /// A change of the previous process that has to be cancelled before all else (protocol HM6).
    pub(crate) fn orphan(&self) -> Option<RequestId> {
        self.orphans.lock().last().map(|it| it.content.id)
    }

    /// It has run or never will, so its channel can be used again.
    pub(crate) fn end_orphan(&self, id: RequestId) {
        if self
            .orphans
            .lock()
            .pop_if(|it| it.content.id == id)
            .is_some()
        {
            drop(self.ids.again(id));
        }
    }

    /// The id of a request that belongs to no such operation.
    pub(crate) fn take_id(&self) -> Result<RequestSlot, Status> {
        self.ids.take()
    }

    /// An operation with this number, which the next process repeats under the same one. `None` if
    /// there is no next process.
    pub fn begin(&self, number: u64) -> Option<Arc<Origin>> {
        if !self.handover.is_kept() {
            return None;
        }
        let earlier = self
            .earlier
            .lock_unless_idle()
            .and_then(|mut it| it.remove(&number));
        let sent = earlier.into_iter().flatten().map(|found| Sent {
            what: found.content.what,
            sent_ns: found.content.sent_ns,
            is_repeated: false,
            _kept: found.kept,
            lease: self.ids.again(found.content.id),
        });
        let appended = self
            .appended
            .lock_unless_idle()
            .and_then(|mut it| it.remove(&number));
        Some(Arc::new(Origin {
            is_repeated: self
                .repeated
                .lock_unless_idle()
                .is_some_and(|mut it| it.remove(&number)),
            number,
            client: self.client,
            handover: self.handover.clone(),
            chosen: AtomicU64::new(0),
            sent: Mutex::new(sent.collect()),
            appended: appended.map_or_else(OnceLock::new, OnceLock::from),
            deferred: OnceLock::new(),
        }))
    }
}

/// An operation.
#[derive(Debug)]
pub struct Origin {
    /// The previous process has begun it.
    pub is_repeated: bool,
    number: u64,
    client: ClientId,
    handover: Handover,
    /// How many ids it has chosen.
    chosen: AtomicU64,
    /// The last change of each method. The server keeps its answer until the channel of its id is
    /// used again, which happens only after the end of the operation.
    sent: Mutex<Vec<Sent>>,
    appended: OnceLock<Appended>,
    /// See `keep_deferred`.
    deferred: OnceLock<Arc<HandoverRecord>>,
}

#[derive(Debug)]
struct Sent {
    what: What,
    sent_ns: u64,
    /// This process has sent it.
    is_repeated: bool,
    _kept: HandoverRecord,
    lease: RequestSlot,
}

impl Origin {
    /// The number of the operation.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether it has sent a change of metadata, also in the previous process.
    pub fn has_sent(&self) -> bool {
        !self.sent.lock().is_empty()
    }

    /// What it has appended to a file.
    pub fn appended(&self) -> &Appended {
        self.appended.get_or_init(|| Appended {
            kept: self.handover.keep(Kind::Append, &self.number),
            done: AtomicU64::new(0),
        })
    }

    /// Keeps the record of the change that the operation has deferred until the operation ends, so
    /// that the next process does not make it again (protocol DG12).
    pub fn keep_deferred(&self, record: &Arc<HandoverRecord>) {
        self.deferred.get_or_init(|| record.clone());
    }

    /// An id that no other operation of this client chooses.
    pub fn choose_id(&self) -> u128 {
        let chosen = self.chosen.fetch_add(1, Ordering::Relaxed);
        // An operation chooses few ids.
        unique_id(self.client, (self.number << 8) | (chosen & 0xff))
    }

    /// How long ago the previous process has sent this request, if this one has not.
    pub(crate) fn age_of(&self, what: What) -> Option<Duration> {
        let sent = self.sent.lock();
        let earlier = sent
            .iter()
            .find(|sent| sent.what == what && !sent.is_repeated)?;
        Some(Duration::from_nanos(
            monotonic_ns().saturating_sub(earlier.sent_ns),
        ))
    }

    /// The id of a request that is about to be sent. The first repetition of a change has the id
    /// that the previous process has used.
    ///
    /// `None` if the request need not have the same id when it is repeated.
    pub(crate) fn id_of(&self, what: What, ids: &Origins) -> Option<Result<RequestId, Status>> {
        if !CHANGES.contains(&what.method) {
            return None;
        }
        let mut sent = self.sent.lock();
        let earlier = sent.iter_mut().find(|sent| sent.what == what);
        if let Some(earlier) = earlier.filter(|sent| !sent.is_repeated) {
            earlier.is_repeated = true;
            return Some(Ok(earlier.lease.id));
        }
        let lease = match ids.take_id() {
            Ok(lease) => lease,
            Err(status) => return Some(Err(status)),
        };
        let id = lease.id;
        let change = Change {
            origin: self.number,
            what,
            id,
            sent_ns: monotonic_ns(),
        };
        let kept = self.handover.keep(Kind::Change, &change);
        // The result of the one before is known.
        sent.retain(|sent| sent.what.method != what.method);
        sent.push(Sent {
            what,
            sent_ns: change.sent_ns,
            is_repeated: true,
            _kept: kept,
            lease,
        });
        Some(Ok(id))
    }
}

/// An id that this client gives only once, for each value of `number`.
pub fn unique_id(client: ClientId, number: u64) -> u128 {
    let [low, high] = [client.0, client.0 >> 64].map(|half| {
        // The lower 64 bits.
        (half & u128::from(u64::MAX)) as u64
    });
    // Different numbers have different results.
    let first = mix(number.wrapping_add(low));
    u128::from(first) << 64 | u128::from(mix(first ^ high))
}

/// Mixes the bits of a number (the finalizer of splitmix64, by Sebastiano Vigna).
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    #[test]
    fn the_next_process_sends_a_change_under_the_same_id() {
        let (handover, client) = (Handover::create().unwrap(), ClientId(5));
        let origins = Origins::new(client, &handover);
        let origin = origins.begin(70).unwrap();
        let id_of = |origin: &Origin, origins: &Origins, method| {
            let id = origin.id_of(What::new(method, b"body"), origins);
            id.map(Result::unwrap)
        };
        let renames = id_of(&origin, &origins, meta::Rename::METHOD);
        // The first attempt was refused.
        let refused = id_of(&origin, &origins, meta::SetLock::METHOD);
        let locks = id_of(&origin, &origins, meta::SetLock::METHOD);
        assert_eq!(id_of(&origin, &origins, meta::Lookup::METHOD), None);
        let chosen = [origin.choose_id(), origin.choose_id()];
        assert_ne!(chosen[0], chosen[1]);
        let _dies = ManuallyDrop::new(origin);
        let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
        let handover = Handover::take_over(file, Vec::new()).unwrap();
        let origins = Origins::new(client, &handover);
        let other = origins.begin(71).unwrap();
        assert!(!chosen.contains(&other.choose_id()));
        let new = id_of(&other, &origins, meta::Rename::METHOD);
        // Its channel has the answer that the other operation needs.
        assert_ne!(new.map(RequestId::channel), renames.map(RequestId::channel));
        assert!(new > renames && new > refused && new > locks);
        let origin = origins.begin(70).unwrap();
        assert_eq!([origin.choose_id(), origin.choose_id()], chosen);
        assert_eq!(id_of(&origin, &origins, meta::SetLock::METHOD), locks);
        assert_ne!(id_of(&origin, &origins, meta::SetLock::METHOD), locks);
        assert_eq!(id_of(&origin, &origins, meta::Rename::METHOD), renames);
    }

    #[test]
    fn the_channel_of_a_change_is_free_after_the_operation() {
        let handover = Handover::create().unwrap();
        let origins = Origins::new(ClientId(5), &handover);
        let change = |number| {
            let origin = origins.begin(number).unwrap();
            let id = origin
                .id_of(What::new(meta::Mkdir::METHOD, b""), &origins)
                .unwrap();
            (id.unwrap().channel(), origin)
        };
        let (first, second) = (change(1), change(2));
        assert_ne!(first.0, second.0);
        drop(first.1);
        assert_eq!(change(3).0, first.0);
    }

    #[test]
    fn library_clients_keep_nothing() {
        let origins = Origins::new(ClientId(5), &Handover::default());
        assert!(origins.begin(1).is_none());
    }
}
