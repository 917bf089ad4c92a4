//! Sends requests to the mount that a directory lies in.

use std::{os::fd::OwnedFd, path::Path};

use client::{CheckName, FilesetRequest, FilesetTransport, KernelChecks};
use common::env::Env;
use futures::future::BoxFuture;
use rustix::{
    fs::{AtFlags, Mode, OFlags},
    io::Errno,
    ioctl::{self, Opcode, Updater, opcode},
};
use types::{
    codec,
    status::{Status, StatusCode},
};

type Argument = [u8; FilesetRequest::IOCTL_BYTES];

const COMMAND: Opcode =
    opcode::read_write::<Argument>(FilesetRequest::IOCTL.0, FilesetRequest::IOCTL.1);
/// `FUSE_SUPER_MAGIC`. Other file systems could take the command for one of their own.
const FUSE: u64 = 0x6573_5546;
/// How often a request is sent if the mount has forgotten its checks.
const ATTEMPTS: usize = 5;

/// All mounts of this machine.
#[derive(Debug)]
pub(super) struct Mounts(pub(super) Env);

impl FilesetTransport for Mounts {
    fn user(&self) -> u32 {
        rustix::process::geteuid().as_raw()
    }

    fn send<'a>(
        &'a self,
        directory: &'a Path,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        let (directory, secret) = (directory.to_owned(), self.0.random_u128());
        Box::pin(async move {
            let answer =
                tokio::task::spawn_blocking(move || ask(&directory, &request, secret)).await;
            answer.map_err(|error| Status::new(StatusCode::Internal, error.to_string()))?
        })
    }
}

fn ask(path: &Path, request: &FilesetRequest, secret: u128) -> Result<Vec<u8>, Status> {
    let failed = |error| explain(path, error);
    let kind = match request.method {
        // The open of a fifo would wait.
        FilesetRequest::NAME_SOURCE => OFlags::NONBLOCK,
        _ => OFlags::DIRECTORY,
    };
    let opened = open(path, kind).map_err(failed)?;
    if u64::try_from(rustix::fs::fstatfs(&opened).map_err(failed)?.f_type) != Ok(FUSE) {
        return Err(failed(Errno::NOTTY));
    }
    for _ in 0..ATTEMPTS {
        let checks = pass_checks(&opened, request, secret).map_err(|error| match error {
            Errno::ACCESS | Errno::PERM => {
                let message = format!("this needs the permission to write to {}", path.display());
                Status::new(StatusCode::AccessDenied, message)
            }
            error => failed(error),
        })?;
        if !checks.is_root {
            pass_sandbox(&opened, request, secret).map_err(|error| match error {
                Errno::ACCESS | Errno::PERM => {
                    let rights = if request.is_change() {
                        "create, write and remove"
                    } else {
                        "read"
                    };
                    let path = path.display();
                    let message = format!("this needs the permission to {rights} files in {path}");
                    Status::new(StatusCode::AccessDenied, message)
                }
                error => failed(error),
            })?;
        }
        match send(&opened, &codec::encode_body(&(checks, request))) {
            Err(Errno::AGAIN) => {}
            answer => return answer.map_err(failed)?,
        }
    }
    Err(failed(Errno::AGAIN))
}

/// Follows no symbolic link. The commands have resolved those that the user means, and another user
/// could have planted one since.
fn open(path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) => {
            let parent = open(parent, OFlags::PATH | OFlags::DIRECTORY)?;
            rustix::fs::openat(parent, name, flags, Mode::empty())
        }
        None => rustix::fs::open(path, flags, Mode::empty()),
    }
}

/// Shows the mount what the kernel allows this thread.
fn pass_checks(
    opened: &OwnedFd,
    request: &FilesetRequest,
    secret: u128,
) -> Result<KernelChecks, Errno> {
    let mut checks = KernelChecks {
        secret,
        may_change: request.is_change(),
        is_root: false,
    };
    let name = CheckName::Missing.with(secret);
    if checks.may_change {
        match rustix::fs::mkdirat(opened, &name, Mode::empty()) {
            Err(Errno::CANCELED) => {}
            Err(error) => return Err(error),
            // This is another file system.
            Ok(()) => {
                return rustix::fs::unlinkat(opened, &name, AtFlags::REMOVEDIR)
                    .and(Err(Errno::NOTTY));
            }
        }
    }
    checks.is_root = rustix::fs::fgetxattr(opened, &name, &mut [0_u8; 0]) == Err(Errno::CANCELED);
    Ok(checks)
}

/// Shows the mount that no sandbox forbids this thread to do with files what the request does.
fn pass_sandbox(opened: &OwnedFd, request: &FilesetRequest, secret: u128) -> Result<(), Errno> {
    let [missing, file, directory] =
        [CheckName::Missing, CheckName::File, CheckName::Directory].map(|it| it.with(secret));
    let access = match request.method {
        FilesetRequest::NAME_SOURCE => OFlags::RDONLY,
        _ if request.is_change() => OFlags::RDWR,
        _ => return Ok(()),
    };
    let arrived = |result: Result<(), Errno>| match result {
        Err(Errno::CANCELED) => Ok(()),
        other => other.and(Err(Errno::NOTTY)),
    };
    match rustix::fs::openat(opened, &file, access | OFlags::CLOEXEC, Mode::empty()) {
        // The source of a clone is a file, or the mount is of 0.3.0.
        Err(Errno::NOTDIR | Errno::NOENT) => return Ok(()),
        result => arrived(result.map(drop))?,
    }
    if request.is_change() {
        arrived(rustix::fs::renameat(opened, &file, opened, &missing))?;
        arrived(rustix::fs::unlinkat(opened, &directory, AtFlags::REMOVEDIR))?;
        arrived(rustix::fs::symlinkat(&file, opened, &missing))?;
    }
    Ok(())
}

fn send(opened: &OwnedFd, encoded: &[u8]) -> Result<Result<Vec<u8>, Status>, Errno> {
    let mut argument = [0; FilesetRequest::IOCTL_BYTES];
    argument
        .get_mut(..encoded.len())
        .ok_or(Errno::NAMETOOLONG)?
        .copy_from_slice(encoded);
    // SAFETY: FUSE reads and writes as many bytes as the command says, which is the size of the
    // argument. All their values are valid.
    unsafe { ioctl::ioctl(opened, Updater::<COMMAND, Argument>::new(&mut argument)) }?;
    Ok(codec::split_body(&argument).map_err(|_| Errno::NOTTY)?.0)
}

fn explain(directory: &Path, error: Errno) -> Status {
    let (code, text) = match error {
        Errno::NOENT => (StatusCode::NotFound, "does not exist".to_owned()),
        Errno::NOTDIR => (StatusCode::NotDirectory, "is no directory".to_owned()),
        Errno::NOTTY | Errno::NOSYS => (
            StatusCode::Unsupported,
            "is no file or directory in a mount of this release of Penstock".to_owned(),
        ),
        Errno::OPNOTSUPP => (
            StatusCode::Unsupported,
            "is in a mount with the option `nohistory`".to_owned(),
        ),
        Errno::ROFS => (StatusCode::ReadOnly, "is in a read-only mount".to_owned()),
        Errno::ACCESS => (
            StatusCode::AccessDenied,
            "may not be read by you".to_owned(),
        ),
        _ => (StatusCode::Internal, format!("cannot be used: {error}")),
    };
    Status::new(code, format!("{} {text}", directory.display()))
}
