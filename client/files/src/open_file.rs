//! The files that are open in this process: the known length of each, how far it was written, and what must be reported
//! to the metadata server.
//!
//! There is one `OpenFile` per inode, shared by all its handles, so that one handle reads what another wrote. It lives
//! until its last handle is closed at the metadata server too.
//!
//! Locks, taken in this order: `FileHandle::writer`, then `truncation` (writes share it, a truncate holds it alone),
//! `exchange` (held during each request to the metadata server about this file, so that answers arrive in the order of
//! the requests), then the view, which is never held across an await.

mod alone;
mod filled;
mod holds;
mod reservation;
mod table;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use client::{Leases, Since};
use common::{env::Instant, sync::Mutex};
use handover::{Found, Handover, Kept, Kind};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use types::{
    id::{InodeId, SessionId},
    inode::{Inode, InodeData, Modified},
    layout::Layout,
    lease::Fact,
    rpc::meta::LengthReport,
    status::{Status, StatusCode},
    user::Identity,
    version::TruncateVersion,
};

pub(crate) use self::table::OpenFiles;
use self::{alone::Lent, filled::Stored, reservation::Reservation};
use super::write_buffer::WriteBuffer;

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) inode: InodeId,
    pub(crate) layout: Layout,
    /// Its chunks come from a bucket when they are needed.
    pub(crate) data_set: Option<InodeId>,
    pub(crate) truncation: Arc<tokio::sync::RwLock<()>>,
    pub(crate) exchange: tokio::sync::Mutex<()>,
    /// Locked by an append that touches the border between two chunks.
    pub(crate) border: Arc<tokio::sync::Mutex<()>>,
    /// What was written and is not on the chains yet. Locked before the view, never across an await.
    pub(crate) buffer: Mutex<WriteBuffer>,
    /// Notified when bytes have left the buffer.
    pub(crate) progress: Notify,
    /// What `SessionClock::losses` returned when the oldest of these bytes were written.
    pub(crate) buffered_at: AtomicU64,
    /// The truncate version at that time. `u64::MAX` if a predecessor of this process has buffered them.
    pub(crate) buffered_version: AtomicU64,
    /// Some of the buffered bytes were written while a program had locked the file.
    pub(crate) was_locked: AtomicBool,
    /// Some of the buffered bytes were written or closed under the write lease.
    pub(crate) was_lent: AtomicBool,
    /// When a program has last used the write lease, or has taken a lock.
    pub(crate) used: Mutex<Instant>,
    /// The number of the handle of which a program has last closed a descriptor, and when.
    pub(crate) flushed: Mutex<Option<(u64, Instant)>>,
    /// Programs have changed no page through a mapping before this time that the page cache has not written back.
    pub(crate) pages_clean: Mutex<Instant>,
    /// A program has closed the file, and the metadata server may not know of all its writes.
    pub(crate) owes_report: AtomicBool,
    /// Writes have left holes or filled some since the file was opened here.
    had_new_holes: AtomicBool,
    /// Data was sent because of its age, and its length has to be reported.
    pub(crate) wants_report: AtomicBool,
    /// A task does this.
    pub(crate) is_reporting: AtomicBool,
    /// The last attempt to send buffered data has failed because the key of this client is not accepted, and the next has not begun.
    pub(crate) is_unlisted: AtomicBool,
    /// The handles that programs have not closed.
    pub(crate) handles: AtomicUsize,
    /// `Since::told` of the newest attributes that could be kept.
    told: AtomicU64,
    /// Held while this process takes over the file from a predecessor.
    pub(crate) resuming: Arc<tokio::sync::RwLock<()>>,
    pub(crate) reservation: Reservation,
    view: Mutex<View>,
}

/// How far a file was written, as a successor finds it. The first note is the end if that is higher, the second one more
/// `LengthFlags`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct KeptLength {
    pub(crate) inode: InodeId,
    truncate_version: TruncateVersion,
    end: u64,
    flags: u64,
}

/// `View::unsure` and `View::holes`.
const UNSURE: u64 = 1;
const HOLES: u64 = 2;
/// Always set. The other bits are `View::modified`.
const KNOWN: u64 = 4;
const MODIFIED_SHIFT: u32 = 3;

