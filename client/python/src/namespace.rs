//! The class `penstock._core.Cluster`: operations on paths. Paths are `bytes`, because Linux does
//! not define an encoding.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, sync::Arc};

use discovery::ClientKey;
use files::{LastName, ListContent, NewMode};
use pyo3::{exceptions::PyValueError, prelude::*};
use rustix::fs::OFlags;
use types::{
    dentry::Name,
    inode::{FileKind, Inode},
    limit::Limits,
    rpc::meta::{RenameMode, SetLimitsRequest},
    status::{Status, StatusCode},
};

use crate::{
    attributes::{Attributes, kind_bits},
    cluster::{Cluster, Connection, umask},
    errors::path_error,
    file::File,
    ranges::{self, Source},
};

/// A cluster. Connects when it is used for the first time in a process.
#[pyclass(frozen, name = "Cluster", module = "penstock._core")]
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) cluster: Arc<Cluster>,
}

/// The name of an entry, the part of `st_mode` that says what it is, and its attributes if they
/// were asked for.
type Entry = (OsString, u32, Option<Attributes>);

impl Namespace {
    /// Runs an operation on a path.
    fn on_path<T, F>(
        &self,
        py: Python<'_>,
        path: &[u8],
        work: impl Fn(Connection) -> F,
    ) -> PyResult<T>
    where
        T: Send,
        F: Future<Output = Result<T, Status>> + Send,
    {
        let connection = self.cluster.connection(py)?;
        let mut result = connection.run(py, work(connection.clone()))?;
        if matches!(&result, Err(status) if status.code == StatusCode::Stale) {
            // This client has remembered a directory that does not exist any more.
            connection.forget_directories();
            result = connection.run(py, work(connection.clone()))?;
        }
        result.map_err(|status| path_error(&status, path))
    }
}

#[pymethods]
impl Namespace {
    #[new]
    fn new(managers: Vec<String>, key: &str, description: String) -> PyResult<Self> {
        let key = key.parse::<ClientKey>();
        let key = key.map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(Self {
            cluster: Arc::new(Cluster::new(managers, key, description)),
        })
    }

