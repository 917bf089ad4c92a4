//! The trash (protocol TS1).
//!
//! - `TRSH` + directory + name + NUL + inverted time + inode id -> `TrashEntry`. The last removal
//!   of a name comes first.
//! - `TRST` + `Account` + time + inode id + `is_last` + the key of the entry -> nothing.
//! - `TRSI` + inode id -> `Saved`, once no session keeps the inode. It has the references of a
//!   present record.
//! - `TRSB` + `Account` + 0 or 1 -> the bytes or the files of its entries, little-endian.

use kv::{KeyRange, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    dentry::Name,
    fileset::{FilesetId, Trashed},
    id::{ChainTableId, InodeId},
    limit::Amount,
};

use super::{
    keys::{self, key_of, name_key, names_after, range_of, split},
    past::Saved,
};
use crate::{
    error::MetaError,
    store::{
        decode, lacking,
        server::counters,
        table::{self, first},
    },
};

pub(in crate::store) const NAMES: [u8; 4] = *b"TRSH";
pub(in crate::store) const BY_TIME: [u8; 4] = *b"TRST";
pub(in crate::store) const INODES: [u8; 4] = *b"TRSI";
pub(in crate::store) const BYTES: [u8; 4] = *b"TRSB";

/// A group of entries that has sums, and an order by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account {
    /// Those for which the time of this fileset counts.
    Fileset(FilesetId),
    /// Those that were removed from the quota of this directory (protocol HI6).
    Quota(InodeId),
    /// Those of a fileset that have data on this table (protocol HI7).
    Table(FilesetId, ChainTableId),
}

impl Account {
    fn key(self, prefix: [u8; 4], rest: &[u64]) -> Vec<u8> {
        let own = match self {
            Self::Fileset(id) => [0, id.0, 0],
            Self::Quota(top) => [1, top.0, 0],
            Self::Table(id, table) => [2, id.0, table.0.into()],
        };
        key_of(prefix, &[&own, rest].concat())
    }
}

/// One removal of a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashEntry {
    /// The fileset whose time counts.
    pub fileset: FilesetId,
    /// The directory of the name.
    pub directory: InodeId,
    /// What the name has led to.
    pub inode: InodeId,
    /// It was the last name, so this entry keeps the inode.
    pub is_last: bool,
    /// The owners of the inode and of the directory at that time.
    pub owners: [u32; 2],
    /// The tree of the directory at that time.
    pub tree: Option<InodeId>,
    /// The data that it keeps.
    pub bytes: u64,
    /// The table of its lowest layer, if it keeps data.
    pub table: Option<ChainTableId>,
    /// The quotas of the directory at that time.
    pub quotas: Vec<InodeId>,
    /// What users see.
    pub shown: Trashed,
}

impl Versioned for TrashEntry {
    const VERSION: u16 = 1;
}

impl TrashEntry {
    fn key(&self) -> Vec<u8> {
        name_key(
            NAMES,
            Name::new(self.directory, &self.shown.name),
            &[!self.shown.removed_ns, self.inode.0],
        )
    }

    fn key_by_time(&self, account: Account) -> Vec<u8> {
        [
            account.key(
                BY_TIME,
                &[self.shown.removed_ns, self.inode.0, self.is_last.into()],
            ),
            self.key(),
        ]
        .concat()
    }

    fn accounts(&self) -> impl Iterator<Item = Account> {
        let table = self.table.map(|table| Account::Table(self.fileset, table));
        self.quotas
            .iter()
            .copied()
            .map(Account::Quota)
            .chain(table)
            .chain([Account::Fileset(self.fileset)])
    }

    /// What it adds to an account. A quota counts inodes, so further names of a file are free.
    pub fn amount(&self, account: Account) -> Amount {
        Amount {
            bytes: self.bytes,
            files: (self.is_last || !matches!(account, Account::Quota(_))).into(),
        }
    }

    fn count(&self, txn: &mut dyn Transaction, account: Account, sign: i64) {
        let Amount { bytes, files } = self.amount(account);
        for (index, number) in [(0, bytes), (1, files)] {
            txn.atomic_add(
                &account.key(BYTES, &[index]),
                number.cast_signed().wrapping_mul(sign),
            );
        }
    }

    /// Writes the entry.
    pub fn store(&self, txn: &mut dyn Transaction) {
        txn.set(&self.key(), &codec::encode(self));
        for account in self.accounts() {
            txn.set(&self.key_by_time(account), b"");
            self.count(txn, account, 1);
        }
    }

