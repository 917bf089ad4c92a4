//! Whether the thread of a program has processed an answer. The kernel does not say so, but the scheduler does.
//!
//! An answer wakes the thread, which then does not sleep before it has processed the answer. So it has done that when it sleeps again, or
//! when it has used enough CPU time. See `proc_pid_status(5)`, and `Documentation/scheduler/sched-stats.rst` in Linux. `/proc/<tid>/stat` has
//! both, but it can wait for a program that starts from this mount.

use std::{ops::Range, time::Duration};

use common::env::Env;
use rustix::{io::Errno, process::Pid};
use types::id::InodeId;

use super::length::STALL_MAX;

/// Far more CPU time than the kernel needs to process an answer.
const RUN_MIN: Duration = Duration::from_millis(2);
/// The wait for a thread that cannot be watched: one period of a CPU limit of a cgroup.
const HIDDEN_WAIT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(1);

/// Waits until a thread has processed the answers that were sent to it, and for at most `STALL_MAX`.
pub(crate) async fn until_it_has_run(env: &Env, thread: u32) {
    if is_hidden(thread) {
        return env.sleep(HIDDEN_WAIT).await;
    }
    let until = env.now() + STALL_MAX;
    let mut first = None;
    while env.now() < until && is_runnable(thread) {
        if let Some(used) = cpu_time(thread)
            && used >= *first.get_or_insert(used) + RUN_MIN
        {
            return;
        }
        env.sleep(PAUSE).await;
    }
}

/// The bytes of a write(2) or pwrite(2) to this file in which a thread waits for a lock, such as that of a page. It is `None` if the mount
/// may not trace the thread.
pub(crate) async fn blocked_write(env: &Env, thread: u32, file: InodeId) -> Option<Range<u64>> {
    if !status(thread).contains("\nState:\tD") {
        return None;
    }
    // `/proc/<tid>/syscall` waits while the thread starts a program, which may need this mount.
    let find = env.blocking(move || present_write(thread, file));
    env.timeout(STALL_MAX, find).await.ok()?
}

/// See `proc_pid_syscall(5)` and `proc_pid_fdinfo(5)`.
fn present_write(thread: u32, file: InodeId) -> Option<Range<u64>> {
    let call = std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()?;
    let words: Vec<_> = call.split(' ').collect();
    let argument =
        |index: usize| u64::from_str_radix(words.get(index + 1)?.strip_prefix("0x")?, 16).ok();
    let info = std::fs::read_to_string(format!("/proc/{thread}/fdinfo/{}", argument(0)?)).ok()?;
    let field = |name: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };
    let start = match words.first()?.parse().ok()? {
        libc::SYS_write => field("pos:\t")?,
        libc::SYS_pwrite64 => argument(3)?,
        _ => return None,
    };
    (field("ino:\t")? == file.0).then_some(start..start.saturating_add(argument(2)?))
}

/// The file `/proc/<tid>/status`. It is empty if the thread has ended, or cannot be seen.
pub(crate) fn status(thread: u32) -> String {
    std::fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default()
}

/// The number of a thread is 0 if it is outside the PID namespace of the mount. `hidepid` hides those of other users.
fn is_hidden(thread: u32) -> bool {
    let exists = |id| rustix::process::test_kill_process(id) != Err(Errno::SRCH);
    Pid::from_raw(thread.cast_signed().max(0))
        .is_none_or(|id| status(thread).is_empty() && exists(id))
}

fn is_runnable(thread: u32) -> bool {
    status(thread).contains("\nState:\tR")
}

fn cpu_time(thread: u32) -> Option<Duration> {
    let text = std::fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?;
    Some(Duration::from_nanos(text.split(' ').next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_thread_is_runnable_and_uses_cpu_time() {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        let before = cpu_time(thread).unwrap();
        let has_run = || cpu_time(thread).unwrap() >= before + RUN_MIN;
        assert!((0..1_000_000).any(|_| has_run()));
        assert!(is_runnable(thread));
        assert!(!is_runnable(u32::MAX));
        assert_eq!([0, thread, 1 << 30].map(is_hidden), [true, false, false]);
    }
}
