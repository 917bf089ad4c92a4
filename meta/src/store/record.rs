//! Decodes any record of the store, for checks and backups, which read all of them.

use types::{
    codec::DecodeError,
    data_set::DataSet,
    dentry::Dentry,
    fileset::{FilesetId, Policy, SnapshotId},
    id::InodeId,
    inode::Inode,
    limit::{Amount, LimitId},
    rpc::meta::{Loss, ReservedIds},
    session::FileSession,
    upload::Upload,
};

use super::{
    bad_key, data_set, decode, dentry, directory_times,
    filesets::{
        self,
        cloning::{self, CLONINGS},
        fileset::FILESETS,
        past::{self, Saved},
        references::{self, ReferenceHolder},
        snapshot,
        tasks::{self, Task},
        trash, work,
    },
    garbage::{self, Entry},
    idempotency, inode, lacking,
    limit::{self, LimitMember},
    lock, object, printable, protected,
    server::{
        counters,
        delegation::{EPOCHS, GROUPS},
        format, id_block, last_backup, leased, mark, process,
    },
    session::{self, unreported},
    split_inode_key, subdirectories, upload, xattr,
};
use crate::error::MetaError;

/// The prefixes of the records that are not decoded.
const OTHER_PREFIXES: [[u8; 4]; 23] = [
    super::server::orphan_search::KEY,
    super::server::standing::KEY,
    format::KEY,
    limit::COUNTS.prefix,
    limit::LAST_USE,
    limit::HELD,
    limit::EMPTIED,
    last_backup::KEY,
    last_backup::START,
    leased::PREFIX,
    id_block::PREFIX,
    data_set::USE,
    object::PREFIX,
    object::DIRECTORY,
    object::USED,
    upload::PREFIX,
    upload::FILE,
    protected::PREFIX,
    mark::PREFIX,
    process::PREFIX,
    idempotency::PREFIX,
    idempotency::DROPPED,
    lock::RENEWALS,
];

/// The decoded content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// An inode.
    Inode(Inode),
    /// A name.
    Name {
        /// The directory that contains it.
        directory: InodeId,
        /// The name.
        name: Vec<u8>,
        /// The directory entry.
        dentry: Dentry,
    },
    /// When the content of a directory last changed.
    DirectoryTimes(InodeId),
    /// How many directories a directory contains.
    Subdirectories(InodeId, u64),
    /// An extended attribute of an inode, or the mark of a file that lacks chunks.
    Extra(InodeId),
    /// The locks of one owner.
    Lock(InodeId),
    /// A write session.
    Session(FileSession),
    /// The length of this file is unknown, and the chains have to be asked for it.
    Unreported(InodeId),
    /// Work for the garbage collector.
    Garbage(Entry),
    /// A data set.
    DataSet(Box<DataSet>),
    /// One part of the number of inodes.
    Count(u64),
    /// How an inode counts for a quota or cache.
    LimitMember(InodeId, LimitMember),
    /// A part of what a quota or cache contains.
    Used(LimitId, Amount),
    /// An inode in a snapshot or in the trash.
    Kept(Box<Inode>, ReferenceHolder),
    /// A reference to a layer.
    LayerReference(InodeId, ReferenceHolder),
    /// A reference to the snapshot with this number.
    SnapshotReference(u64, ReferenceHolder),
    /// A snapshot.
    Snapshot(SnapshotId),
    /// A full clone with this top is under way.
    Cloning(InodeId),
    /// A fileset, and its top unless it has ended.
    Fileset(FilesetId, Option<InodeId>),
    /// The entries of this directory may still lack this fileset.
    Walk(FilesetId, InodeId),
    /// Background work.
    Task(Task),
    /// A quota, a cache or an upload of this directory.
    Policy(InodeId, Policy),
    /// An epoch of a mount or its delegations, with the unused ids that it has reserved.
    Delegation(Option<ReservedIds>),
    /// A record that does not refer to an inode.
    Other,
}

