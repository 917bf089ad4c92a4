//! Which units the mount holds, asks for and avoids, and its credit in quotas (protocol DG2, DG10,
//! DG14). Pure: the caller passes the time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use common::env::Instant;
use types::{
    id::InodeId,
    lease::Unit,
    limit::Amount,
    rpc::meta::{UNITS_MAX, UnitQuotas},
};

/// The mount asks for units after so many changes within `RECENT`.
const CHANGES: usize = 8;
/// It returns a unit that it has not changed for this long.
pub(crate) const RECENT: Duration = Duration::from_secs(1);
/// After a refusal or a recall, it does not ask for that unit for this long.
pub(crate) const AVOIDED: Duration = Duration::from_secs(60);
/// The most units that it avoids, and files whose removal must be durable.
const REMEMBERED_MAX: usize = 65_536;
/// With a directory that was idle, the mount asks for so many on each side of it.
const RESTING_BESIDE: usize = 32;

#[derive(Debug)]
struct Held {
    used: Instant,
    quotas: UnitQuotas,
}

/// Things that the mount remembers for `AVOIDED`. If there are too many, all things count.
#[derive(Debug)]
struct Recent<T> {
    until: BTreeMap<T, Instant>,
    /// In the order in which they were added.
    added: VecDeque<(T, Instant)>,
    all_until: Option<Instant>,
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self {
            until: BTreeMap::new(),
            added: VecDeque::new(),
            all_until: None,
        }
    }
}

impl<T: Ord + Copy> Recent<T> {
    fn add(&mut self, thing: T, now: Instant) {
        while let Some((old, _)) = self.added.pop_front_if(|it| it.1 <= now) {
            match self.until.get(&old) {
                Some(until) if *until > now => self.added.push_back((old, *until)),
                _ => drop(self.until.remove(&old)),
            }
        }
        if self.until.len() >= REMEMBERED_MAX {
            self.all_until = Some(now + AVOIDED);
        } else if self.until.insert(thing, now + AVOIDED).is_none() {
            self.added.push_back((thing, now + AVOIDED));
        }
    }

    fn has(&self, thing: T, now: Instant) -> bool {
        self.surely_has(thing, now) || self.all_until.is_some_and(|until| until > now)
    }

    /// Like `has`, but what was too much does not count.
    fn surely_has(&self, thing: T, now: Instant) -> bool {
        self.until.get(&thing).is_some_and(|until| *until > now)
    }
}

/// The delegations of the present epoch.
#[derive(Debug, Default)]
pub(crate) struct Units {
    held: BTreeMap<Unit, Held>,
    /// With the numbers of their entries `Acquire`.
    asked: BTreeMap<Unit, u64>,
    avoided: Recent<Unit>,
    durable: Recent<InodeId>,
    /// The directories that were returned because they were idle.
    resting: Recent<InodeId>,
    /// The directories that the mount has made.
    made: Recent<InodeId>,
    /// The times of the last changes.
    changes: VecDeque<Instant>,
    credits: BTreeMap<InodeId, Amount>,
}

impl Units {
    /// Counts a change that a program asks for.
    pub(crate) fn count_change(&mut self, now: Instant) {
        if self.changes.len() > CHANGES {
            self.changes.pop_front();
        }
        self.changes.push_back(now);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.asked.is_empty()
    }

    pub(crate) fn holds(&self, unit: Unit) -> bool {
        self.held.contains_key(&unit)
    }

