//! The changes of a file's attributes that wait for its next report (protocol CL14). Pure.

use serde::{Deserialize, Serialize};
use types::{
    inode::Inode,
    rpc::meta::{AttrChange, Edit, EditChange},
    user::Identity,
};

/// The changes that the metadata server may not know of, oldest first, and who has made them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Edits {
    pub(crate) author: Identity,
    pub(crate) list: Vec<Edit>,
}

impl Edits {
    /// Adds those to the attributes that they lack.
    pub(crate) fn apply(&self, file: &mut Inode) {
        for edit in &self.list {
            if edit.is_next(file) {
                edit.apply(file);
            }
        }
    }

    /// How many of them these attributes contain. Each edit sets the version to its time, and other
    /// changes only count it up, so a later change hides none.
    pub(crate) fn made_in(&self, file: &Inode) -> usize {
        self.list
            .partition_point(|edit| edit.at_ns <= file.rare.attribute_version)
    }

    /// A later write has set the modification time, so an edit that is sent again must not.
    pub(crate) fn forget_mtime(&mut self) {
        for edit in &mut self.list {
            if let EditChange::Attributes(change) = &mut edit.change {
                change.mtime = None;
            }
        }
    }

    /// Another client has changed the attributes from `before` to `now`, after these edits had
    /// returned to their program. So an edit that is sent again must not set what has changed.
    pub(crate) fn forget_replaced(&mut self, before: &Inode, now: &Inode) {
        let keeps_mode = (before.mode, &before.acls) == (now.mode, &now.acls);
        let (old, new) = (before.times, now.times);
        for edit in &mut self.list {
            match &mut edit.change {
                EditChange::Attributes(change) => {
                    change.mode.take_if(|_| !keeps_mode);
                    change.uid.take_if(|_| before.uid != now.uid);
                    change.gid.take_if(|_| before.gid != now.gid);
                    change.atime.take_if(|_| old.atime_ns != new.atime_ns);
                    change.mtime.take_if(|_| old.mtime_ns != new.mtime_ns);
                }
                EditChange::Acl(_) if !keeps_mode => {
                    edit.change = EditChange::Attributes(AttrChange::default());
                }
                EditChange::Acl(_) | EditChange::Xattr(..) | EditChange::DefaultAcl(_) => {}
            }
        }
    }

    /// Another client has set the extended attributes with these names since.
    pub(crate) fn forget_xattrs(&mut self, names: &[Vec<u8>]) {
        for edit in &mut self.list {
            if matches!(&edit.change, EditChange::Xattr(name, _) if names.contains(name)) {
                edit.change = EditChange::Attributes(AttrChange::default());
            }
        }
    }

    /// Whether another user gives the file to this one.
    pub(crate) fn gives_to(&self, uid: u32) -> bool {
        let sets_owner =
            |it: &Edit| matches!(&it.change, EditChange::Attributes(it) if it.uid == Some(uid));
        self.author.uid != uid && self.list.iter().any(sets_owner)
    }
}

/// Whether another user than `uid` may lose a right. The loss of such a change would be a security
/// hole.
pub(crate) fn takes_rights(before: &Inode, after: &Inode, uid: u32) -> bool {
    let classes = |it: &Inode| [it.mode >> 6 & 7, it.mode >> 3 & 7, it.mode & 7];
    let ([owner, group, other], [new_owner, new_group, new_other]) =
        (classes(before), classes(after));
    let moves = before.gid != after.gid;
    let (acl, new_acl) = (&before.acls.access, &after.acls.access);
    // Linux ignores an ACL whose mask is empty.
    let has_other_entries = acl != new_acl || acl.is_some() && (moves || group == 0);
    let least = new_acl
        .iter()
        .flat_map(|it| {
            it.users
                .iter()
                .chain(&it.groups)
                .map(|named| named.rights)
                .chain([it.group])
        })
        .fold(new_group & new_other, |all, it| all & u32::from(it));
    let lost = [
        (true, group & !new_group | other & !new_other),
        (moves, group & !new_other | other & !new_group),
        (has_other_entries, (group | other) & !least),
        (before.uid != uid, owner & !new_owner),
        // The right to change the mode.
        (before.uid != uid && before.uid != after.uid, 1),
        (before.uid != after.uid, (group | other) & !new_owner),
    ];
    lost.iter()
        .any(|(applies, rights)| *applies && *rights != 0)
}

#[cfg(test)]
mod tests {
    use types::acl::{ExtendedAcl, NamedRights};

    use super::*;
    use crate::cache::inode::tests::inode;

    /// Rights are independent of each other, except that any of them makes a mask count.
    #[test]
    fn no_edit_takes_a_right_from_another_user() {
        let mut files = Vec::new();
        for bits in 0..1_u32 << 10 {
            let bit = |at: u32| bits >> at & 1;
            let named = |id, at| {
                vec![NamedRights {
                    id,
                    rights: u8::from(bit(at) == 1),
                }]
            };
            let mut file = Inode {
                mode: bit(0) | bit(1) << 3 | bit(2) << 4 | bit(3) << 6,
                uid: bit(4),
                gid: bit(5),
                ..inode(0, 0)
            };
            file.acls.access = (bit(6) == 1).then(|| {
                Box::new(ExtendedAcl {
                    group: u8::from(bit(7) == 1),
                    users: named(2, 8),
                    groups: named(2, 9),
                })
            });
            files.push(file);
        }
        let mut allowed = 0;
        for (before, after) in files.iter().flat_map(|a| files.iter().map(move |b| (a, b))) {
            if takes_rights(before, after, 0) {
                continue;
            }
            allowed += 1;
            for case in 4..16 {
                let user = Identity {
                    uid: case / 4,
                    gid: case % 4,
                    ..Identity::default()
                };
                assert!(
                    !user.may(before, 1) || user.may(after, 1),
                    "{before:?} {after:?} {user:?}"
                );
            }
        }
        assert!(allowed > 100_000, "{allowed}");
    }
}
