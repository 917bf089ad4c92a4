//! Records as they were before their first change after a snapshot (protocol SN5 to SN7).
//!
//! - `PSTI` + inode id + number of the snapshot -> `Saved`.
//! - `PSTN` + directory + name + NUL + number of the snapshot -> `SavedName`.
//! - `PSTL` + number of the snapshot + one of these keys without its number -> nothing.
//!
//! A record with the stamp `a` that is saved under `b` belongs to the snapshots above `a` up to
//! `b`.

use common::env::Mistake;
use kv::{KeyRange, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    dentry::{Dentry, Name},
    fileset::Membership,
    id::InodeId,
    inode::{FileKind, Inode},
    layer::Stack,
};

use super::{
    fileset,
    keys::{after, key_of, name_in, name_key, names_after, range_of, split},
    references::{self, ReferenceHolder},
    snapshot,
};
use crate::{
    error::MetaError,
    store::{decode, directory_times, lacking, session, table::first, xattr},
};

pub(in crate::store) const INODES: [u8; 4] = *b"PSTI";
pub(in crate::store) const NAMES: [u8; 4] = *b"PSTN";
pub(crate) const LIST: [u8; 4] = *b"PSTL";

/// An inode with all that belongs to it, in one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// The encoded inode, which has a version of its own. A directory has the times of its content.
    #[serde(with = "versioned")]
    pub inode: Inode,
    /// Its extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// It has lost chunks.
    pub is_lacking: bool,
}

impl Versioned for Saved {
    const VERSION: u16 = 1;
}