    /// The directories that the mount holds.
    pub(crate) fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.held.keys().map_while(|unit| match unit {
            Unit::Directory(id) => Some(*id),
            Unit::Group(_) => None,
        })
    }

    /// The number of the entry that asks for a unit.
    pub(crate) fn asked(&self, unit: Unit) -> Option<u64> {
        self.asked.get(&unit).copied()
    }

    pub(crate) fn may_ask(&self, unit: Unit, now: Instant) -> bool {
        let is_active = self.changes.len() > CHANGES && self.changes[0] + RECENT > now;
        is_active && !self.avoided.has(unit, now)
    }

    pub(crate) fn note_asked(&mut self, unit: Unit, number: u64) {
        assert!(!self.holds(unit), "the mount asks only for what it lacks");
        self.asked.insert(unit, number);
    }

    /// Takes the answer to the entry with this number: the quotas of the unit if it is granted. A
    /// grant is ignored if a `Return` follows its entry.
    pub(crate) fn answer(
        &mut self,
        unit: Unit,
        number: u64,
        quotas: Option<&UnitQuotas>,
        now: Instant,
    ) {
        if self.asked(unit) == Some(number) {
            self.asked.remove(&unit);
            match quotas {
                Some(quotas) => self.add(unit, quotas.clone(), now),
                None => self.avoided.add(unit, now),
            }
        }
    }

    pub(crate) fn add(&mut self, unit: Unit, quotas: UnitQuotas, now: Instant) {
        self.held.insert(unit, Held { used: now, quotas });
    }

    /// Adds a directory that the mount makes in one that it holds.
    pub(crate) fn add_made(&mut self, id: InodeId, parent: InodeId, now: Instant) {
        let quotas = UnitQuotas {
            tops: self.quotas(parent).to_vec(),
            ..UnitQuotas::default()
        };
        self.add(Unit::Directory(id), quotas, now);
        self.made.add(id, now);
    }

    /// Whether the mount has made this directory a moment ago.
    pub(crate) fn has_made(&self, directory: InodeId, now: Instant) -> bool {
        self.made.surely_has(directory, now)
    }

    /// Notes a change of a unit.
    pub(crate) fn touch(&mut self, unit: Unit, now: Instant) {
        self.held
            .get_mut(&unit)
            .expect("only held units are changed")
            .used = now;
    }

    /// Returns whether the mount has held the unit, or has asked for it.
    pub(crate) fn remove(&mut self, unit: Unit) -> bool {
        self.held.remove(&unit).is_some() | self.asked.remove(&unit).is_some()
    }

    pub(crate) fn avoid(&mut self, unit: Unit, now: Instant) {
        self.avoided.add(unit, now);
    }

    /// Forgets what belongs to an epoch.
    pub(crate) fn clear(&mut self) {
        self.held.clear();
        self.asked.clear();
        self.credits.clear();
    }

    /// The units that have not changed for a while.
    pub(crate) fn idle(&self, now: Instant) -> Vec<Unit> {
        let idle = self.held.iter().filter(|(_, it)| it.used + RECENT <= now);
        idle.map(|(unit, _)| *unit).collect()
    }

    /// Notes that a unit is returned because it is idle.
    pub(crate) fn note_resting(&mut self, unit: Unit, now: Instant) {
        if let Unit::Directory(id) = unit {
            self.resting.add(id, now);
        }
    }

    /// If this directory was idle a moment ago: the others of that kind that were made at about the
    /// same time. Programs that copy a tree come back to its directories one after the other.
    pub(crate) fn resting_beside(&self, directory: InodeId, now: Instant) -> Vec<InodeId> {
        let all = &self.resting.until;
        if !self.resting.surely_has(directory, now) {
            return Vec::new();
        }
        let before = all.range(..directory).rev().take(RESTING_BESIDE);
        let beside = before.chain(all.range(directory..).skip(1).take(RESTING_BESIDE));
        beside.filter(|it| *it.1 > now).map(|it| *it.0).collect()
    }

    /// If there is no space for a few more units: those that have not changed for the longest time.
    pub(crate) fn surplus(&self) -> Vec<Unit> {
        if self.held.len() + self.asked.len() < UNITS_MAX {
            return Vec::new();
        }
        let mut all = Vec::from_iter(self.held.iter().map(|(unit, it)| (it.used, *unit)));
        all.sort_unstable();
        all.into_iter()
            .take(UNITS_MAX / 16)
            .map(|it| it.1)
            .collect()
    }

    pub(crate) fn note_durable(&mut self, inode: InodeId, now: Instant) {
        self.durable.add(inode, now);
    }

    /// Whether a program has synced or locked a file a moment ago.
    pub(crate) fn is_durable(&self, inode: InodeId, now: Instant) -> bool {
        self.durable.has(inode, now)
    }

    /// The tops of the quotas of a directory that the mount holds.
    pub(crate) fn quotas(&self, directory: InodeId) -> &[InodeId] {
        self.held
            .get(&Unit::Directory(directory))
            .map_or(&[], |it| &it.quotas.tops)
    }

    /// Notes that a new inode counts for the quotas of its directory. The mount holds both units.
    pub(crate) fn add_member(&mut self, inode: InodeId, directory: InodeId) {
        let tops = self.quotas(directory).to_vec();
        if !tops.is_empty()
            && let Some(Held { quotas, .. }) = self.held.get_mut(&Unit::of_file(inode))
            && (quotas.members.is_empty() || quotas.tops == tops)
        {
            quotas.tops = tops;
            quotas.members.insert(inode);
        }
    }

    /// Forgets in which quotas the names of an inode lie.
    pub(crate) fn remove_member(&mut self, inode: InodeId) {
        if let Some(held) = self.held.get_mut(&Unit::of_file(inode)) {
            held.quotas.members.remove(&inode);
        }
    }

    /// Whether the mount knows that all names of an inode lie in the quotas of a directory, and in
    /// no others.
    pub(crate) fn shares_quotas(&self, inode: InodeId, directory: InodeId) -> bool {
        self.held.get(&Unit::of_file(inode)).is_some_and(|it| {
            it.quotas.members.contains(&inode) && it.quotas.tops == self.quotas(directory)
        })
    }

    pub(crate) fn set_credits(&mut self, credits: &[(InodeId, Amount)]) {
        self.credits.extend(credits.iter().copied());
    }

    /// What may be added to a directory.
    pub(crate) fn credit(&self, directory: InodeId) -> Amount {
        let credits = self
            .quotas(directory)
            .iter()
            .map(|top| self.credits.get(top).copied().unwrap_or_default());
        let all = Amount {
            bytes: u64::MAX,
            files: u64::MAX,
        };
        credits.fold(all, |least, it| Amount {
            bytes: least.bytes.min(it.bytes),
            files: least.files.min(it.files),
        })
    }

    /// Changes the credit of each quota of a directory.
    pub(crate) fn change_credit(&mut self, directory: InodeId, change: impl Fn(Amount) -> Amount) {
        for top in self
            .held
            .get(&Unit::Directory(directory))
            .into_iter()
            .flat_map(|it| &it.quotas.tops)
        {
            self.credits.entry(*top).and_modify(|it| *it = change(*it));
        }
    }
}
