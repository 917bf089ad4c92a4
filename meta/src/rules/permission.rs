//! The POSIX permission rules as Linux applies them (protocol N4): pure functions of an identity
//! and inodes.
//!
//! A caller belongs to the first class that fits: owner, user named in the ACL, group (primary,
//! supplementary, or named in the ACL), others. uid 0 may do everything.
//!
//! The caller's supplementary groups may be known to the client's kernel only
//! (`Groups::CheckedByKernel`). A permission that some group membership would give is granted then,
//! because the kernel has checked it. What no membership could give is refused here, too.

pub use types::ownership::{MODE_MASK, Ownership, RIGHTS_MASK, SET_GID, SET_UID, STICKY, of_new};
use types::{
    dentry::NAME_LENGTH_MAX,
    inode::{FileKind, Inode, InodeFlags},
    ownership::{GROUP_EXECUTE, is_sticky_for},
    user::{Identity, Privilege},
};

use crate::error::MetaError;

/// A requested access, as permission bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access(u32);

impl Access {
    /// Read a file, or list a directory.
    pub const READ: Self = Self(4);
    /// Write.
    pub const WRITE: Self = Self(2);
    /// Look up names in a directory.
    pub const SEARCH: Self = Self(1);
    /// Execute a file.
    pub const EXECUTE: Self = Self(1);
}

/// Checks whether `who` may access `inode` in this way.
///
/// # Errors
/// AccessDenied; NotPermitted for a write to an immutable inode, also by the superuser.
pub fn check(who: &Identity, inode: &Inode, access: Access) -> Result<(), MetaError> {
    if access == Access::WRITE && inode.is_in_snapshot() {
        // mkdir(2) cannot recognise root, and after rmdir(2) the kernel would show a snapshot as
        // empty to the programs that are in it (protocol HI4).
        let reason = "only `penstock snapshot` takes and removes snapshots";
        return Err(match inode.rare.snapshots_of {
            Some(_) => MetaError::NotPermitted { reason },
            None => MetaError::InSnapshot,
        });
    }
    if access == Access::WRITE && inode.flags.contains(InodeFlags::IMMUTABLE) {
        return Err(PROTECTED);
    }
    if who.may(inode, access.0) {
        return Ok(());
    }
    Err(MetaError::AccessDenied { inode: inode.id })
}

/// Refuses changes of a file that belongs to a data set, also by the superuser: it stands for an
/// object in a bucket (protocol DS1). Its directories can get other attributes and own files of
/// users. Also refuses all changes in a snapshot (protocol SN8).
///
/// # Errors
/// OfDataSet.
pub fn check_mutable(inode: &Inode) -> Result<(), MetaError> {
    if inode.is_in_snapshot() {
        return Err(MetaError::InSnapshot);
    }
    if inode.data_set.is_none() || inode.kind() == FileKind::Directory {
        return Ok(());
    }
    Err(MetaError::OfDataSet)
}

/// Like `check_mutable`, for a change of the content or the name, for which a file that can be
/// replaced is copied first (protocol DS24).
///
/// # Errors
/// OfDataSet, NeedsCopy.
pub fn check_copied(inode: &Inode) -> Result<(), MetaError> {
    check_mutable(inode).map_err(|refusal| {
        if inode.is_replaceable() {
            MetaError::NeedsCopy { inode: inode.id }
        } else {
            refusal
        }
    })
}

/// Checks whether `who` may change the content of a file.
///
/// # Errors
/// As `check_copied`; AccessDenied.
pub fn check_write(who: &Identity, inode: &Inode) -> Result<(), MetaError> {
    if !inode.is_replaceable() {
        check_mutable(inode)?;
    }
    check(who, inode, Access::WRITE)?;
    check_copied(inode)
}

const PROTECTED: MetaError = MetaError::NotPermitted {
    reason: "a file or directory is immutable or append-only; `lsattr` shows this, and root can change it with `chattr`",
};

