//! Processes as the kernel shows them: whether they are alive, their memory, and their processor
//! time.

use std::{
    fs,
    process::{Child, Command, Stdio},
    time::Duration,
};

pub use measure::process::{child_of, is_alive, parent_of};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::wait;

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct Killed(pub Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait()).is_ok();
    }
}

/// Sends a signal to a process, directly. After `STOP`, it waits until the process has stopped.
///
/// Starting a program for this (`dev kill`) would close copies of all files that the test has open,
/// and closing a file on a mount writes its data and waits for the servers.
pub fn signal(pid: u32, signal: Signal) {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    kill_process(process.expect("a pid"), signal).expect("our own process can be signalled");
    if signal != Signal::STOP {
        return;
    }
    // One thread gets the signal. Until it is scheduled, the others still answer requests.
    wait::until("the process to stop", Duration::from_secs(20), || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
        let running = tasks
            .flatten()
            .flatten()
            .filter_map(|task| fs::read_to_string(task.path().join("stat")).ok())
            .find(|it| (it.contains(") R ") || it.contains(") S ")) && !it.contains("(iou-"));
        running.map_or(Ok(()), Err)
    });
}

/// Kills the process of a service together with those that it has started, as the death of their
/// machine would. A mount has two.
pub fn kill_group(leader: u32) {
    let pid = i32::try_from(leader).ok().and_then(Pid::from_raw);
    kill_process_group(pid.expect("a pid"), Signal::KILL).expect("our own processes can be killed");
}

/// Starts strace on a thread, or with the option `-f` on all threads of a process, and waits until
/// it traces them.
pub fn strace(pid: u32, options: &[&str]) -> Killed {
    let mut strace = Command::new("strace");
    strace.args(options).args(["-q", "-p", &pid.to_string()]);
    let tracer = Killed(
        strace
            .stdin(Stdio::null())
            .spawn()
            .expect("strace is installed"),
    );
    wait::until("strace", Duration::from_secs(20), || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))
            .expect("it runs")
            .flatten();
        let tasks =
            tasks.filter(|task| options.contains(&"-f") || task.file_name() == *pid.to_string());
        let mut states =
            tasks.filter_map(|task| fs::read_to_string(task.path().join("status")).ok());
        // The kernel's workers for io_uring cannot be traced.
        let is_ready = states.all(|it| !it.contains("TracerPid:\t0") || it.contains("iou-"));
        is_ready.then_some(()).ok_or_else(String::new)
    });
    tracer
}

/// The memory that only this process uses, plus its share of memory that it shares with others.
pub fn memory_bytes(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let pss = text.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = pss.and_then(|line| line.trim().strip_suffix(" kB"));
    kib.and_then(|kib| kib.trim().parse::<u64>().ok())
        .unwrap_or_default()
        * 1024
}

/// The processor time that a running process has used.
pub fn cpu_time(pid: u32) -> Duration {
    measure::process::cpu_time(pid).expect("the process runs")
}

/// How often the threads that a process has now have waited for something.
pub fn wake_ups(pid: u32) -> u64 {
    wake_ups_of(pid, "")
}

/// How often the threads of a process whose names begin with `name` have waited for something.
pub fn wake_ups_of(pid: u32, name: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    let of_thread = |thread: fs::DirEntry| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let mut lines = status.strip_prefix(&format!("Name:\t{name}"))?.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    };
    threads.flatten().filter_map(of_thread).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_lives_and_has_memory() {
        let me = std::process::id();
        assert!(is_alive(me));
        assert!(memory_bytes(me) > 100_000);
        assert!(!is_alive(u32::MAX));
    }
}
