//! Owners, modes, times, ACLs and extended attributes: which of them a copy gets, and the order in
//! which they are set.
//!
//! Only what differs is set, because each call is a request to a mount.

use std::{
    collections::BTreeMap,
    ffi::{CStr, CString},
    os::fd::BorrowedFd,
};

use rustix::{
    fs::{self, AtFlags, CWD, FileType, Gid, Mode, Timestamps, Uid, XattrFlags},
    io::{Errno, Result},
    process,
};

use crate::{
    problem::{OrProblem as _, Problem, SET_OWNER, SET_XATTR, Tried},
    system::{self, Stat},
};

const ACCESS_ACL: &CStr = c"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &CStr = c"system.posix_acl_default";
/// Where SELinux runs, each file has this attribute, and it cannot be removed.
const SELINUX_LABEL: &CStr = c"security.selinux";
/// Most values and lists of names fit into the first size, and Linux allows no more than the last.
const XATTR_BUFFER_BYTES: [usize; 2] = [1 << 10, 64 << 10];
const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;
const OWNER_WRITE: u32 = 0o200;
/// The mode of a file that no other user may open yet.
pub(crate) const PRIVATE_MODE: u32 = 0o600;

/// Extended attributes by their names, including ACLs.
pub(crate) type Xattrs = BTreeMap<CString, Vec<u8>>;

/// An inode whose attributes are read or set.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Handle<'a> {
    /// A file or directory that is open for reading or writing.
    Open(BorrowedFd<'a>),
    /// An inode of any kind that is open with `O_PATH`.
    Path(BorrowedFd<'a>),
}

impl<'a> Handle<'a> {
    fn descriptor(self) -> BorrowedFd<'a> {
        let (Self::Open(file) | Self::Path(file)) = self;
        file
    }

    fn list_xattrs(self) -> Result<Vec<u8>> {
        read_value(&|buffer| match self {
            Self::Open(file) => fs::flistxattr(file, buffer),
            Self::Path(file) => fs::listxattr(system::path_of(file), buffer),
        })
    }

    fn load_xattr(self, name: &CStr) -> Result<Vec<u8>> {
        read_value(&|buffer| match self {
            Self::Open(file) => fs::fgetxattr(file, name, buffer),
            Self::Path(file) => fs::getxattr(system::path_of(file), name, buffer),
        })
    }

    /// Removes the attribute if there is no value.
    fn set_xattr(self, name: &CStr, value: Option<&[u8]>) -> Result<()> {
        let any = XattrFlags::empty();
        let result = match (self, value) {
            (Self::Open(file), Some(value)) => fs::fsetxattr(file, name, value, any),
            (Self::Path(file), Some(value)) => {
                fs::setxattr(system::path_of(file), name, value, any)
            }
            (Self::Open(file), None) => fs::fremovexattr(file, name),
            (Self::Path(file), None) => fs::removexattr(system::path_of(file), name),
        };
        result.or_else(|error| (error == Errno::NODATA).then_some(()).ok_or(error))
    }

    fn set_mode(self, mode: u32) -> Tried<()> {
        let mode = Mode::from_raw_mode(mode);
        let result = match self {
            Self::Open(file) => fs::fchmod(file, mode),
            Self::Path(file) => fs::chmod(system::path_of(file), mode),
        };
        result.in_destination("set the mode of")
    }

    fn set_times(self, times: &Timestamps) -> Tried<()> {
        let result = match self {
            Self::Open(file) => fs::futimens(file, times),
            Self::Path(file) => fs::utimensat(CWD, system::path_of(file), times, AtFlags::empty()),
        };
        result.in_destination("set the times of")
    }
}

fn read_value(call: &dyn Fn(&mut [u8]) -> Result<usize>) -> Result<Vec<u8>> {
    for size in XATTR_BUFFER_BYTES {
        let mut buffer = vec![0; size];
        match call(&mut buffer) {
            Err(Errno::RANGE) => {}
            result => {
                buffer.truncate(result?);
                return Ok(buffer);
            }
        }
    }
    Err(Errno::RANGE)
}

fn is_acl(name: &CStr) -> bool {
    name == ACCESS_ACL || name == DEFAULT_ACL
}

/// The user who runs the command.
#[derive(Debug)]
pub(crate) struct User {
    pub(crate) uid: u32,
    groups: Vec<u32>,
}

impl User {
    pub(crate) fn of_process() -> Self {
        let groups = process::getgroups().unwrap_or_default();
        let groups = groups.into_iter().chain([process::getegid()]);
        Self {
            uid: process::geteuid().as_raw(),
            groups: groups.map(Gid::as_raw).collect(),
        }
    }

    fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// The extended attributes of an inode that this user can give to a copy. The other namespaces
    /// describe how one kind of file system stores a file.
    pub(crate) fn load_xattrs(&self, inode: Handle<'_>) -> Result<Xattrs> {
        let is_copied = |name: &&CStr| {
            let is_in = |namespace: &str| name.to_bytes().starts_with(namespace.as_bytes());
            is_acl(name)
                || is_in("user.")
                || self.is_root() && (is_in("trusted.") || is_in("security."))
        };
        let names = match inode.list_xattrs() {
            Err(Errno::OPNOTSUPP) => Vec::new(),
            other => other?,
        };
        let names = names.split_inclusive(|byte| *byte == 0);
        let names = names.filter_map(|name| CStr::from_bytes_with_nul(name).ok());
        let mut xattrs = Xattrs::new();
        for name in names.filter(is_copied) {
            match inode.load_xattr(name) {
                // Another program has just removed it.
                Err(Errno::NODATA) => {}
                value => drop(xattrs.insert(name.to_owned(), value?)),
            }
        }
        Ok(xattrs)
    }