    /// Closes all files and ends the connection of this process.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.cluster.close(py)
    }

    /// The attributes of what a path leads to, or of the symlink at its end.
    fn stat(&self, py: Python<'_>, path: &[u8], follow_symlinks: bool) -> PyResult<Attributes> {
        let last = if follow_symlinks {
            LastName::Followed
        } else {
            LastName::NotFollowed
        };
        let inode = self.on_path(py, path, |it| async move { find(&it, path, last).await })?;
        Ok(Attributes::of(&inode))
    }

    /// The entries of a directory, without `.` and `..`.
    fn list(&self, py: Python<'_>, path: &[u8], with_attributes: bool) -> PyResult<Vec<Entry>> {
        let content = if with_attributes {
            ListContent::Attributes
        } else {
            ListContent::Names
        };
        self.on_path(py, path, |it| async move { list(&it, path, content).await })
    }

    /// Creates a directory.
    fn mkdir(&self, py: Python<'_>, path: &[u8], mode: u32) -> PyResult<()> {
        self.on_path(py, path, |it| async move { mkdir(&it, path, mode).await })
    }

    /// Creates a directory and those above it that are missing. Returns whether the last one is
    /// new.
    fn makedirs(&self, py: Python<'_>, path: &[u8], mode: u32) -> PyResult<bool> {
        self.on_path(py, path, |it| async move {
            make_directories(&it, path, mode).await
        })
    }

    /// Makes a directory a cache, from which the cluster removes files.
    fn set_cache(
        &self,
        py: Python<'_>,
        path: &[u8],
        max_bytes: Option<u64>,
        max_age: Option<u64>,
        include_existing: bool,
    ) -> PyResult<()> {
        self.on_path(py, path, |it| async move {
            let limits = Limits {
                bytes: max_bytes,
                age_seconds: max_age,
                path: format!("/{}", String::from_utf8_lossy(path).trim_matches('/')),
                ..Limits::default()
            };
            let request = SetLimitsRequest {
                top: find(&it, path, LastName::Followed).await?.id,
                limits: Some(limits),
                includes_content: include_existing,
            };
            it.files.set_cache(&it.user, request).await
        })
    }

    /// Lets the movers store the files of a data set. Returns the files, their bytes, and the bytes
    /// that are here, found no room, or have changed.
    fn load(&self, py: Python<'_>, path: &str) -> PyResult<[u64; 5]> {
        let it = self.cluster.connection(py)?;
        let loaded = it
            .threads
            .wait(py, it.files.client().load(&it.user, path, |_| ()))?;
        let it = loaded.map_err(|status| path_error(&status, path.as_bytes()))?;
        Ok([
            it.files,
            it.bytes,
            it.loaded_bytes,
            it.no_space_bytes,
            it.changed_bytes,
        ])
    }

    /// Lists a part of a bucket again. Returns the numbers of new, changed and vanished objects,
    /// and of those without a file.
    fn refresh(&self, py: Python<'_>, path: &str) -> PyResult<[u64; 4]> {
        let it = self.cluster.connection(py)?;
        let listing = it.threads.wait(
            py,
            it.files
                .client()
                .refresh(&it.user, path, client::RefreshMode::Apply, |_| ()),
        )?;
        it.forget_directories();
        let it = listing.map_err(|status| path_error(&status, path.as_bytes()))?;
        Ok([it.added, it.changed, it.vanished, it.left_out])
    }

    /// Waits until files are in the bucket. Returns their number, and the keys of what is not
    /// uploaded.
    fn wait_for_upload(&self, py: Python<'_>, path: &str) -> PyResult<(u64, Vec<String>)> {
        let it = self.cluster.connection(py)?;
        let arrived = it.threads.wait(
            py,
            it.files.client().wait_for_upload(&it.user, path, |_| ()),
        )?;
        let arrived = arrived.map_err(|status| path_error(&status, path.as_bytes()))?;
        Ok((arrived.files, arrived.left_out))
    }

    /// Removes an empty directory.
    fn rmdir(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.on_path(py, path, |it| async move {
            let found = it.locate(path, LastName::NotLookedUp).await?;
            let removed = it.files.rmdir(&it.user, found.directory, &found.name);
            removed.await.map(drop)
        })
    }

    /// Removes a directory with everything in it.
    fn remove_tree(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        let last = LastName::NotFollowed;
        let found = self.on_path(py, path, |it| async move { it.locate(path, last).await })?;
        let it = self.cluster.connection(py)?;
        // Each request has its own time limit, because a tree can have any size.
        let removing = it.files.remove_tree(&it.user, found.directory, &found.name);
        let removed = it.threads.wait(py, removing);
        it.forget_directories();
        removed?.map_err(|status| path_error(&status, path))
    }

    /// Waits until the names in a directory are on stable storage.
    fn sync_directory(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.on_path(py, path, |it| async move {
            let directory = find(&it, path, LastName::Followed).await?.id;
            it.files.sync_dir(&it.user, directory).await
        })
    }

    /// Removes a name that is not a directory.
    fn unlink(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.on_path(py, path, |it| async move {
            let found = it.locate(path, LastName::NotLookedUp).await?;
            let removed = it.files.unlink(&it.user, found.directory, &found.name);
            removed.await.map(drop)
        })
    }

    /// Gives a file or directory another name. Replaces an existing file.
    fn rename(&self, py: Python<'_>, old: &[u8], new: &[u8]) -> PyResult<()> {
        self.on_path(py, old, |it| async move {
            rename(&it, old, new, RenameMode::Replace).await
        })
    }

    /// Exchanges two names in one step. Both must exist.
    fn exchange(&self, py: Python<'_>, one: &[u8], other: &[u8]) -> PyResult<()> {
        self.on_path(py, one, |it| async move {
            rename(&it, one, other, RenameMode::Exchange).await
        })
    }

    /// Forgets which directories paths have led to, so that the next operation sees all renames of
    /// other clients.
    fn forget_directories(&self, py: Python<'_>) -> PyResult<()> {
        self.cluster.connection(py)?.forget_directories();
        Ok(())
    }

    /// Opens a file, as `os.open` does. `mode` has the permission bits of a new file.
    fn open(&self, py: Python<'_>, path: &[u8], flags: i32, mode: u32) -> PyResult<File> {
        let flags = OFlags::from_bits_retain(flags.cast_unsigned());
        let file = File::open(py, &self.cluster, path, flags, mode)?;
        file.map_err(|status| path_error(&status, path))
    }

    /// Reads ranges of files, all at the same time. Returns `bytes` for each range, or the
    /// exception that it has caused.
    ///
    /// A range is a path or a file, a start and an end. Negative numbers count from the end of the
    /// file, and `None` stands for the start and the end of the file.
    fn read_ranges(
        &self,
        py: Python<'_>,
        ranges: Vec<(Source<'_>, Option<i64>, Option<i64>)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        ranges::read(py, &self.cluster, ranges)
    }

    /// Reads ranges of files into buffers, all at the same time. Returns the number of bytes for
    /// each range, or the exception that it has caused.
    ///
    /// A range is a path or a file, an offset, and a buffer, which is as long as the range.
    fn read_ranges_into(
        &self,
        py: Python<'_>,
        ranges: Vec<(Source<'_>, u64, Bound<'_, PyAny>)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        ranges::read_into(py, &self.cluster, ranges)
    }
}

