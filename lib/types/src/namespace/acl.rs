//! POSIX access control lists (acl(5), after the withdrawn draft POSIX 1003.1e), and their form in
//! the extended attributes of Linux.
//!
//! An inode stores only the part of an ACL that its mode has no bits for. With an `ExtendedAcl` the
//! group bits of the mode are the mask. So chmod(2) changes the mask, and ACL and mode cannot
//! contradict each other.

use serde::{Deserialize, Serialize};

/// The name of the extended attribute with the access ACL.
pub const ACCESS_ATTRIBUTE: &[u8] = b"system.posix_acl_access";
/// The name of the extended attribute with the default ACL of a directory, which new files and
/// directories in it inherit.
pub const DEFAULT_ATTRIBUTE: &[u8] = b"system.posix_acl_default";

/// The most entries of an ACL. Linux accepts one page of them from a mount.
pub const ENTRIES_MAX: usize = 511;

/// Permission bits of one class: read 4, write 2, execute 1.
const RIGHTS: u32 = 0o7;

/// The rights of one user or group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedRights {
    /// The number of the user or group.
    pub id: u32,
    /// Read 4, write 2, execute 1.
    pub rights: u8,
}

/// The part of an ACL that goes beyond the bits of a mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendedAcl {
    /// The rights of the owning group, before the mask.
    pub group: u8,
    /// Named users with their rights, before the mask.
    pub users: Vec<NamedRights>,
    /// Named groups with their rights, before the mask.
    pub groups: Vec<NamedRights>,
}

/// A complete ACL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    /// Nine bits as in a mode: the owner, the mask (without `extended`: the owning group), and
    /// others.
    pub mode: u32,
    /// Named users and groups, and the mask, if there are any.
    pub extended: Option<Box<ExtendedAcl>>,
}

/// The ACLs of an inode. Most inodes have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acls {
    /// The access ACL, as far as the mode does not contain it.
    pub access: Option<Box<ExtendedAcl>>,
    /// The default ACL of a directory. New files and directories in it get this ACL, and the umask
    /// is ignored.
    pub default: Option<Box<Acl>>,
}

impl Acls {
    /// Whether an extended attribute contains an ACL.
    pub fn is_one(attribute: &[u8]) -> bool {
        [ACCESS_ATTRIBUTE, DEFAULT_ATTRIBUTE].contains(&attribute)
    }

    /// Whether the mode alone determines all permissions.
    pub fn is_empty(&self) -> bool {
        self.access.is_none() && self.default.is_none()
    }
}

