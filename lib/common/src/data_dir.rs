//! Data directories. Each belongs to one role and one format version, and is used by one process at
//! a time.
//!
//! `VERSION` contains `penstock <role> <format version>`. `LOCK` is locked with flock(2), which the
//! kernel releases even after kill -9, and contains the process id of the owner for error messages.
//! `CLUSTER` contains the id of the cluster that the directory belongs to, as 32 hexadecimal
//! digits. It is written once and never replaced.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{FlockOperation, flock};
use types::id::{ClusterId, DirectoryLockId};

use crate::private;

const CLUSTER_FILE: &str = "CLUSTER";

/// An open data directory. It stays locked until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    created: bool,
    lock: File,
}

/// Why a data directory was refused.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses the directory.
    #[error(
        "the data directory {} is in use by process {owner}; stop that process first or name another directory",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The id of that process, as it has written it to the `LOCK` file.
        owner: String,
    },
    /// Another release or another role wrote the directory.
    #[error(
        "the data directory {} holds `{found}`, this program reads `{expected}`; \
         use the release and role that made it, or name another directory",
        path.display()
    )]
    Version {
        /// The directory.
        path: PathBuf,
        /// The content of its VERSION file.
        found: String,
        /// The expected content.
        expected: String,
    },
    /// The directory has files but no VERSION file, so it is not a data directory.
    #[error(
        "the directory {} is not empty and has no VERSION file, so it is not a data directory of Penstock; name another one",
        path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// The directory does not exist, or is not a data directory.
    #[error(
        "{} is not a data directory of Penstock: it has no VERSION file; name the directory that has one",
        path.display()
    )]
    Missing {
        /// The path that was given.
        path: PathBuf,
    },
    /// The directory belongs to another cluster.
    #[error(
        "the directory {} belongs to cluster {found}, and this is cluster {wanted}: correct the address of the managers, or name \
         another directory",
        path.display()
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster that its files belong to.
        found: ClusterId,
        /// The cluster that the process belongs to.
        wanted: ClusterId,
    },
    /// The CLUSTER file does not contain a valid id.
    #[error("{} is damaged: it does not hold the id of a cluster; restore it from a copy", path.display())]
    DamagedCluster {
        /// The file.
        path: PathBuf,
    },
    /// The operating system returned an error.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was tried.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}

impl DataDir {
    /// Opens `path` for `role`. Creates the directory if it is missing or empty.
    ///
    /// # Errors
    /// See `DataDirError`.
    pub fn open(path: &Path, role: &str, format_version: u32) -> Result<Self, DataDirError> {
        let fail = |action, path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io {
                action,
                path,
                source,
            }
        };
        // A refused directory stays as it is, and the next steps change its mode and its LOCK file.
        // Only the second check, under the lock, can accept it.
        let version_path = path.join("VERSION");
        if let Ok(found) = fs::read_to_string(&version_path) {
            check_version(path, &found, role, format_version)?;
        }
        // The operator may have moved the directory and replaced it by a symbolic link.
        let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        private::make_directory(&resolved, private::OWNER_ONLY)
            .map_err(fail("use the directory", path))?;
        let lock_path = path.join("LOCK");
        let lock = take_lock(path, &lock_path)?;
        let created = match fs::read_to_string(&version_path) {
            Ok(found) => {
                check_version(path, &found, role, format_version)?;
                false
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut entries = fs::read_dir(path).map_err(fail("list", path))?;
                if entries.any(|entry| entry.is_ok_and(|entry| is_foreign(&entry))) {
                    return Err(DataDirError::Foreign {
                        path: path.to_owned(),
                    });
                }
                write_durably(path, &version_path, &version_text(role, format_version))
                    .map_err(fail("write", &version_path))?;
                true
            }
            Err(error) => return Err(fail("read", &version_path)(error)),
        };
        Ok(Self {
            path: path.to_owned(),
            created,
            lock,
        })
    }

    /// Opens an existing directory for reading, without changing anything in it. Meanwhile no other
    /// process can open it.
    ///
    /// # Errors
    /// See `DataDirError`.
    pub fn open_existing(
        path: &Path,
        role: &str,
        format_version: u32,
    ) -> Result<Self, DataDirError> {
        let version_path = path.join("VERSION");
        let io = |action, path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io {
                action,
                path,
                source,
            }
        };
        let found = match fs::read_to_string(&version_path) {
            Ok(found) => found,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                let path = path.to_owned();
                return Err(DataDirError::Missing { path });
            }
            Err(error) => return Err(io("read", &version_path)(error)),
        };
        check_version(path, &found, role, format_version)?;
        let lock_path = path.join("LOCK");
        let lock = match File::open(&lock_path) {
            Ok(lock) => lock,
            // The LOCK file may be missing in a copy of a directory. Then no process uses the
            // directory, and the directory itself is locked instead.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                File::open(path).map_err(io("open", path))?
            }
            Err(error) => return Err(io("open", &lock_path)(error)),
        };
        let lock = hold(path, &lock_path, lock)?;
        Ok(Self {
            path: path.to_owned(),
            created: false,
            lock,
        })
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Identifies the lock, by the boot of the kernel and the inode of the file. A copy of the
    /// directory has another id. `None` without `/proc`.
    pub fn lock_id(&self) -> Option<DirectoryLockId> {
        let kernel = u128::from_str_radix(&kernel_boot_id()?.trim().replace('-', ""), 16).ok()?;
        let file = self.lock.metadata().ok()?;
        Some(DirectoryLockId(
            kernel ^ (u128::from(file.dev()) << 64 | u128::from(file.ino())),
        ))
    }

    /// The cluster that the directory belongs to; `None` before `join_cluster`.
    ///
    /// # Errors
    /// Io, and `DamagedCluster`.
    pub fn cluster(&self) -> Result<Option<ClusterId>, DataDirError> {
        let path = self.path.join(CLUSTER_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                let action = "read";
                return Err(DataDirError::Io {
                    action,
                    path,
                    source,
                });
            }
        };
        let id = std::str::from_utf8(&text)
            .ok()
            .and_then(|text| text.trim_end().parse().ok());
        id.map(Some).ok_or(DataDirError::DamagedCluster { path })
    }

    /// Assigns the directory to a cluster permanently. The assignment is durable when this returns.
    /// Does nothing if the directory already belongs to this cluster.
    ///
    /// # Errors
    /// `OtherCluster` if it belongs to another cluster, and the errors of `cluster`.
    pub fn join_cluster(&self, cluster: ClusterId) -> Result<(), DataDirError> {
        match self.cluster()? {
            Some(found) if found == cluster => Ok(()),
            Some(found) => Err(DataDirError::OtherCluster {
                path: self.path.clone(),
                found,
                wanted: cluster,
            }),
            None => self.write(CLUSTER_FILE, &cluster.to_string()),
        }
    }

    /// Writes a small file into the directory. After a crash, it has either the old or the new
    /// content. Blocks.
    ///
    /// # Errors
    /// When the operating system returns an error.
    pub fn write(&self, name: &str, text: &str) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        write_durably(&self.path, &path, text).map_err(|source| DataDirError::Io {
            action: "write",
            path,
            source,
        })
    }

    /// Whether this call of `open` has created the data directory.
    pub fn is_new(&self) -> bool {
        self.created
    }
}

