//! The socket at which programs connect.

use std::{
    fs::{self, Permissions},
    hash::{DefaultHasher, Hasher as _},
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{ffi::OsStrExt as _, fs::PermissionsExt as _, net::UnixListener as StdListener},
    },
    path::{Path, PathBuf},
};

use common::{descriptors::Untrusted, env::Env, private};
use handover::{Handover, Kind};
use ring::protocol::socket::refuse_descriptors;
use rustix::{
    io::Errno,
    net::{
        AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
    },
    process::geteuid,
};
use tokio::net::{UnixListener, UnixStream};

use crate::records::{Left, ListenerRecord, Taken};

/// The directory for the sockets of root.
const SYSTEM_DIRECTORY: &str = "/run/penstock";
/// The end of the names of sockets.
const SUFFIX: &str = ".socket";
/// Programs that connect at the same time. More of them wait.
const BACKLOG: i32 = 1024;

/// Which users may use the mount, and so connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// All users of this machine.
    All,
    /// The user who has mounted it, and root.
    Owner,
}

/// Accepts the connections of programs. The socket is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: Untrusted<UnixListener>,
    pub(crate) path: PathBuf,
    users: Users,
    _left: Left,
}

/// The directory for sockets, with a function that reads environment variables.
fn directory(
    owner: u32,
    users: Users,
    variable: impl Fn(&str) -> Option<PathBuf>,
) -> (PathBuf, u32) {
    let runtime = variable("XDG_RUNTIME_DIR").filter(|path| path.is_absolute());
    match (owner, users, runtime) {
        (0, _, _) => (SYSTEM_DIRECTORY.into(), private::PASS_THROUGH),
        (_, Users::Owner, Some(runtime)) => (runtime.join("penstock"), private::OWNER_ONLY),
        // Other users cannot enter the runtime directory of this one.
        (_, Users::All, _) => (temporary(owner), private::PASS_THROUGH),
        (_, Users::Owner, None) => (temporary(owner), private::OWNER_ONLY),
    }
}

fn temporary(owner: u32) -> PathBuf {
    format!("/tmp/penstock-{owner}").into()
}

fn new_socket() -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

/// Removes the sockets that killed mounts have left. Their names begin with `prefix`.
fn remove_unused(directory: &Path, prefix: &str) -> io::Result<()> {
    for file in fs::read_dir(directory)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_str().unwrap_or_default();
        if !name.starts_with(prefix) || !name.ends_with(SUFFIX) {
            continue;
        }
        let connected = connect(&new_socket()?, &SocketAddrUnix::new(file.path())?);
        if connected == Err(Errno::CONNREFUSED) {
            // Another mount that starts may have removed it.
            let _removed = fs::remove_file(file.path()).is_ok();
        }
    }
    Ok(())
}

impl Listener {
    /// Listens for the mount at `point`, at the socket of the previous process if there is one.
    /// Removes the sockets that killed mounts have left there.
    pub(crate) fn new(handover: &Handover, point: &Path, users: Users) -> io::Result<Self> {
        let held = |listener: &ListenerRecord| listener.held;
        let earlier = Taken::all(handover, Kind::RingListener, held).pop();
        if let Some(mut earlier) = earlier
            && let Some(socket) = earlier.files.pop()
        {
            return Ok(Self {
                users,
                socket: UnixListener::from_std(StdListener::from(socket))?.into(),
                path: earlier.content.path,
                _left: earlier.left,
            });
        }
        let mut listener = Self::make(point, users)?;
        let held = handover.hold(&[listener.socket.as_fd()]);
        let kept = ListenerRecord {
            path: listener.path.clone(),
            held: held.number(),
        };
        listener._left = Left {
            kept: handover.keep(Kind::RingListener, &kept),
            _held: held,
        };
        Ok(listener)
    }

    fn make(point: &Path, users: Users) -> io::Result<Self> {
        let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
        let (directory, mode) = directory(geteuid().as_raw(), users, variable);
        private::make_directory(&directory, mode)?;
        Self::at(&directory, point, users)
    }

    fn at(directory: &Path, point: &Path, users: Users) -> io::Result<Self> {
        let mut hasher = DefaultHasher::new();
        hasher.write(point.as_os_str().as_bytes());
        // The path of a socket must be short, and that of the mount point may be long.
        let prefix = format!("{:016x}-", hasher.finish());
        remove_unused(directory, &prefix)?;
        // Containers can share the directory and have different mounts at the same path.
        let name = format!("{prefix}{:016x}", Env::real().random_u64());
        let (path, unfinished) = (directory.join(name.clone() + SUFFIX), directory.join(name));
        let socket = new_socket()?;
        // Connections inherit this.
        refuse_descriptors(&socket);
        bind(&socket, &SocketAddrUnix::new(&unfinished)?)?;
        let mode = match users {
            Users::All => 0o666,
            Users::Owner => 0o600,
        };
        fs::set_permissions(&unfinished, Permissions::from_mode(mode))?;
        listen(&socket, BACKLOG)?;
        // Before this, it would look like the socket of a killed mount.
        fs::rename(&unfinished, &path)?;
        Ok(Self {
            socket: UnixListener::from_std(StdListener::from(socket))?.into(),
            path,
            users,
            _left: Left::default(),
        })
    }

    /// The next program that connects.
    pub(crate) async fn accept(&self) -> io::Result<Untrusted<UnixStream>> {
        loop {
            let connection = self.socket.accept().await?;
            let user = connection.peer_cred()?.uid();
            if self.users == Users::All || user == 0 || user == geteuid().as_raw() {
                return Ok(connection);
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _removed = fs::remove_file(&self.path).is_ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_lie_where_only_those_users_reach_them() {
        let variable = |name: &str| (name == "XDG_RUNTIME_DIR").then(|| "/run/user/5".into());
        let path = |owner, users| directory(owner, users, variable).0;
        assert_eq!(path(0, Users::Owner), Path::new("/run/penstock"));
        assert_eq!(path(5, Users::Owner), Path::new("/run/user/5/penstock"));
        assert_eq!(path(5, Users::All), Path::new("/tmp/penstock-5"));
        let unset = directory(5, Users::Owner, |_| None);
        assert_eq!(unset, ("/tmp/penstock-5".into(), private::OWNER_ONLY));
    }

    #[tokio::test]
    async fn only_sockets_of_killed_mounts_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let start = |point: &str| Listener::at(dir.path(), Path::new(point), Users::Owner).unwrap();
        let (first, killed, other) = (start("/mnt/x"), start("/mnt/x"), start("/mnt/y"));
        let left = killed.path.clone();
        drop(killed);
        assert!(!left.exists());
        drop(StdListener::bind(&left).unwrap());
        assert!(left.exists());
        let second = start("/mnt/x");
        assert!(!left.exists());
        for listener in [&first, &second, &other] {
            let address = SocketAddrUnix::new(&listener.path).unwrap();
            connect(new_socket().unwrap(), &address).unwrap();
            listener.accept().await.unwrap();
        }
        drop((first, second, other));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
