//! The directory to mount at: whether it can be used, and what is mounted there.
//!
//! Where possible this reads the kernel's list of mounts and not the directory, because access to a
//! mount whose daemon is dead or hangs would block.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustix::io::Errno;

use crate::{mount_error::MountError, unmount::unmount_lazy};

/// The name of mounts of this program in the kernel's list.
pub(crate) const NAME: &str = "penstock";

/// The needed part of a line of /proc/self/mountinfo.
#[derive(Debug, PartialEq, Eq)]
struct Entry {
    /// `major:minor`.
    device: String,
    point: PathBuf,
    kind: String,
    source: String,
}

/// Checks that `point` can be mounted at. Returns its real path.
pub(crate) fn check(point: &Path) -> Result<PathBuf, MountError> {
    let absolute = std::path::absolute(point).unwrap_or_else(|_| point.to_owned());
    // An existing mount is found before the directory is accessed.
    busy(&absolute)?;
    let real = match std::fs::canonicalize(&absolute) {
        Ok(real) => real,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(MountError::Missing {
                point: point.to_owned(),
            });
        }
        Err(source) => {
            return Err(MountError::Unusable {
                point: point.to_owned(),
                source,
            });
        }
    };
    if !real.is_dir() {
        return Err(MountError::NotDirectory {
            point: point.to_owned(),
        });
    }
    busy(&real)?;
    Ok(real)
}

/// Removes mounts of this program that have no process any more. Otherwise a service manager could
/// not restart them. Can wait without a limit if a process does not answer.
pub(crate) fn remove_dead(point: &Path) -> Result<(), MountError> {
    let point = &std::path::absolute(point).unwrap_or_else(|_| point.to_owned());
    while at(point).is_some_and(|entry| entry.source == NAME && entry.kind.starts_with("fuse")) {
        // The kernel asks a live mount for this, and waits for the answer.
        if !matches!(rustix::fs::statfs(point), Err(Errno::NOTCONN)) {
            return Ok(());
        }
        tracing::info!(point = %point.display(), "removing a mount whose process has died");
        unmount_lazy(point)?;
    }
    Ok(())
}

fn busy(point: &Path) -> Result<(), MountError> {
    match at(point) {
        None => Ok(()),
        Some(entry) => Err(MountError::Busy {
            point: point.to_owned(),
            source_name: format!("{} ({})", entry.source, entry.kind),
        }),
    }
}

/// `major:minor` of what is mounted at `point`.
pub(crate) fn device_at(point: &Path) -> Option<String> {
    at(point).map(|entry| entry.device)
}

/// What is mounted at exactly this path, topmost.
fn at(point: &Path) -> Option<Entry> {
    // If the list cannot be read, the attempt to mount shows the error.
    let text = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    text.lines()
        .filter_map(parse)
        .rfind(|entry| entry.point == point)
}

/// "36 35 98:0 /root /point options - kind source options"; optional fields end at the "-".
fn parse(line: &str) -> Option<Entry> {
    let (before, after) = line.split_once(" - ")?;
    let mut before = before.split(' ').skip(2);
    let device = before.next()?.to_owned();
    let point = PathBuf::from(unescape(before.nth(1)?));
    let mut after = after.split(' ');
    Some(Entry {
        device,
        point,
        kind: after.next()?.to_owned(),
        source: unescape(after.next()?),
    })
}

/// The kernel writes space, tab, newline and backslash as a backslash and three octal digits.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part
            .get(..3)
            .and_then(|code| u8::from_str_radix(code, 8).ok());
        match code {
            Some(code) => {
                plain.push(char::from(code));
                plain.push_str(&part[3..]);
            }
            None => {
                plain.push('\\');
                plain.push_str(part);
            }
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_mount_table_are_parsed() {
        let line =
            r"40 22 0:33 / /a\040b\134c rw,nosuid shared:5 - fuse.penstock penstock rw,user_id=0";
        let entry = parse(line).unwrap();
        assert_eq!(entry.device, "0:33");
        assert_eq!(entry.point, Path::new(r"/a b\c"));
        assert_eq!(
            (entry.kind.as_str(), entry.source.as_str()),
            ("fuse.penstock", "penstock")
        );
        assert_eq!(parse("nonsense"), None);
        assert_eq!(unescape(r"\x"), r"\x");
    }

    #[test]
    fn an_existing_directory_without_a_mount_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        assert_eq!(check(dir.path()).unwrap(), real);
    }

    #[test]
    fn a_missing_directory_a_file_and_a_mount_are_refused_with_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let missing = check(&dir.path().join("no")).unwrap_err().to_string();
        assert!(missing.contains("does not exist"), "{missing}");
        let path = dir.path().join("file");
        std::fs::write(&path, "").unwrap();
        let file = check(&path).unwrap_err().to_string();
        assert!(file.contains("is not a directory"), "{file}");
        let mounted = check(Path::new("/proc")).unwrap_err().to_string();
        assert!(
            mounted.contains("is busy: already a mount of proc"),
            "{mounted}"
        );
    }
}