/// The line with the UUID that the kernel has chosen at its boot (see random(4)).
pub fn kernel_boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// Like `DataDir::write`, for a task that does not own the `DataDir` of this process. Blocks.
///
/// # Errors
/// When `dir` is no data directory, for example because its disk is not mounted, or the operating
/// system returns an error.
pub fn write_into(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    fs::metadata(dir.join("VERSION"))?;
    replace_durably(dir, &dir.join(name), bytes)
}

/// The space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Total bytes.
    pub capacity_bytes: u64,
    /// Bytes that this process cannot use.
    pub used_bytes: u64,
}

/// The space of the file system that contains `path`. Blocks.
///
/// # Errors
/// When the operating system returns an error.
pub fn space(path: &Path) -> io::Result<Space> {
    let found = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(Space {
        capacity_bytes: bytes(found.f_blocks),
        used_bytes: bytes(found.f_blocks.saturating_sub(found.f_bavail)),
    })
}

/// Whether this entry shows that a directory without a VERSION file has data of another program.
fn is_foreign(entry: &fs::DirEntry) -> bool {
    /// `VERSION.new` remains after a crash during `write_durably`, and `lost+found` exists in a new
    /// file system.
    const HARMLESS: [&str; 3] = ["LOCK", "VERSION.new", "lost+found"];
    let name = entry.file_name();
    // A storage node can have its disks inside its own directory, and a disk may have been created
    // first.
    let version = fs::read_to_string(entry.path().join("VERSION"));
    !HARMLESS.iter().any(|harmless| name == *harmless)
        && !version.is_ok_and(|version| version.starts_with("penstock "))
}

fn version_text(role: &str, format_version: u32) -> String {
    format!("penstock {role} {format_version}")
}

fn check_version(
    path: &Path,
    found: &str,
    role: &str,
    format_version: u32,
) -> Result<(), DataDirError> {
    let expected = version_text(role, format_version);
    if found.trim() == expected {
        return Ok(());
    }
    Err(DataDirError::Version {
        path: path.to_owned(),
        found: found.trim().chars().take(80).collect(),
        expected,
    })
}

fn take_lock(path: &Path, lock_path: &Path) -> Result<File, DataDirError> {
    let io = |action| {
        let path = lock_path.to_owned();
        move |source| DataDirError::Io {
            action,
            path,
            source,
        }
    };
    let mut options = OpenOptions::new();
    options.create(true).read(true).write(true).truncate(false);
    let lock = private::open_file(lock_path, &mut options).map_err(io("open"))?;
    let mut lock = hold(path, lock_path, lock)?;
    lock.set_len(0).map_err(io("write"))?;
    lock.write_all(format!("{}\n", std::process::id()).as_bytes())
        .map_err(io("write"))?;
    Ok(lock)
}

