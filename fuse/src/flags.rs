//! Flags and modes of system calls, translated for the file layer.

use files::{Access, Allocation, CreateOptions, SeekTarget, WriteOptions};
use rustix::fs::RenameFlags;
use types::{
    inode::SpecialKind,
    rpc::meta::{RenameMode, XattrMode},
    status::{Status, StatusCode},
};

/// The kernel opens a program to run it with this flag (FMODE_EXEC).
const OPEN_EXEC: i32 = 0x20;

fn refuse(message: String) -> Status {
    Status::new(StatusCode::InvalidArgument, message)
}

/// From the flags of open(2).
pub(crate) fn access(flags: i32) -> Access {
    match flags & libc::O_ACCMODE {
        libc::O_WRONLY => Access::Write,
        libc::O_RDWR => Access::ReadWrite,
        _ if flags & OPEN_EXEC != 0 => Access::Execute,
        _ => Access::Read,
    }
}

/// From the flags of open(2) with O_CREAT. The kernel considers a file that `create` returns as
/// new, so it does not cut it.
pub(crate) fn create(flags: i32) -> CreateOptions {
    CreateOptions {
        access: access(flags),
        is_exclusive: flags & libc::O_EXCL != 0,
        truncates: flags & libc::O_TRUNC != 0,
    }
}

/// From the flags that the kernel sends with a write: those that the open file has now, with those
/// of this write.
///
/// A synchronous write (O_DSYNC, O_SYNC, RWF_DSYNC) also makes its length durable. If the write
/// goes through the kernel's cache, the kernel does that with an fsync. If it `is_direct`, the file
/// system has to.
pub(crate) fn write(flags: i32, is_direct: bool) -> WriteOptions {
    WriteOptions {
        appends: flags & libc::O_APPEND != 0,
        is_durable: is_direct && flags & libc::O_DSYNC != 0,
    }
}

/// Whether a write returns before the bytes are on the chains. `flags` are those of the open file.
pub(crate) fn is_buffered(flags: i32, options: WriteOptions) -> bool {
    flags & libc::O_DIRECT == 0 && !options.is_durable
}

/// From the flags of renameat2(2).
pub(crate) fn rename(flags: u32) -> Result<RenameMode, Status> {
    match RenameFlags::from_bits_retain(flags) {
        none if none.is_empty() => Ok(RenameMode::Replace),
        RenameFlags::NOREPLACE => Ok(RenameMode::NoReplace),
        RenameFlags::EXCHANGE => Ok(RenameMode::Exchange),
        RenameFlags::WHITEOUT => Ok(RenameMode::ReplaceAndWhiteout),
        both if both == RenameFlags::WHITEOUT | RenameFlags::NOREPLACE => {
            Ok(RenameMode::NoReplaceAndWhiteout)
        }
        _ => Err(refuse(format!("rename with flags {flags:#x}"))),
    }
}

/// From the mode of mknod(2). `None` for a regular file.
pub(crate) fn special_kind(mode: u32) -> Result<Option<SpecialKind>, Status> {
    Ok(match mode & libc::S_IFMT {
        libc::S_IFREG | 0 => None,
        libc::S_IFIFO => Some(SpecialKind::Fifo),
        libc::S_IFSOCK => Some(SpecialKind::Socket),
        libc::S_IFCHR => Some(SpecialKind::CharacterDevice),
        libc::S_IFBLK => Some(SpecialKind::BlockDevice),
        kind => return Err(refuse(format!("mknod with the kind {kind:#o}"))),
    })
}

/// From the mode of fallocate(2).
pub(crate) fn allocation(mode: i32) -> Result<Allocation, Status> {
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    const ZERO_KEEP: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
    let (zeroes, extends) = match mode {
        0 => (false, true),
        libc::FALLOC_FL_KEEP_SIZE => (false, false),
        PUNCH | ZERO_KEEP => (true, false),
        libc::FALLOC_FL_ZERO_RANGE => (true, true),
        _ => {
            let message = format!("fallocate with mode {mode:#x}");
            return Err(Status::new(StatusCode::NotSupported, message));
        }
    };
    Ok(Allocation { zeroes, extends })
}

/// From the flags of setxattr(2).
pub(crate) fn xattr(flags: i32) -> Result<XattrMode, Status> {
    match flags {
        0 => Ok(XattrMode::Any),
        libc::XATTR_CREATE => Ok(XattrMode::Create),
        libc::XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(refuse(format!("setxattr with flags {flags:#x}"))),
    }
}

/// From the `whence` of lseek(2). The kernel handles the other values by itself.
pub(crate) fn seek(whence: i32) -> Option<SeekTarget> {
    match whence {
        libc::SEEK_DATA => Some(SeekTarget::Data),
        libc::SEEK_HOLE => Some(SeekTarget::Hole),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_open_tell_the_access() {
        assert_eq!(access(libc::O_RDONLY), Access::Read);
        assert_eq!(access(libc::O_RDONLY | OPEN_EXEC), Access::Execute);
        assert_eq!(access(libc::O_WRONLY | libc::O_TRUNC), Access::Write);
        assert_eq!(access(libc::O_RDWR | libc::O_APPEND), Access::ReadWrite);
        assert!(!Access::Execute.reads() && !Access::Execute.writes());
        assert!(!Access::Write.reads() && Access::Write.writes());
    }

    #[test]
    fn a_synchronous_write_past_the_cache_is_durable() {
        for synchronous in [libc::O_DSYNC, libc::O_SYNC] {
            for way in [0, libc::O_APPEND, libc::O_DIRECT] {
                let options = write(way | synchronous, true);
                assert!(options.is_durable && !is_buffered(way, options));
                assert_eq!(options.appends, way == libc::O_APPEND);
                // The kernel sends an fsync.
                assert!(!write(way | synchronous, false).is_durable);
                let options = write(way, true);
                assert!(!options.is_durable);
                assert_eq!(is_buffered(way, options), way != libc::O_DIRECT);
            }
        }
    }

    #[test]
    fn unsupported_flags_of_rename_are_refused() {
        let exchange = RenameFlags::EXCHANGE.bits();
        let no_replace = RenameFlags::NOREPLACE.bits();
        assert_eq!(rename(0), Ok(RenameMode::Replace));
        assert_eq!(rename(no_replace), Ok(RenameMode::NoReplace));
        assert_eq!(rename(exchange), Ok(RenameMode::Exchange));
        for flags in [
            exchange | no_replace,
            exchange | RenameFlags::WHITEOUT.bits(),
        ] {
            assert_eq!(rename(flags).unwrap_err().code, StatusCode::InvalidArgument);
        }
    }

    #[test]
    fn modes_of_fallocate_are_those_of_the_manual() {
        let expected = |zeroes, extends| Ok(Allocation { zeroes, extends });
        assert_eq!(allocation(0), expected(false, true));
        assert_eq!(allocation(libc::FALLOC_FL_ZERO_RANGE), expected(true, true));
        for mode in [libc::FALLOC_FL_PUNCH_HOLE, libc::FALLOC_FL_COLLAPSE_RANGE] {
            assert_eq!(allocation(mode).unwrap_err().code, StatusCode::NotSupported);
        }
    }
}
