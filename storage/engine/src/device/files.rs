//! The files of a disk on a local file system: their names, creation and growth, and a table of
//! open files of limited size.
//!
//! The paths are `groups/<class>/<number>.dat`, for example `groups/1m/00000003.dat`, and
//! `log/<number>.log`. Files are opened with O_DIRECT. Some network and memory file systems do not
//! support it; there, files are opened without it, with a warning. In both cases `sync` makes data
//! durable.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io,
    ops::Deref,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{descriptors, env::pause_thread, private, sync::Mutex};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
    process::{Resource, getrlimit},
};

use super::FileId;
use crate::group::{GroupId, SizeClass};

const GROUP_EXTENSION: &str = ".dat";
const LOG_EXTENSION: &str = ".log";

/// So many files of a disk can always be open. The usual limit for a process is at least 1024. More
/// stay open while those of all disks take less than half of the limit.
const OPEN_FILES_MIN: usize = 400;
/// A removed file is made shorter in such steps, so that the file system does other work between.
const SHRINK_BYTES: u64 = 16 << 20;

/// How long to wait when the process has no free file descriptor.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Files {
    groups: PathBuf,
    /// The directory that `groups` named at the start. `None` if changes are rejected.
    home: Option<File>,
    log: PathBuf,
    direct: bool,
    open: Mutex<OpenFiles>,
    /// The limit for the files of all disks.
    open_max: u64,
}

/// A file that stays open while it is in the table or in use.
#[derive(Debug)]
pub(crate) struct OpenFile {
    file: File,
    number: u64,
}

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);

/// The open files of all disks.
static OPEN: AtomicU64 = AtomicU64::new(0);

impl Drop for OpenFile {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OpenFile {
    pub(crate) fn new(file: File) -> Self {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Self {
            file,
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Identifies this opening of the file. Unlike a descriptor, the number is never reused.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }
}

impl Deref for OpenFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

#[derive(Debug, Default)]
struct OpenFiles {
    by_id: BTreeMap<FileId, (Arc<OpenFile>, u64)>,
    /// Increases with each use, so the file with the smallest number is the least recently used.
    clock: u64,
}

impl OpenFiles {
    fn forget_oldest(&mut self) {
        let oldest = self.by_id.iter().min_by_key(|(_, (_, last_use))| *last_use);
        if let Some((&oldest, _)) = oldest {
            self.by_id.remove(&oldest);
        }
    }
}

impl Files {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let (groups, log) = (dir.join("groups"), dir.join("log"));
        for dir in [&groups, &log] {
            private::make_directory(dir, private::OWNER_ONLY)?;
        }
        File::open(dir)?.sync_all()?;
        let direct = supports_direct(&groups)?;
        if !direct {
            tracing::warn!(
                dir = %dir.display(),
                "the file system has no O_DIRECT; data passes through the page cache"
            );
        }
        Ok(Self {
            home: Some(File::open(&groups)?),
            groups,
            log,
            direct,
            open: Mutex::default(),
            open_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2,
        })
    }

    /// Opens the files of an existing disk read-only. Nothing in `dir` changes.
    pub(crate) fn open_to_read(dir: &Path) -> io::Result<Self> {
        let mut files = Self {
            groups: dir.join("groups"),
            home: None,
            log: dir.join("log"),
            direct: true,
            open: Mutex::default(),
            open_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2,
        };
        // Use the first file to find out whether the file system supports O_DIRECT. A test file
        // would change the directory.
        if let Some((first, _)) = files.list()?.first() {
            match files.get(*first) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => files.direct = false,
                opened => drop(opened?),
            }
        }
        Ok(files)
    }

    /// The directory that is locked while writes are in flight.
    pub(crate) fn lock_dir(&self) -> &Path {
        &self.groups
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.home.is_none() {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        Ok(())
    }

    /// Checks that the paths still lead to this disk. While it is unmounted, they lead to the file
    /// system below, where data would be lost.
    fn check_home(&self) -> io::Result<()> {
        let Some(home) = &self.home else {
            return Ok(());
        };
        let identity = |found: fs::Metadata| (found.dev(), found.ino());
        match fs::metadata(&self.groups).map(identity) {
            Ok(found) if found == identity(home.metadata()?) => Ok(()),
            _ => Err(io::Error::other(
                "the disk is not in its directory any more",
            )),
        }
    }

    fn class_dir(&self, class: SizeClass) -> PathBuf {
        self.groups.join(class.to_string())
    }

    fn dir_of(&self, id: FileId) -> PathBuf {
        match id {
            FileId::Group(group) => self.class_dir(group.class),
            FileId::Log(_) => self.log.clone(),
        }
    }

    fn path(&self, id: FileId) -> PathBuf {
        let (number, extension) = match id {
            FileId::Group(group) => (group.number, GROUP_EXTENSION),
            FileId::Log(number) => (number, LOG_EXTENSION),
        };
        self.dir_of(id).join(file_name(number, extension))
    }

    pub(crate) fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        let mut files = Vec::new();
        for class in SizeClass::all() {
            let group = |number| FileId::Group(GroupId { class, number });
            list_dir(&self.class_dir(class), GROUP_EXTENSION, group, &mut files)?;
        }
        list_dir(&self.log, LOG_EXTENSION, FileId::Log, &mut files)?;
        files.sort_unstable();
        Ok(files)
    }

