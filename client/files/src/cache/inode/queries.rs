//! What can be asked of an `InodeState`. The parent module has the events that change it.

use std::sync::Arc;

use client::{Layers, Since};
use types::{
    id::SessionId,
    inode::{Inode, InodeData, Modified},
    rpc::meta::{EDITS_MAX, LengthReport},
    user::Identity,
    version::TruncateVersion,
};

use super::{
    Attributes, Buffered, ContentStamp, ContentVersion, Draft, InodeState, LeaseCheck,
    LeasedContent, Unreported, WriteLease,
};
use crate::cache::edits::Edits;

impl InodeState {
    pub(crate) fn attributes(&self) -> &Attributes {
        &self.attributes
    }

    pub(crate) fn layers(&self) -> Option<Arc<Layers>> {
        self.layers.clone()
    }

    /// The number of the last notice that the attributes contain.
    pub(crate) fn notified(&self) -> u64 {
        self.notified
    }

    /// The end of what is on the chains, for reads in this process.
    pub(crate) fn length(&self) -> u64 {
        self.length.max(self.end)
    }

    /// Like `length`, but without writes that a truncate may have cut.
    pub(crate) fn sure_length(&self) -> u64 {
        self.length.max(self.sure_end)
    }

    /// A write reads this before it begins, and passes it to `wrote`.
    pub(crate) fn truncate_version(&self) -> TruncateVersion {
        self.truncate_version
    }

    /// `None` without a write lease. This does not say whether it is still valid.
    pub(crate) fn leased_content(&self) -> Option<LeasedContent> {
        let mut lease = self.lease;
        let lease = lease.get()?;
        Some(LeasedContent(
            lease.session,
            lease.since.asked,
            self.truncate_version,
            self.written,
        ))
    }

    pub(crate) fn content_version(&self) -> ContentVersion {
        let stamp = ContentStamp::of(&self.attributes.inode);
        ContentVersion(self.truncate_version, self.written, stamp)
    }

    /// Whether the chains have writes that the metadata server does not know of.
    pub(crate) fn has_unreported(&self) -> bool {
        self.written != self.reported || self.edits.is_some()
    }

    /// Whether the file is open for writing, or was and has such writes.
    pub(crate) fn has_writers(&self) -> bool {
        !self.sessions.is_empty() || self.has_unreported()
    }

    /// One of the sessions that have the file open for writing.
    pub(crate) fn writer(&self) -> Option<(SessionId, &Identity)> {
        let (session, identity) = self.sessions.first_key_value()?;
        Some((*session, identity))
    }

    /// What to report. `None` when the metadata server knows of all writes.
    pub(crate) fn draft(&self) -> Option<Draft> {
        let (session, identity) = self.writer().unzip();
        let identity = self.edits.as_ref().map(|it| &it.author).or(identity);
        self.has_unreported().then(|| Draft {
            session,
            identity: identity.cloned().unwrap_or_default(),
            report: LengthReport {
                end: self.sure_end,
                truncate_version: self.truncate_version,
                ask_chains: self.is_unsure,
                count_holes: self.has_holes,
                modified: self.modified,
            },
            edits: self
                .edits
                .as_ref()
                .map(|it| it.list.clone())
                .unwrap_or_default(),
            written: self.written,
            modifications: self.modifications,
        })
    }

    /// What the next process has to report. `None` if nothing.
    pub(crate) fn unreported(&self) -> Option<Unreported> {
        (self.has_unreported() || self.modified != Modified::Before).then_some(Unreported {
            truncate_version: self.truncate_version,
            end: self.sure_end,
            is_unsure: self.is_unsure,
            has_holes: self.has_holes,
            modified: self.modified,
        })
    }

    pub(crate) fn edits(&self) -> Option<&Edits> {
        self.edits.as_ref()
    }

    /// These attributes of the file, with the edits that they lack.
    pub(crate) fn edited(&self, mut inode: Inode) -> Inode {
        if let Some(edits) = &self.edits {
            edits.apply(&mut inode);
        }
        inode
    }