/// Refuses a change of the attributes or the names of an inode that is immutable or append-only,
/// also by the superuser (protocol N10).
///
/// # Errors
/// NotPermitted.
pub fn check_unprotected(inode: &Inode) -> Result<(), MetaError> {
    if inode.is_protected() {
        Err(PROTECTED)
    } else {
        Ok(())
    }
}

/// Checks whether `who` may remove the name of `victim` from `directory`.
///
/// # Errors
/// AccessDenied; NotPermitted because of the sticky bit or of flags, or because `victim` is a
/// directory of a data set; OfDataSet.
pub fn check_remove(who: &Identity, directory: &Inode, victim: &Inode) -> Result<(), MetaError> {
    if victim.kind() == FileKind::Directory && victim.data_set.is_some() && !victim.is_replaceable()
    {
        return Err(BOUND);
    }
    check_remove_empty(who, directory, victim)
}

const BOUND: MetaError = MetaError::NotPermitted {
    reason: "the directory belongs to a data set; see `penstock admin dataset`",
};

/// Like `check_remove`, when `victim` is not a directory with content. Empty directories inside of
/// a data set can go: they are created again when the bucket has objects for them.
///
/// # Errors
/// As `check_remove`.
pub fn check_remove_empty(
    who: &Identity,
    directory: &Inode,
    victim: &Inode,
) -> Result<(), MetaError> {
    check(who, directory, Access::WRITE)?;
    if victim.data_set == Some(victim.id) {
        return Err(BOUND);
    }
    if !victim.is_replaceable() {
        check_mutable(victim)?;
    }
    check_unprotected(directory)?;
    check_unprotected(victim)?;
    if is_sticky_for(who, directory, victim) {
        return Err(MetaError::NotPermitted {
            reason: "the directory has the sticky bit, and neither it nor the file belongs to you",
        });
    }
    Ok(())
}

/// The mode of an inode after its content or owner has changed. A file loses its setuid bit, and
/// its setgid bit if the group may execute it.
pub fn without_set_id(inode: &Inode) -> u32 {
    if inode.kind() != FileKind::File {
        return inode.mode;
    }
    let mut mode = inode.mode & !SET_UID;
    if mode & GROUP_EXECUTE != 0 {
        mode &= !SET_GID;
    }
    mode
}

/// The mode after `who` has written to the file. The superuser does not clear the bits.
pub fn mode_after_write(who: &Identity, inode: &Inode) -> u32 {
    if who.is_root() {
        inode.mode
    } else {
        without_set_id(inode)
    }
}

/// The new mode of an inode after chmod.
///
/// # Errors
/// NotPermitted unless `who` is the owner or the superuser.
pub fn chmod(who: &Identity, inode: &Inode, gid: u32, mode: u32) -> Result<u32, MetaError> {
    check_owner(who, inode)?;
    let mut mode = mode & MODE_MASK;
    if !who.has_for_group(Privilege::KeepSetId, gid) && !who.may_be_member(gid) {
        mode &= !SET_GID;
    }
    Ok(mode)
}

/// Checks whether `who` may set this owner and group.
///
/// # Errors
/// NotPermitted. Only the superuser can change the owner. The owner can change the group, but only
/// to a group that the owner is a member of.
pub fn check_chown(
    who: &Identity,
    inode: &Inode,
    uid: Option<u32>,
    gid: Option<u32>,
) -> Result<(), MetaError> {
    let is_privileged = [inode.uid, uid.unwrap_or(inode.uid)]
        .iter()
        .all(|it| who.has(Privilege::ChangeOwner, *it))
        && gid.is_none_or(|it| it == inode.gid || who.has_for_group(Privilege::ChangeOwner, it));
    if is_privileged || (uid.is_none() && gid.is_none()) {
        return Ok(());
    }
    check_owner(who, inode)?;
    if uid.is_some_and(|uid| uid != inode.uid) {
        return Err(MetaError::NotPermitted {
            reason: "only the superuser can change the owner",
        });
    }
    if gid.is_some_and(|gid| gid != inode.gid && !who.may_be_member(gid)) {
        return Err(MetaError::NotPermitted {
            reason: "you are not a member of that group",
        });
    }
    Ok(())
}

