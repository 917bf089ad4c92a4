//! The records from which the next process of a mount continues its log (protocol DG12).

use std::sync::Arc;

use client::Client;
use common::sync::Mutex;
use handover::{Field, Found, Handover, HandoverRecord, Kind, Location};
use serde::{Deserialize, Serialize};
use types::{id::InodeId, layout::Layout, rpc::meta::LogEntry};

use super::{
    log::{Data, Entry, Log, Stage},
    state::{Fence, State},
    units::AVOIDED,
};

/// In the record of the epoch: the number of the last committed entry.
const COMMITTED: Field<u64> = Field::FIRST;
/// The first handle that can write on a fenced mount.
pub(crate) const FENCED: u64 = u64::MAX;

/// In the record of a create: what has happened to it since the record was made.
const FLAGS: Field<u64> = Field::FIRST;
const RELEASED: u64 = 1;
const STORED: u64 = 2;
const REFUSED: u64 = 4;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct EpochRecord {
    id: u64,
    /// `COMMITTED` at the time when the record was made.
    committed: u64,
    /// Handles with lower numbers cannot write.
    first_handle: u64,
    fence: Option<(String, Vec<String>)>,
}

/// `C` is a `LogEntry`, and `L` a `Layout`, or references to them.
#[derive(Debug, Serialize, Deserialize)]
struct EntryRecord<C, L> {
    number: u64,
    /// The request of the kernel that has made it, or 0.
    origin: u64,
    content: C,
    data: Option<(InodeId, L, Location)>,
}

/// Keeps the records of the log.
#[derive(Debug)]
pub(crate) struct Records {
    handover: Handover,
    epoch: Mutex<(EpochRecord, HandoverRecord)>,
    /// A previous process has served the mount.
    is_resumed: bool,
}

impl Records {
    pub(crate) fn new(handover: &Handover) -> Self {
        let found = handover.found::<EpochRecord>(Kind::Epoch).pop().map(
            |Found {
                 mut content, kept, ..
             }| {
                content.committed = content.committed.max(kept.get(COMMITTED));

                (content, kept)
            },
        );
        let records = Self {
            handover: handover.clone(),
            is_resumed: found.is_some(),
            epoch: Mutex::new(found.unwrap_or_default()),
        };
        records.change_epoch(|it| it.id = it.id.max(1));
        records
    }

    fn change_epoch(&self, change: impl FnOnce(&mut EpochRecord)) {
        let (content, kept) = &mut *self.epoch.lock();
        change(content);
        *kept = self.handover.keep_instead(Kind::Epoch, content, kept);
    }

    pub(crate) fn first_handle(&self) -> u64 {
        let (content, _) = &*self.epoch.lock();
        content
            .fence
            .as_ref()
            .map_or(content.first_handle, |_| FENCED)
    }

    /// To be called before committed entries are dropped.
    pub(crate) fn note_committed(&self, number: u64) {
        let (content, kept) = &mut *self.epoch.lock();
        content.committed = content.committed.max(number);
        kept.set(COMMITTED, content.committed);
    }

    /// To be called when an epoch has ended or failed.
    pub(crate) fn note_epoch(&self, state: &State) {
        self.change_epoch(|it| {
            (it.id, it.committed) = (state.epoch(), state.log.committed());
            it.fence = state.fence.clone().map(|it| (it.reason, it.saved_in));
        });
    }

    pub(crate) fn lift_fence(&self, first_handle: u64) {
        self.change_epoch(|it| (it.first_handle, it.fence) = (first_handle, None));
    }

    /// Makes a record of an entry, instead of the one that it has.
    pub(crate) fn keep(&self, entry: &mut Entry, origin: u64) {
        if !self.handover.is_kept() {
            return;
        }
        let data = entry.data.as_deref().and_then(|it| {
            let location = self.handover.location_of(&it.bytes);
            if location.is_none() {
                self.handover.lacks_location();
            }
            Some((it.inode, &it.layout, location?))
        });
        let record = EntryRecord {
            number: entry.number,
            origin,
            content: &entry.content,
            data,
        };
        let none = HandoverRecord::default();
        let before = entry.kept.as_deref().unwrap_or(&none);
        entry.kept = Some(Arc::new(self.handover.keep_with(
            Kind::LogEntry,
            &record,
            flags(entry),
            before,
        )));
    }

