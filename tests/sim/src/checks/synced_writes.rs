//! A closed write is seen by each later open, and a write that was only buffered never replaces a
//! later one (protocol CL11 and LE12).

use std::ops::Range;

use common::env::Instant;

/// What a client has done with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It has written it, and keeps it open.
    Buffered,
    /// It has written and closed it.
    Closed,
    /// It has written, synced and closed it.
    Synced,
    /// It has opened and read it.
    Read,
}

/// An operation that has succeeded. All of them use the same bytes.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) client: u32,
    pub(crate) kind: Kind,
    /// What was written or read. Each write has another value, and a new file has 0.
    pub(crate) value: u64,
    pub(crate) time: Range<Instant>,
}

/// The violations in the history of one file.
pub(crate) fn check(events: &[Event]) -> Vec<String> {
    let (reads, writes): (Vec<_>, Vec<_>) = events.iter().partition(|it| it.kind == Kind::Read);
    let mut broken = Vec::new();
    for read in reads {
        let source = writes.iter().find(|write| write.value == read.value);
        let missed = writes.iter().find(|write| {
            write.kind != Kind::Buffered
                && write.value != read.value
                && write.time.end <= read.time.start
                && source.is_none_or(|source| source.time.end <= write.time.start)
        });
        broken.extend(missed.map(|write| {
            format!(
                "client {} has read the older value {} after client {} had written {} ({:?})",
                read.client, read.value, write.client, write.value, write.kind
            )
        }));
    }
    broken
}
