//! Tests of the pure state of delegations, and the entries that they put into the log.

mod ids;
mod state;
mod units;

use std::time::Duration;

use types::{
    id::{ChainTableId, InodeId, SessionId},
    layout::Layout,
    lease::NEIGHBOURS,
    rare::Rare,
    rpc::meta::{
        Deferred, DeferredChange, LogEntry, NewFile, RUN_LENGTH, ReservedIds, UnlinkRequest,
    },
    user::Identity,
    version::ChainTableVersion,
};

pub(crate) const DIRECTORY: InodeId = InodeId(5);
pub(crate) const FILE: InodeId = InodeId(1000);
pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);

pub(crate) fn layout(seed: u64) -> Layout {
    Layout {
        table: ChainTableId(1),
        table_version: ChainTableVersion(1),
        chunk_size: 1 << 20,
        stripe_size: 1,
        base: 0,
        seed,
        rare: Rare::NONE,
    }
}

/// The ids of an unused group. The seed of each layout is the number of its run.
fn reserved(group: u64) -> ReservedIds {
    let runs = NEIGHBOURS / RUN_LENGTH;
    ReservedIds {
        group,
        next: 0,
        layouts: (group * runs..(group + 1) * runs).map(layout).collect(),
    }
}

fn change(inode: InodeId, change: DeferredChange) -> LogEntry {
    LogEntry::Change(Box::new(Deferred {
        identity: Identity::root(),
        at_ns: 1,
        inode,
        change,
    }))
}

/// The create of a file in `DIRECTORY`.
pub(crate) fn create(inode: InodeId, session: Option<SessionId>) -> LogEntry {
    let file = NewFile {
        parent: DIRECTORY,
        name: inode.0.to_string().into_bytes(),
        mode: 0o644,
        umask: 0,
        steps: Vec::new(),
        session,
        reserved: 0,
        is_refused: false,
    };
    change(inode, DeferredChange::Create(file))
}

/// The removal of the name `a` from a directory.
pub(crate) fn unlink(parent: InodeId, inode: InodeId) -> LogEntry {
    let request = UnlinkRequest {
        parent,
        name: b"a".to_vec(),
        hold: None,
        is_temporary: false,
    };
    change(inode, DeferredChange::Unlink(request))
}
