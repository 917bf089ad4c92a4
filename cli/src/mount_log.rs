//! Chooses the log file of a mount: the one that `--log-file` names, or a default file for each
//! mount point.
//!
//! root: `/var/log/penstock/`; others: `$XDG_STATE_HOME/penstock/`, which is
//! `~/.local/state/penstock/` by default. The file of `/mnt/data` is `mount-mnt-data.log`. Only its
//! owner can read it, because it names files and programs.

use std::{
    hash::{DefaultHasher, Hasher as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use common::{logging::LogFile, private};

use crate::out;

/// The log directory of root.
const SYSTEM_DIR: &str = "/var/log/penstock";
/// The maximum length of the mount point in the name of a log file. A longer path is truncated at
/// its start, and a hash of the whole path is added.
const NAME_MAX: usize = 200;

/// Opens the log of the mount at `point`. Returns `None` if the default file cannot be opened; the
/// mount then works without a log.
///
/// # Errors
/// When the file that `--log-file` names cannot be opened.
pub(crate) fn open(
    asked: Option<&Path>,
    point: &Path,
) -> anyhow::Result<Option<(PathBuf, LogFile)>> {
    if let Some(path) = asked {
        let path = std::path::absolute(path)?;
        let file = LogFile::open(&path);
        let file = file.with_context(|| format!("cannot open the log {}", path.display()))?;
        return Ok(Some((path, file)));
    }
    let Some(dir) = own_directory() else {
        out::warn("there is no home directory for a log; name a file with --log-file");
        return Ok(None);
    };
    let path = dir.join(file_name(point));
    // In a directory of another user, that user could replace the log.
    let opened = private::make_directory(&dir, private::OWNER_ONLY);
    match opened.and_then(|_| LogFile::open(&path)) {
        Ok(file) => Ok(Some((path, file))),
        Err(error) => {
            let path = path.display();
            out::warn(&format!(
                "no log: cannot open {path}: {error}; name another file with --log-file"
            ));
            Ok(None)
        }
    }
}

/// The directory for the logs of this user.
pub(crate) fn own_directory() -> Option<PathBuf> {
    let is_root = rustix::process::geteuid().is_root();
    let variable = |name: &str| match name {
        // mount(8) removes the variable for other users than root.
        "HOME" => std::env::home_dir(),
        _ => std::env::var_os(name).map(PathBuf::from),
    };
    directory(is_root, variable)
}

/// The directory for logs of a user, with a function that reads environment variables.
fn directory(is_root: bool, variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    if is_root {
        return Some(SYSTEM_DIR.into());
    }
    let absolute = |name| variable(name).filter(|path| path.is_absolute());
    let state = absolute("XDG_STATE_HOME");
    let state = state.or_else(|| Some(absolute("HOME")?.join(".local/state")));
    Some(state?.join("penstock"))
}

/// The name of the log file. Each mount point has a different one.
fn file_name(point: &Path) -> String {
    let text = point.to_string_lossy();
    let escaped = text
        .trim_matches('/')
        .replace('%', "%25")
        .replace('-', "%2D");
    let name = escaped.replace('/', "-");
    if name.len() <= NAME_MAX && point.to_str().is_some() {
        return format!("mount-{name}.log");
    }
    let start = (name.len().saturating_sub(NAME_MAX)..).find(|at| name.is_char_boundary(*at));
    let mut hasher = DefaultHasher::new();
    hasher.write(point.as_os_str().as_bytes());
    let hash = hasher.finish();
    format!("mount-{}-{hash:016x}.log", &name[start.unwrap_or(0)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mount_point_has_a_log_of_its_own() {
        assert_eq!(file_name(Path::new("/mnt/data")), "mount-mnt-data.log");
        assert_eq!(file_name(Path::new("/mnt-data")), "mount-mnt%2Ddata.log");
        let long = format!("/{}", "\u{e4}/".repeat(300));
        let names = ["/a", "/b"].map(|start| file_name(Path::new(&format!("{start}{long}"))));
        assert!(names[0] != names[1] && names[0].len() < 255, "{names:?}");
    }

    #[test]
    fn users_log_below_their_home_directory() {
        let home = |name: &str| (name == "HOME").then(|| PathBuf::from("/home/ann"));
        let expected = Some(PathBuf::from("/home/ann/.local/state/penstock"));
        assert_eq!(directory(false, home), expected);
        assert_eq!(directory(true, home), Some(SYSTEM_DIR.into()));
        let state = |name: &str| Some(PathBuf::from(if name == "HOME" { "/h" } else { "/state" }));
        assert_eq!(directory(false, state), Some("/state/penstock".into()));
        assert_eq!(directory(false, |_| None), None);
    }
}