    /// Whether this user may add an edit, if the write lease is valid.
    pub(crate) fn accepts_edit(&self, user: &Identity) -> bool {
        (self.holds_lease() || self.is_returning_lease())
&& self.writer().is_some_and(|(_, writer)| writer.uid == user.uid)
// A report removes the capabilities of a file, which are among its extras.
&& !self.attributes.inode.has_extras()
&& self.edits().is_none_or(|it| it.author == *user && it.list.len() < EDITS_MAX)
    }

    /// Whether only the chains know the length.
    pub(crate) fn is_unsure(&self) -> bool {
        self.is_unsure
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Whether writes have left holes or filled some since the file was opened.
    pub(crate) fn had_holes(&self) -> bool {
        self.had_holes
    }

    /// Whether chunks hold all bytes that are not buffered, as far as this client knows
    /// (protocol DU10).
    pub(crate) fn is_dense(&self) -> bool {
        !self.had_holes && !self.has_holes && !self.is_unsure && self.attributes.inode.is_dense()
    }

    /// Whether a truncate that failed here may still happen, and how many attempts to complete it
    /// have failed.
    pub(crate) fn unended_truncate(&self) -> Option<u32> {
        self.unended_truncate
    }

    /// Whether the durable length is at least `end`. The caller knows that no other client has cut
    /// the file.
    pub(crate) fn is_durable_up_to(&self, end: u64) -> bool {
        !self.is_unsure && self.unended_truncate.is_none() && end <= self.length
    }

    /// The sessions with which the server has given this client the write lease.
    pub(crate) fn leased_sessions(&self) -> &[SessionId] {
        &self.leased_sessions
    }

    /// Whether the metadata server asks this client before another one uses the file, also while
    /// the last session is ending.
    pub(crate) fn has_write_lease(&self, is_valid: LeaseCheck<'_>) -> bool {
        matches!(self.lease, WriteLease::Held(it) | WriteLease::Returning(it) if is_valid(it.session, it.since))
    }

    /// Whether this client may leave a write or a close unreported, because it holds the write
    /// lease.
    pub(crate) fn may_defer(&self, is_valid: LeaseCheck<'_>) -> bool {
        // A write removes the bits of privileges, and the metadata server does it with the report.
        matches!(self.lease, WriteLease::Held(it) if is_valid(it.session, it.since))
            && self.attributes.inode.mode & 0o6000 == 0
    }

    /// Whether there is a write lease that is not being given back, valid or not.
    pub(crate) fn holds_lease(&self) -> bool {
        matches!(self.lease, WriteLease::Held(_))
    }

    /// Whether a close is about to give the write lease back. It also reports the length.
    pub(crate) fn is_returning_lease(&self) -> bool {
        matches!(self.lease, WriteLease::Returning(_))
    }

    /// Whether there is a write lease, valid or not.
    pub(crate) fn has_any_lease(&self) -> bool {
        !matches!(self.lease, WriteLease::None)
    }

    /// Whether a request has changed the attributes under the write lease, and has not returned
    /// them.
    pub(crate) fn needs_refresh(&self) -> bool {
        { self.lease }
            .get()
            .is_some_and(|it| it.changes != it.refreshed)
    }

    /// The attributes for programs, if the write lease lets this client say them. Also returns
    /// since when it has the lease.
    pub(crate) fn own_attributes(
        &self,
        buffered: Buffered,
        is_valid: LeaseCheck<'_>,
    ) -> Option<(Inode, Since)> {
        let lease = *{ self.lease }.get()?;
        let is_unknown = buffered.changes_holes
            || self.has_holes
            || self.is_unsure
            || self.is_lost
            || self.unended_truncate.is_some();
        if is_unknown || lease.changes != lease.refreshed || !is_valid(lease.session, lease.since) {
            return None;
        }
        let mut inode = self.edited(self.attributes.inode.clone());
        if let InodeData::File { length, .. } = &mut inode.data {
            *length = (*length).max(self.length()).max(buffered.end);
        }

        if buffered.has_data || self.has_unreported() {
            match self.modified {
                // It was written before the client had the lease.
                Modified::Now => return None,
                Modified::At(ns) => inode.times.reported(self.modified, ns),
                Modified::Before => inode.times.reported(self.modified, 0),
            }
        }
        Some((inode, lease.since))
    }
}
