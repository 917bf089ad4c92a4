//! Keeps track of which slots are in use. Pure: `slots` handles files, durability and readers.
//!
//! New chunks go to the fullest group with a free slot, and there to the lowest free slot. So
//! groups become empty and can be deleted, and files grow no further than needed.
//!
//! Invariant: `by_free` of a class contains exactly its groups with a free slot, and `used_bytes`
//! is the sum over all slots in use. `check` verifies both.

mod tails;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::Instant;

use crate::group::{GROUP_SLOTS_MAX, GROUP_SLOTS_MIN, GroupId, Position, SizeClass, SlotIndex};

pub(crate) use self::tails::Tails;

/// An empty group is kept for the next chunk of its class if its file is not larger than this. This
/// saves creating a file and wastes little space.
const KEPT_BYTES_MAX: u64 = 64 << 20;

/// The slots of one disk that are in use.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    classes: BTreeMap<SizeClass, Class>,
    /// The size to which a group may grow, unless that is too little for the fewest slots.
    group_bytes: u64,
    used_bytes: u64,
}

#[derive(Debug, Default)]
struct Class {
    groups: BTreeMap<u32, Group>,
    /// The number of slots in each of them.
    slots: u32,
    /// (number of free slots, group number) of each group with a free slot. The first one is the
    /// fullest.
    by_free: BTreeSet<(u32, u32)>,
    /// Larger than every group number used since the start. A `u64`, so that it can exceed the
    /// largest group number.
    next_number: u64,
}

#[derive(Debug, Default)]
struct Group {
    /// One bit for each slot, up to the highest one that was in use.
    taken: Vec<u64>,
    /// So many words at its start have no free slot.
    full_words: u32,
    slots: u32,
    taken_count: u32,
    /// Since when it is known to be empty.
    emptied: Option<Instant>,
    /// The current size of the file.
    file_bytes: u64,
    /// The size of the file that survives a crash.
    durable_bytes: u64,
}

impl Group {
    fn free_count(&self) -> u32 {
        self.slots - self.taken_count
    }

    fn word(&self, index: u32) -> u64 {
        self.taken.get(index as usize).copied().unwrap_or(0)
    }

    fn is_taken(&self, slot: SlotIndex) -> bool {
        self.word(slot.0 / 64) >> (slot.0 % 64) & 1 == 1
    }

    fn flip(&mut self, slot: SlotIndex) {
        let index = slot.0 / 64;
        self.taken
            .resize(self.taken.len().max(index as usize + 1), 0);
        self.taken[index as usize] ^= 1 << (slot.0 % 64);
        (self.full_words, self.emptied) = (self.full_words.min(index), None);
        while self.word(self.full_words) == u64::MAX {
            self.full_words += 1;
        }
    }

    fn lowest_free(&self) -> Option<SlotIndex> {
        let slot = self.full_words * 64 + self.word(self.full_words).trailing_ones();
        (slot < self.slots).then_some(SlotIndex(slot))
    }
}

/// The state of a group after a slot was released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    InUse,
    /// Exactly half of its slots are in use now.
    HalfEmpty,
    Empty,
}

impl Allocator {
    /// Begins with these files and no slot in use. A file that is larger than `group_bytes`, as
    /// after the disk has become smaller, sets the size for its class.
    pub(crate) fn new(group_bytes: u64, groups: &[(GroupId, u64)]) -> Self {
        let (mut allocator, mut groups) = (
            Self {
                group_bytes,
                ..Self::default()
            },
            groups.to_vec(),
        );
        groups.sort_by_key(|(_, file_bytes)| Reverse(*file_bytes));
        for (group, file_bytes) in groups {
            allocator.add_group(group, file_bytes);
        }
        allocator
    }

    /// The size to which the groups of a class grow.
    pub(crate) fn group_bytes(&self, class: SizeClass) -> u64 {
        self.classes.get(&class).map_or(0, |it| u64::from(it.slots)) * u64::from(class.slot_bytes())
    }

