//! The chunks of a target in sorted pages, with 40 bytes for each (protocol GW6).

use std::{collections::BTreeMap, ops::Bound};

use types::{
    checksum::Checksum,
    chunk::ChunkId,
    id::InodeId,
    version::{ChainVersion, ChunkVersion},
};

use crate::{
    chunk_meta::Version,
    group::{GroupId, Position, SizeClass, SlotIndex},
    stored::StoredHead,
};

const PAGE_MAX: usize = 128;
/// A page grows by so many entries, and has at most twice as many unused.
const PAGE_STEP: usize = 8;

/// What `Entry::class` has instead of a size class.
const EMPTY: u8 = 253;
const REMOVED: u8 = 254;
const IN_USE: u8 = 255;

/// The committed version of a chunk at rest, or only the id of a chunk in use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Entry {
    inode: u64,
    index: u32,
    version: ChunkVersion,
    chain_version: ChainVersion,
    length: u32,
    checksum: Checksum,
    seconds: u32,
    group: u32,
    slot: [u8; 3],
    class: u8,
}

const _: () = assert!(size_of::<Entry>() == 40 && SizeClass::COUNT < EMPTY);

impl Entry {
    pub(super) fn in_use(id: ChunkId) -> Self {
        Self {
            inode: id.inode.0,
            index: id.index,
            class: IN_USE,
            ..Self::default()
        }
    }

    pub(super) fn at_rest(id: ChunkId, version: &Version) -> Self {
        let (head, position) = (
            StoredHead::from(version.head),
            version.slot().map(|it| it.position()),
        );
        let [slot @ .., _] = position.map_or(0, |it| it.slot.0).to_le_bytes();
        let without_slot = if head.exists { EMPTY } else { REMOVED };
        Self {
            version: head.version,
            chain_version: head.chain_version,
            length: head.length,
            checksum: head.checksum,
            seconds: head.seconds,
            group: position.map_or(0, |it| it.group.number),
            slot,
            class: position.map_or(without_slot, |it| it.group.class.index()),
            ..Self::in_use(id)
        }
    }

    pub(crate) fn id(&self) -> ChunkId {
        ChunkId {
            inode: InodeId(self.inode),
            index: self.index,
        }
    }

    /// `None` for a chunk in use. The tag is only in the table of channels (protocol W2).
    pub(super) fn head(&self) -> Option<StoredHead> {
        (self.class != IN_USE).then_some(StoredHead {
            version: self.version,
            chain_version: self.chain_version,
            exists: self.class != REMOVED,
            length: self.length,
            checksum: self.checksum,
            tag: None,
            seconds: self.seconds,
        })
    }

    pub(super) fn position(&self) -> Option<Position> {
        let (class, [low, middle, high]) = (SizeClass::from_index(self.class)?, self.slot);
        Some(Position {
            group: GroupId {
                class,
                number: self.group,
            },
            slot: SlotIndex(u32::from_le_bytes([low, middle, high, 0])),
        })
    }
}

/// No page is empty. Its entries lie between its key and that of the next one.
#[derive(Debug, Default)]
pub(crate) struct Index {
    pages: BTreeMap<ChunkId, Vec<Entry>>,
    count: u64,
}

impl Index {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn get(&self, id: ChunkId) -> Option<&Entry> {
        let (_, page) = self.pages.range(..=id).next_back()?;
        page.get(page.binary_search_by_key(&id, Entry::id).ok()?)
    }

    /// Adds or replaces an entry.
    pub(super) fn put(&mut self, entry: Entry) {
        let id = entry.id();
        let Some((_, page)) = self.pages.range_mut(..=id).next_back() else {
            let first = self.pages.pop_first().map(|(_, page)| page);
            self.pages.insert(id, first.unwrap_or_default());
            return self.put(entry);
        };
        match page.binary_search_by_key(&id, Entry::id) {
            Ok(at) => page[at] = entry,
            Err(at) if page.len() == PAGE_MAX => {
                // Chunks that arrive in order leave full pages.
                let rest = page.split_off(if at == PAGE_MAX { at - 1 } else { PAGE_MAX / 2 });
                shrink(page);
                self.pages.insert(rest[0].id(), rest);
                self.put(entry);
            }
            Err(at) => {
                page.reserve_exact(PAGE_STEP - page.len() % PAGE_STEP);
                page.insert(at, entry);
                self.count += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, id: ChunkId) {
        let mut pages = self.pages.range_mut(..=id);
        let Some((&key, page)) = pages.next_back() else {
            return;
        };
        let Ok(at) = page.binary_search_by_key(&id, Entry::id) else {
            return;
        };
        page.remove(at);
        shrink(page);
        self.count -= 1;
        if page.len() < PAGE_MAX / 4 {
            let rest = std::mem::take(page);
            self.pages.remove(&key);
            self.count -= rest.len() as u64;
            if self.pages.is_empty() && !rest.is_empty() {
                self.count = rest.len() as u64;
                self.pages.insert(key, rest);
            } else {
                rest.into_iter().for_each(|entry| self.put(entry));
            }
        }
    }

    /// The entries from `first` to `last`, in order.
    pub(crate) fn between(
        &self,
        first: ChunkId,
        last: ChunkId,
    ) -> impl DoubleEndedIterator<Item = &Entry> {
        let start = self
            .pages
            .range(..=first)
            .next_back()
            .map_or(Bound::Unbounded, |(key, _)| Bound::Included(*key));
        self.pages
            .range((start, Bound::Included(last)))
            .flat_map(move |(_, page)| {
                &page[page.partition_point(|it| it.id() < first)
                    ..page.partition_point(|it| it.id() <= last)]
            })
    }
}

fn shrink(page: &mut Vec<Entry>) {
    if page.capacity() > page.len() + 2 * PAGE_STEP {
        *page = page.clone();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use common::env::Env;

    use super::*;

    #[test]
    fn it_equals_a_set_and_stays_small_while_it_grows_and_shrinks() {
        for size in [3_000, 30_000] {
            let (env, mut index, mut set) = (Env::seeded(size), Index::default(), BTreeSet::new());
            let id = |inode| ChunkId {
                inode: InodeId(inode),
                index: 0,
            };
            for percent in [100, 10, 50, 0] {
                for _ in 0..4 * size {
                    let chunk = id(env.random_below(size));
                    assert_eq!(index.get(chunk).is_some(), set.contains(&chunk));
                    if env.random_below(100) < percent {
                        index.put(Entry::in_use(chunk));
                        set.insert(chunk);
                    } else {
                        index.remove(chunk);
                        set.remove(&chunk);
                    }
                }
                let (first, last) = (id(size / 7), id(size / 2));
                assert!(
                    index
                        .between(first, last)
                        .rev()
                        .map(Entry::id)
                        .eq(set.range(first..=last).rev().copied())
                );
                assert_eq!(index.count(), set.len() as u64);
                let bytes: usize = index.pages.values().map(|it| 80 + 40 * it.capacity()).sum();
                assert!(bytes <= 52 * set.len() + 1000, "{bytes} for {}", set.len());
            }
        }
    }
}