/// Locks an open file. If it is locked already, the error has the owner that the file names.
fn hold(path: &Path, lock_path: &Path, lock: File) -> Result<File, DataDirError> {
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut owner = String::new();
            let read = lock.take(32).read_to_string(&mut owner);
            if read.is_err() || owner.is_empty() {
                "unknown".clone_into(&mut owner);
            }
            Err(DataDirError::InUse {
                path: path.to_owned(),
                owner: owner.trim().to_owned(),
            })
        }
        Err(errno) => Err(DataDirError::Io {
            action: "lock",
            path: lock_path.to_owned(),
            source: errno.into(),
        }),
    }
}

/// Writes a small file. After a crash, it has either the old or the new content.
fn write_durably(dir: &Path, path: &Path, text: &str) -> io::Result<()> {
    replace_durably(dir, path, format!("{text}\n").as_bytes())
}

fn replace_durably(dir: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = private::create_file(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn one_process_one_role_one_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let first = DataDir::open(&path, "storage", 1).unwrap();
        assert!(first.is_new());
        let again = DataDir::open(&path, "storage", 1).unwrap_err().to_string();
        assert!(
            again.contains(&format!("in use by process {}", std::process::id())),
            "{again}"
        );
        drop(first);
        assert!(!DataDir::open(&path, "storage", 1).unwrap().is_new());
        let newer = DataDir::open(&path, "storage", 2).unwrap_err().to_string();
        assert!(newer.contains("`penstock storage 1`") && newer.contains("`penstock storage 2`"));
    }

    #[test]
    fn opening_an_existing_directory_does_not_change_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let look = |path: &Path| DataDir::open_existing(path, "disk", 1);
        assert!(matches!(
            look(&path).unwrap_err(),
            DataDirError::Missing { .. }
        ));
        assert!(!path.exists());
        let owner = DataDir::open(&path, "disk", 1).unwrap();
        let refused = look(&path).unwrap_err().to_string();
        let process = format!("in use by process {}", std::process::id());
        assert!(refused.contains(&process), "{refused}");
        drop(owner);
        fs::write(path.join("LOCK"), "4711\n").unwrap();
        let held = look(&path).unwrap();
        let refused = DataDir::open(&path, "disk", 1).unwrap_err();
        assert!(matches!(refused, DataDirError::InUse { .. }));
        drop(held);
        assert_eq!(fs::read_to_string(path.join("LOCK")).unwrap(), "4711\n");
        let newer = DataDir::open_existing(&path, "disk", 2).unwrap_err();
        assert!(matches!(newer, DataDirError::Version { .. }));
        fs::remove_file(path.join("LOCK")).unwrap();
        assert!(look(&path).is_ok());
        assert!(!path.join("LOCK").exists());
    }

    #[test]
    fn a_directory_with_foreign_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        drop(DataDir::open(&dir.path().join("disk-0"), "disk", 1).unwrap());
        fs::write(dir.path().join("thesis.tex"), "x").unwrap();
        let error = DataDir::open(dir.path(), "storage", 1).unwrap_err();
        assert!(matches!(error, DataDirError::Foreign { .. }));
        fs::remove_file(dir.path().join("thesis.tex")).unwrap();
        assert!(DataDir::open(dir.path(), "storage", 1).unwrap().is_new());
    }

    #[test]
    fn a_directory_of_another_format_is_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(path.join("VERSION"), "penstock disk 1\n").unwrap();
        let refuse = || {
            for open in [DataDir::open, DataDir::open_existing] {
                let refused = open(path, "disk", 2).unwrap_err();
                assert!(matches!(refused, DataDirError::Version { .. }));
            }
        };
        refuse();
        assert_eq!(fs::read_dir(path).unwrap().count(), 1);
        fs::write(path.join("LOCK"), "0\n").unwrap();
        refuse();
        assert_eq!(fs::read(path.join("LOCK")).unwrap(), b"0\n");
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, 0o755);
    }

    #[test]
    fn a_directory_belongs_to_one_cluster_permanently() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let data = DataDir::open(&path, "disk", 1).unwrap();
        assert_eq!(data.cluster().unwrap(), None);
        let (first, second) = (ClusterId(0xab), ClusterId(7));
        data.join_cluster(first).unwrap();
        data.join_cluster(first).unwrap();
        let refused = data.join_cluster(second).unwrap_err().to_string();
        let both = [first, second].map(|id| refused.contains(&id.to_string()));
        assert_eq!(both, [true, true], "{refused}");
        drop(data);
        let again = DataDir::open(&path, "disk", 1).unwrap();
        assert_eq!(again.cluster().unwrap(), Some(first));
        for damage in [&b""[..], b"ab", &[0xff; 32]] {
            fs::write(path.join("CLUSTER"), damage).unwrap();
            let refused = again.join_cluster(first).unwrap_err();
            assert!(matches!(refused, DataDirError::DamagedCluster { .. }));
        }
    }
}