/// Checks for an operation that only the owner and the superuser may do.
///
/// # Errors
/// NotPermitted.
pub fn check_owner(who: &Identity, inode: &Inode) -> Result<(), MetaError> {
    if who.acts_as_owner(inode) {
        return Ok(());
    }
    Err(MetaError::NotPermitted {
        reason: "only the owner can do this",
    })
}

/// Checks whether `who` may read or write the extended attribute `name` of `inode`, following
/// xattr(7).
///
/// # Errors
/// AccessDenied and NotPermitted; NoAttribute where `who` may not see the attribute; NotSupported
/// for other namespaces.
pub fn check_xattr(
    who: &Identity,
    inode: &Inode,
    name: &[u8],
    access: Access,
) -> Result<(), MetaError> {
    if name.len() > NAME_LENGTH_MAX {
        return Err(MetaError::TooLong {
            what: "the name of an attribute",
            length: name.len(),
        });
    }
    let writes = access == Access::WRITE;
    let refused = |reason| {
        if writes {
            Err(MetaError::NotPermitted { reason })
        } else {
            Err(MetaError::NoAttribute { inode: inode.id })
        }
    };
    match name.iter().position(|byte| *byte == b'.') {
        Some(dot) if dot + 1 == name.len() || name.contains(&0) => {
            Err(MetaError::InvalidArgument {
                reason: "the name of an extended attribute is empty or contains NUL",
            })
        }
        Some(dot) => match &name[..dot] {
            b"user" if !matches!(inode.kind(), FileKind::File | FileKind::Directory) => {
                refused("only files and directories can have `user` attributes")
            }
            b"user" => {
                if writes && inode.kind() == FileKind::Directory && inode.mode & STICKY != 0 {
                    check_owner(who, inode)?;
                }
                check(who, inode, access)
            }
            b"trusted" if !who.is_root() => {
                refused("only the superuser can use `trusted` attributes")
            }
            b"security" if !who.is_root() && writes => {
                refused("only the superuser can set `security` attributes")
            }
            b"trusted" | b"security" => Ok(()),
            _ => Err(MetaError::NotSupported {
                what: "extended attributes other than user, trusted and security",
            }),
        },
        None => Err(MetaError::NotSupported {
            what: "extended attributes without a namespace",
        }),
    }
}

/// The attribute with the note of `ProvideTree`. `check_xattr` refuses its namespace, so no request
/// can read or change it as an attribute.
pub const TREE_NOTE: &[u8] = b"penstock.note";

/// Whether a list of extended attributes shows this name to `who`.
pub fn may_list_xattr(who: &Identity, name: &[u8]) -> bool {
    name != TREE_NOTE && (who.is_root() || !name.starts_with(b"trusted."))
}

#[cfg(test)]
mod tests {
    use types::{
        acl::{Acl, Acls, ExtendedAcl, NamedRights},
        id::InodeId,
        inode::{InodeData, InodeFlags, Times, WrittenBy},
        rare::Rare,
        user::Groups,
    };

    use super::*;

    fn who(uid: u32, gid: u32, groups: &[u32]) -> Identity {
        Identity {
            uid,
            gid,
            groups: Groups::Known(groups.to_vec()),
        }
    }

    fn inode(kind: FileKind, uid: u32, gid: u32, mode: u32) -> Inode {
        let data = match kind {
            FileKind::Directory => InodeData::Directory {
                parent: InodeId(1),
                layout: None,
            },
            _ => InodeData::File {
                length: 0,
                truncate_version: types::version::TruncateVersion(0),
                layout: types::layout::Layout {
                    table: types::id::ChainTableId(1),
                    table_version: types::version::ChainTableVersion(1),
                    chunk_size: 1 << 20,
                    stripe_size: 1,
                    base: 0,
                    seed: 0,
                    rare: Rare::NONE,
                },
                truncating: None,
                holes: 0,
                written_by: WrittenBy::default(),
            },
        };
        Inode {
            id: InodeId(2),
            uid,
            gid,
            mode,
            nlink: 1,
            times: Times::default(),
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data,
            tree: None,
            rare: Rare::NONE,
        }
    }

