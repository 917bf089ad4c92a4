//! How much memory this machine has, and how much of it the cgroups allow this process.

use std::{fs, path::Path};

/// The memory of the machine.
pub fn machine_memory_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram.saturating_mul(machine.mem_unit.into())
}

/// The memory of the machine, or the lowest limit of the cgroups of this process (cgroups(7)).
pub fn memory_bytes() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups
        .lines()
        .filter_map(|line| limit_of(Path::new("/sys/fs/cgroup"), line));
    limits.fold(machine_memory_bytes(), u64::min)
}

fn limit_of(root: &Path, line: &str) -> Option<u64> {
    let (root, name, group) = match line.split_once(':')?.1.split_once(":/")? {
        ("", group) => (root.to_owned(), "memory.max", group),
        ("memory", group) => (root.join("memory"), "memory.limit_in_bytes", group),
        _ => return None,
    };
    let read = |group: &Path| {
        fs::read_to_string(root.join(group).join(name))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    Path::new(group).ancestors().filter_map(read).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_a_parent_counts() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("pod/node")).unwrap();
        fs::write(root.path().join("pod/memory.max"), "4096\n").unwrap();
        fs::write(root.path().join("pod/node/memory.max"), "max\n").unwrap();
        assert_eq!(limit_of(root.path(), "0::/pod/node"), Some(4096));
        assert_eq!(limit_of(root.path(), "0::/"), None);
    }
}
