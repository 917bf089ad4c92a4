//! The files that are open in this process: the buffer and the locks of each. What is known of its
//! length is in `cache::inode`.
//!
//! There is one `OpenFile` per inode, shared by all its handles, so that one handle reads what
//! another wrote. It lives until its last handle is closed at the metadata server too.
//!
//! Locks, taken in this order: `FileHandle::session`, then `truncation` (writes share it, a
//! truncate holds it alone), `exchange` (held during each request to the metadata server about this
//! file, so that answers arrive in the order of the requests), then the state, which is never held
//! across an await.

mod filled;
mod holds;
mod layers;
mod reservation;
mod table;

use std::sync::{
    Arc, LazyLock, Weak,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use client::{MetaLeases, Since};
use common::{env::Instant, sync::Mutex};
use handover::HandoverRecord;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use types::{
    id::{InodeId, SessionId},
    inode::{Inode, InodeData},
    layout::Layout,
    lease::Fact,
    status::{Status, StatusCode},
    version::TruncateVersion,
};

use self::{filled::Stored, reservation::Reservation};
use super::write_buffer::WriteBuffer;
use crate::{
    cache::{
        inode::{Buffered, Draft, InodeState},
        record::SharedState,
    },
    tables::write_rings::WriteRings,
};

pub(crate) use self::layers::Top;
pub(crate) use self::reservation::Filling;
pub(crate) use self::table::OpenFiles;

/// What all handles of one inode in this process share, such as its write buffer.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) inode: InodeId,
    pub(crate) layout: Layout,
    /// Its chunks come from a bucket when they are needed.
    pub(crate) data_set: Option<InodeId>,
    pub(crate) truncation: LazyLock<Arc<tokio::sync::RwLock<()>>>,
    pub(crate) exchange: tokio::sync::Mutex<()>,
    pub(crate) layer_state: layers::LayerState,
    /// Locked by an append that touches the border between two chunks.
    pub(crate) border: LazyLock<Arc<tokio::sync::Mutex<()>>>,
    /// What was written and is not on the chains yet. Locked before the state, never across an
    /// await.
    pub(crate) buffer: Mutex<WriteBuffer>,
    /// Notified when bytes have left the buffer.
    pub(crate) progress: Notify,
    /// What `SessionClock::losses` returned when the oldest of these bytes were written.
    pub(crate) buffered_at: AtomicU64,
    /// The truncate version at that time. `u64::MAX` if the previous process has buffered them.
    pub(crate) buffered_version: AtomicU64,
    /// Some of the buffered bytes were written while a program had locked the file.
    pub(crate) was_locked: AtomicBool,
    /// When a program has last taken a lock.
    pub(crate) locked_at: Mutex<Instant>,
    /// Programs have changed no page through a mapping before this time that the page cache has not
    /// written back.
    pub(crate) pages_clean: Mutex<Instant>,
    /// `seen_ns` when the file was opened, which was before any change through a mapping.
    pub(crate) pages_seen_ns: AtomicU64,
    /// Data was sent because of its age, and its length has to be reported.
    pub(crate) wants_report: AtomicBool,
    /// A task does this.
    pub(crate) is_reporting: AtomicBool,
    /// The last attempt to send buffered data has failed because the key of this client is not
    /// accepted, and the next has not begun.
    pub(crate) is_unlisted: AtomicBool,
    /// The handles that programs have not closed.
    pub(crate) handles: AtomicUsize,
    /// Held while this process takes over the file from the previous process.
    pub(crate) resuming: LazyLock<Arc<tokio::sync::RwLock<()>>>,
    pub(crate) reservation: Reservation,
    /// Sessions that keep the content after the last name was removed.
    holds: Mutex<Vec<HeldSession>>,
    /// One of them was named to a server that is removing the file.
    pub(crate) has_offered_hold: AtomicBool,
    /// Of the programs that have registered it for writing.
    pub(crate) rings: Mutex<Vec<Weak<WriteRings>>>,
    pub(crate) state: Arc<SharedState>,
}

/// A `HeldSession` as the next process finds it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub(crate) inode: InodeId,
    pub(crate) id: SessionId,
}

/// A session that has to be ended, also by the next process.
#[derive(Debug)]
pub(crate) struct HeldSession {
    pub(crate) id: SessionId,
    pub(crate) kept: HandoverRecord,
}

