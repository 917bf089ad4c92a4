//! The mounts of this machine, from the kernel's list. Reading the list does not touch the file
//! systems in it, so it does not wait for a mount whose process is dead or hangs.

use std::{
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

/// The fields of a line in /proc/self/mountinfo that are used here.
#[derive(Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// Its number in the table.
    pub id: u64,
    /// The number of the mount on which it lies.
    pub parent: u64,
    /// Whether this mount point refuses changes.
    pub is_read_only: bool,
    /// The number of its device, as `major:minor`.
    pub device: String,
    /// Where it is mounted.
    pub point: PathBuf,
    /// The file system's type, for example `fuse.penstock`.
    pub kind: String,
    /// The source, which is the cluster file for Penstock.
    pub source: String,
    /// The directory of the file system that is mounted there.
    pub root: PathBuf,
    /// The user who has mounted it, for FUSE.
    pub user: Option<u32>,
}

impl MountEntry {
    /// Whether it is a mount of Penstock.
    pub fn is_penstock(&self) -> bool {
        self.kind == "fuse.penstock"
    }

    /// Checks that a socket leads to a process of root or of the user who has mounted. Every user
    /// can make a socket with any name.
    pub fn check_server(&self, socket: impl AsFd) -> io::Result<()> {
        let owner = rustix::net::sockopt::socket_peercred(socket)?.uid;
        if owner.is_root() || Some(owner.as_raw()) == self.user {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "a process of user {} pretends to be that of {}",
            owner.as_raw(),
            self.point.display()
        )))
    }

    /// Whether the same file system is mounted at another directory too, so that it outlives this
    /// mount.
    pub fn has_other_mounts(&self) -> io::Result<bool> {
        let same = all()?.into_iter().filter(|it| it.device == self.device);
        Ok(same.count() > 1)
    }
}

/// The topmost file system that is mounted at `point`, which must be absolute and without symbolic
/// links, as `absolute` returns it.
///
/// # Errors
/// When the kernel's list cannot be read.
pub fn mounted_at(point: &Path) -> io::Result<Option<MountEntry>> {
    Ok(all()?.into_iter().rfind(|entry| entry.point == point))
}

/// The mount point of Penstock that an absolute path lies in, if any.
pub fn containing(path: &Path) -> io::Result<Option<PathBuf>> {
    let nearest = all()?
        .into_iter()
        .filter(|it| path.starts_with(&it.point))
        .max_by_key(|it| it.point.iter().count());
    Ok(nearest.filter(MountEntry::is_penstock).map(|it| it.point))
}

/// Whether a directory of the file system at `point` is mounted elsewhere too.
pub fn is_bound_elsewhere(point: &Path) -> io::Result<bool> {
    mounted_at(point)?.map_or(Ok(false), |mounted| mounted.has_other_mounts())
}

/// The whole mount table.
pub fn all() -> io::Result<Vec<MountEntry>> {
    read("/proc/self/mountinfo")
}

/// The mount table of a thread, which can be in another mount namespace.
pub fn of_thread(thread: u32) -> io::Result<Vec<MountEntry>> {
    read(&format!("/proc/{thread}/mountinfo"))
}

fn read(path: &str) -> io::Result<Vec<MountEntry>> {
    // Any user can mount at a path that is not UTF-8.
    Ok(parse(&String::from_utf8_lossy(&std::fs::read(path)?)))
}

/// Makes `path` absolute. Resolves symbolic links only in its parent, because the system returns
/// errors for the last part when that is a dead mount.
///
/// # Errors
/// When the parent does not exist.
pub fn absolute(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => Ok(path),
    }
}

/// The mounts in the text of such a table.
pub fn parse(text: &str) -> Vec<MountEntry> {
    text.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<MountEntry> {
    // "36 35 98:0 /root /point options - kind source options"; optional fields end at the "-".
    let (before, after) = line.split_once(" - ")?;
    let (mut before, mut after) = (before.split(' '), after.split(' '));
    Some(MountEntry {
        id: before.next()?.parse().ok()?,
        parent: before.next()?.parse().ok()?,
        device: before.next()?.to_owned(),
        root: PathBuf::from(unescape(before.next()?)),
        point: PathBuf::from(unescape(before.next()?)),
        is_read_only: before.next()?.split(',').any(|option| option == "ro"),
        kind: after.next()?.to_owned(),
        source: unescape(after.next()?),
        user: after.next().and_then(|options| {
            let mut options = options.split(',');
            options.find_map(|option| option.strip_prefix("user_id=")?.parse().ok())
        }),
    })
}

/// The kernel writes space, tab, newline and backslash as three octal digits.
fn unescape(text: &str) -> String {
    [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (code, plain)| {
        text.replace(code, plain)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_kernel_are_parsed() {
        let text = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                    40 22 0:33 / /a\\040b rw,nosuid - fuse.penstock penstock rw,user_id=0\n\
                    nonsense\n";
        let entries = parse(text);
        assert_eq!(entries.len(), 2);
        assert_eq!(entries[1].point, Path::new("/a b"));
        assert_eq!(entries[1].kind, "fuse.penstock");
        assert!(entries[1].is_penstock() && !entries[0].is_penstock());
    }

    #[test]
    fn the_root_is_mounted() {
        assert!(mounted_at(Path::new("/")).unwrap().is_some());
        let nowhere = Path::new("/definitely/not/mounted");
        assert!(mounted_at(nowhere).unwrap().is_none());
    }
}
