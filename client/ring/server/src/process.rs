//! The end of a program. A child process can keep copies of its descriptors, so their end does not show it.

use std::{
    future::pending,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use rustix::process::{Pid, PidfdFlags, getppid, pidfd_open};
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
        Self::find(status_of(thread, "Tgid:")?)
    }

    /// Another child of the parent of this process. `None` when it has ended, also if its id is in use again.
    pub(crate) fn predecessor(id: u32) -> Option<Self> {
        let process = Self::find(
            i32::try_from(id)
                .ok()
                .filter(|_| id != std::process::id())?,
        )?;
        (status_of(id, "PPid:").and_then(Pid::from_raw) == getppid()).then_some(process)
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

/// A number in proc_pid_status(5).
fn status_of(thread: u32, name: &str) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix(name))?
        .trim()
        .parse()
        .ok()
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