/// Why bytes are not a valid ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an ACL: {0}")]
pub struct AclError(pub &'static str);

/// The version of the attributes' format (`POSIX_ACL_XATTR_VERSION`, linux/posix_acl_xattr.h).
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 4;
const ENTRY_BYTES: usize = 8;
/// The id in entries that need none.
const NO_ID: u32 = u32::MAX;

/// Kinds of entries (`ACL_*`, linux/posix_acl.h), in the order in which they must appear.
mod tag {
    pub(crate) const OWNER: u16 = 0x01;
    pub(crate) const USER: u16 = 0x02;
    pub(crate) const OWNING_GROUP: u16 = 0x04;
    pub(crate) const GROUP: u16 = 0x08;
    pub(crate) const MASK: u16 = 0x10;
    pub(crate) const OTHERS: u16 = 0x20;
}

impl Acl {
    /// Decodes the value of an attribute.
    ///
    /// # Errors
    /// When the value is invalid. The kernel would refuse it as well.
    pub fn from_attribute(value: &[u8]) -> Result<Self, AclError> {
        let Some((version, entries)) = value.split_first_chunk::<HEADER_BYTES>() else {
            return Err(AclError("it is too short"));
        };
        if u32::from_le_bytes(*version) != VERSION {
            return Err(AclError("its version is unknown"));
        }
        let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
        if !rest.is_empty() {
            return Err(AclError("its last entry is incomplete"));
        }
        if entries.len() > ENTRIES_MAX {
            return Err(AclError("it has more than 511 entries"));
        }
        Parts::of(entries)?.into_acl()
    }

    /// Encodes the value of an attribute.
    pub fn to_attribute(&self) -> Vec<u8> {
        let mut value = VERSION.to_le_bytes().to_vec();
        let mut push = |tag: u16, rights: u16, id: u32| {
            value.extend(tag.to_le_bytes());
            value.extend(rights.to_le_bytes());
            value.extend(id.to_le_bytes());
        };
        let [owner, group, others] = classes(self.mode);
        push(tag::OWNER, owner.into(), NO_ID);
        match &self.extended {
            None => push(tag::OWNING_GROUP, group.into(), NO_ID),
            Some(extended) => {
                for user in &extended.users {
                    push(tag::USER, user.rights.into(), user.id);
                }
                push(tag::OWNING_GROUP, extended.group.into(), NO_ID);
                for named in &extended.groups {
                    push(tag::GROUP, named.rights.into(), named.id);
                }
                push(tag::MASK, group.into(), NO_ID);
            }
        }
        push(tag::OTHERS, others.into(), NO_ID);
        value
    }

    /// The ACL of a new file or directory whose parent has this default ACL. Each class gets the
    /// rights that both the ACL and `mode` grant.
    #[must_use]
    pub fn for_new(&self, mode: u32) -> Self {
        Self {
            mode: self.mode & mode,
            extended: self.extended.clone(),
        }
    }
}

/// The rights of the three classes in a mode.
fn classes(mode: u32) -> [u8; 3] {
    [6, 3, 0].map(|shift| u8::try_from(mode >> shift & RIGHTS).unwrap_or(0))
}

/// The entries of an ACL while they are decoded.
#[derive(Default)]
struct Parts {
    owner: Option<u8>,
    users: Vec<NamedRights>,
    group: Option<u8>,
    groups: Vec<NamedRights>,
    mask: Option<u8>,
    others: Option<u8>,
}

impl Parts {
    fn of(entries: &[[u8; ENTRY_BYTES]]) -> Result<Self, AclError> {
        let mut parts = Self::default();
        let mut last = 0;
        for [t0, t1, r0, r1, id @ ..] in entries {
            let tag = u16::from_le_bytes([*t0, *t1]);
            let id = u32::from_le_bytes(*id);
            let rights = u8::try_from(u16::from_le_bytes([*r0, *r1])).ok();
            let rights = rights.filter(|rights| u32::from(*rights) <= RIGHTS);
            let rights = rights.ok_or(AclError("an entry has unknown rights"))?;
            if tag < last {
                return Err(AclError("its entries are out of order"));
            }
            last = tag;
            parts.take(tag, NamedRights { id, rights })?;
        }
        Ok(parts)
    }

    fn take(&mut self, tag: u16, entry: NamedRights) -> Result<(), AclError> {
        let single = match tag {
            tag::OWNER => &mut self.owner,
            tag::OWNING_GROUP => &mut self.group,
            tag::MASK => &mut self.mask,
            tag::OTHERS => &mut self.others,
            tag::USER | tag::GROUP => {
                let named = match tag {
                    tag::USER => &mut self.users,
                    _ => &mut self.groups,
                };
                if entry.id == NO_ID || named.iter().any(|other| other.id == entry.id) {
                    return Err(AclError("a user or group has no id or appears twice"));
                }
                named.push(entry);
                return Ok(());
            }
            _ => return Err(AclError("an entry is of an unknown kind")),
        };
        match single.replace(entry.rights) {
            None => Ok(()),
            Some(_) => Err(AclError("an entry appears twice")),
        }
    }

    fn into_acl(self) -> Result<Acl, AclError> {
        let (Some(owner), Some(group), Some(others)) = (self.owner, self.group, self.others) else {
            return Err(AclError(
                "the owner, the owning group or others are missing",
            ));
        };
        let is_plain = self.users.is_empty() && self.groups.is_empty();
        let middle = match self.mask {
            Some(mask) => mask,
            None if is_plain => group,
            None => return Err(AclError("named users and groups need a mask")),
        };
        let mode = [owner, middle, others];
        let mode = mode
            .iter()
            .fold(0, |mode, rights| mode << 3 | u32::from(*rights));
        let extended = self.mask.map(|_| {
            Box::new(ExtendedAcl {
                group,
                users: self.users,
                groups: self.groups,
            })
        });
        Ok(Acl { mode, extended })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `u::rw-,u:7:rwx,g::r--,g:9:-wx,m::rw-,o::---`, as setfacl(1) passes it.
    const VALUE: [u8; 52] = [
        2, 0, 0, 0, //
        1, 0, 6, 0, 255, 255, 255, 255, //
        2, 0, 7, 0, 7, 0, 0, 0, //
        4, 0, 4, 0, 255, 255, 255, 255, //
        8, 0, 3, 0, 9, 0, 0, 0, //
        16, 0, 6, 0, 255, 255, 255, 255, //
        32, 0, 0, 0, 255, 255, 255, 255, //
    ];

    fn named(id: u32, rights: u8) -> Vec<NamedRights> {
        vec![NamedRights { id, rights }]
    }

    #[test]
    fn an_attribute_is_read_and_written() {
        let acl = Acl::from_attribute(&VALUE).unwrap();
        let extended = Box::new(ExtendedAcl {
            group: 4,
            users: named(7, 7),
            groups: named(9, 3),
        });
        assert_eq!((acl.mode, acl.extended.as_ref()), (0o660, Some(&extended)));
        assert_eq!(acl.to_attribute(), VALUE);
        let plain = Acl {
            mode: 0o754,
            extended: None,
        };
        let value = plain.to_attribute();
        assert_eq!(value.len(), HEADER_BYTES + 3 * ENTRY_BYTES);
        assert_eq!(Acl::from_attribute(&value), Ok(plain));
    }

    #[test]
    fn a_new_file_has_at_most_the_requested_rights() {
        let acl = Acl::from_attribute(&VALUE).unwrap();
        let new = acl.for_new(0o444);
        assert_eq!(new.mode, 0o440);
        assert_eq!(new.extended, acl.extended);
    }

    /// Changes each byte to each value. The result must be refused, or survive encoding and
    /// decoding.
    #[test]
    fn invalid_values_are_refused() {
        for length in 0..VALUE.len() {
            assert!(Acl::from_attribute(&VALUE[..length]).is_err(), "{length}");
        }
        for at in 0..VALUE.len() {
            for byte in 0..=255 {
                let mut value = VALUE;
                value[at] = byte;
                if let Ok(acl) = Acl::from_attribute(&value) {
                    assert_eq!(Acl::from_attribute(&acl.to_attribute()), Ok(acl));
                }
            }
        }
        let unmasked: Vec<u8> = [&VALUE[..36], &VALUE[44..]].concat();
        let why = Acl::from_attribute(&unmasked).unwrap_err();
        assert_eq!(why, AclError("named users and groups need a mask"));
        let mut many = VALUE[..12].to_vec();
        for id in 0..600_u32 {
            many.extend([2, 0, 7, 0]);
            many.extend(id.to_le_bytes());
        }
        many.extend(&VALUE[20..]);
        assert!(Acl::from_attribute(&many).is_err());
    }
}