    /// Adds a group without slots in use. Until the group is synced, a crash may shorten its file.
    pub(crate) fn add_group(&mut self, group: GroupId, file_bytes: u64) {
        let class = self.classes.entry(group.class).or_default();
        class.next_number = class.next_number.max(u64::from(group.number) + 1);
        if class.groups.is_empty() {
            let slots = self.group_bytes.max(file_bytes) / u64::from(group.class.slot_bytes());
            class.slots = u32::try_from(slots)
                .unwrap_or(u32::MAX)
                .clamp(GROUP_SLOTS_MIN, GROUP_SLOTS_MAX);
        }
        let added = Group {
            file_bytes,
            slots: class.slots,
            ..Group::default()
        };
        class.by_free.insert((added.free_count(), group.number));
        let before = class.groups.insert(group.number, added);
        assert!(before.is_none(), "group {group} was added twice");
    }

    /// The id for a new group; `None` when all numbers are used up.
    pub(crate) fn new_group(&mut self, class: SizeClass) -> Option<GroupId> {
        let entry = self.classes.entry(class).or_default();
        let number = u32::try_from(entry.next_number).ok()?;
        entry.next_number += 1;
        Some(GroupId { class, number })
    }

    /// Allocates a slot; `None` when all groups of the class are full.
    pub(crate) fn take(&mut self, class: SizeClass) -> Option<Position> {
        let entry = self.classes.get_mut(&class)?;
        let &(_, number) = entry.by_free.first()?;
        let group = GroupId { class, number };
        let slot = entry.groups.get(&number)?.lowest_free()?;
        let position = Position { group, slot };
        let taken = self.take_at(position);
        assert!(taken, "slot {position} was free");
        Some(position)
    }

    /// Marks this slot as used. Returns false when it is in use already or its group is unknown.
    pub(crate) fn take_at(&mut self, position: Position) -> bool {
        let Position { group, slot } = position;
        let Some(class) = self.classes.get_mut(&group.class) else {
            return false;
        };
        let Some(entry) = class.groups.get_mut(&group.number) else {
            return false;
        };
        if slot.0 >= entry.slots || entry.is_taken(slot) {
            return false;
        }
        class.by_free.remove(&(entry.free_count(), group.number));
        entry.flip(slot);
        entry.taken_count += 1;
        if entry.free_count() > 0 {
            class.by_free.insert((entry.free_count(), group.number));
        }
        self.used_bytes += u64::from(group.class.slot_bytes());
        true
    }

    /// Frees a slot.
    pub(crate) fn release(&mut self, position: Position) -> Released {
        let Position { group, slot } = position;
        let class = self.classes.get_mut(&group.class);
        let entry = class.and_then(|class| {
            let entry = class.groups.get_mut(&group.number)?;
            Some((&mut class.by_free, entry))
        });
        let (by_free, entry) = entry.expect("a taken slot lies in a known group");
        assert!(entry.is_taken(slot), "slot {position} was taken");
        by_free.remove(&(entry.free_count(), group.number));
        entry.flip(slot);
        entry.taken_count -= 1;
        by_free.insert((entry.free_count(), group.number));
        self.used_bytes -= u64::from(group.class.slot_bytes());
        match entry.taken_count {
            0 => Released::Empty,
            taken if taken == entry.slots / 2 => Released::HalfEmpty,
            _ => Released::InUse,
        }
    }

    /// The current size of the group's file.
    pub(crate) fn file_bytes(&self, group: GroupId) -> Option<u64> {
        let entry = self.classes.get(&group.class)?.groups.get(&group.number)?;
        Some(entry.file_bytes)
    }

    /// The size of all group files together.
    pub(crate) fn all_file_bytes(&self) -> u64 {
        let groups = self
            .classes
            .values()
            .flat_map(|class| class.groups.values());
        groups.map(|group| group.file_bytes).sum()
    }

