//! Finds out what a transaction changes by the keys that it writes.

use kv::KeyRange;
use smallvec::SmallVec;
use types::{
    id::InodeId,
    lease::{Fact, Unit},
};

use crate::{
    leases::OpenElsewhere,
    store::{
        dentry, directory_times,
        filesets::past,
        garbage::{self, Garbage},
        inode, lacking, limit, lock,
        server::delegation,
        session, split_inode_key, subdirectories, xattr,
    },
};

/// The facts that one transaction changes, collected from the keys that it writes.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The transaction writes anything at all.
    pub(super) writes: bool,
    /// It saves a record for a snapshot.
    pub(super) saves: bool,
    /// All attributes are noted as `Fact::Inode` unless their key says more.
    facts: Vec<Fact>,
    /// Whether inodes are directories.
    kinds: SmallVec<(InodeId, bool), 2>,
    /// The files whose chunks are queued for removal.
    queued: SmallVec<InodeId, 2>,
    /// The inodes that get a session or a lock, or count for other limits.
    used: SmallVec<InodeId, 2>,
}

impl Changes {
    /// Notes that a key is written or removed.
    pub(super) fn key(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.writes = true;
        let queued = garbage::parse(key).filter(|entry| entry.garbage == Garbage::Remove);
        self.queued.extend(queued.map(|entry| entry.inode));
        if let Some(value) = value {
            self.learn(key, value);
            self.saves |= key.starts_with(&past::LIST);
            let used =
                [session::PREFIX, lock::PREFIX, limit::MEMBER].map(|it| split_inode_key(it, key));
            self.used
                .extend(used.into_iter().flatten().map(|(inode, _)| inode));
        }
        if let Some(fact) = fact(key, true) {
            // Enough for most operations.
            self.facts
                .reserve(if self.facts.is_empty() { 8 } else { 1 });
            self.facts.push(fact);
        }
    }

    /// Notes that a range is removed. One that is longer than a key always belongs to one inode.
    pub(super) fn range(&mut self, range: &KeyRange) {
        self.writes = true;
        self.facts.extend(fact(&range.begin, range.is_single()));
    }

    /// Takes a record that the transaction reads or writes.
    pub(super) fn learn(&mut self, key: &[u8], value: &[u8]) {
        let inode = split_inode_key(inode::PREFIX, key).map(|(inode, _)| inode);
        self.kinds.extend(inode.and_then(|id| {
            Some((
                id,
                inode::decode_kind(value)? == types::inode::FileKind::Directory,
            ))
        }));
    }

    pub(super) fn is_directory(&self, inode: InodeId) -> bool {
        self.kinds.contains(&(inode, true))
    }

    /// The units that the transaction changes, by their groups. No mount has the inode `made`.
    pub(super) fn units(&mut self, made: InodeId) -> SmallVec<Unit, 4> {
        self.kinds.sort_unstable();
        let of_inode = |id: InodeId| match self.kinds.binary_search(&(id, true)) {
            _ if id == made => None,
            Ok(_) => Some(Unit::Directory(id)),
            Err(_) => Some(Unit::of_file(id)),
        };
        let changed = self.facts.iter().filter_map(|fact| match fact {
            Fact::Inode(id) => of_inode(*id),
            other => Some(other.unit()),
        });
        let mut units: SmallVec<Unit, 4> = changed
            .chain(self.used.iter().copied().filter_map(of_inode))
            .collect();
        // The kind of an inode that is not written may be unknown.
        let unknown = self
            .used
            .iter()
            .filter(|id| self.kinds.binary_search(&(**id, false)).is_err() && **id != made);
        units.extend(unknown.map(|id| Unit::Directory(*id)));
        units.sort_unstable_by_key(|it| (it.group(), *it));
        units.dedup();
        units
    }

    /// What clients may know of the changes. None knows anything of the inode `fresh` yet.
    pub(super) fn take_facts(&mut self, fresh: InodeId, open: Option<&OpenElsewhere>) -> Vec<Fact> {
        let mut facts = std::mem::take(&mut self.facts);
        facts.retain(|fact| *fact != Fact::Inode(fresh));
        open.inspect(|open| open.drop_unknown(&mut facts));
        self.kinds.sort_unstable();
        for index in 0..facts.len() {
            if let Some(top) = facts[index].snapshot_top() {
                facts[index] = Fact::Inode(top);
                continue;
            }
            let Fact::Inode(id) = facts[index] else {
                continue;
            };
            match self.kinds.binary_search_by_key(&id, |(id, _)| *id) {
                Ok(found) if self.kinds[found].1 => facts[index] = Fact::Directory(id),
                Ok(_) => {}
                Err(_) => facts.push(Fact::Directory(id)),
            }
        }
        facts.sort_unstable();
        if let Some(open) = open {
            // The garbage collector writes these keys too, without the inode.
            self.queued
                .retain(|inode| facts.binary_search(&Fact::Inode(*inode)).is_ok());
            for inode in open.take_wanted().into_iter().chain(self.queued.drain(..)) {
                open.asks(inode);
                facts.push(Fact::File(inode));
            }
            facts.sort_unstable();
        }
        facts.dedup();
        facts
    }
}

fn fact(key: &[u8], is_single: bool) -> Option<Fact> {
    let prefix = *key.first_chunk::<4>()?;
    let (inode, rest) = split_inode_key(prefix, key)?;
    match prefix {
        dentry::PREFIX if is_single => Some(Fact::Name(inode, rest.to_vec())),
        dentry::PREFIX => Some(Fact::Names(inode)),
        directory_times::PREFIX | subdirectories::PREFIX => Some(Fact::Directory(inode)),
        inode::PREFIX | xattr::PREFIX | lacking::PREFIX => Some(Fact::Inode(inode)),
        delegation::ALL_FILES => Some(Fact::Inode(inode).lease()),
        _ => None,
    }
}