/// The time for the flags of a `KeptLength`, in steps of two nanoseconds.
fn to_flags(modified: Modified) -> u64 {
    let number = match modified {
        Modified::Now => 0,
        Modified::Before => 1,
        Modified::At(ns) => (ns / 2).max(2),
    };
    number << MODIFIED_SHIFT
}

fn of_flags(flags: u64) -> Modified {
    match flags >> MODIFIED_SHIFT {
        0 => Modified::Now,
        1 => Modified::Before,
        number => Modified::At(number * 2),
    }
}

#[derive(Debug)]
struct View {
    handover: Handover,
    /// A `KeptLength` while there are writes that are not reported, and its truncate version.
    kept: Kept,
    kept_version: TruncateVersion,
    /// The newest attributes from the metadata server.
    attributes: Option<Inode>,
    /// The length according to the metadata server.
    length: u64,
    truncate_version: TruncateVersion,
    /// Highest end of writes since the last report that was accepted; 0 when there were none. Reads here use it as
    /// length.
    end: u64,
    /// The same without writes that a truncate by another client may have cut. This is what is reported.
    sure_end: u64,
    /// A write has failed, or a truncate by another client may have cut writes. So only the chains know the length.
    unsure: bool,
    /// Writes have left holes or filled some since the last report that was accepted.
    holes: bool,
    /// A truncate failed here and may still happen. The number counts failed attempts to complete it.
    unended_truncate: Option<u32>,
    /// Set while this client has the write lease.
    alone: Option<Box<Lent>>,
    /// The sessions with which the server has given it. They count there until they end or are given back, also in later terms.
    lent_sessions: Vec<SessionId>,
    /// The truncate version and the length that the metadata server has on stable storage.
    durable: Option<(TruncateVersion, u64)>,
    /// The modification time for the next report. `Before` if nothing was written since the last one.
    modified: Modified,
    /// How often this was set.
    modifications: u64,
    /// Writes so far, and how many of them the last report covered.
    written: u64,
    reported: u64,
    /// Sessions that have the file open for writing, with the identity of each.
    sessions: BTreeMap<SessionId, Identity>,
    /// Sessions that keep the content after the last name was removed.
    holds: Vec<KeptSession>,
    /// The metadata server no longer knows the file although a session here keeps it.
    is_lost: bool,
}

/// See `OpenFile::content_version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContentVersion {
    truncate_version: TruncateVersion,
    written: u64,
    age: Option<Age>,
}

/// A session that has to be ended, also by a successor of this process.
#[derive(Debug)]
pub(crate) struct KeptSession {
    pub(crate) id: SessionId,
    pub(crate) kept: Kept,
}

/// Rises with every change of a file's content that the metadata server knows of: truncate version, length, change
/// time.
type Age = (Option<TruncateVersion>, u64, u64);

/// A length report to send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Draft {
    pub(crate) session: Option<SessionId>,
    pub(crate) identity: Identity,
    pub(crate) report: LengthReport,
    /// How many writes the report covers.
    written: u64,
    /// `View::modifications`.
    modifications: u64,
}

impl Draft {
    /// Whether the metadata server has not applied the report, although it has answered with these attributes.
    pub(crate) fn is_missing_in(&self, inode: &Inode) -> bool {
        inode.truncate_version() == self.report.truncate_version && inode.length() < self.report.end
    }
}

impl OpenFile {
    fn new(inode: &Inode, layout: Layout, handover: &Handover, now: Instant) -> Self {
        Self {
            inode: inode.id,
            data_set: inode.data_set,
            truncation: Arc::default(),
            exchange: tokio::sync::Mutex::new(()),
            border: Arc::default(),
            buffer: Mutex::new(WriteBuffer::new(layout.chunk_size)),
            progress: Notify::new(),
            buffered_at: AtomicU64::new(0),
            buffered_version: AtomicU64::new(u64::MAX),
            was_locked: AtomicBool::new(false),
            was_lent: AtomicBool::new(false),
            used: Mutex::new(now),
            flushed: Mutex::new(None),
            pages_clean: Mutex::new(now),
            owes_report: AtomicBool::new(false),
            had_new_holes: AtomicBool::new(false),
            wants_report: AtomicBool::new(false),
            is_reporting: AtomicBool::new(false),
            is_unlisted: AtomicBool::new(false),
            handles: AtomicUsize::new(0),
            told: AtomicU64::new(0),
            resuming: Arc::default(),
            reservation: Reservation::default(),
            layout,
            view: Mutex::new(View {
                handover: handover.clone(),
                kept: Kept::default(),
                kept_version: TruncateVersion(0),
                attributes: None,
                length: 0,
                truncate_version: TruncateVersion(0),
                end: 0,
                sure_end: 0,
                unsure: false,
                holes: false,
                unended_truncate: None,
                alone: None,
                lent_sessions: Vec::new(),
                durable: None,
                modified: Modified::Before,
                modifications: 0,
                written: 0,
                reported: 0,
                sessions: BTreeMap::new(),
                holds: Vec::new(),
                is_lost: false,
            }),
        }
    }