async fn find(connection: &Connection, path: &[u8], last: LastName) -> Result<Inode, Status> {
    let missing = || Status::new(StatusCode::NotFound, "there is no such file or directory");
    let found = connection.locate(path, last).await?;
    found.inode.ok_or_else(missing)
}

async fn rename(
    connection: &Connection,
    old: &[u8],
    new: &[u8],
    mode: RenameMode,
) -> Result<(), Status> {
    let Connection { files, user, .. } = connection;
    let from = connection.locate(old, LastName::NotLookedUp).await?;
    let to = connection.locate(new, LastName::NotLookedUp).await?;
    let from = Name::new(from.directory, &from.name[..]);
    let to = Name::new(to.directory, &to.name[..]);
    let renamed = files.rename(user, from, to, mode).await;
    renamed.map(drop)
}

async fn list(
    connection: &Connection,
    path: &[u8],
    content: ListContent,
) -> Result<Vec<Entry>, Status> {
    let Connection { files, user, .. } = connection;
    let directory = find(connection, path, LastName::Followed).await?.id;
    let directory = files.open_dir(user, directory);
    let (mut entries, mut number) = (Vec::new(), 0);
    let result = loop {
        let listing = match files.readdir(directory, number, content).await {
            Ok(listing) => listing,
            Err(status) => break Err(status),
        };
        let Some(last) = listing.entries.last() else {
            break Ok(());
        };
        number = last.next;
        let some = listing.entries.into_iter();
        let some = some.filter(|entry| entry.name != b"." && entry.name != b"..");
        entries.extend(some.map(|entry| {
            let attributes = entry.attributes.as_ref().map(Attributes::of);
            let name = OsString::from_vec(entry.name);
            (name, kind_bits(entry.kind), attributes)
        }));
    };
    files.close_dir(directory);
    result.map(|()| entries)
}

/// Creates a directory and those above it that are missing. Returns whether the last one is new.
pub(crate) async fn make_directories(
    connection: &Connection,
    path: &[u8],
    mode: u32,
) -> Result<bool, Status> {
    let is_root = |path: &[u8]| path.iter().all(|byte| *byte == b'/');
    if is_root(path) {
        return Ok(false);
    }
    // Usually only the last one is missing.
    let mut made = mkdir(connection, path, mode).await;
    if matches!(&made, Err(status) if status.code == StatusCode::NotFound) {
        let ends = (0..path.len()).filter(|end| path[*end] == b'/');
        for above in ends.map(|end| &path[..end]).filter(|path| !is_root(path)) {
            make_or_find(mkdir(connection, above, mode).await)?;
        }
        made = mkdir(connection, path, mode).await;
    }
    let is_new = make_or_find(made)?;
    if !is_new && find(connection, path, LastName::Followed).await?.kind() != FileKind::Directory {
        let message = "there is a file with this name";
        return Err(Status::new(StatusCode::Exists, message));
    }
    Ok(is_new)
}

/// Whether `mkdir` has made a directory. If not, there was one before.
fn make_or_find(made: Result<(), Status>) -> Result<bool, Status> {
    match made {
        Ok(()) => Ok(true),
        Err(status) if status.code == StatusCode::Exists => Ok(false),
        Err(status) => Err(status),
    }
}

async fn mkdir(connection: &Connection, path: &[u8], mode: u32) -> Result<(), Status> {
    let Connection { files, user, .. } = connection;
    let found = connection.locate(path, LastName::NotLookedUp).await?;
    if found.name.is_empty() {
        return Err(Status::new(StatusCode::Exists, "the directory exists"));
    }
    let mode = NewMode {
        mode,
        umask: umask(),
    };
    let made = files.mkdir(user, found.directory, &found.name, mode);
    made.await.map(drop)
}
