//! The write-back log: its entries, which of them the sender may take, and which a request has to
//! wait for (protocol DG6 to DG9). Pure: the caller passes the time.
//!
//! ```text
//! committed | Ready ... | Storing ... | Waiting or Open ...
//!           ^ the next batch          ^ `taken`: a create behind it is private
//! ```

use std::{collections::VecDeque, hash::BuildHasher, sync::Arc, time::Duration};

use common::{buf::SharedBuf, env::Instant};
use handover::HandoverRecord;
use rustc_hash::{FxBuildHasher, FxHashMap};
use types::{
    id::InodeId,
    layout::Layout,
    rpc::meta::{
        Deferred, DeferredChange, Edit, EditChange, FileStep, LOG_BATCH_MAX, LogEntry, NewFile,
    },
};

/// Entries are taken this long after the oldest change, or this long after the newest one. The
/// release of a file counts as a change of its create.
const AGE: Duration = Duration::from_millis(20);
const QUIET: Duration = Duration::from_millis(2);
/// Unless something waits, entries are taken at most this often, because each batch is a commit.
const SPACING: Duration = Duration::from_millis(8);
/// The create of an open file is held back for this long, or for this long if a call waits.
const HELD: Duration = Duration::from_millis(100);
const HELD_IF_AWAITED: Duration = Duration::from_millis(5);
/// New changes wait while the log has so many entries, so many bytes, or an entry of this age.
const ENTRIES_MAX: usize = 2048;
const BYTES_MAX: usize = 64 << 20;
const AGE_MAX: Duration = Duration::from_secs(1);
/// The most entries `Reserve` in a batch.
const RESERVES_MAX: usize = 16;
/// The most bytes of a batch, by `Entry::encoded_length_max`. A request can have twice as many.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The last changes of so many inodes are remembered after their commit.
const REMEMBERED: usize = 16_384;

/// How far an entry has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// A create whose file is open, and which is held back for a while.
    Open,
    Waiting,
    /// It is taken, and the data of the entries that were taken with it is being stored.
    Storing,
    Ready,
}

/// The content of a new file.
#[derive(Debug)]
pub(crate) struct Data {
    pub(crate) inode: InodeId,
    pub(crate) layout: Layout,
    pub(crate) bytes: SharedBuf,
}

#[derive(Debug)]
pub(crate) struct Entry {
    /// Dropped before the data, which the next process may use as long as a record names it.
    pub(crate) kept: Option<Arc<HandoverRecord>>,
    pub(crate) number: u64,
    pub(crate) content: LogEntry,
    /// What a create carries. A new name of such a file has it too, because another host may remove
    /// the old name before the entry fails (protocol DG4).
    pub(crate) data: Option<Arc<Data>>,
    pub(crate) stage: Stage,
    /// The chains have the data.
    pub(crate) is_stored: bool,
    appended: Instant,
    /// When it was appended or released, for `AGE`.
    changed_at: Instant,
}

impl Entry {
    pub(crate) fn change(&self) -> Option<&Deferred> {
        match &self.content {
            LogEntry::Change(deferred) => Some(deferred),
            _ => None,
        }
    }

    pub(crate) fn file(&self) -> Option<&NewFile> {
        match &self.change()?.change {
            DeferredChange::Create(file) => Some(file),
            _ => None,
        }
    }

    pub(crate) fn file_mut(&mut self) -> Option<&mut NewFile> {
        match &mut self.content {
            LogEntry::Change(deferred) => match &mut deferred.change {
                DeferredChange::Create(file) => Some(file),
                _ => None,
            },
            _ => None,
        }
    }

