//! The supplementary groups of the process behind a request. The kernel sends only the user and the
//! primary group. The others are read from `/proc/<pid>/status` and cached for a short time,
//! because a program makes many calls in a row.
//!
//! The file cannot be read for a process in another PID namespace (such as a container) or for one
//! that has ended. The kernel has checked the rights of the process with its real groups
//! (`default_permissions`), and the metadata server is told so.

use std::{collections::BTreeMap, time::Duration};

use common::{
    env::{Env, Instant},
    sync::{Mutex, SHARDS, Sharded},
};
use rustix::{process::Pid, thread::capabilities};
use types::{
    id_set::IdSet,
    user::{Groups, Identity, Privileges},
};

use crate::kernel::threads;

/// How long groups are cached. A process that changes its groups keeps the old ones for this long.
const VALIDITY: Duration = Duration::from_secs(1);
/// Processes in the cache. When it is full it is cleared, which costs one read for each process.
const PROCESSES_MAX: usize = 4096;

/// The supplementary groups of the processes that have made requests lately.
#[derive(Debug, Default)]
pub(crate) struct GroupCache(Sharded<Mutex<BTreeMap<Process, (Instant, Groups)>>>);

/// The process that a cache entry is for. After a change of its user it has another entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    pid: u32,
    uid: u32,
    gid: u32,
}

impl GroupCache {
    /// The identity of the process behind a request.
    pub(crate) fn identity(&self, env: &Env, uid: u32, gid: u32, pid: u32) -> Identity {
        let groups = match (uid, pid) {
            // The superuser needs no groups.
            (0, _) => Groups::default(),
            // The kernel sends 0 for a process that has no number in the PID namespace of this
            // mount.
            (_, 0) => Groups::CheckedByKernel,
            _ => self.of(env, Process { pid, uid, gid }),
        };
        Identity { uid, gid, groups }
    }

    fn of(&self, env: &Env, process: Process) -> Groups {
        let (now, shard) = (env.now(), self.0.of(process.pid.into()));
        if let Some((read, groups)) = shard.lock().get(&process)
            && now.saturating_duration_since(*read) < VALIDITY
        {
            return groups.clone();
        }
        let status = threads::status(process.pid);
        let groups = parse(&status, process).map_or(Groups::CheckedByKernel, Groups::Known);
        let mut cached = shard.lock();
        if cached.len() >= PROCESSES_MAX / SHARDS {
            cached.clear();
        }
        cached.insert(process, (now, groups.clone()));
        groups
    }
}

/// The capabilities of a thread that concern files, if it has any. They are not cached, because a
/// process uses them as soon as it has entered a user namespace.
pub(crate) fn privileges(thread: u32) -> Option<Privileges> {
    let sets = capabilities(Some(Pid::from_raw(thread.try_into().ok()?)?)).ok()?;
    let bits = u8::try_from(sets.effective.bits() & 0b1_1111)
        .ok()
        .filter(|it| *it != 0)?;
    Some(Privileges {
        bits,
        users: mapped(thread, "uid_map")?,
        groups: mapped(thread, "gid_map")?,
    })
}

/// The ids that exist in the user namespace of a thread (user_namespaces(7)).
fn mapped(thread: u32, file: &str) -> Option<IdSet> {
    let map = std::fs::read_to_string(format!("/proc/{thread}/{file}")).ok()?;
    let range = |line: &str| {
        let mut numbers = line
            .split_ascii_whitespace()
            .skip(1)
            .flat_map(str::parse::<u32>);
        let first = numbers.next()?;
        Some(first..=first.checked_add(numbers.next()?.checked_sub(1)?)?)
    };
    map.lines().map(range).collect()
}

/// The numbers of the line `Groups:`. `None` when the status is that of another process or user:
/// /proc may belong to another PID namespace, and the kernel may send a request for a user other
/// than the owner of the process.
fn parse(status: &str, process: Process) -> Option<Vec<u32>> {
    let numbers = |name: &str| -> Option<Vec<u32>> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        let numbers = line.split_ascii_whitespace();
        numbers.map(|number| number.parse().ok()).collect()
    };
    // The ids are the real, effective, saved, and file system ids. access(2) uses the real ones.
    let is_same =
        numbers("Uid:")?.contains(&process.uid) && numbers("Gid:")?.contains(&process.gid);
    numbers("Groups:").filter(|_| is_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_the_process_is_parsed() {
        let process = Process {
            pid: 1,
            uid: 7,
            gid: 8,
        };
        let status = |uid, groups| {
            format!(
                "Name:\tx\nUid:\t{uid}\t0\t0\t0\nGid:\t8\t8\t8\t8\nGroups:\t{groups}\nVmPeak:\t1 kB\n"
            )
        };
        assert_eq!(
            parse(&status(7, "4 24 1000 "), process),
            Some(vec![4, 24, 1000])
        );
        assert_eq!(parse(&status(7, " "), process), Some(Vec::new()));
        assert_eq!(parse(&status(6, "4"), process), None);
        assert_eq!(parse("", process), None);
    }

    #[tokio::test(start_paused = true)]
    async fn groups_that_cannot_be_read_were_checked_by_the_kernel() {
        let (env, cache) = (Env::seeded(1), GroupCache::default());
        assert_eq!(cache.identity(&env, 0, 0, 1).groups, Groups::default());
        let elsewhere = cache.identity(&env, 5, 5, 0);
        assert_eq!(elsewhere.groups, Groups::CheckedByKernel);
        let count = || cache.0.all().map(|it| it.lock().len()).sum::<usize>();
        assert_eq!(count(), 0);
        let gone = cache.identity(&env, 5, 6, u32::MAX);
        assert_eq!((gone.uid, gone.gid), (5, 6));
        assert_eq!(gone.groups, Groups::CheckedByKernel);
        assert_eq!(count(), 1);
    }
}
