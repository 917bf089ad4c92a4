//! What a client knows of one inode: its attributes, and for an open file the writes and edits that
//! are not reported, and how far its close has got.
//!
//! This is the only copy of the attributes in a client. The module is pure: it has no lock, atomic,
//! clock or I/O.
//!
//! | event | attributes | unreported writes | edits |
//! | --- | --- | --- | --- |
//! | reply (`learn`) | replaced unless they are newer | after a truncate by others, only the chains know their end | |
//! | notice, new term | invalid, which `MetaLeases` say | | |
//! | write (`wrote`) | | one more | |
//! | deferred setattr (`edit`) | | | one more |
//! | report (`reported`) | as for a reply | those before it end | only the refused ones stay |
//! | truncate (`truncated`) | as for a reply | all end | |
//! | close(2) (`begin_flush`) | | | no more are accepted |
//! | end of a session (`closed`) | as for a reply | those before it end, if the report was accepted | |
//!
//! After each event, `draft` says what has to be reported, and `unreported` what the next process
//! of a mount has to know.

mod queries;

use std::{collections::BTreeMap, sync::Arc};

use client::{Layers, Since};
use common::env::Instant;
use types::{
    id::SessionId,
    inode::{Inode, InodeFlags, Modified, signed},
    rpc::meta::{Edit, EditChange, LengthReport},
    user::Identity,
    version::TruncateVersion,
};

use super::edits::Edits;

/// Attributes as a metadata server has sent them.
#[derive(Clone, Debug)]
pub(crate) struct Attributes {
    pub(crate) inode: Inode,
    /// When they were asked for. `None` if that is unknown, so that they are never valid.
    pub(crate) since: Option<Since>,
}

impl Attributes {
    /// Takes a reply about an inode that is not open, unless a later request was answered.
    pub(crate) fn learn(&mut self, inode: &Inode, since: Since) {
        if self.since.is_none_or(|known| known.asked <= since.asked) {
            (self.inode, self.since) = (inode.clone(), Some(since));
        }
    }
}

/// Identifies a version of a file's content, and rises with each change that the metadata server
/// knows of. The time is the inode's change time, because programs set the modification time back
/// (`rsync --inplace -t`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContentStamp {
    truncate_version: TruncateVersion,
    length: u64,
    ctime_ns: u64,
}

impl ContentStamp {
    /// The stamp of a file with these attributes.
    pub fn of(inode: &Inode) -> Self {
        Self {
            truncate_version: inode.truncate_version(),
            length: inode.length(),
            ctime_ns: inode.times.ctime_ns,
        }
    }
}

/// Changes with the content of a file: after each write that the chains have acknowledged to this
/// client, and when the metadata server tells of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContentVersion(TruncateVersion, u64, ContentStamp);

/// How far an open file is on its way from the create to the release (protocol CL11, CL12, CL14).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// This client has created it, and no program has closed it yet. Only then are edits deferred.
    Created,
    Open,
    /// A program has closed a descriptor of the handle with this number. If that was the last one,
    /// the release follows in a moment.
    Flushed {
        handle: u64,
        at: Instant,
    },
}

/// What the write buffer of a file holds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Buffered {
    pub(crate) end: u64,
    pub(crate) has_data: bool,
    pub(crate) changes_holes: bool,
}

/// The writes that the metadata server does not know of, as the next process of a mount finds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unreported {
    pub(crate) truncate_version: TruncateVersion,
    pub(crate) end: u64,
    pub(crate) is_unsure: bool,
    pub(crate) has_holes: bool,
    pub(crate) modified: Modified,
}

/// A length report to send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Draft {
    pub(crate) session: Option<SessionId>,
    pub(crate) identity: Identity,
    pub(crate) report: LengthReport,
    pub(crate) edits: Vec<Edit>,
    /// How many writes the report covers.
    written: u64,
    /// `InodeState::modifications`.
    modifications: u64,
}

impl Draft {
    /// Whether the metadata server has not applied the report, although it has answered with these
    /// attributes.
    pub(crate) fn is_missing_in(&self, inode: &Inode) -> bool {
        inode.truncate_version() == self.report.truncate_version && inode.length() < self.report.end
    }
}

