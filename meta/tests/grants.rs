//! What a client with a grant may do (protocol AU8, AU12, AU21).

use meta::rules::{grant, grant::Use, permission, permission::Access};
use types::{
    acl::{Acls, ExtendedAcl, NamedRights},
    grant::{Account, Grant},
    id::InodeId,
    id_set::IdSet,
    inode::{Inode, InodeData, InodeFlags, Times},
    rare::Rare,
    user::{Groups, Identity},
};

fn directory(owner: u32, mode: u32, acl: Option<ExtendedAcl>) -> Inode {
    Inode {
        id: InodeId(5),
        uid: owner,
        gid: 20,
        mode,
        nlink: 1,
        times: Times::default(),
        acls: Acls {
            access: acl.map(Into::into),
            default: None,
        },
        flags: InodeFlags::NONE,
        data_set: None,
        data: InodeData::Directory {
            parent: InodeId(1),
            layout: None,
        },
        tree: None,
        rare: Rare::NONE,
    }
}

/// Every identity that an attacker could name, among those that make a difference here.
fn claims() -> Vec<Identity> {
    let mut claims = Vec::new();
    for uid in [0, 1, 2, 3, 9] {
        for gid in [0, 20, 21, 29] {
            let known = [vec![], vec![20], vec![21], vec![20, 21]].map(Groups::Known);
            let groups = known.into_iter().chain([Groups::CheckedByKernel]);
            claims.extend(groups.map(|groups| Identity { uid, gid, groups }));
        }
    }
    claims
}

fn grants() -> Vec<Grant> {
    let sets = |texts: [&str; 3]| texts.map(|text| text.parse::<IdSet>().unwrap_or_default());
    let mut grants = Vec::new();
    for users in sets(["", "2", "2-3"]) {
        for groups in sets(["", "20", "21"]) {
            grants.extend([2, 9].map(|uid| Grant {
                users: users.clone(),
                groups: groups.clone(),
                others: Account { uid, gid: 29 },
                ..Grant::default()
            }));
        }
    }
    grants
}

#[test]
fn a_client_may_do_exactly_what_some_user_of_its_grant_may_do() {
    let named = |id, rights| vec![NamedRights { id, rights }];
    let mut acls = vec![None];
    for bits in 0..8_u8 {
        let rights = |bit: u8| if bits & bit == 0 { 0 } else { 6 };
        acls.push(Some(ExtendedAcl {
            users: named(2, rights(1)),
            group: rights(2),
            groups: named(21, rights(4)),
        }));
    }
    let claims = claims();
    for grant in grants() {
        for (acl, mode) in acls
            .iter()
            .flat_map(|acl| [0o600, 0o640, 0o604, 0o662, 0o666].map(|mode| (acl, mode)))
        {
            let inode = directory(1, mode, acl.clone());
            for (used, access) in [(Use::Read, Access::READ), (Use::Write, Access::WRITE)] {
                let may = |claim: &Identity| {
                    permission::check(&grant.apply(claim.clone()), &inode, access).is_ok()
                };
                assert_eq!(
                    grant::check(&grant, &inode, used).is_ok(),
                    claims.iter().any(may),
                    "{used:?} of {inode:?} with {grant:?}"
                );
            }
        }
    }
}

#[test]
fn an_owner_could_change_the_permissions_unless_the_grant_is_read_only() {
    let (inode, mut grant) = (directory(7, 0, None), Grant::default());
    let uses = [
        Use::Look,
        Use::Search,
        Use::Read,
        Use::Lock,
        Use::Change,
        Use::Write,
    ];
    assert!(
        uses.iter()
            .all(|used| grant::check(&grant, &inode, *used).is_ok())
    );
    grant.read_only = true;
    let allowed = uses.map(|used| grant::check(&grant, &inode, used).is_ok());
    assert_eq!(allowed, [true, true, true, true, false, false]);
}
