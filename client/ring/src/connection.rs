//! The connection of this process to the daemon of a mount.

use std::{
    os::fd::OwnedFd,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use rustix::{
    io::{Errno, retry_on_intr},
    net::{
        AddressFamily, RecvFlags, Shutdown, SocketAddrUnix, SocketFlags, SocketType, connect, recv,
        shutdown, socket_with,
        sockopt::{Timeout, set_socket_timeout},
    },
    process::{Pid, getpid},
};

use crate::{
    lock::Lock,
    protocol::{
        message::{Answer, Command, VERSION, decode_reply, number_of, numbered},
        socket::{Received, Waiting, receive_reply, send_message},
    },
};

/// How long the daemon may take to answer a command. It needs no server for any of them.
const REPLY_LIMIT: Duration = Duration::from_secs(60);

/// The key of the next connection.
static NEXT_KEY: AtomicU32 = AtomicU32::new(1);

/// The socket through which this process sends commands to the daemon of a mount. When the daemon
/// or this process ends, the daemon frees everything that belongs to the connection.
#[derive(Debug)]
pub(crate) struct Connection {
    socket: OwnedFd,
    /// The number of the last command. Locked while it waits for its reply.
    asking: Lock<u64>,
    /// The secret id of the session.
    pub(crate) id: [u8; 16],
    /// Differs from the keys of all other connections that this process can have used, also before
    /// a fork.
    pub(crate) key: u32,
    /// The process that opened the connection. After a fork, the child must not use it.
    process: Pid,
}

impl Connection {
    pub(crate) fn open(path: &Path) -> Result<Self, Errno> {
        let kind = SocketType::SEQPACKET;
        let socket = socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&socket, direction, Some(REPLY_LIMIT))?;
        }
        let address = SocketAddrUnix::new(path)?;
        retry_on_intr(|| connect(&socket, &address))?;
        let mut connection = Self {
            socket,
            asking: Lock::default(),
            id: [0; 16],
            key: NEXT_KEY.fetch_add(1, Ordering::Relaxed),
            process: getpid(),
        };
        let hello = Command::Hello { version: VERSION };
        connection.id = connection.ask(&hello)?.0.id;
        Ok(connection)
    }

    /// Whether this process opened the connection.
    pub(crate) fn is_ours(&self) -> bool {
        self.process == getpid()
    }

    /// Whether the daemon still has the session.
    pub(crate) fn is_alive(&self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let received = recv(&self.socket, &mut [0u8; 1], flags);
        match received {
            // A reply for another thread.
            Ok((_, length)) => length > 0,
            Err(errno) => matches!(errno, Errno::AGAIN | Errno::INTR),
        }
    }

    /// Sends a command and waits for the reply.
    pub(crate) fn ask(&self, command: &Command) -> Result<(Answer, [Option<OwnedFd>; 2]), Errno> {
        if !self.is_ours() {
            return Err(Errno::NOTCONN);
        }
        let mut number = self.asking.lock();
        *number += 1;
        let received = self.exchange(command, *number).map_err(|errno| {
            // A late reply must not be taken for the reply to the next command.
            let _ended = shutdown(&self.socket, Shutdown::Both).is_ok();
            match errno {
                Errno::AGAIN => Errno::TIMEDOUT,
                _ => Errno::NOTCONN,
            }
        })?;
        Ok((decode_reply(&received.bytes)?, received.descriptors))
    }

    fn exchange(&self, command: &Command, number: u64) -> Result<Received, Errno> {
        self.send(command, number)?;
        loop {
            let received = retry_on_intr(|| receive_reply(&self.socket))?;
            let received = received.ok_or(Errno::NOTCONN)?;
            if number_of(&received.bytes) >= number {
                return Ok(received);
            }
        }
    }

    fn send(&self, command: &Command, number: u64) -> Result<(), Errno> {
        let message = numbered(command.encode(), number);
        retry_on_intr(|| send_message(&self.socket, &message, &[], Waiting::Allowed))
    }

    /// Sends a command that has no reply.
    pub(crate) fn tell(&self, command: &Command) -> Result<(), Errno> {
        if self.is_ours() {
            self.send(command, 0)
        } else {
            Err(Errno::NOTCONN)
        }
    }
}