    /// Notes since when the attributes of the file are known.
    pub(crate) fn is_known_since(&self, since: Since) {
        self.told.fetch_max(since.told(), Ordering::Relaxed);
    }

    /// Whether another client may have changed the file since then.
    pub(crate) fn was_changed(&self, leases: &Leases, read_began: Instant) -> bool {
        let told = self.told.load(Ordering::Relaxed);
        leases.was_told_since(&Fact::Inode(self.inode), told, read_began)
    }

    /// The end of the file for reads in this process.
    pub(crate) fn length(&self) -> u64 {
        // First, because bytes leave the buffer after `wrote`.
        let buffered = self.buffer.lock().end();
        let view = self.view.lock();
        view.length.max(view.end).max(buffered)
    }

    /// Attributes with the length that programs here see, and with a new modification time.
    pub(crate) fn with_buffered(&self, mut inode: Inode, now_ns: u64) -> Inode {
        let appended = self.buffer.lock().appended_end().unwrap_or_default();
        let here = self.length().max(appended);
        if let InodeData::File { length, .. } = &mut inode.data {
            *length = here.max(*length);
        }
        inode.times.written(now_ns);
        inode
    }

    /// The data of the file, if it counts for a quota or a cache.
    pub(crate) fn counted(&self) -> Option<Stored> {
        let view = self.view.lock();
        let inode = view.attributes.as_ref().filter(|it| it.is_counted())?;
        Some(Stored {
            truncate_version: inode.truncate_version(),
            length: inode.length(),
            data: inode.used(),
        })
    }