/// The attributes of an open file, its unreported writes and its edits.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct InodeState {
    attributes: Attributes,
    /// The newest stack. `None` for an ordinary file.
    layers: Option<Arc<Layers>>,
    /// `Since::notified` of the newest reply.
    notified: u64,
    /// The length according to the metadata server.
    length: u64,
    truncate_version: TruncateVersion,
    /// The highest end of writes since the last report that was accepted; 0 when there were none.
    end: u64,
    /// Like `end`, but without writes that a truncate by another client may have cut. This is what
    /// is reported.
    sure_end: u64,
    /// A write has failed, or a truncate by another client may have cut writes. So only the chains
    /// know the length.
    is_unsure: bool,
    /// Writes have left holes or filled some since the last report that was accepted, and since the
    /// file was opened.
    has_holes: bool,
    had_holes: bool,
    /// The report of an fsync has left such holes uncounted.
    has_uncounted_holes: bool,
    /// A truncate failed here and may still happen. The number counts failed attempts to complete
    /// it.
    unended_truncate: Option<u32>,
    phase: Phase,
    /// The modification time for the next report, and how often it was set. `Before` if nothing was
    /// written since the last one.
    modified: Modified,
    modifications: u64,
    edits: Option<Edits>,
    /// The attributes to which the first of the edits applies. Unknown for those of the previous
    /// process.
    edited_from: Option<Box<Inode>>,
    /// Writes so far, and how many of them the last report covered.
    written: u64,
    reported: u64,
    /// Sessions that have the file open for writing, with the identity of each.
    sessions: BTreeMap<SessionId, Identity>,
    /// The metadata server no longer knows the file although a session here keeps it.
    is_lost: bool,
    /// The snapshot of the file is gone, and its id belongs to a later one (protocol HI5).
    pub(crate) is_replaced: bool,
}

fn layers_of(inode: &Inode) -> Option<Arc<Layers>> {
    inode
        .has_layers()
        .then(|| Layers::of(inode))
        .flatten()
        .map(Arc::new)
}

impl InodeState {
    pub(crate) fn new(attributes: Attributes) -> Self {
        Self {
            layers: layers_of(&attributes.inode),
            notified: attributes.since.map_or(0, Since::notified),
            length: attributes.inode.length(),
            truncate_version: attributes.inode.truncate_version(),
            attributes,
            end: 0,
            sure_end: 0,
            is_unsure: false,
            has_holes: false,
            had_holes: false,
            has_uncounted_holes: false,
            unended_truncate: None,
            phase: Phase::Open,
            modified: Modified::Before,
            modifications: 0,
            edits: None,
            edited_from: None,
            written: 0,
            reported: 0,
            sessions: BTreeMap::new(),
            is_lost: false,
            is_replaced: false,
        }
    }

    /// Takes attributes from the metadata server. Older ones than the known ones change nothing.
    pub(crate) fn learn(&mut self, inode: &Inode, since: Option<Since>) {
        if inode.generation() != self.attributes.inode.generation() {
            (self.is_replaced, self.attributes.since) = (true, None);
            return;
        }
        if inode.has_layers()
            && self
                .layers
                .as_ref()
                .is_none_or(|it| !it.is_of(inode) && it.stack().version < inode.stack().version)
        {
            self.layers = layers_of(inode);
        }
        let known = &mut self.attributes;
        self.notified = self.notified.max(since.map_or(0, Since::notified));
        let asked = |since: Option<Since>| since.map(|it| it.asked);
        let is_later = asked(since) >= asked(known.since);
        if known.inode == *inode {
            known.since = if is_later { since } else { known.since };
        } else if ContentStamp::of(&known.inode) <= ContentStamp::of(inode) {
            (known.inode, known.since) = (inode.clone(), since);
        } else if is_later {
            // The later reply contradicts the known attributes, so they are not trusted any more.
            known.since = None;
        }
        let truncate_version = inode.truncate_version();
        if truncate_version > self.truncate_version {
            (self.truncate_version, self.length) = (truncate_version, inode.length());
            // Writes that are not reported may have been cut.
            self.sure_end = 0;
            self.is_unsure |= self.has_unreported();
        } else if truncate_version == self.truncate_version {
            // At an equal truncate version a length never shrinks (protocol L3): a shorter one is
            // older.
            self.length = self.length.max(inode.length());
        }
    }