    /// Removes the entry. Conflicts when another transaction does so too.
    pub fn clear(&self, txn: &mut dyn Transaction) {
        txn.add_read_conflict(KeyRange::single(&self.key()));
        txn.clear(&self.key());
        for account in self.accounts() {
            txn.clear(&self.key_by_time(account));
            self.count(txn, account, -1);
        }
    }
}

async fn entries(
    txn: &mut dyn Transaction,
    range: KeyRange,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items
        .iter()
        .map(|(key, value)| decode(key, value))
        .collect()
}

/// Up to `limit` removals of a name, the last one first.
pub async fn of_name(
    txn: &mut dyn Transaction,
    name: Name<'_>,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    entries(txn, KeyRange::prefix(&name_key(NAMES, name, &[])), limit).await
}

/// Up to `limit` entries of a directory whose names follow this one.
pub async fn list(
    txn: &mut dyn Transaction,
    last: Name<'_>,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    entries(txn, names_after(NAMES, last), limit).await
}

/// The oldest entries of an account that follow `last`.
pub async fn oldest(
    txn: &mut dyn Transaction,
    account: Account,
    last: Option<&TrashEntry>,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    let start = account.key(BY_TIME, &[]);
    let range = keys::after(
        KeyRange::prefix(&start),
        &last.map_or(start, |it| it.key_by_time(account)),
    );
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    let keys = items.iter().map(|(key, _)| Ok(split::<6>(key)?.1.to_vec()));
    let keys = keys.collect::<Result<Vec<_>, MetaError>>()?;
    txn.prefetch(keys.clone().into()).await?;
    let mut found = Vec::new();
    for key in keys {
        found.extend(table::load::<TrashEntry>(txn, &key, ReadMode::Snapshot).await?);
    }
    Ok(found)
}

/// The entry that has taken the last name of an inode at this time.
pub async fn of_removal(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    removed_ns: u64,
    inode: InodeId,
) -> Result<Option<TrashEntry>, MetaError> {
    let range = KeyRange::prefix(
        &Account::Fileset(fileset).key(BY_TIME, &[removed_ns, inode.0, true.into()]),
    );
    match first(txn, range, 1, ReadMode::Snapshot).await?.first() {
        Some((key, _)) => table::load(txn, split::<6>(key)?.1, ReadMode::Serializable).await,
        None => Ok(None),
    }
}

/// The data and the number of the entries of an account. Conflicts with nothing.
pub async fn amount(txn: &mut dyn Transaction, account: Account) -> Result<Amount, MetaError> {
    let items = first(
        txn,
        KeyRange::prefix(&account.key(BYTES, &[])),
        2,
        ReadMode::Snapshot,
    )
    .await?;
    let number = |index: usize| {
        items
            .get(index)
            .map_or(Ok(0), |(key, value)| counters::number(key, value))
    };
    Ok(Amount {
        bytes: number(0)?,
        files: number(1)?,
    })
}

/// The bytes that the trash of each fileset has on a table.
pub async fn on_table(
    txn: &mut dyn Transaction,
    table: ChainTableId,
) -> Result<Vec<(u64, FilesetId)>, MetaError> {
    let mut found = Vec::new();
    for (key, value) in kv::read_all(txn, range_of(BYTES, &[2]), ReadMode::Snapshot).await? {
        let id = FilesetId(split::<2>(&key)?.0[1]);
        if key == Account::Table(id, table).key(BYTES, &[0]) {
            found.push((counters::number(&key, &value)?, id));
        }
    }
    Ok(found)
}

/// Removes the sums of an account that has no entries. Conflicts when one is added.
pub fn clear_sums(txn: &mut dyn Transaction, account: Account) {
    txn.add_read_conflict(KeyRange::prefix(&account.key(BY_TIME, &[])));
    txn.clear_range(KeyRange::prefix(&account.key(BYTES, &[])));
    if let Account::Fileset(id) = account {
        txn.clear_range(range_of(BYTES, &[2, id.0]));
    }
}

/// An inode in the trash.
pub async fn load_inode(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<Saved>, MetaError> {
    table::load(txn, &key_of(INODES, &[inode.0]), ReadMode::Serializable).await
}

/// Writes such an inode.
pub fn store_inode(txn: &mut dyn Transaction, saved: &Saved) {
    txn.set(&key_of(INODES, &[saved.inode.id.0]), &codec::encode(saved));
}

/// Removes it.
pub fn clear_inode(txn: &mut dyn Transaction, saved: &Saved) {
    txn.clear(&key_of(INODES, &[saved.inode.id.0]));
    if saved.is_lacking {
        lacking::clear_in_history(txn, saved.inode.id, 0);
    }
}