    /// One of the sessions that have the file open for writing.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.view.lock().sessions.keys().next().copied()
    }

    /// One of the sessions that end after the last use of the file.
    pub(crate) fn hold(&self) -> Option<SessionId> {
        self.view.lock().holds.first().map(|session| session.id)
    }

    /// Refuses a write that the flags of the file do not allow (protocol N10). The metadata server does not see writes.
    pub(crate) fn check_flags(&self, appends: bool) -> Result<(), Status> {
        let view = self.view.lock();
        let known = view.attributes.as_ref();
        if known.is_none_or(|inode| inode.flags.allow_write(appends)) {
            return Ok(());
        }
        let message = format!("inode {} is immutable or append-only", self.inode);
        Err(Status::new(StatusCode::NotPermitted, message).refused())
    }

    /// Whether a program has the file open. Otherwise it is being closed at the servers.
    pub(crate) fn is_open(&self) -> bool {
        self.handles.load(Ordering::SeqCst) > 0
    }

    /// Whether the file is open for writing here, or was and has writes that are not reported.
    pub(crate) fn has_writers(&self) -> bool {
        self.view.lock().has_writers() || !self.buffer.lock().is_empty()
    }

    /// The user of a program that writes the file; root if there is none.
    pub(crate) fn user(&self) -> u32 {
        let view = self.view.lock();
        let writer = view.sessions.first_key_value();
        writer.map_or(0, |(_, identity)| identity.uid)
    }

    /// Whether there are writes that the metadata server does not know of.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.buffer.lock().is_empty() || self.has_unreported()
    }

    /// The same without writes that are not on the chains yet.
    pub(crate) fn has_unreported(&self) -> bool {
        let view = self.view.lock();
        view.written != view.reported
    }

    /// Changes with the content of the file: after each write that the chains have acknowledged to this client, and
    /// when the metadata server tells of a change.
    pub(crate) fn content_version(&self) -> ContentVersion {
        let view = self.view.lock();
        ContentVersion {
            truncate_version: view.truncate_version,
            written: view.written,
            age: view.attributes.as_ref().map(age),
        }
    }

    /// A write reads this before it begins, and passes it to `wrote`.
    pub(crate) fn truncate_version(&self) -> TruncateVersion {
        self.view.lock().truncate_version
    }

    /// Whether a write at `offset` skips the end of a chunk, or may fill a hole. The writer asks before the write, and calls
    /// `changed_holes` after it.
    pub(crate) fn changes_holes(&self, offset: u64) -> bool {
        let end = self.length();
        let view = self.view.lock();
        let known = view.attributes.as_ref();
        let has_holes = known.is_some_and(|inode| inode.used() < inode.length());
        let size = u64::from(self.layout.chunk_size.max(1));
        has_holes || offset - offset % size > end
    }

    /// The same for an append. It skips no chunk, but can fill a hole at the end. Only a quota or a cache is worth a count for that.
    pub(crate) fn append_changes_holes(&self) -> bool {
        self.counted().is_some_and(|it| it.data < it.length)
    }

    /// The same for the buffered writes. Each may skip chunks if another client has truncated the file since it was made.
    pub(crate) fn buffer_changes_holes(&self) -> bool {
        let buffer = self.buffer.lock();
        let version = TruncateVersion(self.buffered_version.load(Ordering::Relaxed));
        buffer.changes_holes || !buffer.is_empty() && version != self.truncate_version()
    }

    /// Whether chunks hold all bytes that are not buffered, as far as this client knows (protocol DU10).
    pub(crate) fn seems_dense(&self) -> bool {
        let is_dense = !self.buffer_changes_holes() && !self.has_new_holes();
        let view = self.view.lock();
        is_dense
            && !view.holes
            && !view.unsure
            && view.attributes.as_ref().is_some_and(Inode::is_dense)
    }

    /// With the next report, the metadata server counts how much the chunks hold.
    pub(crate) fn changed_holes(&self) {
        let mut view = self.view.lock();
        view.holes = true;
        self.had_new_holes.store(true, Ordering::Relaxed);
        // Otherwise the reply to an earlier report would clear the mark.
        view.written += 1;
        view.keep(self.inode);
    }

    /// The chains have acknowledged a write up to `end`. It began when the file had the truncate version `began`.
    pub(crate) fn wrote(&self, end: u64, began: TruncateVersion) {
        let mut view = self.view.lock();
        view.end = view.end.max(end);
        if began == view.truncate_version {
            view.sure_end = view.sure_end.max(end);
        } else {
            view.unsure = true;
        }
        view.written += 1;
        view.keep(self.inode);
    }

    /// A truncate failed for its caller, but the metadata server may have stored the intent. Then it would cut data
    /// that is written from now on.
    pub(crate) fn failed_to_truncate(&self) {
        let mut view = self.view.lock();
        view.unended_truncate = Some(view.unended_truncate.map_or(0, |tries| tries + 1));
    }

    /// Whether a truncate that failed here may still happen, and how many attempts to complete it have failed.
    pub(crate) fn unended_truncate(&self) -> Option<u32> {
        self.view.lock().unended_truncate
    }

    /// The metadata server has no truncate of this file under way.
    pub(crate) fn truncate_ended(&self) {
        self.view.lock().unended_truncate = None;
    }

    /// Takes over attributes from the metadata server. Older attributes than the known ones change nothing.
    pub(crate) fn learn(&self, inode: &Inode) {
        let mut view = self.view.lock();
        view.learn(inode);
        view.keep(self.inode);
    }

    /// Takes over attributes from the metadata server and returns the newest known. `inode` may come from a listing
    /// that is older than the last open.
    pub(crate) fn newest(&self, inode: Inode) -> Inode {
        let mut view = self.view.lock();
        view.learn(&inode);
        view.attributes.clone().unwrap_or(inode)
    }

    /// The last known attributes, without a name, of a file that was removed by another client. `None` if it was
    /// written here: that data is lost.
    pub(crate) fn unlinked(&self) -> Option<Inode> {
        let view = self.view.lock();
        let is_lost = view.has_writers() || view.is_lost;
        let attributes = view.attributes.clone().filter(|_| !is_lost);
        attributes.map(|inode| Inode { nlink: 0, ..inode })
    }

    /// A predecessor of this process has written the file and not reported it.
    pub(crate) fn resume(&self, length: Found<KeptLength>) {
        let Found {
            content,
            notes: [end, flags],
            kept,
            ..
        } = length;
        let mut view = self.view.lock();
        // The notes are zero until the first change of the record.
        let flags = if flags == 0 { content.flags } else { flags };
        let end = content.end.max(end);
        (view.end, view.sure_end) = (end, end);
        view.modified = of_flags(flags);
        view.unsure = flags & UNSURE != 0 || content.truncate_version < view.truncate_version;
        if content.truncate_version > view.truncate_version {
            // The file was cut after it was opened, so the length from then is not a lower bound any more.
            view.truncate_version = content.truncate_version;
            view.length = 0;
        }
        view.holes = flags & HOLES != 0;
        view.written += 1;
        view.kept = kept;
        view.keep(self.inode);
    }

    /// A write has failed, maybe in part, or a predecessor of this process has appended to the file. The next report makes the metadata
    /// server ask the chains for the length, so that no bytes lie behind the end (protocol DU13).
    pub(crate) fn may_have_grown(&self) {
        let mut view = self.view.lock();
        view.written += 1;
        view.unsure = true;
        view.set_modified(Modified::Now);
        view.keep(self.inode);
    }

    /// Whether only the chains know the length.
    pub(crate) fn is_unsure(&self) -> bool {
        self.view.lock().unsure
    }

    /// If the file has no name, as far as is known here: a session that lasts while it is open.
    pub(crate) fn session_without_name(&self) -> Option<SessionId> {
        let view = self.view.lock();
        let known = view.attributes.as_ref();
        let has_none = known.is_some_and(|inode| inode.nlink == 0);
        let held = view.holds.first().filter(|_| has_none);
        held.map(|session| session.id)
    }

    /// The length was set here, so the ends of earlier writes no longer count.
    pub(crate) fn truncated(&self, inode: &Inode) {
        let mut view = self.view.lock();
        view.reported = view.written;
        view.forget_ends();
        view.unended_truncate = None;
        view.learn(inode);
        view.keep(self.inode);
    }

    /// What to report. `None` when the metadata server knows of all writes.
    pub(crate) fn draft(&self) -> Option<Draft> {
        let view = self.view.lock();
        let writer = view.sessions.first_key_value();
        (view.written != view.reported).then(|| Draft {
            session: writer.map(|(session, _)| *session),
            identity: writer
                .map(|(_, identity)| identity.clone())
                .unwrap_or_default(),
            report: LengthReport {
                end: view.sure_end,
                truncate_version: view.truncate_version,
                ask_chains: view.unsure,
                count_holes: view.holes,
                modified: view.modified,
            },
            written: view.written,
            modifications: view.modifications,
        })
    }

    /// The metadata server has accepted the report and returned the inode.
    pub(crate) fn reported(&self, draft: &Draft, inode: &Inode) {
        let mut view = self.view.lock();
        view.learn(inode);
        view.covered(draft);
        view.keep(self.inode);
    }

    /// The metadata server has ended a session with this report and returned the inode. While other sessions write, it
    /// leaves open whether a truncate by another client has cut writes, until a later report.
    pub(crate) fn closed(&self, draft: &Draft, inode: &Inode) {
        let mut view = self.view.lock();
        view.learn(inode);
        let is_accepted =
            !draft.report.ask_chains && draft.report.truncate_version == view.truncate_version;
        if is_accepted || view.sessions.len() <= 1 {
            view.covered(draft);
        }
        view.keep(self.inode);
    }

    /// The file was removed, so the report is no longer needed.
    pub(crate) fn was_removed(&self, draft: &Draft) {
        let mut view = self.view.lock();
        view.covered(draft);
        view.is_lost |= draft.session.is_some();
        view.keep(self.inode);
    }

    /// Whether the metadata server knows a shorter file than before: it lost power after a report that was not durable.
    /// Then the length is noted as unreported.
    pub(crate) fn was_forgotten(&self, now: &Inode) -> bool {
        let InodeData::File {
            length,
            truncate_version,
            ..
        } = now.data
        else {
            return false;
        };
        let mut view = self.view.lock();
        let forgotten = !view.sessions.is_empty()
            && truncate_version == view.truncate_version
            && length < view.length;
        if forgotten {
            view.sure_end = view.sure_end.max(view.length);
            view.written += 1;
            view.set_modified(Modified::Now);
            view.keep(self.inode);
        }
        forgotten
    }

    /// Fails for every writer of a file that is lost, not only for the one whose report was refused.
    ///
    /// # Errors
    /// `Stale` when the metadata server has lost the file: it lost power before the file was durable, or this client
    /// was cut off for longer than its session lasts.
    pub(crate) fn check_kept(&self) -> Result<(), Status> {
        if !self.view.lock().is_lost {
            return Ok(());
        }
        let message = format!(
            "inode {} is lost: the metadata server does not know it any more",
            self.inode
        );
        Err(Status::new(StatusCode::Stale, message))
    }

    /// The metadata server has stored these attributes durably.
    pub(crate) fn length_is_durable(&self, inode: &Inode) {
        self.view.lock().durable = Some((inode.truncate_version(), inode.length()));
    }

    /// Whether the durable length covers everything that was written. The caller knows that no other client has cut the file.
    pub(crate) fn has_durable_length(&self) -> bool {
        let end = self.length();
        let view = self.view.lock();
        let is_known = !view.unsure && view.unended_truncate.is_none();
        let durable = view.durable.filter(|_| is_known);
        durable.is_some_and(|(version, length)| version == view.truncate_version && end <= length)
    }

    pub(crate) fn add_session(&self, session: SessionId, identity: &Identity) {
        self.view.lock().sessions.insert(session, identity.clone());
    }

    pub(crate) fn remove_session(&self, session: SessionId) {
        let mut view = self.view.lock();
        view.sessions.remove(&session);
        view.lent_sessions.retain(|lent| *lent != session);
    }

    pub(crate) fn add_hold(&self, session: KeptSession) {
        self.view.lock().holds.push(session);
    }
}

