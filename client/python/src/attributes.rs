//! Attributes of files, as `os.stat` returns them.

use pyo3::prelude::*;
use rustix::fs::FileType;
use types::inode::{FileKind, Inode, InodeData, SpecialKind, signed};

/// The unit of `st_blocks`.
const SECTOR: u64 = 512;

/// Becomes a tuple, from which the Python side makes an `os.stat_result`. Times are in nanoseconds
/// since 1970.
#[derive(Debug, IntoPyObject)]
pub(crate) struct Attributes(
    /// `st_mode`.
    u32,
    /// `st_ino`.
    u64,
    /// `st_nlink`.
    u32,
    /// `st_uid`.
    u32,
    /// `st_gid`.
    u32,
    /// `st_size`.
    u64,
    /// `st_atime_ns`.
    i64,
    /// `st_mtime_ns`.
    i64,
    /// `st_ctime_ns`.
    i64,
    /// The time when it was created.
    i64,
    /// `st_blocks`.
    u64,
    /// `st_rdev`.
    u32,
);

impl Attributes {
    pub(crate) fn of(inode: &Inode) -> Self {
        let device = match inode.data {
            InodeData::Special { device, .. } => device,
            _ => 0,
        };
        Self(
            kind_bits(inode.kind()) | inode.mode,
            inode.id.0,
            inode.nlink,
            inode.uid,
            inode.gid,
            inode.length(),
            inode.times.atime_ns,
            inode.times.mtime_ns,
            signed(inode.times.ctime_ns),
            signed(inode.times.birth_ns),
            inode.used().div_ceil(SECTOR),
            device,
        )
    }
}

/// The part of `st_mode` that says what an inode is.
pub(crate) fn kind_bits(kind: FileKind) -> u32 {
    let kind = match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Special(SpecialKind::Fifo) => FileType::Fifo,
        FileKind::Special(SpecialKind::Socket) => FileType::Socket,
        FileKind::Special(SpecialKind::CharacterDevice) => FileType::CharacterDevice,
        FileKind::Special(SpecialKind::BlockDevice) => FileType::BlockDevice,
    };
    kind.as_raw_mode()
}
