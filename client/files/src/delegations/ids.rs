//! The ids that the mount has reserved for new inodes (protocol DG13). Pure.
//!
//! A run of ids has one layout, so that small files share requests to one chain. Large files should
//! not, and a new file does not say which it will be. So a file continues a run only in the place
//! of one that has turned out to be small. No more files do that in a row than were open at once.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;
use types::{
    id::InodeId,
    layout::Layout,
    lease::NEIGHBOURS,
    rpc::meta::{PRIVATE_BYTES_MAX, RUN_LENGTH, ReservedIds},
};

/// The mount asks for more ids while it has fewer.
const WANTED: u64 = NEIGHBOURS * 3 / 2;

/// The ids for directories that pass on one layout.
#[derive(Debug)]
struct Pool {
    layout: Option<Layout>,
    groups: VecDeque<ReservedIds>,
    /// The numbers of the entries `Reserve`.
    asked: Vec<u64>,
}

/// The reserved ids of the present epoch.
#[derive(Debug, Default)]
pub(crate) struct Ids {
    pools: Vec<Pool>,
    /// The new files that are still open.
    open: FxHashSet<InodeId>,
    /// The files that have turned out to be small, and that no new one has followed.
    small_count: u32,
}

impl Ids {
    fn pool(&mut self, layout: Option<&Layout>) -> &mut Pool {
        let index = self
            .pools
            .iter()
            .position(|it| it.layout.as_ref() == layout);
        let index = index.unwrap_or_else(|| {
            self.pools.push(Pool {
                layout: layout.cloned(),
                groups: VecDeque::new(),
                asked: Vec::new(),
            });
            self.pools.len() - 1
        });
        &mut self.pools[index]
    }

    /// Whether the mount should ask for another group.
    pub(crate) fn is_low(&mut self, layout: Option<&Layout>) -> bool {
        let pool = self.pool(layout);
        let left: u64 = pool.groups.iter().map(|it| NEIGHBOURS - it.next).sum();
        left + NEIGHBOURS * (pool.asked.len() as u64) < WANTED
    }

    pub(crate) fn note_asked(&mut self, layout: Option<&Layout>, number: u64) {
        self.pool(layout).asked.push(number);
    }

    /// The first entry that asks for ids.
    pub(crate) fn asked(&mut self, layout: Option<&Layout>) -> Option<u64> {
        self.pool(layout).asked.first().copied()
    }

    /// Takes the answer to the entry with this number.
    pub(crate) fn answer(&mut self, number: u64, ids: Option<&ReservedIds>) {
        if let Some(pool) = self.pools.iter_mut().find(|it| it.asked.contains(&number)) {
            pool.asked.retain(|it| *it != number);
            pool.groups.extend(ids.cloned());
        }
    }

    /// Uses the next id. With `is_usable`, it is for a file, whose layout has to pass this check.
    pub(crate) fn take(
        &mut self,
        layout: Option<&Layout>,
        is_usable: Option<&dyn Fn(&Layout) -> bool>,
    ) -> Option<(InodeId, Layout)> {
        let may_continue = is_usable.is_none() || self.small_count > 0;
        let groups = &mut self.pool(layout).groups;
        let (id, layout) = loop {
            let group = groups.front_mut()?;
            let found = group
                .ids()
                .filter(|id| may_continue || id.0 % RUN_LENGTH == 0)
                .find_map(|id| {
                    let layout = group
                        .layout_of(id)
                        .filter(|it| is_usable.is_none_or(|check| check(it)))?;
                    Some((id, layout.clone()))
                });
            match found {
                Some(found) => {
                    group.skip_over(found.0);
                    break found;
                }
                None => drop(groups.pop_front()),
            }
        };
        self.small_count = self.small_count.saturating_sub(is_usable.is_some().into());
        Some((id, layout))
    }

    /// Notes that the file with an id from `take` is open for writing.
    pub(crate) fn note_open(&mut self, id: InodeId) {
        self.open.insert(id);
    }

    /// Notes the length of a file at a close. Only the first close of a new file counts, whether it
    /// is private or not.
    pub(crate) fn note_closed(&mut self, id: InodeId, length: u64) {
        if self.open.remove(&id) && length <= PRIVATE_BYTES_MAX {
            self.small_count += 1;
        }
    }

    /// Uses no more ids of a group.
    pub(crate) fn remove(&mut self, group: u64) {
        for pool in &mut self.pools {
            pool.groups.retain(|it| it.group != group);
        }
        self.pools
            .retain(|it| !it.groups.is_empty() || !it.asked.is_empty());
        if self.pools.is_empty() {
            // The files of the next program may be large.
            *self = Self::default();
        }
    }
}
