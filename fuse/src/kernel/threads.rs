//! Whether the thread of a program has processed an answer. The kernel does not say so, but the
//! scheduler does.
//!
//! An answer wakes the thread, which then does not sleep before it has processed the answer. So it
//! has done that when it sleeps again, or when it has used enough CPU time. See
//! `proc_pid_status(5)`, and `Documentation/scheduler/sched-stats.rst` in Linux. `/proc/<tid>/stat`
//! has both, but it can wait for a program that starts from this mount.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt,
    time::Duration,
};

use common::env::Env;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    path::DecInt,
    process::Pid,
};
use types::id::InodeId;

use super::length::{BlockedWrite, STALL_MAX};

/// Far more CPU time than the kernel needs to process an answer.
const RUN_MIN: Duration = Duration::from_millis(2);
/// The wait for a thread that cannot be watched: one period of a CPU limit of a cgroup.
const HIDDEN_WAIT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(1);

/// Waits until a thread has processed the answers that were sent to it, and for at most
/// `STALL_MAX`.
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

/// The blocked writes to a file in the processes of these threads, as far as the mount may trace
/// them.
///
/// There are none for a `reader` in a page fault. A failure would kill its program, and a mapping
/// shows zeros behind the end of a file anyway.
pub(crate) async fn blocked_writes(
    env: &Env,
    reader: u32,
    suspects: Vec<u32>,
    file: InodeId,
) -> Vec<BlockedWrite> {
    let find = env.blocking(move || {
        if system_call(reader).starts_with("-1 ") {
            return Vec::new();
        }
        let mut threads = BTreeSet::new();
        for suspect in &suspects {
            if !threads.contains(suspect) {
                threads.extend(threads_beside(*suspect));
            }
        }
        // A write that begins after its thread was checked is missed, so the most likely threads
        // come last.
        threads.retain(|thread| !suspects.contains(thread));
        let blocked = (threads.into_iter().chain(suspects))
            .filter(|thread| *thread != reader && status(*thread).contains("\nState:\tD"));
        let write =
            |thread| present_write(thread, file).map(|range| BlockedWrite { thread, range });
        blocked.filter_map(write).collect()
    });
    // `/proc/<tid>/syscall` waits while the thread starts a program, which may need this mount.
    env.timeout(STALL_MAX, find).await.unwrap_or_default()
}

/// All threads of the process of a thread.
fn threads_beside(thread: u32) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(format!("/proc/{thread}/task"));
    (entries.into_iter().flatten()).filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok())
}

/// The number and the arguments of the system call in which a thread waits, or -1 if it waits
/// outside of one. See `proc_pid_syscall(5)`.
fn system_call(thread: u32) -> String {
    fs::read_to_string(format!("/proc/{thread}/syscall")).unwrap_or_default()
}

/// The bytes that a thread is writing to a file. See `proc_pid_fdinfo(5)`.
fn present_write(thread: u32, file: InodeId) -> Option<Range<u64>> {
    let call = system_call(thread);
    let words: Vec<_> = call.split(' ').collect();
    let argument =
        |index: usize| u64::from_str_radix(words.get(index + 1)?.strip_prefix("0x")?, 16).ok();
    let (is_vector, offset) = match words.first()?.parse().ok()? {
        libc::SYS_write => (false, None),
        libc::SYS_pwrite64 => (false, argument(3)),
        libc::SYS_writev => (true, None),
        // The offset -1 stands for the position of the file.
        libc::SYS_pwritev | libc::SYS_pwritev2 => (true, argument(3).filter(|it| *it != u64::MAX)),
        _ => return None,
    };
    let info = fs::read_to_string(format!("/proc/{thread}/fdinfo/{}", argument(0)?)).ok()?;
    let field = |name: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };
    if field("ino:\t")? != file.0 {
        return None;
    }
    let start = offset.or_else(|| field("pos:\t"))?;
    let bytes = if is_vector {
        vector_bytes(thread, argument(1)?, argument(2)?)?
    } else {
        argument(2)?
    };
    Some(start..start.saturating_add(bytes))
}

/// The sum of the lengths in an array of `struct iovec` in the memory of a thread. See
/// `proc_pid_mem(5)`.
fn vector_bytes(thread: u32, address: u64, count: u64) -> Option<u64> {
    const WORD: usize = size_of::<u64>();
    let count = usize::try_from(count.min(libc::UIO_MAXIOV.unsigned_abs().into())).ok()?;
    let mut vector = vec![0; count * 2 * WORD];
    let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
    memory.read_exact_at(&mut vector, address).ok()?;
    let lengths = vector.as_chunks::<WORD>().0.iter().skip(1).step_by(2);
    #[expect(
        clippy::host_endian_bytes,
        reason = "this is memory of the same machine"
    )]
    let lengths = lengths.map(|it| u64::from_ne_bytes(*it));
    Some(lengths.fold(0, u64::saturating_add))
}

/// The file `/proc/<tid>/status`. It is empty if the thread has ended, or cannot be seen.
pub(crate) fn status(thread: u32) -> String {
    fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default()
}

/// The process of the thread with this status.
pub(crate) fn process_in(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
    line?.trim().parse().ok()
}

/// Whether a thread closes its files at its end. It has no memory any more then. Each close asks
/// this, and `statm` is the cheapest file that says it.
pub(crate) fn exits(thread: u32) -> bool {
    let path = [b"/proc/", DecInt::new(thread).as_bytes(), b"/statm"].concat();
    let mut size = [0; 2];
    let read = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        .and_then(|file| rustix::io::read(file, &mut size));
    read.is_ok() && size == *b"0 "
}

/// Whether a thread is in its exit, and a signal was the cause. False if it cannot be seen.
pub(crate) fn has_died_of_signal(thread: u32) -> bool {
    // The `stat` of any other thread can wait for a program that starts from this mount.
    let exit_code = || {
        let stat = fs::read_to_string(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
        // Field 52 of proc_pid_stat(5).
        stat.rsplit_once(") ")?
            .1
            .split_whitespace()
            .nth(49)?
            .parse::<i32>()
            .ok()
    };
    exits(thread) && exit_code().is_some_and(|it| libc::WIFSIGNALED(it))
}

/// The number of a thread is 0 if it is outside the PID namespace of the mount. `hidepid` hides
/// those of other users.
pub(crate) fn is_hidden(thread: u32) -> bool {
    let exists = |id| rustix::process::test_kill_process(id) != Err(Errno::SRCH);
    Pid::from_raw(thread.cast_signed().max(0))
        .is_none_or(|id| status(thread).is_empty() && exists(id))
}

fn is_runnable(thread: u32) -> bool {
    status(thread).contains("\nState:\tR")
}

fn cpu_time(thread: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?;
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
