//! Decides which of two targets that have served last continues their chain, or whether they must
//! be merged first (protocol DU4).
//!
//! The managers continue with the target that has the highest rank. Invariant: a target outranks
//! another one only if it has each version of that one that may have been acknowledged.

use types::{
    chunk::{ChunkId, ChunkMeta, PendingMeta},
    stored_namespace,
    version::{ChainVersion, ReplicaRank},
};

use crate::replica::{
    horizon::Horizon,
    sync::{newest, version_sum},
    update::VERSION_MAX,
};

#[cfg(test)]
mod tests;

/// A target that lacks more chunks than this has the lower sum anyway, unless a horizon is lost.
const CHUNKS_MAX: usize = if cfg!(test) { 1 << 8 } else { 1 << 14 };

/// What a target knows about its position in the last serving set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rank {
    /// The sum of the newest versions of its chunks when it was opened.
    sum: u64,
    /// The versions that it has taken from others, and those of others that do not count.
    credit: u64,
    /// Its own versions that do not count, because a resync may have undone them.
    debit: u64,
    /// It precedes a target with this sum, although a lost horizon keeps the sums from showing
    /// that.
    above: Option<u64>,
    /// It follows a target with this sum, although a lost horizon keeps the sums from showing that.
    below: Option<u64>,
}

/// How a target relates to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It has all that counts. So many pending versions of the other target do not count.
    Ahead { undone: u64 },
    /// The other target has all that counts. So many pending versions of this one do not count.
    Behind { undone: u64 },
    /// It has taken the newer versions of the other target, which has added `gain` to its sum.
    Merged { gain: u64 },
}

/// What follows from a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing has to be copied.
    Decided(Relation),
    /// Each may have acknowledged versions that the other lacks. This target takes
    /// `Comparison::newer`.
    Merge,
    /// A merge is needed, but too many chunks differ.
    TooDifferent,
}

impl Rank {
    /// The rank of a target that was not compared with any other.
    pub(crate) fn of(sum: u64) -> Self {
        Self {
            sum,
            ..Self::default()
        }
    }

    /// The rank after a comparison has ended with this relation.
    #[must_use]
    pub(crate) fn after(mut self, found: &Comparison, relation: Relation) -> Self {
        match relation {
            Relation::Ahead { undone } => self.credit += undone,
            Relation::Behind { undone } => self.debit += undone,
            // With equal sums, the target that has seen both is the safer choice.
            Relation::Merged { gain } => self.credit += gain + 1,
        }
        if found.has_lost_horizon() {
            let theirs = found.their_sum.saturating_add(found.their_horizon.sum);
            if matches!(relation, Relation::Behind { .. }) {
                self.below = Some(self.below.map_or(theirs, |it| it.min(theirs)));
            } else {
                // The lead orders two targets that are both ahead of a third one.
                self.above = self.above.max(Some(theirs.saturating_add(found.mine.lead)));
            }
        }
        self
    }

    /// The form in which the managers compare ranks.
    pub(crate) fn reported(self) -> ReplicaRank {
        let counted = self
            .sum
            .saturating_add(self.credit)
            .saturating_sub(self.debit);
        let lowest = self.above.map_or(0, |it| it.saturating_add(1));
        let highest = self.below.map_or(u64::MAX, |it| it.saturating_sub(1));
        ReplicaRank(counted.max(lowest).min(highest))
    }
}

/// The differences between this target and another one.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    mine: Surplus,
    theirs: Surplus,
    /// The versions that a merge takes, and by how many versions each is ahead.
    pub(crate) newer: Vec<(ChunkId, PendingMeta, u32)>,
    /// The sum of the versions that the other target has records of.
    their_sum: u64,
    my_horizon: Horizon,
    /// It must be set before the first chunk is added.
    pub(crate) their_horizon: Horizon,
}

impl Comparison {
    pub(crate) fn new(my_horizon: Horizon) -> Self {
        Self {
            my_horizon,
            ..Self::default()
        }
    }

    /// Adds a chunk in which the targets differ.
    pub(crate) fn add_difference(&mut self, own: Option<&ChunkMeta>, other: Option<&ChunkMeta>) {
        self.mine.add(own, other, &self.their_horizon);
        if let Some((lead, other)) = self.theirs.add(other, own, &self.my_horizon).zip(other)
            && self.newer.len() <= CHUNKS_MAX
            && !(other.id == ChunkId::HORIZON && self.their_horizon.is_unknown())
        {
            self.newer.push((other.id, newest(other), lead));
        }
    }

    /// Adds chunks of the other target to its sum, whether they differ or not.
    pub(crate) fn count_theirs(&mut self, chunks: &[ChunkMeta]) {
        self.their_sum = self.their_sum.saturating_add(version_sum(chunks));
    }

    /// Decides when all chunks are added. `is_merging` says that an earlier attempt has taken some
    /// versions. That merge must be completed, because they hide the differences.
    pub(crate) fn verdict(&self, is_merging: bool) -> Verdict {
        match self.relation().filter(|_| !is_merging) {
            Some(relation) => Verdict::Decided(relation),
            None if self.newer.len() > CHUNKS_MAX => Verdict::TooDifferent,
            None => Verdict::Merge,
        }
    }

