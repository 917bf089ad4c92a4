//! The ioctl for snapshots, clones and the trash. It must allow nothing that the program could not
//! do with ordinary system calls, so the kernel checks such calls first (`KernelChecks`,
//! protocol HI4).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use client::{FilesetRequest, KernelChecks};
use common::sync::Mutex;
use files::{HandleId, Needs};
use fuse_session::{Header, Reply, abi};
use types::{codec, status::StatusCode, user::Groups};

use super::Adapter;
use crate::core::Core;

/// So many checks are kept for each user. A program uses its check at once.
const CHECKS_MAX: usize = 256;
/// The most users with checks.
const USERS_MAX: usize = 1024;

/// The thread and the inode of a check.
type Subject = (u32, u64);

/// The checks that no ioctl has used yet, by user.
#[derive(Debug, Default)]
pub(super) struct PassedChecks(Mutex<BTreeMap<u32, VecDeque<(Subject, KernelChecks)>>>);

impl PassedChecks {
    /// Returns whether a request has the name of a check. Then `pass` notes what it has shown.
    pub(super) fn note(&self, header: Header, name: &[u8], pass: fn(&mut KernelChecks)) -> bool {
        let Some(secret) = KernelChecks::secret_in(name) else {
            return false;
        };
        let mut checks = self.take(header, secret);
        pass(&mut checks);
        let mut users = self.0.lock();
        if users.len() >= USERS_MAX {
            users.pop_last();
        }
        let own = users.entry(header.uid).or_default();
        own.truncate(CHECKS_MAX - 1);
        own.push_front(((header.thread, header.inode), checks));
        true
    }

    fn take(&self, header: Header, secret: u128) -> KernelChecks {
        let (mut users, subject) = (self.0.lock(), (header.thread, header.inode));
        let mut own = users.remove(&header.uid).unwrap_or_default();
        let position = own
            .iter()
            .position(|(of, it)| *of == subject && it.secret == secret);
        let found = position.and_then(|position| own.remove(position));
        if !own.is_empty() {
            users.insert(header.uid, own);
        }
        found.map_or(
            KernelChecks {
                secret,
                ..KernelChecks::default()
            },
            |(_, it)| it,
        )
    }
}

impl Adapter {
    /// Passes on a request with the rights of the program.
    pub(super) fn fileset_request(
        &self,
        header: Header,
        arguments: &abi::fuse_ioctl_in,
        data: &[u8],
        reply: Reply,
    ) {
        let Ok(((checks, request), _)) = codec::split_body::<(KernelChecks, FilesetRequest)>(data)
        else {
            return reply.error(libc::EINVAL);
        };
        if !self.core.has_history {
            return reply.error(libc::EOPNOTSUPP);
        }
        // An honest program gets here if this process has just taken the mount over.
        if self.checks.take(header, checks.secret) != checks {
            return reply.error(libc::EAGAIN);
        }
        let access = self.core.files.access_of(HandleId(arguments.fh));
        if request.is_change() && !checks.may_change || access.is_some_and(|it| !it.reads()) {
            return reply.error(libc::EPERM);
        }
        let (mut identity, inode, size) = (
            self.identity(header),
            self.inode(header.inode),
            arguments.out_size,
        );
        // The kernel has not checked the groups for what lies below the directory.
        let groups = identity.known_groups().to_vec();
        let is_unprivileged = identity.uid == 0 && !checks.is_root;
        identity.groups = if is_unprivileged {
            Groups::Unprivileged(groups)
        } else {
            Groups::Known(groups)
        };
        let work = move |core: Arc<Core>| async move {
            let mut answer = core.files.fileset_request(&identity, inode, request).await;
            if let Err(status) = &mut answer
                && is_unprivileged
                && matches!(
                    status.code,
                    StatusCode::NotPermitted | StatusCode::AccessDenied
                )
            {
                status.message +=
                    " (root counts as an ordinary user without CAP_SYS_ADMIN on the host)";
            }
            match codec::encode_body(&answer) {
                answer if answer.len() <= size as usize => reply.ioctl(0, &answer),
                _ => reply.error(libc::EOVERFLOW),
            }
        };
        self.run(header, Needs::Metadata, "ioctl", work);
    }
}
