//! Adapts the records of a backup to the present chunks of the files.

use std::collections::{BTreeMap, BTreeSet};

use kv::Transaction;
use types::{
    codec,
    id::InodeId,
    inode::{Inode, InodeData, InodeFlags},
    rpc::meta::Loss,
};

use super::{
    losses::{Change, Changes},
    paths::Paths,
};
use crate::store::{
    self,
    filesets::{past::Saved, references::ReferenceHolder},
    garbage::Garbage,
    record::{self, Record},
};

/// Writes the records, which come in the order of their keys.
#[derive(Debug)]
pub(super) struct Rewriter {
    changes: BTreeMap<InodeId, Change>,
    outdated: BTreeSet<InodeId>,
    lost_layers: BTreeSet<InodeId>,
    /// The references that files do not need any more. Their keys follow those of the inodes.
    cut_off: BTreeSet<(InodeId, ReferenceHolder)>,
    /// For the key of a block of ids, the position of its first reserved id. These keys follow
    /// those of the delegations.
    reserved: BTreeMap<Vec<u8>, u64>,
    paths: Paths,
    lacking: Vec<(Loss, Vec<u8>)>,
    changed: u64,
    taken_ns: u64,
}

impl Rewriter {
    pub(super) fn new(changes: Changes, taken_ns: u64) -> Self {
        Self {
            changes: changes.files,
            outdated: changes.outdated,
            lost_layers: changes.lost_layers,
            cut_off: BTreeSet::new(),
            reserved: BTreeMap::new(),
            paths: Paths::default(),
            lacking: Vec::new(),
            changed: 0,
            taken_ns,
        }
    }

    /// Returns the paths of the files with losses, and the number of files with another
    /// length.
    pub(super) fn into_lacking(self) -> (Vec<(Loss, Vec<u8>)>, u64) {
        (self.lacking, self.changed)
    }

    /// Called after the last record. The restored namespace records this backup as its newest one.
    pub(super) fn finish(&self, txn: &mut dyn Transaction) {
        store::server::last_backup::note(txn, self.taken_ns);
    }

    pub(super) fn write(&mut self, txn: &mut dyn Transaction, key: &[u8], value: &[u8]) {
        // Files may have got reserved ids after the backup. Their chunks must not count as orphans.
        if let Some(first) = self.reserved.get(key) {
            let count = value.try_into().map_or(0, u64::from_le_bytes);
            return txn.set(key, &count.min(*first).to_le_bytes());
        }
        match record::read(key, value) {
            // A restore ends all epochs (protocol DG19).
            Ok(Record::Delegation(reserved)) => {
                if let Some((block, first)) = reserved
                    .and_then(|it| it.ids().next())
                    .map(InodeId::in_block)
                {
                    let known = self
                        .reserved
                        .entry(store::server::id_block::key(block))
                        .or_insert(first);
                    *known = first.min(*known);
                }
            }
            Ok(Record::Inode(inode)) => self.write_inode(txn, inode),
            // The truncate was finished after the backup. To repeat it would remove what was
            // written since.
            Ok(Record::Garbage(entry)) if entry.garbage == Garbage::Truncate => {}
            Ok(Record::LayerReference(layer, holder)) if self.cut_off.remove(&(layer, holder)) => {}
            Ok(Record::Name {
                directory,
                name,
                dentry,
            }) => {
                let change = self.changes.get(&dentry.inode);
                let is_wanted = matches!(change, Some(Change::Lacks { .. }))
                    || self.outdated.contains(&dentry.inode)
                    || self.lost_layers.contains(&dentry.inode);
                self.paths.note(directory, &name, dentry, is_wanted);
                txn.set(key, value);
            }
            Ok(Record::Kept(inode, holder)) => self.write_kept(txn, key, value, &inode, holder),
            Ok(Record::LimitMember(inode, old)) => {
                txn.set(key, value);
                if let Some(Change::Length { length, held }) = self.changes.get(&inode) {
                    let mut new = old.clone();
                    new.set_data(*held.min(length));
                    store::limit::replace(txn, inode, &old, &new);
                }
            }
            // A record that was already damaged in the original store must not prevent the restore
            // of the others.
            Ok(_) | Err(_) => txn.set(key, value),
        }
    }

    fn write_inode(&mut self, txn: &mut dyn Transaction, mut inode: Inode) {
        let (id, now) = (inode.id, inode.length());
        let mut stack = inode.stack();
        if inode.has_layers() && (self.changes.contains_key(&id) || stack.limit() > now) {
            // The chunks of its layers were not compared one by one.
            inode.flags.set(InodeFlags::HOLES_KNOWN, false);
            // A truncate may have been under way.
            let before = Vec::from_iter(stack.frozen.iter().map(|it| it.id));
            stack.cut(now);
            let cut_off = before.into_iter().filter(|layer| !stack.has(*layer));
            self.cut_off
                .extend(cut_off.map(|layer| (layer, ReferenceHolder::present(id))));
            inode.rare.edit().layers = Some(stack);
        }
        if let InodeData::File {
            length,
            truncating,
            holes,
            ..
        } = &mut inode.data
        {
            *holes += now.saturating_sub(*length);
            if truncating.is_some() {
                // The holes belong to the old length.
                inode.flags.set(InodeFlags::HOLES_KNOWN, false);
            }
            (*length, *truncating) = (now, None);
            match self.changes.get(&id) {
                Some(Change::Length {
                    length: changed,
                    held,
                }) => {
                    (*length, *holes) = (*changed, changed.saturating_sub(*held));
                    self.changed += 1;
                }
                Some(Change::Lacks { held }) => {
                    *holes = now.saturating_sub(*held);
                    let path = self.paths.of(id);
                    store::lacking::set(txn, &mut inode, &path);
                    self.lacking.push((Loss::Lost, path));
                }
                None => {}
            }
        }
        if self.outdated.contains(&id)
            && inode.stack().top.is_some()
            && !matches!(self.changes.get(&id), Some(Change::Lacks { .. }))
        {
            let path = self.paths.of(id);
            store::lacking::set_outdated(txn, &mut inode, &path);
            self.lacking.push((Loss::PossiblyOutdated, path));
        }
        store::inode::store(txn, &inode);
    }

    /// Writes a version of an inode in a snapshot or in the trash.
    fn write_kept(
        &mut self,
        txn: &mut dyn Transaction,
        key: &[u8],
        value: &[u8],
        inode: &Inode,
        holder: ReferenceHolder,
    ) {
        let is_lost = inode.layout().is_some_and(|layout| {
            inode
                .stack()
                .all(layout)
                .any(|(id, _)| self.lost_layers.contains(&id))
        });
        let Some(mut saved) = codec::decode::<Saved>(value).ok().filter(|_| is_lost) else {
            return txn.set(key, value);
        };
        saved.is_lacking = true;
        saved.inode.note_extras();
        txn.set(key, &codec::encode(&saved));
        let path = self.paths.of(inode.id);
        store::lacking::set_in_history(txn, inode.id, holder.copy, &path);
        self.lacking.push((Loss::LostInHistory, path));
    }
}
