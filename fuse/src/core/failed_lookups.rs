//! What the kernel is told if a lookup fails although the name is not gone (protocol F6).
//!
//! The kernel looks up the names that it has again and again. Older kernels take each error except
//! ENOMEM as the end of the name, for all programs: getcwd(3) fails below it, and what is mounted
//! there is detached.

use client::Since;
use types::{
    dentry::Name,
    inode::{FileKind, Inode},
    status::{Status, StatusCode},
    user::Identity,
};

use super::Core;
use crate::{kernel_release, kernel_release::Release, options::Checker};

/// The oldest version of Linux that is known to keep a name after an error.
const KEEPS_NAMES: Release = Release(7, 3);

/// The answer to a lookup that has failed.
#[derive(Debug)]
pub(crate) enum FailedLookup {
    /// The error.
    Error,
    /// This inode. The next request of the program gets the error.
    Deferred(Box<(Inode, Since)>),
    /// ENOMEM instead of the error.
    NoMemory,
}

/// Whether the kernel has a name.
enum Has {
    No,
    Perhaps,
    With(Box<(Inode, Since)>),
}

fn is_gone(status: &Status) -> bool {
    use StatusCode::{InvalidArgument, NameTooLong, NotDirectory, NotFound, Stale};
    matches!(
        status.code,
        NotFound | Stale | NotDirectory | NameTooLong | InvalidArgument
    )
}

impl Core {
    /// Chooses the answer to a lookup that has failed with this status.
    pub(crate) async fn failed_lookup(
        &self,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        status: &Status,
    ) -> FailedLookup {
        // If only the mount checks permissions, a program could keep the inode with O_PATH, and use
        // it after the deferred error.
        let can_defer = self.checker == Checker::Kernel;
        if is_gone(status)
            || matches!(name, b"." | b"..")
            || !can_defer && !kernel_release::is_before(KEEPS_NAMES)
        {
            return FailedLookup::Error;
        }
        match self.kernel_has(Name::new(parent, name), status).await {
            Has::No => FailedLookup::Error,
            Has::With(found) => match found.0.kind() {
                // The kernel would follow a link without another request. Nothing depends on its
                // name.
                FileKind::Symlink => FailedLookup::Error,
                _ if can_defer => FailedLookup::Deferred(found),
                _ => FailedLookup::NoMemory,
            },
            Has::Perhaps if kernel_release::is_before(KEEPS_NAMES) => FailedLookup::NoMemory,
            Has::Perhaps => FailedLookup::Error,
        }
    }

    async fn kernel_has(
        &self,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        status: &Status,
    ) -> Has {
        let inodes = &self.cache.inodes;
        if status.code == StatusCode::AccessDenied {
            match self
                .files
                .lookup(&Identity::of_client(), parent, name)
                .await
            {
                Ok(found) if inodes.is_remembered(found.value.id) => {
                    return Has::With(Box::new((found.value, found.since)));
                }
                Err(status) if !is_gone(&status) => {}
                _ => return Has::No,
            }
        }
        match inodes.last_named(parent, name) {
            // With an old length, the kernel would drop pages that programs have changed.
            Some(last) if self.files.is_written(last.0.id) => Has::Perhaps,
            Some(last) => Has::With(last),
            None if inodes.is_resumed() => Has::Perhaps,
            None => Has::No,
        }
    }
}