    pub(crate) fn create(&self, id: FileId) -> io::Result<()> {
        self.check_writable()?;
        self.check_home()?;
        let dir = self.dir_of(id);
        if !dir.exists() {
            self.open_file(|| private::make_directory(&dir, private::OWNER_ONLY))?;
            self.sync_dir(&self.groups)?;
        }
        let path = self.path(id);
        let file = self.open_file(|| self.options().create_new(true).open(&path))?;
        file.sync_all()?;
        self.sync_dir(&dir)?;
        self.check_home()?;
        self.remember(id, Arc::new(OpenFile::new(file)));
        Ok(())
    }

    pub(crate) fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.check_writable()?;
        let file = self.get(id)?;
        let length = file.metadata()?.len();
        if length >= bytes {
            return Ok(());
        }
        match fallocate(&file.file, FallocateFlags::empty(), length, bytes - length) {
            // Without fallocate, a full disk is noticed only when data is written.
            Err(Errno::OPNOTSUPP) => file.set_len(bytes),
            result => Ok(result?),
        }
    }

    pub(crate) fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.check_writable()?;
        self.get(id)?.set_len(bytes)
    }

    pub(crate) fn remove(&self, id: FileId) -> io::Result<()> {
        self.check_writable()?;
        self.check_home()?;
        let file = self.get(id)?;
        self.open.lock().by_id.remove(&id);
        fs::remove_file(self.path(id))?;
        // Otherwise the last user would free all blocks at once, perhaps on the runtime.
        // A copy of the disk may share the file through a hard link.
        let found = file.metadata()?;
        let steps = if found.nlink() == 0 {
            found.len().div_ceil(SHRINK_BYTES)
        } else {
            0
        };
        (0..steps)
            .rev()
            .try_for_each(|step| file.set_len(step * SHRINK_BYTES))
    }

    pub(crate) fn available_bytes(&self) -> io::Result<u64> {
        let status = match rustix::fs::statvfs(&self.groups) {
            // The directory may be missing if the disk is opened read-only.
            Err(Errno::NOENT) if self.home.is_none() => return Ok(0),
            status => status?,
        };
        Ok(status.f_bavail.saturating_mul(status.f_frsize))
    }

    /// The open file with this id. Opens it if it is not in the table, which may block.
    pub(crate) fn get(&self, id: FileId) -> io::Result<Arc<OpenFile>> {
        if let Some(file) = self.get_open(id) {
            return Ok(file);
        }
        let path = self.path(id);
        crate::metrics::opened_file();
        let file = self.open_file(|| self.options().open(&path))?;
        self.check_home()?;
        let file = Arc::new(OpenFile::new(file));
        self.remember(id, file.clone());
        Ok(file)
    }

    /// The open file with this id, if it is in the table.
    pub(crate) fn get_open(&self, id: FileId) -> Option<Arc<OpenFile>> {
        let mut open = self.open.lock();
        open.clock += 1;
        let now = open.clock;
        let (file, last_use) = open.by_id.get_mut(&id)?;
        *last_use = now;
        Some(file.clone())
    }

    /// Opens a file or a directory. If the process has no free file descriptor, closes the least
    /// recently used file and tries again, because an error here would be treated as a failure of
    /// the disk.
    fn open_file(&self, open: impl Fn() -> io::Result<File>) -> io::Result<File> {
        let mut warned = false;
        loop {
            match open() {
                Err(error) if descriptors::are_used_up(&error) => {
                    if !warned {
                        tracing::warn!(%error, "waiting for a descriptor; raise the limit of open files");
                        warned = true;
                    }
                    self.open.lock().forget_oldest();
                    pause_thread(DESCRIPTOR_PAUSE);
                }
                result => return result,
            }
        }
    }

    /// Makes the creation of files in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.open_file(|| File::open(dir))?.sync_all()
    }

    fn remember(&self, id: FileId, file: Arc<OpenFile>) {
        let mut open = self.open.lock();
        if open.by_id.len() >= OPEN_FILES_MIN && OPEN.load(Ordering::Relaxed) > self.open_max {
            open.forget_oldest();
        }
        open.clock += 1;
        let now = open.clock;
        open.by_id.insert(id, (file, now));
    }

    fn options(&self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(self.home.is_some()).mode(0o600);
        if self.direct {
            options.custom_flags(libc::O_DIRECT);
        }
        options
    }
}

/// Adds the files of a directory whose names are numbers. Skips other files.
fn list_dir(
    dir: &Path,
    extension: &str,
    id: impl Fn(u32) -> FileId,
    files: &mut Vec<(FileId, u64)>,
) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        match file_number(&entry.file_name().to_string_lossy(), extension) {
            Some(number) => files.push((id(number), entry.metadata()?.len())),
            None => {
                tracing::warn!(path = %entry.path().display(), "ignoring a file that does not belong to this disk");
            }
        }
    }
    Ok(())
}