    /// The attributes that this user gives to the copy of an inode.
    pub(crate) fn wanted(&self, source: &Stat, inode: Handle<'_>) -> Tried<Wanted> {
        let uid = self.is_root().then_some(source.uid);
        let gid = (self.is_root() || self.groups.contains(&source.gid)).then_some(source.gid);
        // A program must not run with the rights of another user or group than its original.
        let mut mode = source.mode;
        if source.kind != FileType::Directory {
            if uid.unwrap_or(self.uid) != source.uid {
                mode &= !SET_UID;
            }
            if gid.is_none() {
                mode &= !SET_GID;
            }
        }
        let xattrs = self.load_xattrs(inode);
        Ok(Wanted {
            uid,
            gid,
            mode: (source.kind != FileType::Symlink).then_some(mode),
            times: Timestamps {
                last_access: source.accessed,
                last_modification: source.modified,
            },
            xattrs: xattrs.in_source("read the extended attributes of")?,
        })
    }
}

/// The attributes that a copy must have. `None` leaves one as it is.
#[derive(Debug)]
pub(crate) struct Wanted {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
    times: Timestamps,
    pub(crate) xattrs: Xattrs,
}

impl Wanted {
    /// The mode with which a file is created. It is the final one if that gives no user a right too
    /// early, whatever group the new file gets.
    pub(crate) fn first_mode(&self) -> u32 {
        let is_harmless = |mode: &u32| (mode >> 3) & 7 == mode & 7 && self.xattrs.is_empty();
        self.mode.filter(is_harmless).unwrap_or(PRIVATE_MODE) & 0o777
    }

    /// Whether an inode has these attributes. Access times are not compared, because reading a file
    /// changes them.
    pub(crate) fn is_met_by(&self, stat: &Stat, xattrs: &Xattrs) -> bool {
        self.has_owner_of(stat)
            && self.mode.is_none_or(|mode| mode == stat.mode)
            && self.times.last_modification == stat.modified
            && self.changes_to(xattrs).is_empty()
    }

    fn has_owner_of(&self, stat: &Stat) -> bool {
        self.uid.is_none_or(|uid| uid == stat.uid) && self.gid.is_none_or(|gid| gid == stat.gid)
    }

    /// The extended attributes to set, and without a value those to remove.
    fn changes_to<'a>(&'a self, present: &'a Xattrs) -> Vec<(&'a CStr, Option<&'a [u8]>)> {
        let surplus = present.keys().map(CString::as_c_str);
        let surplus = surplus.filter(|it| !self.xattrs.contains_key(*it) && *it != SELINUX_LABEL);
        let different = self.xattrs.iter();
        let different = different.filter(|(name, value)| present.get(*name) != Some(value));
        let mut changes = Vec::from_iter(surplus.map(|name| (name, None)));
        changes.extend(different.map(|(name, value)| (name.as_c_str(), Some(value.as_slice()))));
        // The access ACL can take the right to set the others.
        changes.sort_by_key(|(name, _)| *name == ACCESS_ACL);
        changes
    }

    /// Gives these attributes to an inode that has `stat` and `xattrs`.
    ///
    /// A refused extended attribute that is no ACL does not make the copy unsafe to use. So all
    /// other attributes are still set, and the result has the problem.
    pub(crate) fn apply(
        &self,
        inode: Handle<'_>,
        stat: &Stat,
        mut xattrs: Xattrs,
    ) -> Tried<Option<Problem>> {
        let mut known_mode = Some(stat.mode);
        // The owner comes first, because its change removes setuid, setgid and capabilities.
        if !self.has_owner_of(stat) {
            let (uid, gid) = (self.uid.map(Uid::from_raw), self.gid.map(Gid::from_raw));
            fs::chownat(inode.descriptor(), c"", uid, gid, AtFlags::EMPTY_PATH)
                .in_destination(SET_OWNER)?;
            known_mode = known_mode.filter(|mode| mode & (SET_UID | SET_GID) == 0);
            xattrs.retain(|name, _| **name != *c"security.capability");
        }
        let changes = self.changes_to(&xattrs);
        if !changes.is_empty() && stat.mode & OWNER_WRITE == 0 {
            inode.set_mode(stat.mode | OWNER_WRITE)?;
            known_mode = None;
        }
        let mut refused = None;
        for (name, value) in changes {
            let result = inode.set_xattr(name, value);
            if is_acl(name) {
                result.in_destination("set the ACL of")?;
                known_mode = known_mode.filter(|_| name == DEFAULT_ACL);
            } else {
                refused = refused.or(result.in_destination(SET_XATTR).err());
            }
        }
        if let Some(mode) = self.mode.filter(|mode| known_mode != Some(*mode)) {
            inode.set_mode(mode)?;
        }
        inode.set_times(&self.times)?;
        Ok(refused)
    }
}
