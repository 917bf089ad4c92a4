//! Where chunks lie: size classes, groups of slots, and the positions of slots.
//!
//! Slots have 4 KiB to 64 MiB in whole blocks, with four sizes for each doubling. A group is a file
//! of slots of one size class. The slot with index `i` starts at byte `i * slot size`.

use std::fmt;

use types::{
    chunk::ChunkId,
    stored_namespace::{LOG_CHUNK_SIZE, is_log},
};

/// The fewest slots in a group.
pub(crate) const GROUP_SLOTS_MIN: u32 = 256;
/// The most slots in a group. A record at rest has three bytes for the index.
pub(crate) const GROUP_SLOTS_MAX: u32 = 1 << 24;

/// The unit of checksums and of writes: every write starts at the start of a block and is padded
/// with zeros to the end of a block. A power of two, and a multiple of the device's logical block
/// size.
pub const BLOCK_BYTES: u32 = 4096;

/// The alignment of reads, writes and their buffers.
pub(crate) const DEVICE_BLOCK_BYTES: u32 = 4096;

/// One of the slot sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SizeClass(u8);

impl SizeClass {
    /// The number of classes: 4, 8, 12, 16, 20, 24, 28, 32, 40 KiB, and so on up to 64 MiB.
    pub const COUNT: u8 = 52;

    /// All classes, smallest first.
    pub fn all() -> impl Iterator<Item = SizeClass> {
        (0..Self::COUNT).map(SizeClass)
    }

    /// The class with this index, if it exists.
    pub fn from_index(index: u8) -> Option<Self> {
        (index < Self::COUNT).then_some(Self(index))
    }

    /// The smallest class whose slots hold `length` bytes; `None` above 64 MiB.
    pub fn holding(length: u32) -> Option<Self> {
        Self::all().find(|class| class.slot_bytes() >= length)
    }

    /// The class for `length` bytes of a chunk whose slot has the class `old` (protocol GW4). A
    /// chunk that outgrows its slot gets a power of two, so that appends seldom copy it. A chunk
    /// of the namespace's log will be filled, so it gets its whole slot at once.
    pub(crate) fn of_chunk(chunk: ChunkId, length: u32, old: Option<Self>) -> Option<Self> {
        let length = if is_log(chunk.inode) {
            length.max(LOG_CHUNK_SIZE)
        } else {
            length
        };
        match old {
            Some(old) if length > old.slot_bytes() => {
                Self::holding(length.checked_next_power_of_two()?)
            }
            Some(old) if length > old.slot_bytes() / 2 => Some(old),
            _ => Self::holding(length),
        }
    }

    /// The index of the class in the order of sizes.
    pub fn index(self) -> u8 {
        self.0
    }

    /// Bytes in a slot.
    pub fn slot_bytes(self) -> u32 {
        let (doublings, step) = (u32::from(self.0 / 4), u32::from(self.0 % 4));
        BLOCK_BYTES
            * match doublings {
                0 => step + 1,
                _ => (step + 5) << (doublings - 1),
            }
    }
}

/// The name of the class's directory: `4k` to `64m`.
impl fmt::Display for SizeClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.slot_bytes() >> 10 {
            kib if kib % 1024 != 0 => write!(f, "{kib}k"),
            kib => write!(f, "{}m", kib >> 10),
        }
    }
}

/// A group file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    /// The size class of its slots.
    pub class: SizeClass,
    /// The number of the group within its class.
    pub number: u32,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:08}", self.class, self.number)
    }
}

/// The index of a slot in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotIndex(pub u32);

/// The position of one slot on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The group.
    pub group: GroupId,
    /// The slot in it.
    pub slot: SlotIndex,
}

impl Position {
    /// Where the slot starts in the group's file.
    pub fn offset(self) -> u64 {
        u64::from(self.slot.0) * u64::from(self.group.class.slot_bytes())
    }

    /// Where the slot ends in the group's file.
    pub fn end(self) -> u64 {
        self.offset() + u64::from(self.group.class.slot_bytes())
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.group, self.slot.0)
    }
}

/// The number of blocks that `length` bytes take.
pub(crate) fn block_count(length: u32) -> u32 {
    length.div_ceil(BLOCK_BYTES)
}

/// `length` rounded up to whole blocks.
pub(crate) fn round_up(length: u32) -> u32 {
    block_count(length) * BLOCK_BYTES
}

/// `length` rounded down to whole blocks.
pub(crate) fn round_down(length: u32) -> u32 {
    length - length % BLOCK_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_sufficient_class_is_chosen() {
        let class = |length| SizeClass::holding(length).map(|class| class.to_string());
        assert_eq!(class(1).as_deref(), Some("4k"));
        assert_eq!(class(65_536).as_deref(), Some("64k"));
        assert_eq!(class(65_537).as_deref(), Some("80k"));
        assert_eq!(class(1 << 20).as_deref(), Some("1m"));
        assert_eq!(class(64 << 20).as_deref(), Some("64m"));
        assert_eq!(class((64 << 20) + 1), None);
    }

    #[test]
    fn slots_of_a_group_lie_side_by_side() {
        let class = SizeClass::holding(130_000).unwrap();
        let group = GroupId { class, number: 7 };
        let slot = Position {
            group,
            slot: SlotIndex(255),
        };
        assert_eq!((slot.offset(), slot.end()), (255 << 17, 256 << 17));
        assert_eq!(slot.to_string(), "128k/00000007.255");
    }

    #[test]
    fn a_slot_wastes_at_most_a_block_or_a_quarter_and_each_class_has_its_own_name() {
        for (smaller, class) in SizeClass::all().zip(SizeClass::all().skip(1)) {
            let step = class.slot_bytes() - smaller.slot_bytes();
            assert!((BLOCK_BYTES..=BLOCK_BYTES.max(smaller.slot_bytes() / 4)).contains(&step));
            assert_ne!(smaller.to_string(), class.to_string());
        }
    }
}
