//! Requests of the kernel, read from the bytes that it sends.

use zerocopy::{FromBytes, IntoBytes};

use crate::abi::{self, fuse_opcode as Code};

/// Which request it is, and who makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The number of the request, which the reply repeats.
    pub number: u64,
    /// The inode that it is about: for operations on names, the directory.
    pub inode: u64,
    /// The user with whose rights the thread accesses files. Requests that the kernel makes by
    /// itself have user 0.
    pub uid: u32,
    /// The group with whose rights it accesses files.
    pub gid: u32,
    /// The thread. 0 if it is in a PID namespace that this process does not see.
    pub thread: u32,
    /// What it changes.
    pub effect: Effect,
}

/// What a request changes. The kernel lets other programs change the same file or directory only
/// after the answer. So if a change is answered early, they have to wait in another way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing that a later request could undo.
    Nothing,
    /// The content or the attributes of this inode.
    Inode(u64),
    /// Names in the directory of the request, and this other directory or inode.
    Names(u64),
    /// A lock, for which it may wait.
    Lock,
    /// No program waits for it, and something would be lost after an early answer.
    Background,
}

/// A request that needs a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// Which request it is.
    pub header: Header,
    /// What it asks for.
    pub operation: Operation<'a>,
}

/// What a request asks for. Names are without their final zero. Modes and flags are those of the
/// system call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields have the names of linux/fuse.h")]
pub enum Operation<'a> {
    /// The first message after mounting.
    Init(abi::fuse_init_in),
    Lookup {
        name: &'a [u8],
    },
    GetAttr,
    /// Asks for the attributes, including the time at which the inode was created.
    Statx,
    /// access(2) or chdir(2), if the kernel does not check permissions.
    Access {
        mask: u32,
    },
    SetAttr(abi::fuse_setattr_in),
    ReadLink,
    SymLink {
        name: &'a [u8],
        target: &'a [u8],
    },
    MkNod {
        name: &'a [u8],
        mode: u32,
        umask: u32,
        device: u32,
    },
    MkDir {
        name: &'a [u8],
        mode: u32,
        umask: u32,
    },
    Unlink {
        name: &'a [u8],
    },
    RmDir {
        name: &'a [u8],
    },
    Rename {
        name: &'a [u8],
        new_directory: u64,
        new_name: &'a [u8],
        flags: u32,
    },
    /// Gives `inode` another name.
    Link {
        inode: u64,
        name: &'a [u8],
    },
    Open {
        flags: i32,
    },
    Read(abi::fuse_read_in),
    Write {
        arguments: abi::fuse_write_in,
        data: &'a [u8],
    },
    StatFs,
    Release {
        handle: u64,
    },
    FSync {
        handle: u64,
    },
    SetXattr {
        name: &'a [u8],
        value: &'a [u8],
        flags: i32,
    },
    /// With size 0, the program asks for the size of the value.
    GetXattr {
        name: &'a [u8],
        size: u32,
    },
    /// With size 0, the program asks for the size of the list.
    ListXattr {
        size: u32,
    },
    RemoveXattr {
        name: &'a [u8],
    },
    Flush {
        handle: u64,
        owner: u64,
    },
    OpenDir,
    ReadDir(abi::fuse_read_in),
    ReadDirPlus(abi::fuse_read_in),
    ReleaseDir {
        handle: u64,
    },
    FSyncDir,
    SyncFs,
    GetLk(abi::fuse_lk_in),
    /// `waits` until no other lock is in the way.
    SetLk {
        arguments: abi::fuse_lk_in,
        waits: bool,
    },
    Create {
        name: &'a [u8],
        flags: i32,
        mode: u32,
        umask: u32,
    },
    /// Makes a file without a name (O_TMPFILE). The reply is that of `Create`.
    TmpFile {
        flags: i32,
        mode: u32,
        umask: u32,
    },
    Ioctl {
        arguments: abi::fuse_ioctl_in,
        data: &'a [u8],
    },
    FAllocate(abi::fuse_fallocate_in),
    Seek(abi::fuse_lseek_in),
    /// copy_file_range(2). The header has the source.
    CopyRange(abi::fuse_copy_file_range_in),
}

