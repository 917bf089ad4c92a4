//! Chooses the ends of group files that a full disk gives back to its file system (protocol E12).
//!
//! A free slot serves only its own size class. If the chunks at the end of a file move into the
//! free slots of their class, the file can be cut, and any class can grow by that much.
//!
//! Invariant: the chunks in the chosen tails fit into the free slots that the files have before
//! them. So no file has to grow, and at most one byte is copied for each byte that is gained.

use std::collections::{BTreeMap, BTreeSet};

use super::{Allocator, Group};
use crate::group::{GroupId, Position, SizeClass, SlotIndex};

/// For some groups, the first slot that is to be cut off.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tails(BTreeMap<GroupId, SlotIndex>);

impl Tails {
    pub(crate) fn contains(&self, position: Position) -> bool {
        self.0
            .get(&position.group)
            .is_some_and(|first| position.slot >= *first)
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Group {
    /// The number of slots that its file contains.
    fn file_slots(&self, class: SizeClass) -> u32 {
        u32::try_from(self.file_bytes / u64::from(class.slot_bytes()))
            .map_or(self.slots, |it| it.min(self.slots))
    }

    /// The number of slots up to the last one in use.
    fn needed_slots(&self) -> u32 {
        let words = (0..).zip(&self.taken).filter(|(_, word)| **word != 0);
        words.last().map_or(0, |(index, word): (u32, _)| {
            64 * (index + 1) - word.leading_zeros()
        })
    }
}

impl Allocator {
    /// The bytes of all free slots in the group files.
    pub(crate) fn stranded_bytes(&self) -> u64 {
        self.all_file_bytes().saturating_sub(self.used_bytes)
    }

    /// Chooses tails of about `bytes_max` in all, of other groups than `skipped`. The emptiest
    /// groups come first, because they need the fewest copies.
    pub(crate) fn tails(&self, bytes_max: u64, skipped: &BTreeSet<GroupId>) -> Tails {
        let (mut free, mut groups) = (BTreeMap::<SizeClass, u64>::new(), Vec::new());
        for (&class, entry) in &self.classes {
            for (&number, group) in &entry.groups {
                let slots = group.file_slots(class);
                *free.entry(class).or_default() +=
                    u64::from(slots.saturating_sub(group.taken_count));
                let used_permille = u64::from(group.taken_count) * 1000 / u64::from(slots.max(1));
                groups.push((used_permille, GroupId { class, number }, slots));
            }
        }
        groups.retain(|(_, group, _)| !skipped.contains(group));
        groups.sort_unstable();
        let (mut tails, mut left) = (Tails::default(), bytes_max);
        for (_, group, slots) in groups {
            let (free, slot_bytes) = (
                free.entry(group.class).or_default(),
                u64::from(group.class.slot_bytes()),
            );
            let cut = u32::try_from(left.div_ceil(slot_bytes).min(*free))
                .map_or(slots, |it| it.min(slots));
            if cut > 0 {
                tails.0.insert(group, SlotIndex(slots - cut));
                *free -= u64::from(cut);
                left = left.saturating_sub(u64::from(cut) * slot_bytes);
            }
        }
        tails
    }

    /// Allocates a slot that its file contains already, and that is in none of the tails.
    pub(crate) fn take_before(&mut self, class: SizeClass, tails: &Tails) -> Option<Position> {
        let entry = self.classes.get(&class)?;
        let position = entry.by_free.iter().find_map(|&(_, number)| {
            let state = entry.groups.get(&number)?;
            let position = Position {
                group: GroupId { class, number },
                slot: state.lowest_free()?,
            };
            (position.end() <= state.file_bytes && !tails.contains(position)).then_some(position)
        })?;
        self.take_at(position).then_some(position)
    }

    /// Counts the file of a group as ending with its last slot in use. Returns the new size if it
    /// is smaller. The caller must cut the file before it lets any file grow.
    pub(crate) fn trim(&mut self, id: GroupId) -> Option<u64> {
        let group = self
            .classes
            .get_mut(&id.class)?
            .groups
            .get_mut(&id.number)?;
        let bytes = u64::from(group.needed_slots()) * u64::from(id.class.slot_bytes());
        (bytes < group.file_bytes).then(|| {
            (group.file_bytes, group.durable_bytes) = (bytes, group.durable_bytes.min(bytes));
            bytes
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries all ways to use the slots of three files with four slots each.
    #[test]
    fn the_chunks_of_the_tails_fit_before_them_and_all_free_slots_are_gained() {
        let class = SizeClass::from_index(0).unwrap();
        let slot_bytes = u64::from(class.slot_bytes());
        let groups = [0, 1, 2].map(|number| GroupId { class, number });
        let position = |bit: u32| Position {
            group: groups[bit as usize / 4],
            slot: SlotIndex(bit % 4),
        };
        for (used, slots_max) in (0..1_u32 << 12).flat_map(|used| [(used, 3), (used, 12)]) {
            let mut allocator = Allocator::new(0, &groups.map(|it| (it, 4 * slot_bytes)));
            let taken = Vec::from_iter((0..12).filter(|bit| used >> bit & 1 == 1).map(position));
            assert!(taken.iter().all(|it| allocator.take_at(*it)));
            let before = allocator.stranded_bytes();
            let tails = allocator.tails(slots_max * slot_bytes, &BTreeSet::new());
            for old in taken.into_iter().filter(|it| tails.contains(*it)) {
                allocator.take_before(class, &tails).unwrap();
                allocator.release(old);
            }
            for group in tails.groups() {
                assert!(allocator.trim(group).is_some());
            }
            assert!(
                allocator.stranded_bytes() <= before.saturating_sub(slots_max * slot_bytes),
                "{used:b}"
            );
            let mut all = (0..12).map(position).filter(|it| allocator.is_taken(*it));
            assert!(all.all(|it| Some(it.end()) <= allocator.file_bytes(it.group)));
        }
    }
}
