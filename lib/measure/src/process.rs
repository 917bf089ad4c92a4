//! Statistics of the kernel about processes and disks. They are read from /proc, which needs no
//! `unsafe`.

use std::{
    fs::{self, File},
    io,
    path::Path,
    time::Duration,
};

use rustix::fs::{Advice, fadvise, statvfs, syncfs};

use crate::Failure;

/// `USER_HZ`, the unit of times in /proc. It is the same on all architectures that Penstock
/// supports.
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

/// The parent of a process.
pub fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(1)?.parse().ok()
}

/// The processor time of all threads of a process, in user and kernel mode, like getrusage(2).
///
/// # Errors
/// When the process does not exist.
pub fn cpu_time(pid: u32) -> Result<Duration, Failure> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name in brackets can contain spaces. After it, utime and stime are the 12th and 13th
    // fields.
    let fields = text.rsplit_once(')').map(|(_, fields)| fields);
    let ticks = fields.and_then(|fields| {
        let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
        Some(times.next()?.ok()? + times.next()?.ok()?)
    });
    let ticks = ticks.ok_or("/proc/PID/stat is not as expected")?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// The bytes that a process has written to disks so far, without the journal of the file system.
///
/// # Errors
/// When the process does not exist or belongs to another user.
pub fn written_bytes(pid: u32) -> Result<u64, Failure> {
    field(&format!("/proc/{pid}/io"), "write_bytes:")
}

/// The bytes that a process has read from disks so far.
///
/// # Errors
/// When the process does not exist or belongs to another user.
pub fn read_bytes(pid: u32) -> Result<u64, Failure> {
    field(&format!("/proc/{pid}/io"), "read_bytes:")
}

/// The resident memory of a process.
///
/// # Errors
/// When the process does not exist.
pub fn resident_bytes(pid: u32) -> Result<u64, Failure> {
    Ok(field(&format!("/proc/{pid}/status"), "VmRSS:")? << 10)
}

fn field(path: &str, name: &str) -> Result<u64, Failure> {
    let text = fs::read_to_string(path)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    let number = value.and_then(|value| value.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| format!("{path} has no {name}").into())
}

/// Writes all cached data of the file system to the disk, so that this does not slow down the next
/// measurement.
///
/// # Errors
/// When the operating system returns an error.
pub fn settle(dir: &Path) -> io::Result<()> {
    Ok(syncfs(File::open(dir)?)?)
}

/// Removes all files below `dir` from the page cache, so that they are read from the disk again, as
/// after a reboot.
///
/// # Errors
/// When the operating system returns an error.
pub fn forget_cached(dir: &Path) -> io::Result<()> {
    settle(dir)?;
    forget_cached_below(dir)
}

fn forget_cached_below(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            forget_cached_below(&entry.path())?;
        } else {
            fadvise(File::open(entry.path())?, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}

/// Checks that there is enough free space for a benchmark.
///
/// # Errors
/// When there is too little space. The error has the numbers.
pub fn check_space(dir: &Path, needed: u64) -> Result<(), Failure> {
    let status = statvfs(dir)?;
    let available = status.f_bavail.saturating_mul(status.f_frsize);
    if available >= needed {
        return Ok(());
    }
    Err(format!(
        "{} has {} MiB of free space, but the benchmark needs {} MiB; use another --dir or a smaller --size",
        dir.display(),
        available >> 20,
        needed >> 20
    )
    .into())
}