mod versioned {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};
    use types::{codec, inode::Inode};

    pub(super) fn serialize<S: Serializer>(
        inode: &Inode,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        codec::encode(inode).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Inode, D::Error> {
        codec::decode(&Vec::<u8>::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Saved {
    /// Reads what belongs to a present inode.
    pub async fn of(txn: &mut dyn Transaction, inode: Inode) -> Result<Self, MetaError> {
        let (xattrs, is_lacking) = if inode.has_extras() {
            (
                xattr::all(txn, inode.id).await?,
                lacking::is_set(txn, inode.id).await?,
            )
        } else {
            (Vec::new(), false)
        };
        let inode = directory_times::merge(txn, inode).await?;
        Ok(Self {
            inode,
            xattrs,
            is_lacking,
        })
    }

    /// Writes what belongs to the inode. The caller stores that.
    pub fn unpack(self, txn: &mut dyn Transaction) -> Inode {
        let mut inode = self.inode;
        for (name, value) in &self.xattrs {
            xattr::store(txn, inode.id, name, value);
        }
        if self.is_lacking {
            lacking::set(txn, &mut inode, b"");
        }
        inode
    }

    /// The holder of its references, if it is in `PSTI`.
    pub fn holder(&self) -> ReferenceHolder {
        ReferenceHolder {
            inode: self.inode.id,
            copy: self.inode.rare.membership.stamp.saturating_add(1),
        }
    }
}

/// A name as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedName {
    /// The directory entry.
    pub dentry: Dentry,
    /// The filesets of its directory, and its own stamp.
    pub membership: Membership,
}

impl Versioned for SavedName {
    const VERSION: u16 = 1;
}

/// Freezes the top layer of a file that has no writer, and returns the stack for a copy of it
/// (protocol SN5). The caller stores the file.
pub async fn share(txn: &mut dyn Transaction, file: &mut Inode) -> Result<Stack, MetaError> {
    let mut stack = file.stack();
    // An empty file keeps its top, because no copy needs it.
    if let Some(layout) = file
        .layout()
        .filter(|_| stack.top.is_some() && file.length() > 0)
    {
        stack.freeze(layout, file.length());
        stack.lacks_seal = true;
        references::restack(txn, file, stack.clone(), 0).await?;
    }
    Ok(Stack {
        version: file.stack().version.max(1),
        frozen: stack.frozen,
        ..Stack::default()
    })
}

/// Saves an inode that is older than a snapshot of its filesets. Returns whether it has changed;
/// the caller stores it then.
///
/// **A file that a snapshot may have shown is frozen even if that is gone** (protocol HI5).
/// Otherwise late readers and restored backups would find newer bytes in the snapshot.
pub async fn save_inode(txn: &mut dyn Transaction, inode: &mut Inode) -> Result<bool, MetaError> {
    let filesets = fileset::load_all(txn, inode.filesets()).await?;
    let old = inode.rare.membership.stamp;
    let stamp = filesets
        .iter()
        .map(|(_, it)| it.stamp())
        .fold(old, u64::max);
    let newest = filesets.iter().map(|(_, it)| it.newest).fold(0, u64::max);
    if stamp == old && filesets.len() == inode.filesets().len() {
        return Ok(false);
    }
    // It was saved when it lost its last name, so the later snapshots do not have it.
    if inode.nlink > 0 && old < newest {
        let mut saved = Saved::of(txn, inode.clone()).await?;
        if inode.kind() == FileKind::File {
            saved.inode.rare.edit().layers = Some(share(txn, inode).await?);
        }
        references::add_all(txn, &saved.inode, saved.holder());
        put(
            txn,
            &key_of(INODES, &[inode.id.0]),
            newest,
            &codec::encode(&saved),
        );
    } else if inode.nlink > 0 && !session::is_busy(txn, inode).await? {
        // A busy file has been here since the last snapshot.
        share(txn, inode).await?;
    }
    let filesets = filesets.into_iter().map(|(id, _)| id).collect();
    inode.rare.edit().membership = Membership { filesets, stamp };
    Ok(true)
}

/// Saves a name that is older than a snapshot of these filesets.
pub async fn save_name(
    txn: &mut dyn Transaction,
    name: Name<'_>,
    saved: SavedName,
) -> Result<(), MetaError> {
    let newest = fileset::newest(txn, &saved.membership.filesets).await?;
    if saved.membership.stamp < newest {
        put(
            txn,
            &name_key(NAMES, name, &[]),
            newest,
            &codec::encode(&saved),
        );
    }
    Ok(())
}

fn numbered(start: &[u8], number: u64) -> Vec<u8> {
    [start, &number.to_be_bytes()].concat()
}

fn put(txn: &mut dyn Transaction, start: &[u8], number: u64, value: &[u8]) {
    txn.set(&numbered(start, number), value);
    txn.set(&[&key_of(LIST, &[number]), start].concat(), b"");
}

/// The first record of a key from this snapshot on, with its own key.
async fn from<T: Versioned>(
    txn: &mut dyn Transaction,
    start: &[u8],
    number: u64,
    mode: ReadMode,
) -> Result<Option<(Vec<u8>, T)>, MetaError> {
    let range = KeyRange::new(numbered(start, number), KeyRange::prefix(start).end);
    let items = first(txn, range, 1, mode).await?;
    items
        .first()
        .map(|(key, value)| Ok((key.to_vec(), decode(key, value)?)))
        .transpose()
}

/// The record that counts for a snapshot, if the inode has changed since. Conflicts when it gets
/// other layers (protocol RW4), because the caller may copy them.
pub async fn inode(
    txn: &mut dyn Transaction,
    inode: InodeId,
    number: u64,
) -> Result<Option<Saved>, MetaError> {
    Ok(inode_with_key(txn, inode, number)
        .await?
        .map(|(_, saved)| saved))
}

async fn inode_with_key(
    txn: &mut dyn Transaction,
    inode: InodeId,
    number: u64,
) -> Result<Option<(Vec<u8>, Saved)>, MetaError> {
    let found = from::<Saved>(
        txn,
        &key_of(INODES, &[inode.0]),
        number,
        ReadMode::Serializable,
    )
    .await?;
    found
        .iter()
        .try_for_each(|(_, it)| it.inode.check_supported())?;
    Ok(found)
}

/// Changes all saved records of an inode.
pub(crate) async fn edit_all(
    txn: &mut dyn Transaction,
    inode: InodeId,
    edit: impl Fn(&mut Inode) -> Result<(), MetaError>,
) -> Result<(), MetaError> {
    let range = range_of(INODES, &[inode.0]);
    for (key, value) in kv::read_all(txn, range, ReadMode::Serializable).await? {
        let mut saved: Saved = decode(&key, &value)?;
        edit(&mut saved.inode)?;
        txn.set(&key, &codec::encode(&saved));
    }
    Ok(())
}

/// The saved record that has these references, and its key.
pub async fn of_holder(
    txn: &mut dyn Transaction,
    holder: ReferenceHolder,
) -> Result<Option<(Vec<u8>, Saved)>, MetaError> {
    let found = inode_with_key(txn, holder.inode, holder.copy).await?;
    Ok(found.filter(|(_, saved)| saved.holder() == holder))
}

/// The record of a name that counts for a snapshot, if the name has changed since.
pub async fn name(
    txn: &mut dyn Transaction,
    name: Name<'_>,
    number: u64,
) -> Result<Option<SavedName>, MetaError> {
    let found = from(txn, &name_key(NAMES, name, &[]), number, ReadMode::Snapshot).await?;
    Ok(found.map(|(_, saved)| saved))
}

/// Names with saved records that follow this one in its directory, and whether there may be more.
pub async fn names(
    txn: &mut dyn Transaction,
    last: Name<'_>,
    limit: usize,
) -> Result<(Vec<Vec<u8>>, bool), MetaError> {
    let items = first(txn, names_after(NAMES, last), limit, ReadMode::Snapshot).await?;
    let names = items.iter().map(|(key, _)| Ok(name_in(key)?.to_vec()));
    let mut names = names.collect::<Result<Vec<_>, MetaError>>()?;
    names.dedup();
    Ok((names, items.len() == limit))
}

/// Up to `limit` inodes that are saved under a snapshot and follow this one.
pub async fn inodes_of(
    txn: &mut dyn Transaction,
    number: u64,
    last: InodeId,
    limit: usize,
) -> Result<Vec<InodeId>, MetaError> {
    let listed = |numbers| [key_of(LIST, &[number]), key_of(INODES, numbers)].concat();
    let range = after(KeyRange::prefix(&listed(&[])), &listed(&[last.0]));
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items
        .iter()
        .map(|(key, _)| Ok(InodeId(split::<1>(split::<1>(key)?.1)?.0[0])))
        .collect()
}

/// The keys in `PSTL` of up to `limit` records that are saved under a snapshot, and follow this
/// key.
pub async fn listed(
    txn: &mut dyn Transaction,
    number: u64,
    last: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<Vec<u8>>, MetaError> {
    let range = after(
        range_of(LIST, &[number]),
        last.unwrap_or(&key_of(LIST, &[number])),
    );
    let listed = first(txn, range, limit, ReadMode::Serializable).await?;
    Ok(listed.iter().map(|(key, _)| key.to_vec()).collect())
}

/// Passes such a record of a removed snapshot on to an older one, or deletes it.
pub async fn pass_on(
    txn: &mut dyn Transaction,
    env: &common::env::Env,
    listed: &[u8],
    now_ns: u64,
    only_deletes: bool,
) -> Result<(), MetaError> {
    let ([number], start) = split(listed)?;
    let key = numbered(start, number);
    let value = txn.get(&key, ReadMode::Serializable).await?;
    let Some(value) = value else {
        txn.clear(listed);
        return Ok(());
    };
    let saved: Option<Saved> = start
        .starts_with(&INODES)
        .then(|| decode(&key, &value))
        .transpose()?;
    let membership = match &saved {
        Some(saved) => saved.inode.rare.membership.clone(),
        None => decode::<SavedName>(&key, &value)?.membership,
    };
    let mut heir = 0;
    for fileset in membership.filesets {
        heir = heir.max(snapshot::before(txn, fileset, number).await?);
    }
    if heir > membership.stamp && !env.makes_mistake(Mistake::DropHistory) {
        if only_deletes {
            return Ok(());
        }
        put(txn, start, heir, &value);
    } else if let Some(saved) = saved {
        references::release_all(txn, &saved.inode, saved.holder(), now_ns).await?;
        if saved.is_lacking {
            lacking::clear_in_history(txn, saved.inode.id, saved.holder().copy);
        }
    }
    txn.clear(listed);
    txn.clear(&key);
    Ok(())
}
