//! Messages and wake-ups on Unix sockets.

use std::{
    io::{IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
};

use rustix::{
    cmsg_space,
    io::Errno,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recv, recvmsg, send, sendmsg,
    },
};

use super::message::LENGTH;

/// The most descriptors that come with a message.
const DESCRIPTORS_MAX: usize = 2;

/// A reply of the daemon.
#[derive(Debug)]
pub struct Received {
    /// Its content.
    pub bytes: [u8; LENGTH],
    /// The descriptors that came with it.
    pub descriptors: [Option<OwnedFd>; DESCRIPTORS_MAX],
}

/// Whether a call may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// It may.
    Allowed,
    /// It fails with `AGAIN` instead.
    Forbidden,
}

/// Makes the system refuse descriptors that other processes send to this socket.
///
/// The daemon never accepts any. But a discarded descriptor has to be closed, and closing a file
/// can wait for a slow network connection, or for a file system that another program serves.
/// Kernels before 6.16 do not support this: then it returns false, and the daemon must peek.
pub fn refuse_descriptors(socket: impl AsFd) -> bool {
    /// SO_PASSRIGHTS in `asm/socket.h`.
    const PASS_RIGHTS: libc::c_int = 83;
    let no: libc::c_int = 0;
    let size = libc::socklen_t::try_from(size_of_val(&no)).unwrap_or_default();
    // SAFETY: the option is a number of this size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            PASS_RIGHTS,
            (&raw const no).cast(),
            size,
        )
    };
    result == 0
}

/// Sends a message with up to two descriptors.
///
/// # Errors
/// Errors of the system, for example `PIPE` when the other side is gone.
pub fn send_message(
    socket: impl AsFd,
    message: &[u8; LENGTH],
    descriptors: &[BorrowedFd<'_>],
    waiting: Waiting,
) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::INVAL);
    }
    let flags = match waiting {
        Waiting::Allowed => SendFlags::NOSIGNAL,
        Waiting::Forbidden => SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
    };
    sendmsg(socket, &[IoSlice::new(message)], &mut control, flags).map(|_sent| ())
}

/// Receives a command, without waiting. Returns `None` when the other side has closed the socket.
///
/// # Errors
/// `AGAIN`; `PROTO` when the message has another length; and errors of the system.
pub fn receive_command(socket: impl AsFd) -> Result<Option<[u8; LENGTH]>, Errno> {
    // One byte more, so that a longer message is recognized.
    let mut bytes = [0; LENGTH + 1];
    let (_, length) = recv(socket, &mut bytes, RecvFlags::DONTWAIT)?;
    content(&bytes, length)
}

fn content(bytes: &[u8; LENGTH + 1], length: usize) -> Result<Option<[u8; LENGTH]>, Errno> {
    match length {
        0 => Ok(None),
        LENGTH => Ok(bytes.first_chunk().copied()),
        _ => Err(Errno::PROTO),
    }
}

/// Waits for a reply of the daemon. Returns `None` when it has closed the socket.
///
/// # Errors
/// `PROTO` when the message has another length, and errors of the system.
pub fn receive_reply(socket: impl AsFd) -> Result<Option<Received>, Errno> {
    let mut bytes = [0; LENGTH + 1];
    let (length, descriptors) = receive(socket, &mut bytes, RecvFlags::empty())?;
    Ok(content(&bytes, length)?.map(|bytes| Received { bytes, descriptors }))
}

fn receive(
    socket: impl AsFd,
    bytes: &mut [u8],
    flags: RecvFlags,
) -> Result<(usize, [Option<OwnedFd>; DESCRIPTORS_MAX]), Errno> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(bytes)],
        &mut control,
        flags | RecvFlags::CMSG_CLOEXEC,
    )?;
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(rights) => Some(rights),
        _ => None,
    });
    let mut rights = rights.flatten();
    Ok((received.bytes, [rights.next(), rights.next()]))
}

/// Wakes the other side of a ring. This never waits.
///
/// # Errors
/// Errors of the system, for example `PIPE` when the other side is gone.
pub fn wake(socket: impl AsFd) -> Result<(), Errno> {
    match send(socket, &[1], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
        // If the socket is full, the other side has not read the wake-ups before this one.
        Ok(_) | Err(Errno::AGAIN) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// Reads wake-ups. Returns false when the other side has closed the socket. A process that begins
/// to serve a ring sends a pidfd of itself with one, which is given to `introduced`.
///
/// # Errors
/// `AGAIN` when there is no wake-up and the call must not wait; `INTR`; and errors of the system.
pub fn take_wake_ups(
    socket: impl AsFd,
    waiting: Waiting,
    introduced: impl FnOnce(OwnedFd),
) -> Result<bool, Errno> {
    let flags = match waiting {
        Waiting::Allowed => RecvFlags::empty(),
        Waiting::Forbidden => RecvFlags::DONTWAIT,
    };
    let (length, [process, _]) = receive(socket, &mut [0; LENGTH], flags)?;
    if let Some(process) = process {
        introduced(process);
    }
    Ok(length > 0)
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn pair(kind: SocketType) -> (OwnedFd, OwnedFd) {
        socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None).unwrap()
    }

    #[test]
    fn a_reply_arrives_with_its_descriptors() {
        let (here, there) = pair(SocketType::SEQPACKET);
        let message = [7; LENGTH];
        let with = [here.as_fd(), there.as_fd()];
        for descriptors in [&with[..0], &with[..1], &with] {
            send_message(&here, &message, descriptors, Waiting::Allowed).unwrap();
            let received = receive_reply(&there).unwrap().unwrap();
            assert_eq!(received.bytes, message);
            let arrived = received.descriptors.iter().flatten();
            assert_eq!(arrived.count(), descriptors.len());
        }
        drop(here);
        assert!(receive_reply(&there).unwrap().is_none());
    }

    #[test]
    fn commands_have_one_length_and_no_descriptors() {
        let (here, there) = pair(SocketType::SEQPACKET);
        let refuses = refuse_descriptors(&there);
        assert_eq!(receive_command(&there), Err(Errno::AGAIN));
        let message = [7; LENGTH];
        send_message(&here, &message, &[], Waiting::Forbidden).unwrap();
        assert_eq!(receive_command(&there), Ok(Some(message)));
        for length in [LENGTH - 1, LENGTH + 1] {
            send(&here, &vec![1; length], SendFlags::empty()).unwrap();
            assert_eq!(receive_command(&there), Err(Errno::PROTO));
        }
        let sent = send_message(&here, &message, &[here.as_fd()], Waiting::Forbidden);
        if refuses {
            assert_eq!(sent, Err(Errno::PERM))
        } else {
            // The kernel is older than 6.16.
            assert_eq!(receive_command(&there), Ok(Some(message)))
        }
        drop(here);
        assert_eq!(receive_command(&there), Ok(None));
    }

    #[test]
    fn wake_ups_never_wait_and_show_the_end() {
        let (here, there) = pair(SocketType::STREAM);
        let none = take_wake_ups(&there, Waiting::Forbidden, drop);
        assert_eq!(none, Err(Errno::AGAIN));
        for _ in 0..10_000 {
            wake(&here).unwrap();
        }
        assert_eq!(take_wake_ups(&there, Waiting::Allowed, drop), Ok(true));
        drop(there);
        assert!(wake(&here).is_err());
        let (here, there) = pair(SocketType::STREAM);
        drop(here);
        assert_eq!(take_wake_ups(&there, Waiting::Allowed, drop), Ok(false));
    }
}