impl Operation<'_> {
    /// What it changes, if it is about this inode.
    fn effect(&self, inode: u64) -> Effect {
        match *self {
            Self::Write { arguments, .. } if arguments.write_flags & abi::FUSE_WRITE_CACHE != 0 => {
                Effect::Background
            }
            Self::Release { .. } | Self::ReleaseDir { .. } | Self::Init(_) => Effect::Background,
            Self::Write { .. }
            | Self::SetAttr(_)
            | Self::FAllocate(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. } => Effect::Inode(inode),
            Self::CopyRange(range) => Effect::Inode(range.nodeid_out),
            Self::Rename {
                new_directory: other,
                ..
            }
            | Self::Link { inode: other, .. } => Effect::Names(other),
            Self::SymLink { .. }
            | Self::MkNod { .. }
            | Self::MkDir { .. }
            | Self::Unlink { .. }
            | Self::RmDir { .. }
            | Self::Create { .. }
            | Self::TmpFile { .. } => Effect::Names(inode),
            Self::SetLk { .. } => Effect::Lock,
            Self::Lookup { .. }
            | Self::GetAttr
            | Self::Statx
            | Self::Access { .. }
            | Self::ReadLink
            | Self::Open { .. }
            | Self::Read(_)
            | Self::StatFs
            | Self::SyncFs
            | Self::GetXattr { .. }
            | Self::ListXattr { .. }
            | Self::OpenDir
            | Self::ReadDir(_)
            | Self::ReadDirPlus(_)
            | Self::GetLk(_)
            | Self::Seek(_)
            | Self::FSync { .. }
            | Self::FSyncDir
            | Self::Flush { .. }
            | Self::Ioctl { .. } => Effect::Nothing,
        }
    }
}

/// What the kernel sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// It waits for a reply.
    Request(Request<'a>),
    /// It no longer remembers inodes. It expects no reply.
    Forget(Forgotten<'a>),
    /// A thread that waits for the request with this number has got a signal. The kernel expects no
    /// reply to this message.
    Interrupt {
        /// The number of the request.
        number: u64,
    },
    /// It answers the notification with this number that has asked for cached data. It expects no
    /// reply.
    Retrieved(u64),
}

/// Inodes that the kernel has forgotten, with the number of lookups that it has forgotten of each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forgotten<'a> {
    /// One inode.
    One(u64, u64),
    /// Any number of `fuse_forget_one`.
    Many(&'a [u8]),
}

impl Iterator for Forgotten<'_> {
    type Item = (u64, u64);

    fn next(&mut self) -> Option<Self::Item> {
        match *self {
            Self::One(inode, count) => {
                *self = Self::Many(&[]);
                Some((inode, count))
            }
            Self::Many(bytes) => {
                let (one, rest) = abi::fuse_forget_one::read_from_prefix(bytes).ok()?;
                *self = Self::Many(rest);
                Some((one.nodeid, one.nlookup))
            }
        }
    }
}

/// A message that has no `Message`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// An operation that this crate does not know. After the error `ENOSYS`, the kernel handles
    /// most of them by itself and does not send them again.
    Unknown(Header),
    /// The content does not fit the operation.
    Malformed(Header),
    /// It has no complete header, so it cannot be answered.
    NoHeader,
}

impl<'a> Message<'a> {
    /// Reads a message.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Refused> {
        let (header, body) =
            abi::fuse_in_header::read_from_prefix(bytes).map_err(|_short| Refused::NoHeader)?;
        let about = Header {
            number: header.unique,
            inode: header.nodeid,
            uid: header.uid,
            gid: header.gid,
            thread: header.pid,
            effect: Effect::Nothing,
        };
        let mut body = Body(body);
        let message = match Code::try_from(header.opcode) {
            Ok(Code::FUSE_FORGET) => body.forget(header.nodeid),
            Ok(Code::FUSE_BATCH_FORGET) => body.forget_many(),
            Ok(Code::FUSE_INTERRUPT) => body.interrupt(),
            Ok(Code::FUSE_NOTIFY_REPLY) => Ok(Self::Retrieved(header.unique)),
            Ok(code) => match body.operation(code) {
                Ok(Some(operation)) => Ok(Self::Request(Request {
                    header: Header {
                        effect: operation.effect(about.inode),
                        ..about
                    },
                    operation,
                })),
                Ok(None) => return Err(Refused::Unknown(about)),
                Err(short) => Err(short),
            },
            Err(_unknown) => return Err(Refused::Unknown(about)),
        };
        message.map_err(|_short| Refused::Malformed(about))
    }
}

