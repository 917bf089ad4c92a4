//! A file that the daemon keeps open for rings.

use std::{os::fd::BorrowedFd, sync::Arc};

use rustix::{
    fs::{OFlags, fcntl_getfl},
    io::Errno,
};

use crate::{
    connection::Connection,
    protocol::{
        control::{self, Registration},
        message::Command,
    },
};

/// An open file of a mount that rings can read and write, with the rights of the descriptor that
/// was registered.
///
/// The file stays open for rings when the program closes the descriptor, until this is dropped.
/// **Keep this until [`Ring::wait`](crate::Ring::wait) has returned all I/Os that use it.** The
/// daemon may not have taken them before, and then they fail with `-EBADF`.
#[derive(Debug)]
pub struct File {
    connection: Arc<Connection>,
    number: u32,
    can_read: bool,
    can_write: bool,
}

impl File {
    pub(crate) fn register(
        connection: Arc<Connection>,
        descriptor: BorrowedFd<'_>,
    ) -> Result<Self, Errno> {
        let flags = fcntl_getfl(descriptor)?;
        let access = flags & OFlags::RWMODE;
        let registration = Registration {
            session: connection.id,
            is_synchronous: flags.contains(OFlags::DSYNC),
        };
        let number = control::register(descriptor, &registration)?;
        Ok(Self {
            connection,
            number,
            can_read: access != OFlags::WRONLY,
            can_write: access != OFlags::RDONLY,
        })
    }

    /// Whether the descriptor was open for reading.
    pub fn can_read(&self) -> bool {
        self.can_read
    }

    /// Whether the descriptor was open for writing.
    pub fn can_write(&self) -> bool {
        self.can_write
    }

    /// The number of the file in a session. `None` if it is registered in another one.
    pub(crate) fn number_in(&self, connection: &Arc<Connection>) -> Option<u32> {
        Arc::ptr_eq(&self.connection, connection).then_some(self.number)
    }
}

impl Drop for File {
    fn drop(&mut self) {
        // If this fails, the session has ended, and the file with it.
        let _ended = self
            .connection
            .tell(&Command::CloseFile { file: self.number })
            .is_err();
    }
}