    /// Takes the stack of a reply also if it has a lower version, because a file can become
    /// ordinary again. `before` was known when the request was sent. If another one has arrived
    /// since, the reply may be older.
    pub(crate) fn correct_layers(&mut self, before: Option<&Arc<Layers>>, inode: &Inode) {
        if self
            .layers
            .as_ref()
            .zip(before)
            .is_some_and(|(now, before)| Arc::ptr_eq(now, before) && !now.is_of(inode))
        {
            self.layers = layers_of(inode);
        }
    }

    /// The chains have acknowledged a write up to `end`. It began when the file had the truncate
    /// version `began`.
    pub(crate) fn wrote(&mut self, end: u64, began: TruncateVersion) {
        self.end = self.end.max(end);
        if began == self.truncate_version {
            self.sure_end = self.sure_end.max(end)
        } else {
            self.is_unsure = true
        }
        self.written += 1;
    }

    /// With the next report, the metadata server counts how much the chunks hold.
    pub(crate) fn changed_holes(&mut self) {
        (self.has_holes, self.had_holes) = (true, true);
        // Otherwise the reply to an earlier report would clear the mark.
        self.written += 1;
    }

    /// The metadata server has accepted this report of an fsync, for which it counts no holes.
    pub(crate) fn synced(&mut self, draft: &Draft) {
        self.has_uncounted_holes |= draft.report.count_holes;
    }

    /// Makes the next report count the holes that an fsync has left uncounted, so that `st_blocks`
    /// is right after a close.
    pub(crate) fn recount_holes(&mut self) {
        if std::mem::take(&mut self.has_uncounted_holes) {
            self.changed_holes();
        }
    }

    /// A write has failed, maybe in part. The next report makes the metadata server ask the chains
    /// for the length, so that no bytes lie behind the end (protocol DU13).
    pub(crate) fn doubt_length(&mut self) {
        self.resume_append();
        self.set_modified(Modified::Now);
    }

    /// The previous process has appended to the file, so only the chains know its length. That
    /// process has noted the time of the write, and a program may have set another one since.
    pub(crate) fn resume_append(&mut self) {
        self.written += 1;
        self.is_unsure = true;
    }

    /// Sets the modification time for the next report.
    pub(crate) fn set_modified(&mut self, modified: Modified) {
        self.modified = modified;
        self.modifications += 1;
    }

    /// Notes the time of a write. Programs see it at once, and the next report contains it.
    pub(crate) fn modified_at(&mut self, now_ns: u64) {
        let known = &self.attributes.inode;
        let times = self
            .edits
            .as_ref()
            .map_or(known.times, |_| self.edited(known.clone()).times);
        // The clock of the server may be ahead. The number is even, as in the record for the next
        // process.
        let now_ns = (now_ns.max(times.ctime_ns) | 1).saturating_add(1) & !1;
        // If a program has set a time in the future, the server says what the time is now. It also
        // removes the bits of privileges with the report.
        self.set_modified(
            if times.mtime_ns <= signed(now_ns) && known.mode & 0o6000 == 0 {
                Modified::At(now_ns)
            } else {
                Modified::Now
            },
        );
    }

    /// A program has changed attributes. That goes with the next report.
    pub(crate) fn edit(&mut self, author: &Identity, edit: Edit) {
        assert!(self.accepts_edit(author), "the edit may not be deferred");
        if matches!(&edit.change, EditChange::Attributes(it) if it.mtime.is_some()) {
            // Data that is sent later must not replace it.
            self.set_modified(Modified::Before);
        }
        if self.edits.is_none() {
            self.edited_from = Some(Box::new(self.attributes.inode.clone()));
        }
        let edits = self.edits.get_or_insert_with(|| Edits {
            author: author.clone(),
            list: Vec::new(),
        });
        edits.list.push(edit);
    }

    /// Sets the edits of the previous process, or drops those that no server accepts.
    pub(crate) fn replace_edits(&mut self, edits: Option<Edits>) -> Option<Edits> {
        self.edited_from = None;
        std::mem::replace(&mut self.edits, edits)
    }