impl OpenFile {
    fn new(inode: &Inode, layout: Layout, state: Arc<SharedState>, now: Instant) -> Self {
        Self {
            inode: inode.id,
            data_set: inode.data_set,
            truncation: LazyLock::default(),
            exchange: tokio::sync::Mutex::new(()),
            layer_state: layers::LayerState::default(),
            border: LazyLock::default(),
            buffer: Mutex::new(WriteBuffer::new(layout.chunk_size)),
            progress: Notify::new(),
            buffered_at: AtomicU64::new(0),
            buffered_version: AtomicU64::new(u64::MAX),
            was_locked: AtomicBool::new(false),
            locked_at: Mutex::new(now),
            pages_clean: Mutex::new(now),
            pages_seen_ns: AtomicU64::new(inode.written_ns()),
            wants_report: AtomicBool::new(false),
            is_reporting: AtomicBool::new(false),
            is_unlisted: AtomicBool::new(false),
            handles: AtomicUsize::new(0),
            resuming: LazyLock::default(),
            reservation: Reservation::default(),
            layout,
            holds: Mutex::default(),
            has_offered_hold: AtomicBool::new(false),
            rings: Mutex::default(),
            state,
        }
    }

    /// Asks a question about the newest attributes from the metadata server.
    fn attribute<T>(&self, question: impl FnOnce(&Inode) -> T) -> T {
        self.state.get(|state| question(&state.attributes().inode))
    }

    /// These attributes.
    pub(crate) fn known(&self) -> Inode {
        self.attribute(Inode::clone)
    }

    /// The time of the last change of the content that this client knows of. What programs write
    /// from now on is newer than all changes up to that time (protocol LE12).
    pub(crate) fn seen_ns(&self) -> u64 {
        self.attribute(Inode::written_ns)
    }

    /// Takes over attributes from the metadata server of which it is unknown when they were asked
    /// for.
    pub(crate) fn learn(&self, inode: &Inode) {
        self.state.apply(|state| state.learn(inode, None));
    }

    /// Whether another client may have changed the file since its attributes were asked for.
    pub(crate) fn was_changed(&self, leases: &MetaLeases, read_began: Instant) -> bool {
        let notified = self.state.get(InodeState::notified);
        leases.was_notified_since(&Fact::Inode(self.inode), notified, read_began)
    }

    /// The end of the file for reads in this process.
    pub(crate) fn length(&self) -> u64 {
        // First, because bytes leave the buffer after `wrote`.
        let buffered = self.buffer.lock().end();
        self.state.get(InodeState::length).max(buffered)
    }

    /// Like `length`, but without writes that a truncate by another client may have cut.
    pub(crate) fn sure_length(&self) -> u64 {
        let buffered = self.buffer.lock().end();
        self.state.get(InodeState::sure_length).max(buffered)
    }

    /// Attributes with the length that programs here see, and with a new modification time.
    pub(crate) fn with_buffered(&self, mut inode: Inode, now_ns: u64) -> Inode {
        let appended = self.buffer.lock().appended_end().unwrap_or_default();
        let here = self.length().max(appended);
        if let InodeData::File { length, .. } = &mut inode.data {
            *length = here.max(*length);
        }
        inode.times.written(now_ns);
        self.state.get(|state| state.edited(inode))
    }

    /// The data of the file, if it counts for a quota or a cache.
    pub(crate) fn counted(&self) -> Option<Stored> {
        self.attribute(|inode| {
            inode.is_counted().then(|| Stored {
                truncate_version: inode.truncate_version(),
                length: inode.length(),
                data: inode.used(),
            })
        })
    }