    /// No more bytes of a request belong to this entry.
    fn encoded_length_max(&self) -> usize {
        /// Enough for the longest ACL, or for the names and the target of a symlink.
        const LARGE: usize = 5 << 10;
        /// Enough for any other step of a file, and for the id of a group.
        const STEP: usize = 512;
        const GROUP: usize = 5;
        let of_step = |step: &FileStep| match step {
            FileStep::Edit(Edit {
                change: EditChange::Acl(_),
                ..
            }) => LARGE,
            _ => STEP,
        };
        let steps = self.file().into_iter().flat_map(|it| &it.steps);
        let groups = self
            .change()
            .map_or(0, |it| it.identity.known_groups().len());
        LARGE + groups * GROUP + steps.map(of_step).sum::<usize>()
    }

    fn bytes(&self) -> usize {
        self.file()
            .and(self.data.as_ref())
            .map_or(0, |it| it.bytes.len())
    }
}

/// What an uncommitted entry does, if later changes depend on that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pending {
    Create(InodeId),
    Link(InodeId),
    /// The hash of a name with its directory.
    Removal(u64),
}

impl Pending {
    pub(crate) fn removal(directory: InodeId, name: &[u8]) -> Self {
        Self::Removal(FxBuildHasher.hash_one((directory, name)))
    }

    fn of(deferred: &Deferred) -> Option<Self> {
        match &deferred.change {
            DeferredChange::Create(_) => Some(Self::Create(deferred.inode)),
            DeferredChange::Link(_) => Some(Self::Link(deferred.inode)),
            other => other
                .removed()
                .map(|(directory, name)| Self::removal(directory, name)),
        }
    }
}

/// The entries that are not known to be committed, numbered without gaps.
#[derive(Debug)]
pub(crate) struct Log {
    committed: u64,
    entries: VecDeque<Entry>,
    /// The number of the last entry that the sender has taken.
    taken: u64,
    taken_at: Option<Instant>,
    /// When an entry was last appended or released.
    changed_at: Option<Instant>,
    /// The number of the last entry that `new_entries` has returned.
    recorded: u64,
    /// The number of the last change.
    last_change: u64,
    /// The last entry for which something waits, and since when something waits.
    awaited: Option<(u64, Instant)>,
    /// The number of the last change of each inode. Those up to `forgotten` may be missing.
    changed: FxHashMap<InodeId, u64>,
    forgotten: u64,
    pending: FxHashMap<Pending, u64>,
    bytes: usize,
    /// The sender may have to take entries earlier than it knows.
    has_news: bool,
}