    fn relation(&self) -> Option<Relation> {
        let (mine, theirs) = (&self.mine, &self.theirs);
        match (mine.latest, theirs.latest) {
            (Some(_), None) => Some(Relation::Ahead { undone: 0 }),
            // If nothing differs, a known horizon is to replace a lost one.
            (None, None) if self.their_horizon.is_unknown() => Some(Relation::Ahead { undone: 0 }),
            (None, _) => Some(Relation::Behind { undone: 0 }),
            _ if mine.is_undone_before(theirs) => Some(Relation::Behind {
                undone: mine.pending,
            }),
            _ if theirs.is_undone_before(mine) => Some(Relation::Ahead {
                undone: theirs.pending,
            }),
            _ => None,
        }
    }

    /// The relation that counts if a merge fails and the sums do not tell: a target that has lost
    /// committed versions follows one that has not.
    pub(crate) fn fallback(&self) -> Option<Relation> {
        match (
            self.has_lost_horizon(),
            self.theirs.lost > 0,
            self.mine.lost > 0,
        ) {
            (true, true, false) => Some(Relation::Behind { undone: 0 }),
            (true, false, true) => Some(Relation::Ahead { undone: 0 }),
            _ => None,
        }
    }

    /// Whether a merge must first make the own horizon cover all files, because this is an old disk
    /// and the other target cannot say what it has forgotten since.
    pub(crate) fn must_cover_all_files(&self) -> bool {
        self.theirs.lost > 0 && self.their_horizon.is_unknown()
    }

    /// Whether a sum lacks the forgotten versions, so that only the comparison can decide.
    fn has_lost_horizon(&self) -> bool {
        self.my_horizon.is_unknown() || self.their_horizon.is_unknown()
    }
}

/// The versions of a target that another one of the last serving set lacks (protocol DU4).
#[derive(Debug, Default)]
struct Surplus {
    /// The newest version of the chain in which one of them was made; `None` if there are none.
    latest: Option<ChainVersion>,
    /// How many of them are pending.
    pending: u64,
    /// By how many versions their chunks are ahead in all.
    lead: u64,
    /// How many committed ones the other target has lost, because it cannot have forgotten them.
    lost: u64,
    /// Whether one of them is committed, or follows a committed one that the other target lacks.
    has_committed: bool,
    /// Whether the other target has continued such a chunk from an earlier state.
    has_diverged: bool,
    /// Whether files may have been forgotten here of which the other target still has data (GW1).
    has_forgotten: bool,
}

impl Surplus {
    /// Whether a resync may have undone these versions before those of `other` were made. It undoes
    /// committed ones only after `force-last-serving` or the wait of DU5, so that needs evidence.
    fn is_undone_before(&self, other: &Self) -> bool {
        other.has_forgotten
            || !self.has_forgotten
                && self.latest < other.latest
                && (!self.has_committed || self.has_diverged)
    }

    /// Counts a chunk. Returns by how many versions it is ahead, if it can replace the other one.
    fn add(
        &mut self,
        own: Option<&ChunkMeta>,
        other: Option<&ChunkMeta>,
        other_horizon: &Horizon,
    ) -> Option<u32> {
        let (new, old) = (newest(own?), other.map(newest));
        let is_horizon = own?.id == ChunkId::HORIZON;
        // The repair that has emptied a horizon has also lost its version (GW1).
        if is_horizon
            && old
                .as_ref()
                .is_some_and(|it| it.length.min(new.length) == 0)
        {
            return None;
        }
        // Its versions begin again after that, so a higher one can be older.
        let is_older = old
            .as_ref()
            .is_some_and(|it| it.chain_version > new.chain_version);
        let lead = new
            .update_version
            .0
            .checked_sub(old.as_ref().map_or(0, |it| it.update_version.0))?;
        // The number of a refused or undone update is used again.
        let content = |it: &PendingMeta| it.exists.then_some((it.length, it.checksum));
        if lead == 0 && old.is_none_or(|old| content(&old) == content(&new))
            || new.update_version.0 > VERSION_MAX
        {
            return None;
        }
        let is_pending = own?.pending.is_some();
        self.latest = self.latest.max(Some(new.chain_version));
        self.pending += u64::from(is_pending);
        self.lead += u64::from(lead);
        if !is_pending || lead > 1 {
            self.has_committed = true;
            let file = own?.id.inode;
            let may_be_forgotten = other_horizon.covers(file) || stored_namespace::owns(file);
            self.lost +=
                u64::from(!is_horizon && lead > 0 && (other.is_some() || !may_be_forgotten));
            self.has_forgotten |= is_horizon && lead > 1 && !is_older;
            let committed = other.filter(|it| it.commit_version.0 > 0);
            self.has_diverged |= committed.is_some_and(|it| {
                it.commit_version == new.update_version || it.chain_version > new.chain_version
            });
        }
        (lead > 0 || !is_pending && other?.pending.is_some()).then_some(lead)
    }
}