    /// One of the sessions that have the file open for writing.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.state.get(|state| Some(state.writer()?.0))
    }

    /// One of the sessions that end after the last use of the file.
    pub(crate) fn hold(&self) -> Option<SessionId> {
        self.holds.lock().first().map(|session| session.id)
    }

    /// The session that keeps the file alive, if it has no name as far as is known here.
    pub(crate) fn session_without_name(&self) -> Option<SessionId> {
        self.hold()
            .filter(|_| self.attribute(|inode| inode.nlink == 0))
    }

    /// Refuses a write that the flags of the file do not allow (protocol N10). The metadata server
    /// does not see writes.
    pub(crate) fn check_flags(&self, appends: bool) -> Result<(), Status> {
        if self.attribute(|inode| inode.flags.allow_write(appends)) {
            return Ok(());
        }
        let message = format!("inode {} is immutable or append-only", self.inode);
        Err(Status::new(StatusCode::NotPermitted, message).refused())
    }

    /// Fails for every writer of a file that is lost, not only for the one whose report was
    /// refused.
    ///
    /// # Errors
    /// `Stale` when the metadata server no longer has the file, for example because this client
    /// was cut off for longer than its session lasts.
    pub(crate) fn check_kept(&self) -> Result<(), Status> {
        if !self.state.get(InodeState::is_lost) {
            return Ok(());
        }
        let message = format!(
            "inode {} is lost: the metadata server does not know it any more",
            self.inode
        );
        Err(Status::new(StatusCode::Stale, message))
    }

    /// Whether a program has the file open. Otherwise it is being closed at the servers.
    pub(crate) fn is_open(&self) -> bool {
        self.handles.load(Ordering::SeqCst) > 0
    }

    /// Whether the file is open for writing here, or was and has writes that are not reported.
    pub(crate) fn has_writers(&self) -> bool {
        self.state.get(InodeState::has_writers) || !self.buffer.lock().is_empty()
    }

    /// The user of a program that writes the file; root if there is none.
    pub(crate) fn user(&self) -> u32 {
        self.state
            .get(|state| state.writer().map_or(0, |(_, identity)| identity.uid))
    }

    /// Whether there are writes that the metadata server does not know of.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.buffer.lock().is_empty() || self.has_unreported()
    }

    /// Whether there are writes on the chains that the metadata server does not know of.
    pub(crate) fn has_unreported(&self) -> bool {
        self.state.get(InodeState::has_unreported)
    }

    /// Whether programs have set attributes that the metadata server does not know of.
    pub(crate) fn has_edits(&self) -> bool {
        self.state.get(|state| state.edits().is_some())
    }

    /// What to report about them.
    pub(crate) fn draft(&self) -> Option<Draft> {
        self.state.get(InodeState::draft)
    }

    pub(crate) fn truncate_version(&self) -> TruncateVersion {
        self.state.get(InodeState::truncate_version)
    }

    /// Whether a write at `offset` skips the end of a chunk, or may fill a hole. The writer asks
    /// before the write, and calls `changed_holes` after it.
    pub(crate) fn changes_holes(&self, offset: u64) -> bool {
        let size = u64::from(self.layout.chunk_size.max(1));
        offset - offset % size > self.length()
            || self.attribute(|inode| inode.used() < inode.length())
            || self.may_fill_new_hole(offset)
    }

    /// Whether a write may fill a hole that the attributes do not show yet, such as its own place
    /// after a later write has overtaken it. A count would then lack its data. Only a quota or a
    /// cache is worth another count for that.
    pub(crate) fn may_fill_new_hole(&self, offset: u64) -> bool {
        self.state.get(InodeState::had_holes) && offset < self.length() && self.counted().is_some()
    }

    /// Whether an append may change the holes of the file. It skips no chunk, but can fill a hole
    /// at the end. Only a quota or a cache is worth a count for that.
    pub(crate) fn append_changes_holes(&self) -> bool {
        self.counted().is_some_and(|it| it.data < it.length)
    }

    /// Whether the buffered writes may change the holes of the file. Each may skip chunks if
    /// another client has truncated the file since it was made.
    pub(crate) fn buffer_changes_holes(&self) -> bool {
        let buffer = self.buffer.lock();
        let version = TruncateVersion(self.buffered_version.load(Ordering::Relaxed));
        buffer.changes_holes || !buffer.is_empty() && version != self.truncate_version()
    }

    /// Whether chunks hold all bytes that are not buffered, as far as this client knows
    /// (protocol DU10).
    pub(crate) fn seems_dense(&self) -> bool {
        !self.buffer_changes_holes() && self.state.get(InodeState::is_dense)
    }

    /// Whether the file may have other holes than before. The metadata server counts them when the
    /// last session ends, and programs look for the result.
    pub(crate) fn has_new_holes(&self) -> bool {
        self.state.get(InodeState::had_holes) || self.buffer.lock().changes_holes
    }

    /// The last known attributes, without a name, of a file that was removed by another client.
    /// `None` if it was written here: that data is lost.
    pub(crate) fn unlinked(&self) -> Option<Inode> {
        let is_lost = self
            .state
            .get(|state| state.has_writers() || state.is_lost());
        (!is_lost).then(|| Inode {
            nlink: 0,
            ..self.known()
        })
    }

    /// The attributes under this client's lease, with its own writes and edits (protocol CL13).
    /// `None` if a server has to be asked.
    pub(crate) fn own_attributes(&self, leases: &MetaLeases) -> Option<(Inode, Since)> {
        // A library client only trusts its cache for a while, and hears of no change.
        if !leases.are_granted() {
            return None;
        }
        // First, because bytes leave the buffer after `wrote`.
        let buffered = {
            let buffer = self.buffer.lock();
            Buffered {
                end: buffer.end().max(buffer.appended_end().unwrap_or_default()),
                has_data: !buffer.is_empty(),
                changes_holes: buffer.changes_holes,
            }
        };
        self.state.get(|state| {
            let since = state.attributes().since?;
            let is_valid = leases.is_valid(&Fact::Inode(self.inode), since);
            Some((is_valid.then(|| state.shown(buffered))??, since))
        })
    }
}

#[cfg(test)]
mod tests;
