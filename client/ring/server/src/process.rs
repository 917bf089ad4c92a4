//! The process of a program: its container, and its end. A child process can keep copies of its
//! descriptors, so their end does not show it.

use std::{
    future::pending,
    io::ErrorKind,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::fs::MetadataExt as _,
    },
};

use files::{Scope, Tenant};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::net::unix::pipe::Receiver;

/// A process that can be watched.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) id: i32,
    descriptor: OwnedFd,
}

impl Process {
    /// The process with this id. `None` when it has ended, or is in another PID namespace.
    pub(crate) fn find(id: i32) -> Option<Self> {
        let process = Pid::from_raw(id).filter(|_| id > 0)?;
        let descriptor = pidfd_open(process, PidfdFlags::NONBLOCK).ok()?;
        Some(Self { id, descriptor })
    }

    /// The process of a thread.
    pub(crate) fn of_thread(thread: u32) -> Option<Self> {
        Self::find(status_of(thread, "Tgid:")?.parse().ok()?)
    }

    /// An earlier serving process, whose main thread has ended. `None` when all of it has, also if
    /// its id is in use again.
    pub(crate) fn predecessor(id: u32) -> Option<Self> {
        let process = Self::find(i32::try_from(id).ok()?)?;
        status_of(id, "State:")?.starts_with('Z').then_some(process)
    }

    /// Its pidfd.
    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Returns when the process has ended.
    pub(crate) async fn end(self) {
        // The runtime can wait for any descriptor in this way.
        let watched = Receiver::from_owned_fd_unchecked(self.descriptor);
        let ended = match &watched {
            Ok(watched) => watched.readable().await.is_ok(),
            Err(_) => false,
        };
        if !ended {
            // The process cannot be watched. What belongs to it ends with its sockets.
            pending().await
        }
    }
}

/// A value in proc_pid_status(5).
fn status_of(thread: u32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.trim().to_owned())
}

/// The tenant for which the rings of a thread count (protocol KU12). `thread` is 0 if it is outside
/// of the PID namespace of the mount.
///
/// A container counts only if it has the user namespace of the mount, because every user can make
/// any number of the others.
pub(crate) fn tenant(user: u32, thread: u32) -> Tenant {
    let namespaces = |process: &str| -> std::io::Result<[u64; 2]> {
        let number =
            |kind| std::fs::metadata(format!("/proc/{process}/ns/{kind}")).map(|it| it.ino());
        Ok([number("user")?, number("pid")?])
    };
    let scope = match (namespaces("self"), namespaces(&thread.to_string())) {
        (Ok([own_users, own_pids]), Ok([users, pids]))
            if users == own_users && pids != own_pids =>
        {
            Scope::Container(pids)
        }
        // It has left its connection to a child. That must not lead to the reserve of root.
        (Ok(_), Err(error)) if thread != 0 && error.kind() == ErrorKind::NotFound => {
            Scope::Container(0)
        }
        _ => Scope::Host,
    };
    Tenant { user, scope }
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Duration};

    use common::env::Env;

    use super::*;

    #[tokio::test]
    async fn the_end_of_a_process_is_seen() {
        let mut child = Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let process = Process::of_thread(child.id()).unwrap();
        assert_eq!(process.id.unsigned_abs(), child.id());
        let env = Env::real();
        let mut end = Box::pin(process.end());
        let early = env.timeout(Duration::from_millis(20), &mut end).await;
        assert!(early.is_err());
        drop(child.stdin.take());
        end.await;
        child.wait().unwrap();
        assert!(Process::of_thread(child.id()).is_none());
        assert!(Process::find(0).is_none() && Process::find(-1).is_none());
    }
}
