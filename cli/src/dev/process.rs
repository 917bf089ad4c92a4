//! Identifies processes reliably, so that a signal never reaches the wrong one.
//!
//! A process id is not sufficient, because the kernel reuses it. Together with the start time
//! (clock ticks since boot) and the boot id it is unique. Signals are sent through a pidfd that was
//! opened before the start time was compared, so that the process cannot change in between.

use std::{
    fs::{self, OpenOptions},
    io,
    os::fd::OwnedFd,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use common::env::THREADS_VARIABLE;
use common::{env::Env, private};
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// The interval of checks whether a process has ended.
const POLL: Duration = Duration::from_millis(10);

/// Identifies one process uniquely.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    /// The process id.
    pub(crate) pid: u32,
    /// The start time in clock ticks since boot.
    start_ticks: u64,
    /// The id of the machine's boot.
    boot: String,
}

impl Process {
    /// The process that currently has this id; `None` when there is none or it is a zombie.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (state, threads, start_ticks) = parse_stat(&stat)?;
        let boot = common::data_dir::kernel_boot_id()?;
        let gone = match state {
            'X' => true,
            // The main thread has ended. Other threads may still be in the kernel, for example in a
            // sync, and hold files and locks. A listing of /proc/PID/task can miss threads while
            // others end.
            'Z' => threads <= 1,
            _ => false,
        };
        (!gone).then(|| Self {
            pid,
            start_ticks,
            boot: boot.trim().to_owned(),
        })
    }

    /// Whether the process is running.
    pub(crate) fn is_running(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }

    /// Whether it has received SIGKILL. It may need seconds more to end, for example in a sync.
    pub(crate) fn is_killed(&self) -> bool {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
        let pending = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        pending.is_some_and(|mask| mask >> (Signal::KILL.as_raw() - 1) & 1 == 1)
    }

    /// Sends a signal. Returns false when the process has ended.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(handle) = self.open()? else {
            return Ok(false);
        };
        match pidfd_send_signal(handle, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Kills the process together with those that it has started. Returns false when it has ended.
    pub(crate) fn kill_group(&self) -> io::Result<bool> {
        // A stopped process does not end by itself, so its id stays its own.
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        match pid {
            Some(pid) if self.signal(Signal::STOP)? => {
                rustix::process::kill_process_group(pid, Signal::KILL)?;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    fn open(&self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) if self.is_running() => {
                let (owner, us) = (owner(self.pid), geteuid().as_raw());
                // Every process that these commands start belongs to the user who runs them.
                if owner.is_some_and(|owner| owner != us) {
                    let why = format!(
                        "process {} does not belong to this cluster: it belongs to another user",
                        self.pid
                    );
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                Ok(Some(handle))
            }
            Ok(_) => Ok(None),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits until the process has ended. Returns false if it is still running after `limit`.
    pub(crate) async fn wait_end(&self, env: &Env, limit: Duration) -> bool {
        let deadline = env.now() + limit;
        while self.is_running() {
            if env.now() >= deadline {
                return false;
            }
            env.sleep(POLL).await;
        }
        true
    }
}

/// The effective user of a process; `None` when it has ended.
fn owner(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let users = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    // The first number is the real user, the second one the effective user.
    users.split_ascii_whitespace().nth(1)?.parse().ok()
}

/// Reads the state, the number of threads and the start time from /proc/PID/stat. The name in
/// parentheses may contain any characters, so the fields are counted from its end.
fn parse_stat(stat: &str) -> Option<(char, u32, u64)> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let threads = fields.nth(16)?.parse().ok()?;
    let start_ticks = fields.nth(1)?.parse().ok()?;
    Some((state, threads, start_ticks))
}

/// How long a process that a command starts may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// It continues after the command has ended.
    Independent,
    /// The kernel kills it when the command ends, for whatever reason. More precisely, it does so
    /// when the thread ends that started the process, so the process must be started on the main
    /// thread.
    UntilCommandEnds,
}

/// The number of worker threads for a process that shares this machine with others. `processes` is
/// their total number. `None` if the user has set a number.
pub(crate) fn share_of_processors(processes: usize) -> Option<usize> {
    if std::env::var_os(THREADS_VARIABLE).is_some() {
        return None;
    }
    let processors = std::thread::available_parallelism().ok()?.get();
    Some((processors / processes).max(1))
}

/// Starts this program with `args` in a new session, and appends its standard error to `log`.
/// `threads` is the number of its worker threads; the default is one per processor.
///
/// The caller must keep the returned child while the command runs, so that it can be reaped.
/// Returns no process if it has already ended; its log explains why.
pub(crate) fn spawn(
    args: &[&str],
    log: &Path,
    lifetime: Lifetime,
    threads: Option<usize>,
) -> anyhow::Result<(Option<Process>, std::process::Child)> {
    if let Some(parent) = log.parent() {
        private::make_directory(parent, private::OWNER_ONLY)
            .with_context(|| format!("cannot use the directory {}", parent.display()))?;
    }
    let errors = private::open_file(log, OpenOptions::new().create(true).append(true))
        .with_context(|| format!("cannot open the log {}", log.display()))?;
    let program = std::env::current_exe().context("cannot find the executable of this program")?;
    let caller = std::process::id().to_string();
    let limits: &[&str] = match lifetime {
        Lifetime::Independent => &["--new-session"],
        Lifetime::UntilCommandEnds => &["--new-session", "--end-with", &caller],
    };
    let child = Command::new(program)
        .envs(threads.map(|threads| (THREADS_VARIABLE, threads.to_string())))
        .args(limits)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(errors)
        .current_dir("/")
        .spawn()
        .context("cannot start a process")?;
    Ok((Process::of(child.id()), child))
}

/// Parses the number or the name of a signal, with or without SIG.
pub(crate) fn parse_signal(text: &str) -> Option<Signal> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    match name {
        "HUP" => Some(Signal::HUP),
        "INT" => Some(Signal::INT),
        "QUIT" => Some(Signal::QUIT),
        "ABRT" => Some(Signal::ABORT),
        "KILL" => Some(Signal::KILL),
        "USR1" => Some(Signal::USR1),
        "USR2" => Some(Signal::USR2),
        "TERM" => Some(Signal::TERM),
        "CONT" => Some(Signal::CONT),
        "STOP" => Some(Signal::STOP),
        _ => Signal::from_named_raw(name.parse().ok()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_parentheses_do_not_confuse() {
        let rest = (1..=30)
            .map(|n| n.to_string())
            .collect::<Vec<_>>()
            .join(" ");
        let stat = format!("42 (a) b) (c) S {rest}");
        // Field 3 is the state, and field 20 the number of threads. Field 22 is the start time, the
        // 19th field after the state.
        assert_eq!(parse_stat(&stat), Some(('S', 17, 19)));
        assert_eq!(parse_stat("42 (x"), None);
    }

    #[test]
    fn a_recycled_id_is_another_process() {
        let me = Process::of(std::process::id()).unwrap();
        assert!(me.is_running());
        let earlier = Process {
            start_ticks: me.start_ticks - 1,
            ..me.clone()
        };
        assert!(!earlier.is_running());
        // CONT has no effect on a running process, so the test is harmless even if the signal were
        // sent.
        assert!(!earlier.signal(Signal::CONT).unwrap());
        let earlier_boot = Process {
            boot: "other".to_owned(),
            ..me
        };
        assert!(!earlier_boot.is_running());
    }

    #[test]
    fn a_killed_process_is_recognized_at_once() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process::of(child.id()).unwrap();
        assert!(!process.is_killed());
        child.kill().unwrap();
        assert!(process.is_killed());
        child.wait().unwrap();
    }

    #[test]
    fn signals_have_numbers_and_names() {
        for text in ["9", "KILL", "SIGKILL", "kill"] {
            assert_eq!(parse_signal(text), Some(Signal::KILL), "{text}");
        }
        assert_eq!(parse_signal("KILLL"), None);
        assert_eq!(parse_signal("0"), None);
    }
}
