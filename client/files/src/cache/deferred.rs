//! Changes of times, mode and owner that go with the next report of a file under a write lease
//! (protocol LE15). Pure.
//!
//! Programs like `tar` set them on each file that they create. A change is deferred only if the
//! metadata server certainly allows it, and if its loss would give no right to another user than
//! its author.

use serde::{Deserialize, Serialize};
use types::{
    inode::{Inode, signed},
    rpc::meta::{AttrChange, DeferredAttributes, Ownership, SetTime},
    user::Identity,
};

const SET_ID: u32 = 0o6000;

/// The changes that the metadata server does not know of, and who has made them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deferred {
    pub(crate) identity: Identity,
    pub(crate) attributes: DeferredAttributes,
}

/// Adds a change of `user` to the `earlier` ones. `shown` has those. Returns `None` if the metadata
/// server has to make it.
pub(crate) fn add(
    earlier: Option<DeferredAttributes>,
    shown: &Inode,
    user: &Identity,
    change: &AttrChange,
    now_ns: u64,
) -> Option<DeferredAttributes> {
    let before = Ownership::of(shown);
    let after = Ownership {
        mode: change.mode.map_or(before.mode, |mode| mode & 0o7777),
        uid: change.uid.unwrap_or(before.uid),
        gid: change.gid.unwrap_or(before.gid),
    };
    // A report removes the capabilities of a file, which are among its extras.
    let is_plain = change.length.is_none()
        && change.flags.is_none()
        && !shown.has_extras()
        && !shown.is_protected()
        && shown.acls.is_empty();
    let is_allowed = user.uid == 0
        || user.uid == before.uid
            && after.uid == before.uid
            && (after.gid == before.gid || user.is_member(after.gid));
    if !is_plain
        || !is_allowed
        || (before.mode | after.mode) & SET_ID != 0
        || takes_rights(before, after, user.uid)
    {
        return None;
    }
    let changed_ns = now_ns.max(shown.times.ctime_ns.saturating_add(1));
    let time = |time| match time {
        SetTime::Now => signed(changed_ns),
        SetTime::At(ns) => ns,
    };
    Some(DeferredAttributes {
        before: earlier.map_or(before, |it| it.before),
        after,
        atime_ns: change
            .atime
            .map(time)
            .or(earlier.and_then(|it| it.atime_ns)),
        mtime_ns: change
            .mtime
            .map(time)
            .or(earlier.and_then(|it| it.mtime_ns)),
        changed_ns,
    })
}

/// Whether another user than `uid` may lose a right.
fn takes_rights(before: Ownership, after: Ownership, uid: u32) -> bool {
    let classes = |it: Ownership| [it.mode >> 6 & 7, it.mode >> 3 & 7, it.mode & 7];
    let ([owner, group, other], [new_owner, new_group, new_other]) =
        (classes(before), classes(after));
    let moves = before.gid != after.gid;
    let lost = [
        (true, group & !new_group | other & !new_other),
        (moves, group & !new_other | other & !new_group),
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
    use super::*;
    use crate::cache::inode::tests::inode;

    #[test]
    fn no_deferred_change_takes_a_right_from_another_user() {
        let modes = || (0..64).map(|bits: u32| (bits & 3) | (bits & 12) << 1 | (bits & 48) << 2);
        let (root, mut deferred) = (Identity::root(), 0);
        for (old, new) in modes().flat_map(|old| modes().map(move |new| (old, new))) {
            for [owner, uid, gid] in [
                [0, 0, 0],
                [0, 1, 0],
                [0, 0, 1],
                [0, 1, 1],
                [1, 1, 0],
                [1, 2, 1],
            ] {
                let before = Inode {
                    mode: old,
                    uid: owner,
                    gid: 0,
                    ..inode(0, 0)
                };
                let change = AttrChange {
                    mode: Some(new),
                    uid: Some(uid),
                    gid: Some(gid),
                    ..AttrChange::default()
                };
                let Some(attributes) = add(None, &before, &root, &change, 1) else {
                    continue;
                };
                let mut after = before.clone();
                attributes.apply(&mut after);
                deferred += 1;
                for (uid, gid, right) in (1..4)
                    .flat_map(|uid| (0..3).flat_map(move |gid| [(uid, gid, 1), (uid, gid, 2)]))
                {
                    let user = Identity {
                        uid,
                        gid,
                        ..Identity::default()
                    };
                    assert!(
                        !user.may(&before, right) || user.may(&after, right),
                        "{attributes:?}, {user:?}"
                    );
                }
            }
        }
        assert!(deferred > 2000, "{deferred}");
    }

    #[test]
    fn only_what_the_server_certainly_allows_is_deferred() {
        let file = Inode {
            mode: 0o600,
            uid: 5,
            gid: 5,
            ..inode(0, 0)
        };
        let is_deferred = |uid, change| {
            add(
                None,
                &file,
                &Identity {
                    uid,
                    gid: 6,
                    ..Identity::default()
                },
                &change,
                1,
            )
            .is_some()
        };
        let none = AttrChange::default;
        assert!(is_deferred(
            5,
            AttrChange {
                mode: Some(0o444),
                gid: Some(6),
                mtime: Some(SetTime::At(-1)),
                ..none()
            }
        ));
        for (uid, change) in [
            (
                6,
                AttrChange {
                    mtime: Some(SetTime::At(1)),
                    ..none()
                },
            ),
            (
                5,
                AttrChange {
                    uid: Some(6),
                    ..none()
                },
            ),
            (
                5,
                AttrChange {
                    gid: Some(7),
                    ..none()
                },
            ),
            (
                5,
                AttrChange {
                    mode: Some(0o4700),
                    ..none()
                },
            ),
            (
                5,
                AttrChange {
                    length: Some(0),
                    ..none()
                },
            ),
        ] {
            assert!(!is_deferred(uid, change.clone()), "{change:?}");
        }
    }
}
