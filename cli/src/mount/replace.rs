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
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::env::Env;
use handover::{
    FORMAT,
    store::{Channel, Message, new_socket},
};
use rustix::{
    io::Errno,
    net::{
        SocketAddrUnix, SocketFlags, accept_with, bind, connect, listen,
        sockopt::{Timeout, set_socket_timeout, socket_peercred},
    },
    process::geteuid,
};
use tokio::sync::mpsc;

use super::waiters::Waiter;
use crate::out;

/// A request to run another program.
pub(super) struct Request {
    pub(super) program: File,
    /// Gets the answer.
    pub(super) asker: Channel,
}

/// The kernel gives the number of a device to the next mount, while the holder of the previous one
/// may still be writing its data. So each device has this many addresses, and the newest holder has
/// the highest one that is in use.
const ADDRESSES: u32 = 64;
/// How long a command waits at an address that accepts no connections.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

fn address(device: &str, index: u32) -> io::Result<SocketAddrUnix> {
    let name = format!("penstock-mount-{device}-{index}");
    Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?)
}

/// Listens at the address above those of all earlier holders.
fn listen_as_newest(device: &str) -> io::Result<OwnedFd> {
    let mut lowest = None;
    for index in (0..ADDRESSES).rev() {
        let socket = new_socket()?;
        match bind(&socket, &address(device, index)?) {
            Ok(()) => lowest = Some(socket),
            Err(Errno::ADDRINUSE) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let socket = lowest.ok_or(Errno::ADDRINUSE)?;
    listen(&socket, 1)?;
    Ok(socket)
}

/// Connects to the newest holder that `check` accepts. Any user can listen at such an address.
fn connect_to_newest(
    device: &str,
    check: impl Fn(&OwnedFd) -> anyhow::Result<()>,
) -> anyhow::Result<Option<OwnedFd>> {
    let mut without_holder = Ok(None);
    for index in (0..ADDRESSES).rev() {
        let socket = new_socket()?;
        set_socket_timeout(&socket, Timeout::Send, Some(CONNECT_LIMIT))?;
        if connect(&socket, &address(device, index)?).is_ok() {
            match check(&socket) {
                Ok(()) => return Ok(Some(socket)),
                Err(error) => without_holder = Err(error),
            }
        }
    }
    without_holder
}

/// Passes requests for the mount with this device on.
pub(super) fn listen_for(
    env: &Env,
    device: &str,
    requests: mpsc::UnboundedSender<Request>,
) -> io::Result<()> {
    let socket = listen_as_newest(device)?;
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
        let _told = asker.refuse("the mount belongs to another user").is_ok();
        common::descriptors::discard(asker.into());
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
    let (mounted, shown) = (super::find(dir)?, dir.display());
    let Some(socket) = connect_to_newest(&mounted.device, |it| Ok(mounted.check_server(it)?))?
    else {
        bail!(
            "the process of {shown} does not answer; it has ended, or is in another network namespace"
        );
    };
    let holder = Channel::from(socket);
    let program = File::open("/proc/self/exe").context("open this program's own file")?;
    holder.keep(&FORMAT.to_string(), &[program.as_fd()])?;
    match holder.receive()? {
        Some(Message::Ready) => {
            out::say(&format!("{shown} is served by this version"));
            match Waiter::connect(&mounted)?.lift_fence()? {
                Some(discarded) if discarded.is_lost => out::say(&format!(
                    "{}; it makes changes again",
                    discarded.status.message
                )),
                Some(discarded) => bail!(
                    "{}; it is still saving their files, so see its log, and run this command again",
                    discarded.status.message
                ),
                None => {}
            }
            Ok(())
        }
        Some(Message::Refused(reason)) => bail!(
            "{reason}; the mount goes on with the version that it had. Unmount and mount again to change it"
        ),
        _ => bail!("the mount was ended meanwhile"),
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{getpeername, getsockname};

    use super::*;

    #[test]
    fn a_command_reaches_the_newest_holder_of_a_device_number() {
        let device = format!("test-{}", std::process::id());
        let mut _ending = listen_as_newest(&device).unwrap();
        for _ in 0..3 {
            let newest = listen_as_newest(&device).unwrap();
            let command = connect_to_newest(&device, |_| Ok(())).unwrap().unwrap();
            assert_eq!(getpeername(&command).unwrap(), getsockname(&newest).ok());
            _ending = newest;
        }
    }
}