    #[test]
    fn every_mode_is_judged_by_the_first_class_that_fits() {
        let callers = [
            (who(10, 1, &[20]), 6),
            (who(11, 20, &[]), 3),
            (who(11, 1, &[5, 20]), 3),
            (who(11, 1, &[5]), 0),
        ];
        for mode in 0..0o1000 {
            let file = inode(FileKind::File, 10, 20, mode);
            for (caller, shift) in &callers {
                for access in [Access::READ, Access::WRITE, Access::SEARCH] {
                    let expected = mode >> shift & access.0 != 0;
                    assert_eq!(check(caller, &file, access).is_ok(), expected, "{mode:o}");
                    assert!(check(&who(0, 9, &[]), &file, access).is_ok());
                }
            }
        }
    }

    fn named(id: u32, rights: u8) -> Vec<NamedRights> {
        vec![NamedRights { id, rights }]
    }

    /// The examples follow the access check algorithm of acl(5).
    #[test]
    fn an_acl_decides_between_owner_and_others() {
        let mut file = inode(FileKind::File, 10, 20, 0o764);
        file.acls.access = Some(Box::new(ExtendedAcl {
            group: 4,
            users: named(11, 7),
            groups: named(30, 3),
        }));
        let (read, write, run) = (Access::READ, Access::WRITE, Access::EXECUTE);
        for (caller, allowed) in [
            (who(10, 1, &[]), [true, true, true]),
            // The mask is rw.
            (who(11, 20, &[30]), [true, true, false]),
            (who(12, 20, &[]), [true, false, false]),
            (who(12, 1, &[30]), [false, true, false]),
            (who(12, 20, &[30]), [true, true, false]),
            (who(12, 1, &[]), [true, false, false]),
        ] {
            let found = [read, write, run].map(|access| check(&caller, &file, access).is_ok());
            assert_eq!(found, allowed, "{caller:?}");
        }
        file.mode = 0o604;
        assert!(check(&who(11, 1, &[]), &file, read).is_ok());
        file.mode = 0o764;
        // Each of the two groups grants one of the permissions, but none grants both.
        let both = Access(6);
        assert!(check(&who(12, 20, &[30]), &file, both).is_err());
        assert!(check(&who(11, 1, &[]), &file, both).is_ok());
    }

    #[test]
    fn a_default_acl_replaces_the_umask() {
        let mut parent = inode(FileKind::Directory, 1, 1, 0o755);
        let default = Box::new(Acl {
            mode: 0o770,
            extended: Some(Box::new(ExtendedAcl {
                group: 5,
                users: named(7, 7),
                groups: Vec::new(),
            })),
        });
        parent.acls.default = Some(default.clone());
        let make = |kind| of_new(&who(3, 9, &[]), &parent, kind, 0o1666, 0o077);
        let file = make(FileKind::File);
        assert_eq!((file.mode, &file.acls.access), (0o1660, &default.extended));
        assert_eq!(file.acls.default, None);
        let directory = make(FileKind::Directory);
        assert_eq!(directory.acls.access, default.extended);
        assert_eq!(directory.acls.default, Some(default));
        let symlink = make(FileKind::Symlink);
        assert_eq!((symlink.mode, symlink.acls.is_empty()), (0o1600, true));
    }

