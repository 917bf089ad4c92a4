//! File descriptors: their limit, and sockets over which other users can send some.

mod untrusted;

use std::io;

use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

pub use self::untrusted::{Untrusted, discard, peek};

/// Raises the limit of open files to the maximum that the system allows this process. The default
/// limit is low because of old programs.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Whether an error only means that this process, or the machine, has no file descriptor left. Such
/// an error is temporary, and says nothing about the file or the peer.
pub fn are_used_up(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [Errno::MFILE, Errno::NFILE]
        .iter()
        .any(|errno| code == Some(errno.raw_os_error()))
}
