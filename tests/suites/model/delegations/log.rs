//! The write-back log of a mount. Its entries are numbered, and commit in that order (DG6).

use super::namespace::*;

/// What a create carries.
#[derive(Clone, Copy, Hash, PartialEq)]
pub enum Content {
    /// The sender has not taken the create yet.
    Private,
    Stored(Version),
    /// The chains have refused the data.
    Marked(Version),
}

/// A change that has returned before its commit.
#[derive(Clone, Copy, Hash, PartialEq)]
pub struct Deferred {
    pub change: Change,
    /// `Stored(0)` for all changes except creates.
    pub content: Content,
    /// The file that it creates or renames, if the mount's buffer has all of its data.
    pub buffered: Option<File>,
    /// The position of the call in its program. Only the invariants use it.
    pub position: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub enum Entry {
    Change(Deferred),
    Acquire(Units),
    Return(Units),
    /// Ends the epoch, and so returns all units.
    #[default]
    End,
}

/// Consecutive entries of one epoch: a write-back log, or a batch of it.
#[derive(Clone, Copy, Default)]
pub struct Log {
    pub epoch: u8,
    /// The number of the first entry, counted from 0.
    pub first: u8,
    count: u8,
    entries: [Entry; 9],
}

impl std::hash::Hash for Log {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        (self.epoch, self.first, self.entries()).hash(hasher);
    }
}

impl Log {
    pub fn entries(&self) -> &[Entry] {
        &self.entries[..usize::from(self.count)]
    }

    pub fn changes(&self) -> impl Iterator<Item = &Deferred> {
        self.entries().iter().filter_map(|entry| match entry {
            Entry::Change(deferred) => Some(deferred),
            _ => None,
        })
    }

    pub fn changes_mut(&mut self) -> impl Iterator<Item = &mut Deferred> {
        let entries = self.entries[..usize::from(self.count)].iter_mut();
        entries.filter_map(|entry| match entry {
            Entry::Change(deferred) => Some(deferred),
            _ => None,
        })
    }

    pub fn has_changes(&self) -> bool {
        self.changes().next().is_some()
    }

    /// What the create of this file carries, if the log has it.
    pub fn create_of(&self, file: File) -> Option<Content> {
        let is_create = |it: &&Deferred| matches!(it.change, Change::Create(_, id) if id == file);
        self.changes().find(is_create).map(|it| it.content)
    }

    pub fn push(&mut self, entry: Entry) {
        self.entries[usize::from(self.count)] = entry;
        self.count += 1;
    }

    pub fn pop(&mut self) -> Entry {
        let entry = self.entries()[0];
        self.entries.rotate_left(1);
        (self.first, self.count) = (self.first + 1, self.count - 1);
        entry
    }

    pub fn prefix(mut self, count: usize) -> Self {
        self.count = count as u8;
        self
    }
}
