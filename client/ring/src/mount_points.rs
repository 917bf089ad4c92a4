//! Finds the mount point above a path.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Component, Path, PathBuf},
};

/// A name that exists in the root of a Penstock mount, and in the tops of its trees and data sets.
const MARK: &str = "3fs-virt/socket";

/// The directory at or above `path` where a Penstock file system is mounted. `None` if there is
/// none.
///
/// The file need not exist, because some programs ask before they create it.
///
/// The mount point is named as in `path`, also if that contains a symbolic link to it: some
/// programs compare the result with their configuration. If a symbolic link leads to a directory
/// below the mount point, or `path` contains `..`, the result is the real path of the mount point.
pub fn above(path: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(path).ok()?;
    let existing = absolute.ancestors().find(|above| above.exists())?;
    let device = fs::metadata(existing).ok()?.dev();
    // "a/.." is not always the directory that contains "a".
    let is_plain = !absolute
        .components()
        .any(|part| part == Component::ParentDir);
    let named = is_plain.then(|| highest_root(&absolute, device)).flatten();
    named.or_else(|| highest_root(&fs::canonicalize(existing).ok()?, device))
}

/// The highest directory at or above `path` that has the mark on this device.
fn highest_root(path: &Path, device: u64) -> Option<PathBuf> {
    let is_root = |directory: &&Path| {
        let mark = fs::symlink_metadata(directory.join(MARK));
        mark.is_ok_and(|mark| mark.is_symlink() && mark.dev() == device)
    };
    // The components are without a slash at the end.
    path.ancestors()
        .filter(is_root)
        .last()
        .map(|root| root.components().collect())
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::fs::symlink, process};

    use super::*;

    /// A directory that is removed at the end of the test.
    struct Directory(PathBuf);

    impl Drop for Directory {
        fn drop(&mut self) {
            let _removed = fs::remove_dir_all(&self.0).is_ok();
        }
    }

    /// A directory with `mnt`, which looks like the root of a mount, and with links to it.
    fn directory_with_mount() -> Directory {
        let name = format!("penstock-mount-points-{}", process::id());
        let directory = fs::canonicalize(env::temp_dir()).unwrap().join(name);
        let root = directory.join("mnt");
        fs::create_dir_all(root.join("3fs-virt")).unwrap();
        fs::create_dir(root.join("data")).unwrap();
        fs::create_dir_all(root.join("tree/3fs-virt")).unwrap();
        for (target, link) in [
            ("/nowhere", root.join(MARK)),
            ("/nowhere", root.join("tree").join(MARK)),
            ("/proc", root.join("other-device")),
            ("mnt", directory.join("alias")),
            ("mnt/data", directory.join("inside")),
        ] {
            symlink(target, link).unwrap();
        }
        Directory(directory)
    }

    #[test]
    fn mount_points_are_named_as_in_the_path() {
        let directory = directory_with_mount();
        for (path, point) in [
            ("mnt", Some("mnt")),
            ("mnt/", Some("mnt")),
            ("mnt/data/new/file", Some("mnt")),
            ("mnt/tree/file", Some("mnt")),
            ("alias", Some("alias")),
            ("alias/data", Some("alias")),
            ("inside/new", Some("mnt")),
            ("mnt/data/../new", Some("mnt")),
            ("inside/../data", Some("mnt")),
            ("mnt/..", None),
            ("mnt/other-device", None),
            ("new", None),
        ] {
            let found = above(&directory.0.join(path)).map(PathBuf::into_os_string);
            let expected = point.map(|point| directory.0.join(point).into_os_string());
            assert_eq!(found, expected, "{path}");
        }
        assert_eq!(above(Path::new("")), None);
    }
}
