//! The permissions that the mount checks itself (protocol F5).
//!
//! The metadata server checks each request. But the mount answers some by itself, and some system
//! calls send none. With `Checker::Mount`, the kernel checks nothing, so this module has to cover
//! those.

use client::Reply;
use types::{
    id::InodeId,
    inode::{FileKind, Inode, SpecialKind},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{Core, virtual_files::is_virtual};
use crate::{flags, options::Checker};

/// The rights, as access(2) and the bits of a mode have them.
pub(crate) const READ: u32 = 4;
const WRITE: u32 = 2;
pub(super) const EXECUTE: u32 = 1;

fn denied(inode: &Inode) -> Status {
    let message = format!("permission denied for inode {}", inode.id);
    Status::new(StatusCode::AccessDenied, message)
}

/// Checks whether the flags of a file allow an open with these flags of open(2). Only the mount
/// knows whether the program will append.
pub(super) fn check_flags(inode: &Inode, flags: i32) -> Result<(), Status> {
    if !flags::access(flags).writes() || inode.flags.allow_write(flags & libc::O_APPEND != 0) {
        return Ok(());
    }
    let message = format!("inode {} is immutable or append-only", inode.id);
    Err(Status::new(StatusCode::NotPermitted, message))
}

impl Core {
    /// Whether the kernel has checked the right of this user to search a directory, as the servers
    /// would. It does not know that root is replaced.
    pub(crate) fn has_kernel_checked(&self, user: u32, directory: InodeId) -> bool {
        if self.checker == Checker::Mount || user != 0 {
            return self.checker == Checker::Kernel;
        }
        let acting = self.files.acting(&Identity::root());
        let may_search = |directory: Reply<Inode>| acting.may(&directory.value, EXECUTE);
        acting.uid == 0 || self.files.cached(directory).is_some_and(may_search)
    }

    /// Checks what access(2) asks for.
    pub(crate) async fn access(
        &self,
        identity: &Identity,
        inode: InodeId,
        wanted: u32,
    ) -> Result<(), Status> {
        let inode = match self.files.cached(inode) {
            Some(known) => known.value,
            None => self.stat(identity, inode).await?.0,
        };
        let is_file = inode.kind() == FileKind::File;
        // Nothing is stored of what programs write to other kinds.
        let is_stored = (is_file || inode.kind() == FileKind::Directory) && !is_virtual(inode.id);
        let is_read_only = is_file && inode.data_set.is_some() && !inode.is_replaceable()
            || is_stored && self.files.grant().is_some_and(|grant| grant.read_only);
        if wanted & WRITE != 0 && is_read_only {
            let message = format!("inode {} cannot be changed", inode.id);
            return Err(Status::new(StatusCode::ReadOnly, message));
        }
        if wanted & WRITE != 0 {
            check_flags(&inode, libc::O_WRONLY | libc::O_APPEND)?;
        }
        // This also applies to the superuser.
        let is_no_program = wanted & EXECUTE != 0 && is_file && inode.mode & 0o111 == 0;
        if !is_no_program && self.files.acting(identity).may(&inode, wanted) {
            Ok(())
        } else {
            Err(denied(&inode))
        }
    }

    /// Checks whether a user may get the result of a lookup. The kernel opens fifos and connects to
    /// sockets without a request, so only users that may use them get that far.
    pub(super) fn check_found(&self, identity: &Identity, inode: &Inode) -> Result<(), Status> {
        let wanted = match inode.kind() {
            FileKind::Special(SpecialKind::Fifo) => READ | WRITE,
            FileKind::Special(SpecialKind::Socket) => WRITE,
            _ => return Ok(()),
        };
        self.check_owner_or(identity, inode, wanted)
    }

    /// Checks whether a user may give a file another name, as Linux does with its setting
    /// `protected_hardlinks`.
    pub(super) async fn check_link(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<(), Status> {
        if self.checker == Checker::Kernel {
            return Ok(());
        }
        let (inode, _) = self.stat(identity, inode).await?;
        let checked = self.check_owner_or(identity, &inode, READ | WRITE);
        checked.map_err(|status| Status::new(StatusCode::NotPermitted, status.message))
    }

    fn check_owner_or(&self, who: &Identity, inode: &Inode, wanted: u32) -> Result<(), Status> {
        let who = self.files.acting(who);
        let may = self.checker == Checker::Kernel || who.uid == inode.uid || who.may(inode, wanted);
        may.then_some(()).ok_or_else(|| denied(inode))
    }
}
