//! Processes as the kernel shows them: whether they are alive, their memory, and their processor time.

use std::{fs, time::Duration};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Clock ticks in a second, as /proc counts them on every Linux.
const TICKS_PER_SECOND: u64 = 100;

/// Whether a process is running. A zombie is not.
pub fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| &rest[..1]);
    state.is_some_and(|state| state != "Z" && state != "X")
}

/// The first child of a process.
pub fn child_of(parent: u32) -> Option<u32> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut children = pids.filter(|pid| parent_of(*pid) == Some(parent));
    children.find(|pid| is_alive(*pid))
}

/// Sends a signal to a process, directly.
///
/// Starting a program for this (`dev kill`) would close copies of all files that the test has open, and closing a file on
/// a mount writes its data and waits for the servers.
pub fn signal(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    kill_process(pid.expect("a pid"), signal).expect("our own process can be signalled");
}

/// Kills the process of a service together with those that it has started, as the death of their machine would. A mount has two.
pub fn kill_group(leader: u32) {
    let pid = i32::try_from(leader).ok().and_then(Pid::from_raw);
    kill_process_group(pid.expect("a pid"), Signal::KILL).expect("our own processes can be killed");
}

/// The parent of a process.
pub fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(1)?.parse().ok()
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

/// The processor time that a process has used.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(") ").map(|(_, rest)| rest.split(' '));
    // User and system time are fields 14 and 15. The fields after the name start at 3.
    let ticks: u64 = fields
        .map(|fields| {
            fields
                .skip(11)
                .take(2)
                .filter_map(|field| field.parse::<u64>().ok())
                .sum()
        })
        .unwrap_or_default();
    Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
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