    #[test]
    fn with_unknown_groups_only_what_no_group_gives_is_refused() {
        let unknown = Identity {
            groups: Groups::CheckedByKernel,
            ..who(11, 1, &[])
        };
        let known = [who(11, 1, &[]), who(11, 1, &[20]), who(11, 1, &[30])];
        for mode in 0..0o1000 {
            let mut file = inode(FileKind::File, 10, 20, mode);
            for acl in [None, Some(named(30, 3)), Some(named(11, 0))] {
                file.acls.access = acl.map(|entries| {
                    let (users, groups) = entries.into_iter().partition(|entry| entry.id == 11);
                    Box::new(ExtendedAcl {
                        group: 5,
                        users,
                        groups,
                    })
                });
                for access in [Access::READ, Access::WRITE, Access::SEARCH] {
                    let some = known.iter().any(|who| check(who, &file, access).is_ok());
                    let found = check(&unknown, &file, access).is_ok();
                    assert_eq!(found, some, "{mode:o} {access:?} {:?}", file.acls);
                }
            }
        }
        let mine = inode(FileKind::File, 11, 1, 0o070);
        assert!(check(&unknown, &mine, Access::READ).is_err());
        assert!(check_chown(&unknown, &mine, None, Some(20)).is_ok());
        assert!(check_chown(&unknown, &mine, Some(12), None).is_err());
    }

    #[test]
    fn in_a_sticky_directory_only_owners_remove() {
        let directory = inode(FileKind::Directory, 1, 1, 0o1777);
        let file = inode(FileKind::File, 2, 2, 0o777);
        for (uid, expected) in [(0, true), (1, true), (2, true), (3, false)] {
            let result = check_remove(&who(uid, 9, &[]), &directory, &file);
            assert_eq!(result.is_ok(), expected, "uid {uid}");
        }
        let plain = inode(FileKind::Directory, 1, 1, 0o777);
        assert!(check_remove(&who(3, 9, &[]), &plain, &file).is_ok());
    }

    #[test]
    fn new_files_get_the_group_of_a_setgid_directory() {
        let parent = inode(FileKind::Directory, 1, 7, 0o2777);
        let file = of_new(&who(3, 9, &[]), &parent, FileKind::File, 0o100_644, 0);
        assert_eq!((file.uid, file.gid, file.mode), (3, 7, 0o644));
        let directory = of_new(&who(3, 9, &[]), &parent, FileKind::Directory, 0o777, 0o022);
        assert_eq!((directory.gid, directory.mode), (7, 0o2755));
        let runs_as_group = of_new(&who(3, 9, &[]), &parent, FileKind::File, 0o2755, 0);
        assert_eq!(runs_as_group.mode, 0o755);
        let member = of_new(&who(3, 9, &[7]), &parent, FileKind::File, 0o2755, 0);
        assert_eq!(member.mode, 0o2755);
    }

    #[test]
    fn only_root_changes_owners_and_owners_choose_among_their_groups() {
        let file = inode(FileKind::File, 2, 5, 0o644);
        let owner = who(2, 5, &[6]);
        assert!(check_chown(&owner, &file, Some(2), Some(6)).is_ok());
        assert!(check_chown(&owner, &file, None, Some(7)).is_err());
        assert!(check_chown(&owner, &file, Some(3), None).is_err());
        assert!(check_chown(&who(3, 5, &[]), &file, None, Some(5)).is_err());
        assert!(check_chown(&who(0, 0, &[]), &file, Some(3), Some(7)).is_ok());
    }

    #[test]
    fn chmod_by_an_outsider_of_the_group_drops_setgid() {
        let file = inode(FileKind::File, 2, 5, 0o644);
        assert_eq!(chmod(&who(2, 9, &[]), &file, 5, 0o2755), Ok(0o755));
        assert_eq!(chmod(&who(2, 5, &[]), &file, 5, 0o2755), Ok(0o2755));
        assert_eq!(chmod(&who(0, 0, &[]), &file, 5, 0o6755), Ok(0o6755));
        assert!(chmod(&who(3, 5, &[]), &file, 5, 0o755).is_err());
    }

    #[test]
    fn writing_drops_the_set_id_bits_unless_root_writes() {
        let mut file = inode(FileKind::File, 2, 5, 0o6755);
        assert_eq!(mode_after_write(&who(2, 5, &[]), &file), 0o755);
        assert_eq!(mode_after_write(&who(0, 0, &[]), &file), 0o6755);
        // Without permission for the group to execute, the bit means mandatory locking, and stays.
        file.mode = 0o6644;
        assert_eq!(without_set_id(&file), 0o2644);
    }
}
