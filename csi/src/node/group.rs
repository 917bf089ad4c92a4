//! Gives the `fsGroup` of a pod the rights to a claim, by changing only its top directory
//! (protocol KU10).

use std::{io, os::fd::OwnedFd};

use rustix::{
    fs::{
        FlockOperation, Gid, Mode, OFlags, XattrFlags, fchmod, fchown, fgetxattr, flock, fsetxattr,
        fstat, fsync, openat,
    },
    io::Errno,
};
use types::acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE, ExtendedAcl, NamedRights};

use crate::volume::CLAIMS;

/// Read, write and search.
const ALL_RIGHTS: u8 = 0o7;
/// The bits of a mode that are the mask of an ACL.
const MASK: u32 = 0o070;
const OTHERS_WRITE: u32 = 0o002;
/// A mount returns at most one page of an ACL.
const ACL_BYTES_MAX: usize = 4096;

/// Changes nothing if the group has been admitted before. `top` is the top of the mount.
pub(super) fn admit(top: &OwnedFd, claim: &OwnedFd, group: u32) -> io::Result<()> {
    // A chmod(2) of the top can have taken the rights away.
    if read(claim, ACCESS_ATTRIBUTE)?.is_some_and(|acl| acl == with_group(acl.clone(), group)) {
        return Ok(());
    }
    // Other nodes may add their groups at the same time. No claim has a name with a leading dot.
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let lock = openat(
        top,
        format!("{CLAIMS}/.groups.lock"),
        flags,
        Mode::RUSR | Mode::WUSR,
    )?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let mode = fstat(claim)?.st_mode & 0o7777;
    let plain = |mode| Acl {
        mode: mode & 0o777,
        extended: None,
    };
    let access = read(claim, ACCESS_ATTRIBUTE)?.unwrap_or(plain(mode));
    let default = read(claim, DEFAULT_ATTRIBUTE)?.unwrap_or(plain(mode & !OTHERS_WRITE));
    if groups(&access).next().is_none() {
        fchown(claim, None, Some(Gid::from_raw(group)))?;
        fchmod(claim, Mode::from_raw_mode(mode) | Mode::SGID)?;
    }
    // The access ACL is last, because it says that all is done.
    for (name, acl) in [(DEFAULT_ATTRIBUTE, default), (ACCESS_ATTRIBUTE, access)] {
        fsetxattr(
            claim,
            name,
            &with_group(acl, group).to_attribute(),
            XattrFlags::empty(),
        )?;
    }
    Ok(fsync(claim)?)
}

fn read(directory: &OwnedFd, name: &[u8]) -> io::Result<Option<Acl>> {
    let mut value = [0; ACL_BYTES_MAX];
    match fgetxattr(directory, name, &mut value[..]) {
        Ok(length) => Acl::from_attribute(&value[..length])
            .map(Some)
            .map_err(io::Error::other),
        Err(Errno::NODATA) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

fn groups(acl: &Acl) -> impl Iterator<Item = u32> {
    acl.extended
        .iter()
        .flat_map(|it| &it.groups)
        .map(|named| named.id)
}

fn with_group(acl: Acl, id: u32) -> Acl {
    let mut extended = acl.extended.unwrap_or_else(|| {
        Box::new(ExtendedAcl {
            group: ((acl.mode & MASK) >> 3) as u8,
            ..ExtendedAcl::default()
        })
    });
    extended.groups.retain(|named| named.id != id);
    extended.groups.push(NamedRights {
        id,
        rights: ALL_RIGHTS,
    });
    extended.groups.sort_by_key(|named| named.id);
    Acl {
        mode: acl.mode | MASK,
        extended: Some(extended),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_added_once_and_the_owning_group_gains_nothing() {
        let plain = Acl {
            mode: 0o750,
            extended: None,
        };
        let acl = [7, 5, 7].into_iter().fold(plain, with_group);
        assert_eq!(Vec::from_iter(groups(&acl)), [5, 7]);
        assert_eq!(
            (acl.mode, acl.extended.as_ref().unwrap().group),
            (0o770, 0o5)
        );
        assert_eq!(Acl::from_attribute(&acl.to_attribute()), Ok(acl));
    }
}