    /// The state of the previous process, whose epoch ends.
    pub(crate) fn resume(&self, client: &Client) -> State {
        let (epoch, now) = (self.epoch.lock().0.clone(), client.env.now());
        let mut state = State::new(epoch.committed, now);
        state.fence = epoch
            .fence
            .map(|(reason, saved_in)| Fence { reason, saved_in });
        let mut found = self
            .handover
            .found::<EntryRecord<LogEntry, Layout>>(Kind::LogEntry);
        // An operation may have kept an older record of its entry.
        found.sort_by_key(|it| (it.content.number, std::cmp::Reverse(it.order)));
        let mut last = 0;
        for Found {
            content: record,
            kept,
            ..
        } in found
        {
            let (kept, is_older) = (
                Arc::new(kept),
                std::mem::replace(&mut last, record.number) == record.number,
            );
            if let (LogEntry::Change(deferred), 1..) = (&record.content, record.origin) {
                state
                    .inherited
                    .insert(record.origin, ((**deferred).clone(), kept.clone()));
            }
            if is_older {
                continue;
            } else if record.number == state.log.last() + 1 {
                let entry = self.load(client, &mut state.log, record, kept);
                let refused = entry
                    .file()
                    .filter(|it| it.is_refused)
                    .and(entry.change())
                    .map(|it| it.inode);
                state.refused.extend(refused.map(|it| (it, None)));
            } else if record.number <= epoch.committed && kept.get(FLAGS) & REFUSED != 0 {
                let (number, mut log) = (record.number, Log::after(record.number - 1));
                let inode = self
                    .load(client, &mut log, record, kept)
                    .change()
                    .map(|it| it.inode);
                state.refused.extend(inode.map(|it| (it, None)));
                state.inherited_refused.extend(log.remove_through(number));
            }
        }
        state.inherit(epoch.id, now);
        // The previous process has not said which files programs have synced.
        if self.is_resumed {
            state.pause(now + AVOIDED);
        }
        state
    }

    /// Appends an entry of the previous process, with its data in a buffer of this one.
    fn load<'a>(
        &self,
        client: &Client,
        log: &'a mut Log,
        record: EntryRecord<LogEntry, Layout>,
        kept: Arc<HandoverRecord>,
    ) -> &'a Entry {
        let (flags, has_data) = (kept.get(FLAGS), record.data.is_some());
        let data = record.data.and_then(|(inode, layout, location)| {
            let loaded = self
                .handover
                .load(client.endpoint.buffers(), location, usize::MAX);
            let bytes = loaded.inspect_err(
                |error| tracing::error!(%inode, %error, "data that a program has written is lost"),
            );
            Some(Arc::new(Data {
                inode,
                layout,
                bytes: bytes.ok()?.freeze(),
            }))
        });
        let entry = log.append(record.content, data, client.env.now());
        (entry.stage, entry.is_stored, entry.kept) =
            (Stage::Waiting, flags & STORED != 0, Some(kept));
        let is_lost = has_data && entry.data.is_none() && !entry.is_stored;
        if let Some(file) = entry.file_mut() {
            file.session.take_if(|_| flags & RELEASED != 0);
            file.is_refused |= flags & REFUSED != 0 || is_lost;
        }
        if entry.data.is_some() {
            self.keep(entry, record.origin);
        }
        entry
    }
}

fn flags(entry: &Entry) -> u64 {
    entry.file().map_or(0, |file| {
        let set = [
            (file.session.is_none(), RELEASED),
            (entry.is_stored, STORED),
            (file.is_refused, REFUSED),
        ];
        set.iter().filter(|it| it.0).map(|it| it.1).sum()
    })
}

/// Updates the record of a create after its release, or after its data was stored or refused.
pub(crate) fn note_flags(entry: &Entry) {
    if let Some(kept) = &entry.kept {
        kept.set(FLAGS, flags(entry));
    }
}