    /// By how much a file must grow for the slot that `take` would choose.
    pub(crate) fn growth_for(&self, class: SizeClass) -> u64 {
        let in_group = self.classes.get(&class).and_then(|entry| {
            let &(_, number) = entry.by_free.first()?;
            let state = entry.groups.get(&number)?;
            let (group, slot) = (GroupId { class, number }, state.lowest_free()?);
            Some(
                Position { group, slot }
                    .end()
                    .saturating_sub(state.file_bytes),
            )
        });
        in_group.unwrap_or(class.slot_bytes().into())
    }

    /// Records that the file of a group has grown.
    pub(crate) fn set_file_bytes(&mut self, group: GroupId, bytes: u64) {
        let class = self.classes.get_mut(&group.class);
        if let Some(entry) = class.and_then(|class| class.groups.get_mut(&group.number)) {
            entry.file_bytes = entry.file_bytes.max(bytes);
        }
    }

    /// The size of the group's file that survives a crash.
    pub(crate) fn durable_bytes(&self, group: GroupId) -> Option<u64> {
        let entry = self.classes.get(&group.class)?.groups.get(&group.number)?;
        Some(entry.durable_bytes)
    }

    /// Records that a group was synced when its file had this size.
    pub(crate) fn set_durable_bytes(&mut self, group: GroupId, bytes: u64) {
        let class = self.classes.get_mut(&group.class);
        if let Some(entry) = class.and_then(|class| class.groups.get_mut(&group.number)) {
            entry.durable_bytes = entry.durable_bytes.max(bytes);
        }
    }

    /// The groups that are worth compacting, emptiest first: at most half of their slots are in
    /// use, and their chunks fit into free slots of other groups of the class that are in use.
    ///
    /// At least half of each such group is free, so at most one byte is copied for each byte of
    /// space that is gained.
    pub(crate) fn compaction_candidates(&self) -> Vec<GroupId> {
        let mut worth = Vec::new();
        for (&class, entry) in &self.classes {
            let in_use = entry.by_free.range(..(entry.slots, 0));
            let mut free_elsewhere: u64 = in_use.clone().map(|&(free, _)| u64::from(free)).sum();
            let mut moved: u64 = 0;
            for &(free, number) in in_use.rev() {
                let taken = entry.slots - free;
                free_elsewhere -= u64::from(free);
                moved += u64::from(taken);
                if taken > entry.slots / 2 || moved > free_elsewhere {
                    break;
                }
                worth.push(GroupId { class, number });
            }
        }
        worth
    }

    /// Allocates a slot in a group that is in use and not one of `groups`; `None` when there is
    /// none. Prefers a slot that the group's file already contains: compaction frees space, so it
    /// must work when the file system is full.
    pub(crate) fn take_outside(
        &mut self,
        class: SizeClass,
        groups: &BTreeSet<GroupId>,
    ) -> Option<Position> {
        let entry = self.classes.get(&class)?;
        let in_use = entry.by_free.range(..(entry.slots, 0));
        let in_use = in_use.map(|&(_, number)| GroupId { class, number });
        let mut free = in_use
            .filter(|group| !groups.contains(group))
            .filter_map(|group| {
                let state = entry.groups.get(&group.number)?;
                let slot = state.lowest_free()?;
                Some((Position { group, slot }, state.file_bytes))
            })
            .peekable();
        let (fullest, _) = *free.peek()?;
        let there = free.find(|(position, file_bytes)| position.end() <= *file_bytes);
        let position = there.map_or(fullest, |(position, _)| position);
        self.take_at(position).then_some(position)
    }

    /// Removes the empty groups and returns them. With `keeps`, which has the present time and a
    /// duration, they stay for that long, and a small group of each class stays for ever.
    pub(crate) fn take_empty_groups(&mut self, keeps: Option<(Instant, Duration)>) -> Vec<GroupId> {
        let mut retired = Vec::new();
        for (&class, entry) in &mut self.classes {
            let empty = entry.by_free.range((entry.slots, 0)..);
            let mut empty: Vec<u32> = empty.map(|&(_, number)| number).collect();
            let is_small = |number| {
                let group: Option<&Group> = entry.groups.get(number);
                group.is_some_and(|group| group.file_bytes <= KEPT_BYTES_MAX)
            };
            if keeps.is_some()
                && let Some(kept) = empty.iter().position(is_small)
            {
                empty.remove(kept);
            }
            for number in empty {
                if let Some(((now, time), group)) = keeps.zip(entry.groups.get_mut(&number))
                    && now < *group.emptied.get_or_insert(now) + time
                {
                    continue;
                }
                entry.by_free.remove(&(entry.slots, number));
                entry.groups.remove(&number);
                retired.push(GroupId { class, number });
            }
        }
        retired
    }

