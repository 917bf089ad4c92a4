//! The state of an open file under its lock, and the record from which the next process of a mount
//! learns of unreported writes.

use common::sync::Mutex;
use handover::{Field, Found, Handover, HandoverRecord, Kind};
use serde::{Deserialize, Serialize};
use types::{id::InodeId, inode::Modified, version::TruncateVersion};

use super::{
    edits::Edits,
    inode::{InodeState, Unreported},
};

/// `Unreported` at the time when the record was made. Later values are in its fields.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LengthRecord {
    pub(crate) inode: InodeId,
    truncate_version: TruncateVersion,
    end: u64,
    flags: u64,
}

impl LengthRecord {
    const END: Field<u64> = Field::FIRST;
    const FLAGS: Field<u64> = Field::SECOND;
    const UNSURE: u64 = 1;
    const HOLES: u64 = 2;
    /// Always set. The other bits are the modification time, in steps of two nanoseconds.
    const KNOWN: u64 = 4;
    const MODIFIED_SHIFT: u32 = 3;

    fn new(inode: InodeId, left: Unreported) -> Self {
        let modified = match left.modified {
            Modified::Now => 0,
            Modified::Before => 1,
            Modified::At(ns) => (ns / 2).max(2),
        };
        let unsure = if left.is_unsure { Self::UNSURE } else { 0 };
        let holes = if left.has_holes { Self::HOLES } else { 0 };
        Self {
            inode,
            truncate_version: left.truncate_version,
            end: left.end,
            flags: Self::KNOWN | unsure | holes | modified << Self::MODIFIED_SHIFT,
        }
    }

    /// Updates an earlier record of the same truncate version.
    fn encode(self, record: &HandoverRecord) {
        record.set(Self::FLAGS, self.flags);
        record.set(Self::END, self.end);
    }

    fn decode(found: &Found<Self>) -> Unreported {
        let first = found.content;
        let [end, flags] = [Self::END, Self::FLAGS].map(|field| found.kept.get(field));
        // The fields are zero until the first change of the record.
        let flags = if flags == 0 { first.flags } else { flags };
        Unreported {
            truncate_version: first.truncate_version,
            end: first.end.max(end),
            is_unsure: flags & Self::UNSURE != 0,
            has_holes: flags & Self::HOLES != 0,
            modified: match flags >> Self::MODIFIED_SHIFT {
                0 => Modified::Now,
                1 => Modified::Before,
                number => Modified::At(number * 2),
            },
        }
    }
}

/// The state of an open file together with its handover record, under one lock. The lock is never
/// held across an await.
#[derive(Debug)]
pub(crate) struct SharedState {
    handover: Handover,
    locked: Mutex<Recorded>,
}

#[derive(Debug)]
struct Recorded {
    state: InodeState,
    record: HandoverRecord,
    /// What the record says.
    content: Option<Unreported>,
    /// The record of the edits, and what it says.
    edits: (HandoverRecord, Option<Edits>),
}

impl SharedState {
    pub(super) fn new(state: InodeState, handover: &Handover) -> Self {
        let (record, content) = (HandoverRecord::default(), None);
        Self {
            handover: handover.clone(),
            locked: Mutex::new(Recorded {
                state,
                record,
                content,
                edits: Default::default(),
            }),
        }
    }

    pub(crate) fn get<T>(&self, question: impl FnOnce(&InodeState) -> T) -> T {
        question(&self.locked.lock().state)
    }

    /// Runs an event. No event can forget the record.
    pub(crate) fn apply<T>(&self, event: impl FnOnce(&mut InodeState) -> T) -> T {
        let locked = &mut *self.locked.lock();
        let result = event(&mut locked.state);
        self.record(locked);
        result
    }

    /// Takes over the record of the previous process.
    pub(crate) fn resume(&self, found: Found<LengthRecord>) {
        let locked = &mut *self.locked.lock();
        locked.state.resume(LengthRecord::decode(&found));
        (locked.record, locked.content) = (found.kept, None);
        self.record(locked);
    }

    /// Takes over the previous process's record of edits. To be called after
    /// `resume`.
    pub(crate) fn resume_edits(&self, found: Found<(InodeId, Edits)>) {
        let (locked, edits) = (&mut *self.locked.lock(), found.content.1);
        locked.state.replace_edits(Some(edits.clone()));
        locked.edits = (found.kept, Some(edits));
        self.record(locked);
    }

    fn record(&self, locked: &mut Recorded) {
        let (inode, edits) = (locked.state.attributes().inode.id, locked.state.edits());
        if edits != locked.edits.1.as_ref() {
            let record = edits.map(|it| {
                self.handover
                    .keep_instead(Kind::Attributes, &(inode, it), &locked.edits.0)
            });
            locked.edits = (record.unwrap_or_default(), edits.cloned());
        }
        let now = locked.state.unreported();
        let before = std::mem::replace(&mut locked.content, now);
        if now == before {
            return;
        }
        let Some(now) = now else {
            locked.record = HandoverRecord::default();
            return;
        };
        let new = LengthRecord::new(locked.state.attributes().inode.id, now);
        // Ends belong to a truncate version. After a change, the record of the old version is
        // replaced.
        if before.is_some_and(|it| it.truncate_version == now.truncate_version) {
            new.encode(&locked.record)
        } else {
            locked.record = self
                .handover
                .keep_instead(Kind::Length, &new, &locked.record)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::inode::{
        Attributes,
        tests::{FILE, inode},
    };

    #[test]
    fn after_a_takeover_the_length_at_the_open_counts_only_without_a_truncate_since() {
        for (version, length) in [(1, 100), (2, 30)] {
            let state = InodeState::new(Attributes {
                inode: inode(100, 1),
                since: None,
            });
            let file = SharedState::new(state, &Handover::NONE);
            file.resume(Found {
                content: LengthRecord {
                    inode: FILE,
                    truncate_version: TruncateVersion(version),
                    end: 20,
                    flags: 0,
                },
                order: 1,
                kept: HandoverRecord::default(),
            });
            file.apply(|it| it.learn(&inode(30, version), None));
            assert_eq!(file.get(InodeState::length), length);
        }
    }
}
