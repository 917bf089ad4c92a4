//! Inodes as they were stored before version 8. They are converted when they are read.

use serde::Deserialize;

use super::{InodeFlags, SpecialKind, Times, TruncateIntent, WrittenBy};
use crate::{
    cluster::layout::OlderLayout, codec, codec::DecodeError, extension::Extensions, id::InodeId,
    namespace::acl::Acls, version::TruncateVersion,
};

#[derive(Deserialize)]
enum InodeData {
    File(
        u64,
        TruncateVersion,
        OlderLayout,
        Option<TruncateIntent>,
        u64,
        WrittenBy,
    ),
    Directory(InodeId, Option<OlderLayout>),
    Symlink(Vec<u8>),
    Special(SpecialKind, u32),
}

impl From<InodeData> for super::InodeData {
    fn from(data: InodeData) -> Self {
        match data {
            InodeData::File(length, truncate_version, layout, truncating, holes, written_by) => {
                Self::File {
                    length,
                    truncate_version,
                    layout: layout.into(),
                    truncating,
                    holes,
                    written_by,
                }
            }
            InodeData::Directory(parent, layout) => Self::Directory {
                parent,
                layout: layout.map(OlderLayout::into),
            },
            InodeData::Symlink(target) => Self::Symlink { target },
            InodeData::Special(kind, device) => Self::Special { kind, device },
        }
    }
}

/// Version 7 of an inode.
#[derive(Deserialize)]
struct Inode {
    id: InodeId,
    uid: u32,
    gid: u32,
    mode: u32,
    nlink: u32,
    times: Times,
    acls: Acls,
    has_locks_or_extras: bool,
    data_set: Option<InodeId>,
    data: InodeData,
    tree: Option<InodeId>,
    flags: InodeFlags,
}

/// Decodes the body of an inode of version 5, 6 or 7.
pub(super) fn inode(version: u16, body: &[u8]) -> Option<Result<super::Inode, DecodeError>> {
    /// Up to version 6, this bit of the time of creation was `InodeFlags::COUNTED`.
    const COUNTED: u64 = 1 << 63;
    // Version 5 ends before `tree`, and version 6 before `flags`. A zero encodes `None`, and no flags.
    let missing: &[u8] = match version {
        5 => &[0, 0],
        6 => &[0],
        7 => &[],
        _ => return None,
    };
    let decoded = codec::decode_body::<Inode>(&[body, missing].concat());
    Some(decoded.map(|mut old| {
        if version < 7 {
            (old.flags).set(InodeFlags::COUNTED, old.times.birth_ns & COUNTED != 0);
            old.times.birth_ns &= !COUNTED;
        }
        for flag in [InodeFlags::HAS_LOCKS, InodeFlags::HAS_EXTRAS] {
            old.flags.set(flag, old.has_locks_or_extras);
        }
        super::Inode {
            id: old.id,
            uid: old.uid,
            gid: old.gid,
            mode: old.mode,
            nlink: old.nlink,
            times: old.times,
            acls: old.acls,
            data_set: old.data_set,
            data: old.data.into(),
            tree: old.tree,
            flags: old.flags,
            extensions: Extensions::NONE,
        }
    }))
}
