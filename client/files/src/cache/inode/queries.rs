//! What can be asked of an `InodeState`. The parent module has the events that change it.

use std::sync::Arc;

use client::Layers;
use types::{
    id::SessionId,
    inode::{Inode, InodeData, Modified},
    rpc::meta::{EDITS_MAX, Edit, LengthReport},
    user::Identity,
    version::TruncateVersion,
};

use super::{
    Attributes, Buffered, ContentStamp, ContentVersion, Draft, InodeState, Phase, Unreported,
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

    /// The oldest edit, and on whose behalf it is made.
    pub(crate) fn first_edit(&self) -> Option<(Identity, Edit)> {
        let edits = self.edits.as_ref()?;
        Some((edits.author.clone(), edits.list.first()?.clone()))
    }

    /// The modification time for the next report.
    pub(crate) fn modified(&self) -> Modified {
        self.modified
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Whether this user may add an edit.
    pub(crate) fn accepts_edit(&self, user: &Identity) -> bool {
        // A report removes the capabilities of a file, which are among its extras.
        let is_plain = !self.attributes.inode.has_extras();
        let has_space = |it: &Edits| it.author == *user && it.list.len() < EDITS_MAX;
        self.phase == Phase::Created
            && is_plain
            && self
                .writer()
                .is_some_and(|(_, writer)| writer.uid == user.uid)
            && self.edits().is_none_or(has_space)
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

    /// The known attributes with the writes and edits of this client, as the next report will store
    /// them. `None` if only a server can say that.
    pub(crate) fn shown(&self, buffered: Buffered) -> Option<Inode> {
        let is_unknown = buffered.changes_holes
            || self.has_holes
            || self.is_unsure
            || self.is_lost
            || self.unended_truncate.is_some();
        let mut inode = self.edited(self.attributes.inode.clone());
        let is_refused = |edits: &Edits| edits.made_in(&inode) < edits.list.len();
        if is_unknown || self.edits().is_some_and(is_refused) {
            return None;
        }
        if buffered.has_data || self.has_unreported() {
            match self.modified {
                Modified::Now => return None,
                Modified::At(ns) => inode.times.reported(self.modified, ns),
                Modified::Before => inode.times.reported(self.modified, 0),
            }
        }
        if let InodeData::File { length, .. } = &mut inode.data {
            *length = (*length).max(self.length()).max(buffered.end);
        }
        Some(inode)
    }
}