impl View {
    /// Tells a successor how far the file was written.
    fn keep(&mut self, inode: InodeId) {
        if self.written == self.reported && self.modified == Modified::Before {
            self.kept = Kept::default();
            return;
        }
        let unsure = if self.unsure { UNSURE } else { 0 };
        let holes = if self.holes { HOLES } else { 0 };
        let flags = KNOWN | unsure | holes | to_flags(self.modified);
        let is_new = self.kept.order() == 0;
        // Ends belong to a truncate version. After a change, the record of the old version is replaced.
        if is_new || self.kept_version != self.truncate_version {
            let length = KeptLength {
                inode,
                truncate_version: self.truncate_version,
                end: self.sure_end,
                flags,
            };
            self.kept = self
                .handover
                .keep_instead(Kind::Length, &length, &self.kept);
            self.kept_version = self.truncate_version;
        } else {
            self.kept.note(1, flags);
            self.kept.note(0, self.sure_end);
        }
    }

    fn set_modified(&mut self, modified: Modified) {
        self.modified = modified;
        self.modifications += 1;
    }

    fn has_writers(&self) -> bool {
        !self.sessions.is_empty() || self.written != self.reported
    }

    fn learn(&mut self, inode: &Inode) {
        let InodeData::File {
            truncate_version, ..
        } = inode.data
        else {
            return;
        };
        let known = self.attributes.as_ref().map(age);
        if known.is_none_or(|known| known <= age(inode)) {
            self.attributes = Some(inode.clone());
        }
        if truncate_version > self.truncate_version {
            self.truncate_version = truncate_version;
            self.length = inode.length();
            // Writes that are not reported may have been cut.
            self.sure_end = 0;
            self.unsure |= self.written != self.reported;
        } else if truncate_version == self.truncate_version {
            // At an equal truncate version a length never shrinks (protocol L3): a shorter one is older.
            self.length = self.length.max(inode.length());
        }
    }

    fn covered(&mut self, draft: &Draft) {
        self.reported = self.reported.max(draft.written);
        if self.modifications == draft.modifications {
            self.modified = Modified::Before;
        }
        if self.reported == self.written {
            self.forget_ends();
        }
    }

    fn forget_ends(&mut self) {
        (self.end, self.sure_end, self.unsure) = (0, 0, false);
        self.holes = false;
    }
}

fn age(inode: &Inode) -> Age {
    let version = match &inode.data {
        InodeData::File {
            truncate_version, ..
        } => Some(*truncate_version),
        _ => None,
    };
    (version, inode.length(), inode.times.ctime_ns)
}

#[cfg(test)]
mod tests;