/// Reads a record.
///
/// # Errors
/// When this release does not know the kind of the key, or the value is damaged.
pub fn read(key: &[u8], value: &[u8]) -> Result<Record, MetaError> {
    let Some(prefix) = key.first_chunk::<4>() else {
        return Err(bad_key(key));
    };
    let split = || split_inode_key(*prefix, key).ok_or_else(|| bad_key(key));
    let inode = || split().map(|(inode, _)| inode);
    let belongs = |id: InodeId| {
        if inode()? == id {
            Ok(())
        } else {
            Err(MetaError::Corrupt {
                key: printable(key),
                source: DecodeError::Body {
                    reason: format!("it holds the data of inode {id}"),
                },
            })
        }
    };
    Ok(match *prefix {
        inode::PREFIX => {
            let inode: Inode = decode(key, value)?;
            belongs(inode.id)?;
            Record::Inode(inode)
        }
        dentry::PREFIX => {
            let (directory, name) = split()?;
            Record::Name {
                directory,
                name: name.to_vec(),
                dentry: dentry::read(key, value)?.0,
            }
        }
        session::PREFIX => {
            let session: FileSession = decode(key, value)?;
            belongs(session.inode)?;
            Record::Session(session)
        }
        directory_times::PREFIX => Record::DirectoryTimes(inode()?),
        subdirectories::PREFIX => Record::Subdirectories(inode()?, counters::number(key, value)?),
        lacking::PREFIX if lacking::read(key)?.1 == Loss::LostInHistory => Record::Other,
        limit::LIMITS => {
            let id = limit::TABLE.read(key, value)?.0;
            Record::Policy(id.top, id.kind.into())
        }
        upload::PREFIX if !decode::<Upload>(key, value)?.is_data_set => {
            Record::Policy(inode()?, Policy::Upload)
        }
        xattr::PREFIX | lacking::PREFIX => Record::Extra(inode()?),
        lock::PREFIX => Record::Lock(inode()?),
        unreported::PREFIX => Record::Unreported(inode()?),
        garbage::PREFIX => Record::Garbage(garbage::read(key)?),
        data_set::PREFIX => Record::DataSet(Box::new(decode(key, value)?)),
        counters::INODE_COUNT => Record::Count(counters::number(key, value)?),
        limit::MEMBER => Record::LimitMember(inode()?, decode(key, value)?),
        limit::COUNTER => {
            limit::read_counter(key, value).map(|(id, part)| Record::Used(id, part))?
        }
        _ if *prefix == GROUPS.prefix => {
            Record::Delegation(GROUPS.read(key, value)?.1.reserved().map(|it| it.1.clone()))
        }
        _ if *prefix == EPOCHS.prefix => Record::Delegation(None),
        _ if OTHER_PREFIXES.contains(prefix) => Record::Other,
        _ => return read_of_fileset(*prefix, key, value),
    })
}

fn read_of_fileset(prefix: [u8; 4], key: &[u8], value: &[u8]) -> Result<Record, MetaError> {
    Ok(match prefix {
        past::INODES | trash::INODES => {
            let saved: Saved = decode(key, value)?;
            let holder = if prefix == past::INODES {
                saved.holder()
            } else {
                ReferenceHolder::present(saved.inode.id)
            };
            Record::Kept(Box::new(saved.inode), holder)
        }
        references::LAYERS => references::read(key)
            .map(|(layer, holder)| Record::LayerReference(InodeId(layer), holder))?,
        references::SNAPSHOTS => references::read(key)
            .map(|(number, holder)| Record::SnapshotReference(number, holder))?,
        snapshot::PREFIX => Record::Snapshot(snapshot::read(key)?),
        cloning::PREFIX => Record::Cloning(CLONINGS.read(key, value)?.0),
        tasks::PREFIX => Record::Task(Task::read(key)?.1),
        work::PREFIX => {
            work::read_walk(key)?.map_or(Record::Other, |(id, it)| Record::Walk(id, it))
        }
        _ if prefix == FILESETS.prefix => FILESETS
            .read(key, value)
            .map(|(id, it)| Record::Fileset(id, it.top))?,
        _ if filesets::OTHER_PREFIXES.contains(&prefix) => Record::Other,
        _ => return Err(bad_key(key)),
    })
}
