//! `penstock mount --replace`: another version of this program takes over a mount while programs
//! use it.
//!
//! The command sends its own file to the holder of the mount, at a socket whose name contains the
//! device of the mount. The holder ends the serving process and starts the new program, as after a
//! crash.

use std::{
    fs::File,
    io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use anyhow::{Context as _, bail, ensure};
use common::env::Env;
use handover::{
    FORMAT,
    store::{Channel, Message, new_socket},
};
use rustix::{
    net::{
        SocketAddrUnix, SocketFlags, accept_with, bind, connect, listen, sockopt::socket_peercred,
    },
    process::geteuid,
};
use tokio::sync::mpsc;

use crate::{mount_table, out};

/// A request to run another program.
pub(super) struct Request {
    pub(super) program: File,
    /// Gets the answer.
    pub(super) asker: Channel,
}

fn address(device: &str) -> io::Result<SocketAddrUnix> {
    let name = format!("penstock-mount-{device}");
    Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?)
}

/// Passes requests for the mount with this device on.
pub(super) fn listen_for(
    env: &Env,
    device: &str,
    requests: mpsc::UnboundedSender<Request>,
) -> io::Result<()> {
    let socket = new_socket()?;
    bind(&socket, &address(device)?)?;
    listen(&socket, 1)?;
    let _thread = env.spawn_thread("replace", move || {
        while let Ok(connection) = accept_with(&socket, SocketFlags::CLOEXEC) {
            match read(connection) {
                // If this fails, the mount has ended.
                Ok(request) => drop(requests.send(request)),
                Err(error) => tracing::warn!(%error, "refused to replace the mount's program"),
            }
        }
    })?;
    Ok(())
}

fn read(connection: OwnedFd) -> io::Result<Request> {
    let user = socket_peercred(&connection)?.uid;
    let asker = Channel::from(connection);
    if !user.is_root() && user != geteuid() {
        asker.refuse("the mount belongs to another user")?;
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let Some(Message::Keep(format, mut program)) = asker.receive()? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if format != FORMAT.to_string() {
        let reason = format!("the running version has format {FORMAT}, and the new one {format}");
        asker.refuse(&reason)?;
        return Err(io::Error::other(reason));
    }
    let program = program.pop().ok_or(io::ErrorKind::InvalidData)?;
    Ok(Request {
        program: File::from(program),
        asker,
    })
}

/// Makes the mount at `dir` use this program.
pub(super) fn replace(dir: &Path) -> anyhow::Result<()> {
    let point = mount_table::absolute(dir);
    let point = point.with_context(|| format!("cannot find {}", dir.display()))?;
    let mounted = mount_table::mounted_at(&point)?;
    let mounted = mounted.with_context(|| format!("{} is not a mount point", dir.display()))?;
    let shown = dir.display();
    ensure!(
        mounted.is_penstock(),
        "{shown} is a mount of {}, not of Penstock",
        mounted.kind
    );
    let socket = new_socket()?;
    if connect(&socket, &address(&mounted.device)?).is_err() {
        bail!(
            "the process of {shown} does not answer; it has ended, or is in another network namespace"
        );
    }
    mounted.check_server(&socket)?;
    let holder = Channel::from(socket);
    let program = File::open("/proc/self/exe").context("open this program's own file")?;
    holder.keep(&FORMAT.to_string(), &[program.as_fd()])?;
    match holder.receive()? {
        Some(Message::Ready) => {
            out::say(&format!("{shown} is served by this version"));
            Ok(())
        }
        Some(Message::Refused(reason)) => bail!(
            "{reason}; the mount goes on with the version that it had. Unmount and mount again to change it"
        ),
        _ => bail!("the mount was ended meanwhile"),
    }
}
