//! What a transaction does about the delegations of the units that it reads or changes
//! (protocol DG3, DG18, DG19). It finds them by their keys, so no operation can forget them.
//!
//! A transaction goes on when it meets a delegation, and recalls all of them at its end. So a
//! listing of many delegated directories waits only once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::try_join_all;
use kv::{KvError, ReadMode, Reads};
use smallvec::SmallVec;
use types::{
    id::InodeId,
    inode::FileKind,
    lease::{NEIGHBOURS, Unit},
};

use super::{Author, LeasedTransaction, Scope, as_kv};
use crate::{
    error::MetaError,
    leases::{delegations::Waited, recall::RECALL_LIMIT},
    store::{
        dentry, directory_times, inode,
        server::delegation::{self, EpochState, Holder, Holdings},
        split_inode_key,
    },
};

/// The delegations of live epochs that a transaction has met.
#[derive(Debug, Default)]
pub(super) struct Met {
    units: BTreeMap<Holder, BTreeSet<Unit>>,
    /// The committed state of a silent holder is not enough, because the transaction lists a
    /// directory, misses a name or changes something.
    needs_all: bool,
}

impl Met {
    fn add(&mut self, holder: Holder, unit: Unit) {
        self.units.entry(holder).or_default().insert(unit);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    /// Notes that the transaction depends on all names in the directory of this key.
    pub(super) fn note_names(&mut self, key: &[u8]) {
        if let Some((directory, _)) = split_inode_key(dentry::PREFIX, key) {
            let unit = Unit::Directory(directory);
            self.needs_all |= self.units.values().any(|it| it.contains(&unit));
        }
    }

    /// Recalls the units. Returns whether the transaction has to run again.
    pub(super) async fn recall(self, scope: &Scope) -> Result<bool, MetaError> {
        let (leases, now) = (&scope.leases, scope.leases.env.now());
        // The reply has to arrive before the deadline.
        let left = scope
            .author
            .map(|it| it.deadline.saturating_duration_since(now) / 2);
        let limit = now + left.map_or(RECALL_LIMIT, |it| it.min(RECALL_LIMIT));
        let recalls = self.units.into_iter().map(|(holder, units)| {
            leases.recall_units(
                &*scope.kv,
                holder,
                Vec::from_iter(units),
                !self.needs_all,
                limit,
            )
        });
        Ok(try_join_all(recalls).await?.contains(&Waited::Changed))
    }
}

/// The holdings that a transaction has read, by their groups.
pub(super) type Groups = SmallVec<(u64, Holdings), 2>;

/// Adds the delegations of the inodes and directories that are about to be read.
pub(super) fn add_delegations(reads: &mut Reads) {
    let prefixes = [inode::PREFIX, dentry::PREFIX, directory_times::PREFIX];
    let ids = reads
        .keys
        .iter()
        .filter_map(|key| prefixes.iter().find_map(|it| split_inode_key(*it, key)));
    let groups = BTreeSet::from_iter(ids.map(|(id, _)| Unit::of_file(id).group()));
    reads.keys.extend(groups.into_iter().map(delegation::key));
}

impl Author {
    /// Whether the request may change the units of an epoch without a recall.
    fn is_in(self, holder: Holder) -> bool {
        self.client == holder.client && self.epoch == Some(holder.epoch)
    }
}

impl LeasedTransaction {
    /// Whether a read of this key can make the transaction wait for a holder.
    pub(super) fn may_recall(&self, key: &[u8]) -> bool {
        let is_free = |id: InodeId| {
            self.groups
                .iter()
                .rfind(|it| it.0 == id.0 / NEIGHBOURS)
                .is_some_and(|it| it.1.0.is_empty())
        };
        self.scope.author.is_some_and(|it| !it.is_write_back)
            && (!self.met.is_empty()
                || split_inode_key(inode::PREFIX, key).is_some_and(|it| !is_free(it.0)))
    }

