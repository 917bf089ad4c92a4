//! The ioctl(2) requests on files of the mount. The kernel sends them to the daemon together with
//! the open file. So the daemon knows the file and its rights without trusting the program.

use std::{
    ffi::OsString,
    os::{
        fd::BorrowedFd,
        unix::ffi::{OsStrExt as _, OsStringExt as _},
    },
    path::{Path, PathBuf},
};

use rustix::{
    io::Errno,
    ioctl::{Opcode, Updater, ioctl, opcode},
};

/// The length of the argument of `REGISTER`.
pub const REGISTRATION_LENGTH: usize = 24;
/// The length of the argument of `SOCKET`: the longest path of a Unix socket, with a zero at its
/// end.
pub const SOCKET_LENGTH: usize = 108;

/// The letter of these requests.
const GROUP: u8 = 0xE7;

/// Registers the file in a session. The argument is a [`Registration`]; the reply has the number of
/// the file.
pub const REGISTER: Opcode = opcode::read_write::<[u8; REGISTRATION_LENGTH]>(GROUP, 1);
/// Returns the path of the daemon's socket.
pub const SOCKET: Opcode = opcode::read::<[u8; SOCKET_LENGTH]>(GROUP, 2);

/// Marks a file that was opened with O_DSYNC or O_SYNC.
const SYNCHRONOUS: u32 = 1;

/// Which session registers a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The secret id of the session.
    pub session: [u8; 16],
    /// Whether a write is complete only when the length of the file is durable too.
    pub is_synchronous: bool,
}

impl Registration {
    /// The argument of the request.
    pub fn encode(&self) -> [u8; REGISTRATION_LENGTH] {
        let mut bytes = [0; REGISTRATION_LENGTH];
        let flags = if self.is_synchronous { SYNCHRONOUS } else { 0 };
        bytes[..16].copy_from_slice(&self.session);
        bytes[16..20].copy_from_slice(&flags.to_le_bytes());
        bytes
    }

    /// `None` if the length is wrong.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; REGISTRATION_LENGTH] = bytes.try_into().ok()?;
        let (session, rest) = bytes.split_first_chunk::<16>()?;
        let flags = u32::from_le_bytes(*rest.first_chunk()?);
        Some(Self {
            session: *session,
            is_synchronous: flags & SYNCHRONOUS != 0,
        })
    }

    /// The reply to the request.
    pub fn reply(&self, file: u32) -> [u8; REGISTRATION_LENGTH] {
        let mut bytes = self.encode();
        bytes[20..].copy_from_slice(&file.to_le_bytes());
        bytes
    }
}

/// The reply to `SOCKET`. `None` if the path is too long.
pub fn socket_reply(path: &Path) -> Option<[u8; SOCKET_LENGTH]> {
    let (path, mut bytes) = (path.as_os_str().as_bytes(), [0; SOCKET_LENGTH]);
    let (text, end) = bytes.split_at_mut_checked(path.len())?;
    text.copy_from_slice(path);
    (!end.is_empty()).then_some(bytes)
}

/// Registers an open file. Returns its number in the session.
///
/// # Errors
/// See [`Session::register`](crate::Session::register).
pub fn register(descriptor: BorrowedFd<'_>, registration: &Registration) -> Result<u32, Errno> {
    let mut bytes = registration.encode();
    // SAFETY: the opcode has the size of the argument, so the kernel writes nothing outside of it.
    unsafe { ioctl(descriptor, Updater::<REGISTER, _>::new(&mut bytes)) }?;
    let number = bytes.last_chunk().ok_or(Errno::PROTO)?;
    Ok(u32::from_le_bytes(*number))
}

/// The path of the socket of the daemon to which an open file belongs.
pub(crate) fn socket_of(descriptor: BorrowedFd<'_>) -> Result<PathBuf, Errno> {
    let mut bytes = [0u8; SOCKET_LENGTH];
    // SAFETY: the opcode has the size of the argument, so the kernel writes nothing outside of it.
    unsafe { ioctl(descriptor, Updater::<SOCKET, _>::new(&mut bytes)) }?;
    let path = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(PathBuf::from(OsString::from_vec(path.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_have_the_documented_bytes() {
        assert_eq!((REGISTER, SOCKET), (0xc018_e701, 0x806c_e702));
        let registration = Registration {
            session: *b"0123456789abcdef",
            is_synchronous: true,
        };
        let bytes = registration.encode();
        assert_eq!(&bytes, b"0123456789abcdef\x01\0\0\0\0\0\0\0");
        assert_eq!(Registration::decode(&bytes), Some(registration));
        assert_eq!(Registration::decode(&bytes[1..]), None);
        assert_eq!(registration.reply(0x0102)[20..], [2, 1, 0, 0]);
    }

    #[test]
    fn the_path_of_the_socket_ends_with_a_zero() {
        let reply = socket_reply(Path::new("/run/x")).unwrap();
        assert_eq!(reply[..8], *b"/run/x\0\0");
        let long = "x".repeat(SOCKET_LENGTH);
        assert!(socket_reply(Path::new(&long)).is_none());
        assert!(socket_reply(Path::new(&long[1..])).is_some());
    }
}
