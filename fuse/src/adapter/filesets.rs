//! The ioctl for snapshots, clones and the trash. It must allow nothing that the program could not
//! do with ordinary system calls. So the kernel first checks such calls in the directory
//! (`checks`), and the mount table of the program says what is closed further down (`barriers`).

mod barriers;
pub(super) mod checks;

use std::sync::Arc;

use client::{FilesetRequest, KernelChecks};
use files::{HandleId, Needs};
use fuse_session::{Header, Reply, abi};
use types::{
    codec,
    status::{Status, StatusCode},
    user::Groups,
};

use self::{
    barriers::{Mounts, Use},
    checks::Call,
};
use super::Adapter;
use crate::core::Core;

/// The calls that a sandbox must allow for a request, besides those that the program claims.
fn needed_calls(request: &FilesetRequest, is_directory: bool) -> &'static [Call] {
    match request.method {
        FilesetRequest::NAME_SOURCE if is_directory => &[Call::ReadFile],
        _ if request.is_change() => &[
            Call::ReadFile,
            Call::WriteFile,
            Call::RenameFile,
            Call::RemoveDirectory,
            Call::MakeSymlink,
        ],
        _ => &[],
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
        let is_directory = arguments.flags & abi::FUSE_IOCTL_DIR != 0;
        let passed = self.checks.take(header, checks.secret);
        let needed = needed_calls(&request, is_directory);
        let has_passed = passed.claims() == checks
            && (checks.is_root || needed.iter().all(|call| passed.has(*call)));
        // The previous process has sent the change only after all checks. It may have taken effect,
        // so the program must get its result, and not send it again (protocol HD3).
        let origin = self.core.files.origin(header.number);
        let is_begun = origin.as_ref().is_some_and(|it| it.has_sent());
        let access = self.core.files.access_of(HandleId(arguments.fh));
        if request.is_change() && !checks.may_change || access.is_some_and(|it| !it.reads()) {
            return reply.error(libc::EPERM);
        }
        // An honest program gets here if this process has just taken the mount over.
        if !has_passed && !is_begun {
            return reply.error(libc::EAGAIN);
        }
        let mut uses = Use::of(&request, is_directory);
        // Root could remove the mounts, and is only kept from changes by mistake.
        uses.retain(|it| !is_begun && (!checks.is_root || matches!(it, Use::Change(_))));
        let device = self.device.clone();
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
            let checked = async {
                if !uses.is_empty() {
                    let mounts = Mounts::of_thread(&core, header.thread, device.as_deref()).await;
                    if !checks.is_root {
                        mounts.check_shown(&core, inode).await?;
                    }
                    mounts.check_uses(&core, inode, &uses).await?;
                }
                Ok::<(), Status>(())
            };
            let mut answer = match checked.await {
                Ok(()) => core.files.fileset_request(&identity, inode, request).await,
                refused => refused.map(|()| Vec::new()),
            };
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
        self.run_for(origin, header, Needs::Metadata, "ioctl", work);
    }
}