    /// Reads a key. Each operation reads an inode before its names and its other records.
    pub(super) async fn get_recalling(
        &mut self,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<Option<Bytes>, KvError> {
        let value = self.get_leased(key, mode).await?;
        match (&value, split_inode_key(inode::PREFIX, key)) {
            (_, Some((id, _))) => self.meet(id, value.as_deref()).await.map_err(as_kv)?,
            (Some(_), None) => {}
            (None, None) => self.met.note_names(key),
        }
        Ok(value)
    }

    /// Notes the delegation of an inode that was read. A missing one may be in the log of a mount.
    async fn meet(&mut self, id: InodeId, value: Option<&[u8]>) -> Result<(), MetaError> {
        let group = id.0 / NEIGHBOURS;
        let index = match self.groups.iter().rposition(|it| it.0 == group) {
            Some(index) => index,
            None => {
                let holdings =
                    delegation::load(&mut *self.inner, group, ReadMode::Snapshot).await?;
                self.groups.push((group, holdings));
                self.groups.len() - 1
            }
        };
        let (holdings, reader) = (&self.groups[index].1, self.scope.author.map(|it| it.client));
        if holdings.0.iter().all(|it| Some(it.holder.client) == reader) {
            return Ok(());
        }
        let is_reserved = || {
            holdings
                .reserved()
                .is_some_and(|it| it.1.layout_of(id).is_some())
        };
        let unit = match value.map(inode::decode_kind) {
            None if !is_reserved() => return Ok(()),
            Some(Some(FileKind::Directory)) => Unit::Directory(id),
            _ => Unit::Group(group),
        };
        if let Some(holder) = holdings
            .holder_of(unit)
            .filter(|it| Some(it.client) != reader)
            && delegation::state_of(&mut *self.inner, holder).await? == EpochState::Live
        {
            self.met.add(holder, unit);
        }
        Ok(())
    }

    /// To be called before the commit.
    ///
    /// # Errors
    /// `Conflict` if the transaction has to run again; `Busy`.
    pub(super) async fn check_delegations(&mut self) -> Result<(), KvError> {
        // A batch checks each of its entries.
        if self.changes.writes && !self.scope.author.is_some_and(|it| it.is_write_back) {
            self.met.needs_all = true;
            self.check_changed().await.map_err(as_kv)?;
        }
        if !self.met.is_empty()
            && Box::pin(std::mem::take(&mut self.met).recall(&self.scope))
                .await
                .map_err(as_kv)?
        {
            return Err(KvError::Conflict);
        }
        Ok(())
    }

    /// Reads the delegations of the changed units for conflict, and revokes those that have
    /// expired.
    async fn check_changed(&mut self) -> Result<(), MetaError> {
        let author = self.scope.author;
        let units = self.changes.units(author.map_or(InodeId(0), |it| it.made));
        let txn = &mut *self.inner;
        if txn.is_remote() && !units.is_empty() {
            let keys = units.iter().map(|it| delegation::key(it.group()));
            txn.prefetch(Vec::from_iter(keys).into()).await?;
        }
        for units in units.chunk_by(|one, next| one.group() == next.group()) {
            let group = units[0].group();
            let mut holdings = delegation::load(txn, group, ReadMode::Serializable).await?;
            for &unit in units {
                let is_other = |holder: &Holder| !author.is_some_and(|it| it.is_in(*holder));
                let Some(holder) = holdings.holder_of(unit).filter(is_other) else {
                    continue;
                };
                match delegation::state_of(txn, holder).await? {
                    EpochState::Live => self.met.add(holder, unit),
                    // Background work revokes nothing, because that would fence the mount.
                    EpochState::Expired if author.is_some() => {
                        holdings.remove(unit);
                        delegation::store(txn, group, &holdings);
                    }
                    EpochState::Expired | EpochState::Ended => {}
                }
            }
        }
        Ok(())
    }
}

/// An operation that fails commits nothing, but its error may depend on what it has read.
impl Drop for LeasedTransaction {
    fn drop(&mut self) {
        if !self.met.is_empty() {
            *self.scope.met.lock() = std::mem::take(&mut self.met);
        }
    }
}