    /// Bytes of all slots in use.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub(crate) fn is_taken(&self, position: Position) -> bool {
        self.classes
            .get(&position.group.class)
            .and_then(|class| class.groups.get(&position.group.number))
            .is_some_and(|group| group.is_taken(position.slot))
    }

    /// The number of slots in use and the number of groups.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let groups = self
            .classes
            .values()
            .flat_map(|class| class.groups.values());
        groups.fold((0, 0), |(slots, groups), group| {
            (slots + u64::from(group.taken_count), groups + 1)
        })
    }

    /// Checks the invariants above and adds a description of each violation to `problems`.
    pub(crate) fn check(&self, problems: &mut Vec<String>) {
        let mut used_bytes = 0;
        for (class, entry) in &self.classes {
            let mut by_free = BTreeSet::new();
            for (&number, group) in &entry.groups {
                let taken: u32 = group.taken.iter().map(|word| word.count_ones()).sum();
                if taken != group.taken_count {
                    problems.push(format!(
                        "group {class}/{number} has a wrong count of used slots"
                    ));
                }
                if group.free_count() > 0 {
                    by_free.insert((group.free_count(), number));
                }
                used_bytes += u64::from(taken) * u64::from(class.slot_bytes());
            }
            if by_free != entry.by_free {
                problems.push(format!("the index of free slots of class {class} is wrong"));
            }
        }
        if used_bytes != self.used_bytes {
            problems.push(format!(
                "{} bytes are counted as used, but {used_bytes} are used",
                self.used_bytes
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn class() -> SizeClass {
        SizeClass::from_index(0).unwrap()
    }

    fn group(number: u32) -> GroupId {
        let class = class();
        GroupId { class, number }
    }

    fn one() -> Option<(Instant, Duration)> {
        Some((common::env::Env::real().now(), Duration::ZERO))
    }

    fn healthy(allocator: &Allocator) {
        let mut problems = Vec::new();
        allocator.check(&mut problems);
        assert_eq!(problems, Vec::<String>::new());
    }

    #[test]
    fn the_fullest_group_is_filled_first() {
        let mut allocator = Allocator::default();
        for number in [0, 1] {
            allocator.add_group(group(number), 0);
        }
        let in_second = Position {
            group: GroupId {
                class: class(),
                number: 1,
            },
            slot: SlotIndex(3),
        };
        assert!(allocator.take_at(in_second) && !allocator.take_at(in_second));
        let next = allocator.take(class()).unwrap();
        assert_eq!((next.group.number, next.slot), (1, SlotIndex(0)));
        healthy(&allocator);
    }

    #[test]
    fn a_full_group_has_no_free_slot_and_one_empty_group_is_kept() {
        let mut allocator = Allocator::default();
        for _ in 0..3 {
            let group = allocator.new_group(class()).unwrap();
            allocator.add_group(group, 0);
        }
        let taken: Vec<Position> = std::iter::from_fn(|| allocator.take(class())).collect();
        assert_eq!(taken.len(), 3 * 256);
        assert_eq!(allocator.used_bytes(), 3 << 20);
        let empties = taken
            .iter()
            .filter(|&&position| allocator.release(position) == Released::Empty);
        assert_eq!(empties.count(), 3);
        assert_eq!(allocator.take_empty_groups(one()).len(), 2);
        assert_eq!(allocator.take_empty_groups(one()).len(), 0);
        assert_eq!(allocator.new_group(class()).unwrap().number, 3);
        healthy(&allocator);
    }

    #[test]
    fn a_large_empty_group_is_not_kept() {
        let mut allocator = Allocator::default();
        for (number, file_bytes) in [(0, KEPT_BYTES_MAX + 1), (1, KEPT_BYTES_MAX), (2, 0)] {
            allocator.add_group(group(number), file_bytes);
        }
        assert_eq!(allocator.take_empty_groups(one()), [group(0), group(2)]);
        allocator.set_file_bytes(group(1), KEPT_BYTES_MAX + 1);
        assert_eq!(allocator.take_empty_groups(one()), [group(1)]);
        healthy(&allocator);
    }

    #[test]
    fn group_numbers_are_never_reused() {
        let mut allocator = Allocator::default();
        allocator.add_group(group(u32::MAX - 1), 0);
        assert_eq!(allocator.new_group(class()), Some(group(u32::MAX)));
        assert_eq!(allocator.new_group(class()), None);
    }

    #[test]
    fn groups_are_compacted_when_others_have_enough_free_slots() {
        let fill = |counts: &[u16]| {
            let mut allocator = Allocator::default();
            for (number, &count) in (0..).zip(counts) {
                allocator.add_group(group(number), 0);
                for slot in (0..count.into()).map(SlotIndex) {
                    let group = group(number);
                    assert!(allocator.take_at(Position { group, slot }));
                }
            }
            allocator
        };
        let worth = |counts: &[u16]| -> Vec<u32> {
            let worth = fill(counts).compaction_candidates().into_iter();
            worth.map(|group| group.number).collect()
        };
        // A single group, full groups, and groups with free slots only in an empty group.
        for counts in [
            &[3][..],
            &[256, 256],
            &[128, 0],
            &[129, 129, 129],
            &[256, 1],
        ] {
            assert_eq!(worth(counts), [] as [u32; 0], "{counts:?}");
        }
        assert_eq!(worth(&[128, 128]), [1]);
        // One pass is enough after half of a disk was removed (protocol GW7).
        for groups in [40, 400] {
            assert_eq!(worth(&vec![128; groups]).len(), groups / 2);
        }
        assert_eq!(worth(&[200, 57, 256]), [] as [u32; 0]);
        assert_eq!(worth(&[200, 56, 256]), [1]);
        assert_eq!(worth(&[60, 200, 50, 110, 0]), [2, 0]);
        let mut allocator = fill(&[60, 200, 50, 110, 0]);
        let leaving: BTreeSet<GroupId> = [group(2), group(0)].into();
        for _ in 0..110 {
            let position = allocator.take_outside(class(), &leaving).unwrap();
            assert!([1, 3].contains(&position.group.number));
        }
        assert_eq!(
            allocator
                .take_outside(class(), &leaving)
                .unwrap()
                .group
                .number,
            3
        );
        // A group whose file already has space is preferred to a fuller one that would have to
        // grow.
        let mut allocator = fill(&[60, 200, 50, 110, 0]);
        allocator.set_file_bytes(group(3), 1 << 24);
        let position = allocator.take_outside(class(), &leaving).unwrap();
        assert_eq!((position.group.number, position.slot), (3, SlotIndex(110)));
        healthy(&allocator);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn no_slot_is_allocated_twice(steps in prop::collection::vec((any::<bool>(), 0..1000_usize), 1..600)) {
            let mut allocator = Allocator::default();
            let mut held: Vec<Position> = Vec::new();
            for (take, pick) in steps {
                if take || held.is_empty() {
                    let position = allocator.take(class()).unwrap_or_else(|| {
                        let group = allocator.new_group(class()).unwrap();
                        allocator.add_group(group, 0);
                        allocator.take(class()).unwrap()
                    });
                    prop_assert!(!held.contains(&position));
                    held.push(position);
                } else {
                    let position = held.swap_remove(pick % held.len());
                    allocator.release(position);
                }
                allocator.take_empty_groups(one());
            }
            healthy(&allocator);
            prop_assert_eq!(allocator.counts().0, held.len() as u64);
        }
    }
}
