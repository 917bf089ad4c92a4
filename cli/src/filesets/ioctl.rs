//! Sends requests to the mount that a directory lies in.

use std::path::Path;

use client::{FilesetRequest, FilesetTransport};
use futures::future::BoxFuture;
use rustix::{
    fs::{Mode, OFlags},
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

/// All mounts of this machine.
#[derive(Debug)]
pub(super) struct Mounts;

impl FilesetTransport for Mounts {
    fn send<'a>(
        &'a self,
        directory: &'a Path,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        let directory = directory.to_owned();
        Box::pin(async move {
            let answer = tokio::task::spawn_blocking(move || ask(&directory, &request)).await;
            answer.map_err(|error| Status::new(StatusCode::Internal, error.to_string()))?
        })
    }
}

fn ask(directory: &Path, request: &FilesetRequest) -> Result<Vec<u8>, Status> {
    let failed = |error| explain(directory, error);
    let opened = rustix::fs::open(
        directory,
        OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .map_err(failed)?;
    if u64::try_from(rustix::fs::fstatfs(&opened).map_err(failed)?.f_type) != Ok(FUSE) {
        return Err(failed(Errno::NOTTY));
    }
    let (encoded, mut argument) = (
        codec::encode_body(request),
        [0; FilesetRequest::IOCTL_BYTES],
    );
    let start = argument.get_mut(..encoded.len());
    start
        .ok_or_else(|| failed(Errno::NAMETOOLONG))?
        .copy_from_slice(&encoded);
    // SAFETY: FUSE reads and writes as many bytes as the command says, which is the size of the
    // argument. All their values are valid.
    unsafe { ioctl::ioctl(&opened, Updater::<COMMAND, Argument>::new(&mut argument)) }
        .map_err(failed)?;
    codec::split_body(&argument)
        .map_err(|_| failed(Errno::NOTTY))?
        .0
}

fn explain(directory: &Path, error: Errno) -> Status {
    let (code, text) = match error {
        Errno::NOENT => (StatusCode::NotFound, "does not exist".to_owned()),
        Errno::NOTDIR => (StatusCode::NotDirectory, "is no directory".to_owned()),
        Errno::NOTTY | Errno::NOSYS => (
            StatusCode::Unsupported,
            "is not in a mount of Penstock that knows snapshots".to_owned(),
        ),
        Errno::ACCESS => (
            StatusCode::AccessDenied,
            "may not be read by you".to_owned(),
        ),
        _ => (StatusCode::Internal, format!("cannot be used: {error}")),
    };
    Status::new(code, format!("{} {text}", directory.display()))
}