/// The content ends too early.
#[derive(Clone, Copy, Debug)]
struct Short;

/// The part of a message after the header that was not read yet.
struct Body<'a>(&'a [u8]);

impl<'a> Body<'a> {
    fn take<T: FromBytes>(&mut self) -> Result<T, Short> {
        let (value, rest) = T::read_from_prefix(self.0).map_err(|_short| Short)?;
        self.0 = rest;
        Ok(value)
    }

    /// Reads a structure of which old kernels send only the beginning.
    fn take_some<T: FromBytes + IntoBytes>(&mut self) -> T {
        let mut value = T::new_zeroed();
        let length = self.0.len().min(size_of::<T>());
        let (sent, rest) = self.0.split_at(length);
        value.as_mut_bytes()[..length].copy_from_slice(sent);
        self.0 = rest;
        value
    }

    /// Reads a name, which ends with a zero.
    fn name(&mut self) -> Result<&'a [u8], Short> {
        let end = self.0.iter().position(|&byte| byte == 0).ok_or(Short)?;
        let (name, rest) = self.0.split_at(end);
        self.0 = &rest[1..];
        Ok(name)
    }

    fn bytes(&mut self, length: u32) -> Result<&'a [u8], Short> {
        let length = usize::try_from(length).map_err(|_large| Short)?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(Short)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn forget(&mut self, inode: u64) -> Result<Message<'a>, Short> {
        let forget: abi::fuse_forget_in = self.take()?;
        Ok(Message::Forget(Forgotten::One(inode, forget.nlookup)))
    }

    fn forget_many(&mut self) -> Result<Message<'a>, Short> {
        let batch: abi::fuse_batch_forget_in = self.take()?;
        let each = u32::try_from(size_of::<abi::fuse_forget_one>()).map_err(|_large| Short)?;
        let length = batch.count.checked_mul(each).ok_or(Short)?;
        Ok(Message::Forget(Forgotten::Many(self.bytes(length)?)))
    }

    fn interrupt(&mut self) -> Result<Message<'a>, Short> {
        let interrupt: abi::fuse_interrupt_in = self.take()?;
        Ok(Message::Interrupt {
            number: interrupt.unique,
        })
    }

    /// Returns `None` for an operation that the enum does not have.
    #[expect(
        clippy::too_many_lines,
        reason = "one arm for each operation is easy to compare with linux/fuse.h"
    )]
    fn operation(&mut self, code: Code) -> Result<Option<Operation<'a>>, Short> {
        Ok(Some(match code {
            Code::FUSE_INIT => Operation::Init(self.take_some()),
            Code::FUSE_LOOKUP => Operation::Lookup { name: self.name()? },
            Code::FUSE_GETATTR => Operation::GetAttr,
            Code::FUSE_STATX => Operation::Statx,
            Code::FUSE_ACCESS => {
                let access: abi::fuse_access_in = self.take()?;
                Operation::Access { mask: access.mask }
            }
            Code::FUSE_SETATTR => Operation::SetAttr(self.take()?),
            Code::FUSE_READLINK => Operation::ReadLink,
            Code::FUSE_SYMLINK => Operation::SymLink {
                name: self.name()?,
                target: self.name()?,
            },
            Code::FUSE_MKNOD => {
                let node: abi::fuse_mknod_in = self.take()?;
                Operation::MkNod {
                    name: self.name()?,
                    mode: node.mode,
                    umask: node.umask,
                    device: node.rdev,
                }
            }
            Code::FUSE_MKDIR => {
                let directory: abi::fuse_mkdir_in = self.take()?;
                Operation::MkDir {
                    name: self.name()?,
                    mode: directory.mode,
                    umask: directory.umask,
                }
            }
            Code::FUSE_UNLINK => Operation::Unlink { name: self.name()? },
            Code::FUSE_RMDIR => Operation::RmDir { name: self.name()? },
            // The kernel sends the older form when there are no flags.
            Code::FUSE_RENAME => {
                let rename: abi::fuse_rename_in = self.take()?;
                self.rename(rename.newdir, 0)?
            }
            Code::FUSE_RENAME2 => {
                let rename: abi::fuse_rename2_in = self.take()?;
                self.rename(rename.newdir, rename.flags)?
            }
            Code::FUSE_LINK => {
                let link: abi::fuse_link_in = self.take()?;
                Operation::Link {
                    inode: link.oldnodeid,
                    name: self.name()?,
                }
            }
            Code::FUSE_OPEN => {
                let open: abi::fuse_open_in = self.take()?;
                Operation::Open {
                    flags: open.flags.cast_signed(),
                }
            }
            Code::FUSE_READ => Operation::Read(self.take()?),
            Code::FUSE_WRITE => {
                let arguments: abi::fuse_write_in = self.take()?;
                Operation::Write {
                    arguments,
                    data: self.bytes(arguments.size)?,
                }
            }
            Code::FUSE_STATFS => Operation::StatFs,
            Code::FUSE_RELEASE => {
                let release: abi::fuse_release_in = self.take()?;
                Operation::Release { handle: release.fh }
            }
            Code::FUSE_FSYNC => {
                let sync: abi::fuse_fsync_in = self.take()?;
                Operation::FSync { handle: sync.fh }
            }
            Code::FUSE_SETXATTR => {
                // Without FUSE_SETXATTR_EXT, the kernel sends only the first two numbers of
                // `fuse_setxattr_in`.
                let [size, flags]: [u32; 2] = self.take()?;
                Operation::SetXattr {
                    name: self.name()?,
                    value: self.bytes(size)?,
                    flags: flags.cast_signed(),
                }
            }
            Code::FUSE_GETXATTR => {
                let get: abi::fuse_getxattr_in = self.take()?;
                Operation::GetXattr {
                    name: self.name()?,
                    size: get.size,
                }
            }
            Code::FUSE_LISTXATTR => {
                let list: abi::fuse_getxattr_in = self.take()?;
                Operation::ListXattr { size: list.size }
            }
            Code::FUSE_REMOVEXATTR => Operation::RemoveXattr { name: self.name()? },
            Code::FUSE_FLUSH => {
                let flush: abi::fuse_flush_in = self.take()?;
                Operation::Flush {
                    handle: flush.fh,
                    owner: flush.lock_owner,
                }
            }
            Code::FUSE_OPENDIR => Operation::OpenDir,
            Code::FUSE_READDIR => Operation::ReadDir(self.take()?),
            Code::FUSE_READDIRPLUS => Operation::ReadDirPlus(self.take()?),
            Code::FUSE_RELEASEDIR => {
                let release: abi::fuse_release_in = self.take()?;
                Operation::ReleaseDir { handle: release.fh }
            }
            Code::FUSE_FSYNCDIR => Operation::FSyncDir,
            Code::FUSE_SYNCFS => Operation::SyncFs,
            Code::FUSE_GETLK => Operation::GetLk(self.take()?),
            Code::FUSE_SETLK | Code::FUSE_SETLKW => Operation::SetLk {
                arguments: self.take()?,
                waits: code == Code::FUSE_SETLKW,
            },
            Code::FUSE_CREATE => {
                let create: abi::fuse_create_in = self.take()?;
                Operation::Create {
                    name: self.name()?,
                    flags: create.flags.cast_signed(),
                    mode: create.mode,
                    umask: create.umask,
                }
            }
            Code::FUSE_TMPFILE => {
                let create: abi::fuse_create_in = self.take()?;
                Operation::TmpFile {
                    flags: create.flags.cast_signed(),
                    mode: create.mode,
                    umask: create.umask,
                }
            }
            Code::FUSE_IOCTL => {
                let arguments: abi::fuse_ioctl_in = self.take()?;
                Operation::Ioctl {
                    arguments,
                    data: self.bytes(arguments.in_size)?,
                }
            }
            Code::FUSE_FALLOCATE => Operation::FAllocate(self.take()?),
            Code::FUSE_LSEEK => Operation::Seek(self.take()?),
            Code::FUSE_COPY_FILE_RANGE => Operation::CopyRange(self.take()?),
            _ => return Ok(None),
        }))
    }

    fn rename(&mut self, new_directory: u64, flags: u32) -> Result<Operation<'a>, Short> {
        Ok(Operation::Rename {
            name: self.name()?,
            new_directory,
            new_name: self.name()?,
            flags,
        })
    }
}

#[cfg(test)]
mod tests;
