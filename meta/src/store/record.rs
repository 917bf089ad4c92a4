//! Decodes any record of the store, for checks and backups, which read all of them.

use types::{
    codec::DecodeError,
    data_set::DataSet,
    dentry::Dentry,
    fileset::SnapshotId,
    id::InodeId,
    inode::Inode,
    limit::{Amount, LimitId},
    session::FileSession,
};

use super::{
    bad_key, data_set, decode, dentry, directory_times,
    filesets::{self, cloning, past, references, snapshot, trash},
    garbage::{self, Entry},
    idempotency, inode, lacking,
    limit::{self, LimitMember},
    lock, object, printable, protected,
    server::{counters, format, id_block, last_backup, leased, mark, process},
    session, split_inode_key, subdirectories, unreported, upload, xattr,
};
use crate::{
    error::MetaError,
    store::filesets::{past::Saved, references::ReferenceHolder},
};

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
        format::KEY
        | limit::LIMITS
        | limit::LAST_USE
        | limit::HELD
        | limit::EMPTIED
        | last_backup::KEY
        | leased::PREFIX
        | id_block::PREFIX
        | data_set::USE
        | object::PREFIX
        | object::DIRECTORY
        | object::USED
        | upload::PREFIX
        | upload::FILE
        | protected::PREFIX
        | mark::PREFIX
        | process::PREFIX
        | idempotency::PREFIX => Record::Other,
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
        cloning::PREFIX => Record::Cloning(cloning::read(key)?),
        _ if filesets::OTHER_PREFIXES.contains(&prefix) => Record::Other,
        _ => return Err(bad_key(key)),
    })
}