fn file_name(number: u32, extension: &str) -> String {
    format!("{number:08}{extension}")
}

/// The number in a file name. Accepts only the exact name that `file_name` creates, so that no two
/// files have the same number.
fn file_number(name: &str, extension: &str) -> Option<u32> {
    let number = name.strip_suffix(extension)?.parse().ok()?;
    // The largest number is never used, because the next file gets a number above all others.
    (number < u32::MAX && file_name(number, extension) == name).then_some(number)
}

fn supports_direct(dir: &Path) -> io::Result<bool> {
    let path = dir.join("probe");
    let opened = OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .custom_flags(libc::O_DIRECT)
        .open(&path);
    let supported = match opened {
        Ok(_) => true,
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => false,
        Err(error) => return Err(error),
    };
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(supported),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(number: u32) -> FileId {
        let class = SizeClass::from_index(0).unwrap();
        FileId::Group(GroupId { class, number })
    }

    #[test]
    fn open_files_are_bounded_and_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files::open(dir.path()).unwrap();
        files.open_max = 0;
        for number in 0..450 {
            files.create(group(number)).unwrap();
        }
        assert_eq!(files.open.lock().by_id.len(), OPEN_FILES_MIN);
        assert!(files.get_open(group(0)).is_none());
        assert!(files.get(group(0)).is_ok());
        assert!(files.get_open(group(0)).is_some());
        assert_eq!(files.list().unwrap().len(), 450);
        files.open_max = u64::MAX;
        for number in 0..450 {
            files.get(group(number)).unwrap();
        }
        assert_eq!(files.open.lock().by_id.len(), 450);
    }

    #[test]
    fn running_out_of_descriptors_does_not_fail_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path()).unwrap();
        for number in 0..3 {
            files.create(group(number)).unwrap();
        }
        // Simulates that descriptors become free only after all open files have been closed.
        let opened = files.open_file(|| match files.open.lock().by_id.len() {
            0 => File::open(dir.path()),
            left => Err(io::Error::from_raw_os_error(
                [libc::EMFILE, libc::ENFILE][left % 2],
            )),
        });
        assert!(opened.is_ok());
        let broken = files.open_file(|| Err(io::Error::from_raw_os_error(libc::EIO)));
        assert_eq!(broken.unwrap_err().raw_os_error(), Some(libc::EIO));
    }

    #[test]
    fn a_disk_opened_read_only_does_not_change() {
        let dir = tempfile::tempdir().unwrap();
        let nothing = Files::open_to_read(dir.path()).unwrap();
        assert_eq!(nothing.list().unwrap(), []);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let files = Files::open(dir.path()).unwrap();
        files.create(group(3)).unwrap();
        files.reserve(group(3), 65_536).unwrap();
        let read_only = Files::open_to_read(dir.path()).unwrap();
        assert_eq!(read_only.list().unwrap(), [(group(3), 65_536)]);
        assert!(read_only.create(group(4)).is_err());
        assert!(read_only.reserve(group(3), 131_072).is_err());
        assert!(read_only.remove(group(3)).is_err());
        let file = read_only.get(group(3)).unwrap();
        let wrote = std::os::unix::fs::FileExt::write_at(&**file, &[0; 4096], 0);
        assert!(wrote.is_err());
        assert_eq!(files.list().unwrap(), [(group(3), 65_536)]);
    }

    #[test]
    fn foreign_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path()).unwrap();
        files.create(group(3)).unwrap();
        files.create(FileId::Log(7)).unwrap();
        fs::write(dir.path().join("groups/4k/notes.txt"), "x").unwrap();
        fs::write(dir.path().join("groups/4k/3.dat"), "x").unwrap();
        fs::write(dir.path().join("groups/4k/000000003.dat"), "x").unwrap();
        fs::write(dir.path().join("groups/4k/4294967295.dat"), "x").unwrap();
        fs::write(dir.path().join("log/4294967295.log"), "x").unwrap();
        fs::write(dir.path().join("log/00000003.dat"), "x").unwrap();
        assert_eq!(files.list().unwrap(), [(group(3), 0), (FileId::Log(7), 0)]);
    }

    #[test]
    fn no_file_is_created_or_removed_in_another_directory_with_the_same_path() {
        let top = tempfile::tempdir().unwrap();
        let (dir, away) = (top.path().join("disk"), top.path().join("away"));
        fs::create_dir(&dir).unwrap();
        let files = Files::open(&dir).unwrap();
        fs::rename(&dir, &away).unwrap();
        fs::create_dir(&dir).unwrap();
        assert!(files.create(FileId::Log(1)).is_err());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        Files::open(&dir).unwrap().create(FileId::Log(1)).unwrap();
        assert!(files.get(FileId::Log(1)).is_err() && files.remove(FileId::Log(1)).is_err());
    }
}
