//! When a serving process counts as dead, so that the next one can begin.

use std::{
    fs,
    os::fd::{AsRawFd as _, OwnedFd},
    time::Duration,
};

use common::env::pause_thread;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Signal, pidfd_send_signal},
};

/// How often a holder looks whether a process has ended that it has killed.
const KILL_TIME: Duration = Duration::from_millis(1);

/// Whether a process was killed, although some of its threads cannot end: they wait in the kernel
/// for requests that only a next process can answer.
pub fn is_dying(pid: u32) -> bool {
    let state = |path: String| -> Option<char> {
        let stat = fs::read_to_string(path).ok()?;
        // The name in parentheses may contain any characters.
        stat.rsplit_once(") ")?.1.chars().next()
    };
    if state(format!("/proc/{pid}/stat")) != Some('Z') {
        return false;
    }
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    let mut states =
        threads.filter_map(|thread| state(thread.path().join("stat").display().to_string()));
    // Others are still running, and may be reading a request.
    states.all(|state| matches!(state, 'Z' | 'X' | 'D'))
}

/// Kills the process of a pidfd, and waits until it is dead or dying. One in another PID namespace
/// must end by itself, and completely.
pub(crate) fn kill(process: &OwnedFd) {
    // If this fails, it has ended, or it is in another namespace and has got the signal from the
    // end of its holder.
    let _sent = pidfd_send_signal(process, Signal::KILL).is_ok();
    let has_ended = || {
        let mut watched = [PollFd::new(process, PollFlags::IN)];
        poll(&mut watched, Some(&Timespec::default())) == Ok(1)
    };
    while !has_ended() && !id_of(process).is_some_and(is_dying) {
        pause_thread(KILL_TIME);
    }
}

fn id_of(process: &OwnedFd) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", process.as_raw_fd())).ok()?;
    let id = text.lines().find_map(|line| line.strip_prefix("Pid:"))?;
    id.trim().parse().ok()
}