    /// Makes the edits follow these attributes, which another client has changed. The file has
    /// extended attributes with these names.
    pub(crate) fn rebase_edits(&mut self, inode: &Inode, names: &[Vec<u8>]) {
        let Some(edits) = &mut self.edits else { return };
        edits.list[0].follows = inode.rare.attribute_version;
        // Only the edits of this client set this flag here. The names may be theirs then.
        let has_own = self.edited_from.as_ref().is_none_or(|it| it.has_extras());
        if !has_own {
            edits.forget_xattrs(names);
        }
        let from = self.edited_from.insert(Box::new(inode.clone()));
        from.flags.set(InodeFlags::HAS_EXTRAS, has_own);
    }

    fn drop_edits(&mut self, count: usize) {
        self.edits.take_if(|edits| {
            for made in edits.list.drain(..count) {
                self.edited_from.iter_mut().for_each(|it| made.apply(it));
            }
            edits.list.is_empty()
        });
    }

    /// The metadata server has accepted the report and returned the inode. The edits that are left
    /// afterwards were refused.
    pub(crate) fn reported(&mut self, draft: &Draft, inode: &Inode) {
        self.learn(inode, None);
        if let Some(edits) = &mut self.edits {
            if draft.report.modified != Modified::Before {
                edits.forget_mtime();
            }
            let made = edits.made_in(inode);
            self.drop_edits(made);
        }
        if let Some((edits, before)) = self.edits.as_mut().zip(self.edited_from.as_deref()) {
            edits.forget_replaced(before, inode);
        }
        self.cover(draft);
    }

    /// The metadata server has ended a session with this report and returned the inode. While other
    /// sessions write, it counts no holes and leaves open whether a truncate by another client has
    /// cut writes, until a later report.
    pub(crate) fn closed(&mut self, draft: &Draft, inode: &Inode) {
        self.learn(inode, None);
        let report = draft.report;
        let needs_chains = report.ask_chains || report.count_holes;
        let is_accepted = !needs_chains && report.truncate_version == self.truncate_version;
        if is_accepted || self.sessions.len() <= 1 {
            self.cover(draft);
        }
    }

    /// The file was removed, so the report is no longer needed.
    pub(crate) fn removed(&mut self, draft: &Draft) {
        self.edits = None;
        self.cover(draft);
        self.is_lost |= draft.session.is_some();
    }

    fn cover(&mut self, draft: &Draft) {
        self.reported = self.reported.max(draft.written);
        if self.modifications == draft.modifications {
            self.modified = Modified::Before;
        }
        if self.written == self.reported {
            self.forget_ends();
        }
    }

    fn forget_ends(&mut self) {
        (self.end, self.sure_end) = (0, 0);
        (self.is_unsure, self.has_holes) = (false, false);
    }

    /// The length was set here, so the ends of earlier writes no longer count.
    pub(crate) fn truncated(&mut self, inode: &Inode) {
        (self.reported, self.unended_truncate) = (self.written, None);
        self.forget_ends();
        self.learn(inode, None);
    }

    /// A truncate failed for its caller, but the metadata server may have stored the intent. Then
    /// it would cut data that is written from now on.
    pub(crate) fn failed_to_truncate(&mut self) {
        self.unended_truncate = Some(self.unended_truncate.map_or(0, |tries| tries + 1));
    }

    /// The metadata server has no truncate of this file under way.
    pub(crate) fn truncate_ended(&mut self) {
        self.unended_truncate = None;
    }

    /// The previous process has written the file and not reported it.
    pub(crate) fn resume(&mut self, left: Unreported) {
        (self.end, self.sure_end) = (left.end, left.end);
        (self.modified, self.has_holes) = (left.modified, left.has_holes);
        self.is_unsure = left.is_unsure || left.truncate_version < self.truncate_version;
        if left.truncate_version < self.truncate_version {
            self.sure_end = 0;
        } else if left.truncate_version > self.truncate_version {
            // The file was cut after it was opened, so the length from then is not a lower bound
            // any more.
            (self.truncate_version, self.length) = (left.truncate_version, 0);
        }
        self.written += 1;
    }

    pub(crate) fn add_session(&mut self, session: SessionId, identity: &Identity) {
        self.sessions.insert(session, identity.clone());
    }

    pub(crate) fn remove_session(&mut self, session: SessionId) {
        self.sessions.remove(&session);
    }

    pub(crate) fn enter(&mut self, phase: Phase) {
        self.phase = phase;
    }

    /// A program closes the file, so each later change of attributes waits for its commit.
    pub(crate) fn begin_flush(&mut self) {
        if self.phase == Phase::Created {
            self.phase = Phase::Open;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