impl Log {
    /// An empty log whose next entry follows this number.
    pub(crate) fn after(committed: u64) -> Self {
        Self {
            committed,
            entries: VecDeque::new(),
            taken: committed,
            taken_at: None,
            changed_at: None,
            recorded: committed,
            last_change: 0,
            awaited: None,
            changed: FxHashMap::default(),
            forgotten: committed,
            pending: FxHashMap::default(),
            bytes: 0,
            has_news: false,
        }
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    /// The number of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.committed + self.entries.len() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// The position of the entry that follows this number.
    fn index_after(&self, number: u64) -> usize {
        usize::try_from(number.saturating_sub(self.committed)).expect("the log is in memory")
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut Entry> {
        let index = self.index_after(number).checked_sub(1)?;
        self.entries.get_mut(index)
    }

    pub(crate) fn append(
        &mut self,
        content: LogEntry,
        data: Option<Arc<Data>>,
        now: Instant,
    ) -> &mut Entry {
        let number = self.last() + 1;
        let mut entry = Entry {
            kept: None,
            number,
            content,
            data,
            stage: Stage::Waiting,
            is_stored: false,
            appended: now,
            changed_at: now,
        };
        self.changed_at = Some(now);
        if let Some(deferred) = entry.change() {
            self.last_change = number;
            for inode in deferred.change.directories().chain([deferred.inode]) {
                self.changed.insert(inode, number);
            }
            self.pending
                .extend(Pending::of(deferred).map(|it| (it, number)));
        }
        if entry.file().is_some_and(|it| it.session.is_some()) {
            entry.stage = Stage::Open;
        }
        self.bytes += entry.bytes();
        self.has_news |= [1, LOG_BATCH_MAX as u64].contains(&(number - self.taken));
        self.entries.push_back(entry);
        self.entries.back_mut().expect("it was just added")
    }

    /// The entries that were appended since the last call.
    pub(crate) fn new_entries(&mut self) -> impl Iterator<Item = &mut Entry> {
        let first = self.index_after(self.recorded);
        self.recorded = self.last();
        self.entries
            .range_mut(first..)
            .filter(|it| it.kept.is_none())
    }

    /// The number of the last uncommitted change.
    pub(crate) fn last_change(&self) -> Option<u64> {
        Some(self.last_change).filter(|it| *it > self.committed)
    }

    /// The number of the last uncommitted change of an inode, or of a name in it.
    pub(crate) fn last_change_of(&self, inode: InodeId) -> Option<u64> {
        self.changed
            .get(&inode)
            .copied()
            .filter(|it| *it > self.committed)
    }

    /// Whether an entry behind this number may have changed an inode.
    pub(crate) fn has_changed_after(&self, inode: InodeId, number: u64) -> bool {
        self.changed.get(&inode).copied().unwrap_or(self.forgotten) > number
    }

    /// The number of the last uncommitted entry that does this.
    pub(crate) fn pending(&self, what: Pending) -> Option<u64> {
        self.pending.get(&what).copied()
    }

    /// The uncommitted create of a file.
    pub(crate) fn create_of(&mut self, inode: InodeId) -> Option<&mut Entry> {
        self.get_mut(self.pending(Pending::Create(inode))?)
    }

    /// The create of a file, unless the sender has taken it (protocol DG7).
    pub(crate) fn private(&mut self, inode: InodeId) -> Option<&mut Entry> {
        self.create_of(inode)
            .filter(|it| matches!(it.stage, Stage::Open | Stage::Waiting))
    }

    /// Replaces the data of a private file.
    pub(crate) fn set_data(&mut self, data: Arc<Data>) -> Option<Arc<Data>> {
        self.bytes += data.bytes.len();
        let entry = self
            .private(data.inode)
            .expect("a create that is taken never changes");
        let old = entry.data.replace(data);
        self.bytes -= old.as_ref().map_or(0, |it| it.bytes.len());
        old
    }

    /// Holds the create of a file back no longer.
    pub(crate) fn let_go(&mut self, inode: InodeId, now: Instant) {
        let next = self.taken + 1;
        if let Some(entry) = self.private(inode).filter(|it| it.stage == Stage::Open) {
            entry.stage = Stage::Waiting;
            // No entry waits longer than a create whose file stays open.
            entry.changed_at = now.min(entry.appended + (HELD - AGE));
            self.has_news |= entry.number == next || self.awaited.is_some();
            self.changed_at = Some(now);
        }
    }

    /// Notes that something waits until the entry with this number is committed.
    pub(crate) fn hurry(&mut self, number: u64, now: Instant) {
        if number > self.taken {
            let (last, _) = self.awaited.get_or_insert((0, now));
            self.has_news |= number > *last;
            *last = number.max(*last);
        }
    }

    /// The entry for which a new change has to wait, if the log is full or stuck.
    pub(crate) fn overflow(&self, now: Instant) -> Option<u64> {
        let oldest = self.entries.front()?;
        let is_full = self.entries.len() >= ENTRIES_MAX
            || self.bytes >= common::config::memory::scaled(BYTES_MAX);
        (is_full || oldest.appended + AGE_MAX <= now).then_some(oldest.number)
    }

    /// Returns and resets whether `due` may have become earlier.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    fn held_until(&self, entry: &Entry) -> Option<Instant> {
        let awaited = self
            .awaited
            .map(|(_, since)| since.max(entry.appended) + HELD_IF_AWAITED);
        let latest = entry.appended + HELD;
        (entry.stage == Stage::Open).then(|| awaited.map_or(latest, |it| it.min(latest)))
    }

    /// When the sender has to call `take`.
    pub(crate) fn due(&self) -> Option<Instant> {
        let index = self.index_after(self.taken);
        let next = self.entries.get(index)?;
        let is_urgent = self.awaited.is_some() || self.entries.len() - index >= LOG_BATCH_MAX;
        let usual = if is_urgent {
            next.appended
        } else {
            let quiet = self.changed_at? + QUIET;
            let spaced = self.taken_at.map_or(quiet, |it| quiet.max(it + SPACING));
            spaced.min(next.changed_at + AGE)
        };
        Some(self.held_until(next).unwrap_or(usual))
    }

    /// Takes entries in their order, up to a create that is held back. Returns the creates whose
    /// data has to be stored before `ready` is called.
    pub(crate) fn take(&mut self, now: Instant) -> Vec<&Entry> {
        let first = self.index_after(self.taken);
        assert!(
            first == 0 || self.entries[first - 1].stage == Stage::Ready,
            "`ready` follows each `take`"
        );
        // A program often sets the mode or the name of a file just after it has closed it.
        let is_by_age = self.awaited.is_none()
            && (self.entries.get(first)).is_some_and(|it| it.changed_at + AGE <= now);
        let is_new = |it: &Entry| is_by_age && it.file().is_some() && it.changed_at + QUIET > now;
        let is_free =
            |it: &&Entry| !is_new(it) && self.held_until(it).is_none_or(|until| until <= now);
        let count = self.entries.range(first..).take_while(is_free).count();
        self.entries
            .range_mut(first..first + count)
            .for_each(|it| it.stage = Stage::Storing);
        self.taken += count as u64;
        self.taken_at = Some(now);
        self.awaited.take_if(|(last, _)| *last <= self.taken);
        let taken = self.entries.range(first..first + count);
        taken.filter(|it| it.bytes() > 0 && !it.is_stored).collect()
    }

    /// The data of the taken entries is stored, or they say that it is refused.
    pub(crate) fn ready(&mut self) {
        let taken = self.index_after(self.taken);
        for entry in self
            .entries
            .range_mut(..taken)
            .rev()
            .take_while(|it| it.stage == Stage::Storing)
        {
            let is_refused = entry.file().is_some_and(|it| it.is_refused);
            assert!(
                entry.bytes() == 0 || entry.is_stored || is_refused,
                "a create follows its data"
            );
            entry.stage = Stage::Ready;
        }
    }

    /// The entries of the next batch. The first one follows the last committed one.
    pub(crate) fn batch(&self, may_end: bool) -> Vec<LogEntry> {
        let (mut reserves, mut bytes) = (0, 0);
        let ready = self.entries.iter().take(LOG_BATCH_MAX).take_while(|it| {
            reserves += usize::from(matches!(it.content, LogEntry::Reserve(_)));
            bytes += it.encoded_length_max();
            it.stage == Stage::Ready
                && bytes <= BATCH_BYTES_MAX
                && reserves <= RESERVES_MAX
                && (may_end || it.content != LogEntry::End)
        });
        ready.map(|it| it.content.clone()).collect()
    }

    /// Removes the entries up to this number, because they are committed or given up.
    pub(crate) fn remove_through(&mut self, number: u64) -> Vec<Entry> {
        let count = self.index_after(number).min(self.entries.len());
        let removed = Vec::from_iter(self.entries.drain(..count));
        self.committed = self.committed.max(number);
        (self.taken, self.recorded) = (self.taken.max(number), self.recorded.max(number));
        self.awaited.take_if(|(last, _)| *last <= self.taken);
        for entry in &removed {
            self.bytes -= entry.bytes();
            if let Some(what) = entry.change().and_then(Pending::of)
                && self.pending(what) == Some(entry.number)
            {
                self.pending.remove(&what);
            }
        }
        if self.changed.len() > REMEMBERED {
            self.forgotten = self.committed;
            self.changed.retain(|_, last| *last > self.forgotten);
        }
        assert!(!self.is_empty() || self.bytes == 0 && self.pending.is_empty());
        removed
    }
}

#[cfg(test)]
mod tests;
