//! Makes and describes trees, without the code that is tested.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsStr,
    fs::{self, File, Permissions},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, CWD, Gid, SeekFrom, Timespec, Timestamps, Uid, XattrFlags},
    process::geteuid,
    thread,
};
use xxhash_rust::xxh3::xxh3_64;

/// Runs a test without the rights of root. Linux gives each thread its own user, and new threads
/// inherit it.
pub(super) fn as_ordinary_user(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            if geteuid().is_root() {
                thread::set_thread_groups(&[]).unwrap();
                thread::set_thread_gid(Gid::from_raw(4321)).unwrap();
                thread::set_thread_uid(Uid::from_raw(4321)).unwrap();
            }
            test();
        });
    });
}

/// Also makes the directories above the file.
pub(super) fn write(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

pub(super) fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

pub(super) fn set_time(path: &Path, seconds: i64) {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: 123_456_789,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

pub(super) fn set_xattr(path: &Path, name: &str, value: &[u8]) {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).unwrap();
}

/// Whether the file system of a directory has attributes of users. A tmpfs has them from Linux 6.6.
pub(super) fn has_xattrs(path: &Path) -> bool {
    rustix::fs::setxattr(path, "user.test", b"", XattrFlags::empty()).is_ok()
}

/// An ACL that lets one more user read, in the form of the kernel.
pub(super) fn acl(uid: u32) -> Vec<u8> {
    let none = u32::MAX;
    let entries = [
        (1u16, 7u16, none),
        (2, 5, uid),
        (4, 0, none),
        (0x10, 5, none),
        (0x20, 0, none),
    ];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        bytes.extend(
            [
                &tag.to_le_bytes()[..],
                &rights.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat(),
        );
    }
    bytes
}

/// The top and all paths below it, parents first.
pub(super) fn paths(top: &Path) -> Vec<PathBuf> {
    let mut all = vec![top.to_owned()];
    if top.symlink_metadata().unwrap().is_dir() {
        let mut names = Vec::from_iter(fs::read_dir(top).unwrap().map(|it| it.unwrap().path()));
        names.sort();
        all.extend(names.iter().flat_map(|it| paths(it)));
    }
    all
}

pub(super) fn temporary_names(top: &Path) -> usize {
    let is_temporary = |it: &&PathBuf| {
        it.file_name()
            .unwrap()
            .as_bytes()
            .starts_with(b".penstock-sync.")
    };
    paths(top).iter().filter(is_temporary).count()
}

/// Lets the owner change all directories whose paths the kernel accepts.
pub(super) fn make_removable(top: &Path) {
    if top.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        set_mode(top, 0o700);
        for entry in fs::read_dir(top).unwrap() {
            make_removable(&entry.unwrap().path());
        }
    }
}

/// The ranges of a file that are no holes, each with a hash of its bytes.
pub(super) fn extents(path: &Path) -> Vec<(u64, u64, u64)> {
    let (file, mut found, mut end) = (File::open(path).unwrap(), Vec::new(), 0);
    while let Ok(start) = rustix::fs::seek(&file, SeekFrom::Data(end)) {
        end = rustix::fs::seek(&file, SeekFrom::Hole(start)).unwrap();
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        file.read_exact_at(&mut bytes, start).unwrap();
        found.push((start, end, xxh3_64(&bytes)));
    }
    found
}

fn xattrs(path: &Path) -> BTreeMap<String, u64> {
    let mut names = [0; 4096];
    let length = rustix::fs::llistxattr(path, &mut names).unwrap();
    let names = names[..length]
        .split(|it| *it == 0)
        .filter(|it| !it.is_empty());
    let load = |name: &[u8]| {
        let mut value = [0; 4096];
        let length = rustix::fs::lgetxattr(path, OsStr::from_bytes(name), &mut value).unwrap();
        (name.escape_ascii().to_string(), xxh3_64(&value[..length]))
    };
    names.map(load).collect()
}

/// All that a copy must keep of each name, by its path below the top.
pub(super) fn describe(top: &Path) -> BTreeMap<PathBuf, String> {
    let mut first_names = HashMap::new();
    let describe_one = |path: PathBuf| {
        let (it, below) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(top).unwrap(),
        );
        let first_name = first_names
            .entry(it.ino())
            .or_insert_with(|| below.to_owned());
        let content = it.is_file().then(|| (it.len(), extents(&path)));
        let (owner, time) = ((it.uid(), it.gid()), (it.mtime(), it.mtime_nsec()));
        let rest = (it.rdev(), fs::read_link(&path).ok(), xattrs(&path));
        let text = format!(
            "{:o} {owner:?} {time:?} {first_name:?} {content:?} {rest:?}",
            it.mode()
        );
        (below.to_owned(), text)
    };
    paths(top).into_iter().map(describe_one).collect()
}
