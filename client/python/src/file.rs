//! Open files.

use std::sync::Arc;

use common::sync::Mutex;
use files::{Access, CreateOptions, FileRange, FileSystem, HandleId, LastName, NewMode, Opened};
use pyo3::{
    exceptions::{PyOSError, PyValueError},
    prelude::*,
    types::PyBytes,
};
use rustix::{fs::OFlags, io::Errno};
use types::{
    id::{InodeId, LockOwner},
    inode::FileKind,
    rpc::meta::AttrChange,
    status::{Status, StatusCode},
};

use crate::{
    cluster::{Cluster, Connection, umask},
    errors::os_error,
    memory::{Memory, MemoryMut, NewBytes},
};

/// Data is given to the client in pieces of this size, so that a large write needs little memory.
const PIECE_BYTES: usize = 4 << 20;
/// How often a path is resolved again, because another client has changed what it leads to.
pub(crate) const RESOLVES_MAX: u32 = 16;
/// No lock of this crate has an owner. The client asks for one when it closes a file.
const NO_OWNER: LockOwner = LockOwner(0);

/// An open file.
///
/// After a fork, the child can use a file that is open for reading: it opens it again.
#[pyclass(frozen, module = "penstock._core")]
#[derive(Debug)]
pub(crate) struct File {
    cluster: Arc<Cluster>,
    inode: InodeId,
    access: Access,
    appends: bool,
    /// The length when it was opened.
    #[pyo3(get)]
    opened_length: u64,
    /// `None` after `close`. Locked only by threads that hold the GIL.
    open: Mutex<Option<Open>>,
}

/// The handle of a file in one process.
#[derive(Clone, Debug)]
pub(crate) struct Open {
    pub(crate) connection: Connection,
    pub(crate) handle: HandleId,
}

impl File {
    /// Opens the file at a path, as open(2) does with these flags.
    pub(crate) fn open(
        py: Python<'_>,
        cluster: &Arc<Cluster>,
        path: &[u8],
        flags: OFlags,
        mode: u32,
    ) -> PyResult<Result<Self, Status>> {
        let connection = cluster.connection(py)?;
        let opened = connection.run(py, open_path(&connection, path, flags, mode))?;
        Ok(opened.map(|opened| Self {
            cluster: cluster.clone(),
            inode: opened.inode.id,
            opened_length: opened.inode.length(),
            access: access(flags),
            appends: flags.contains(OFlags::APPEND),
            open: Mutex::new(Some(Open {
                connection,
                handle: opened.handle,
            })),
        }))
    }

    /// The handle of this process.
    pub(crate) fn current(&self, py: Python<'_>) -> PyResult<Open> {
        let open = self.open.lock().clone();
        let open = open.ok_or_else(|| PyValueError::new_err("I/O operation on closed file"))?;
        if open.connection.threads.is_here() {
            return Ok(open);
        }
        if self.access.writes() {
            let message = "the file was opened for writing before this process was forked";
            return Err(PyOSError::new_err((Errno::BADF.raw_os_error(), message)));
        }
        let connection = self.cluster.connection(py)?;
        let opening = connection
            .files
            .open(&connection.user, self.inode, self.access);
        let opened = connection.run(py, opening)?;
        let handle = opened.map_err(|status| os_error(&status))?.handle;
        let open = Open { connection, handle };
        // Another thread may have done the same. Both handles work, and closing the client closes
        // the other one.
        *self.open.lock() = Some(open.clone());
        Ok(open)
    }

    /// Waits for an operation that has 60 s.
    fn run<T: Send>(
        py: Python<'_>,
        open: &Open,
        work: impl Future<Output = Result<T, Status>> + Send,
    ) -> PyResult<T> {
        let result = open.connection.run(py, work)?;
        result.map_err(|status| os_error(&status))
    }

    fn read_at(py: Python<'_>, open: &Open, offset: u64, into: &mut [u8]) -> PyResult<usize> {
        let range = FileRange {
            handle: open.handle,
            offset,
            into,
        };
        let reading = open
            .connection
            .files
            .read_ranges(vec![range], Some(crate::memory::lending()));
        let read = open.connection.threads.wait(py, reading)?.pop();
        read.expect("one range has one result")
            .map_err(|status| os_error(&status))
    }
}

#[pymethods]
impl File {
    /// Reads up to `length` bytes at `offset`.
    fn read(&self, py: Python<'_>, offset: u64, length: usize) -> PyResult<Py<PyBytes>> {
        let open = self.current(py)?;
        let mut bytes = NewBytes::new(py, length)?;
        let read = Self::read_at(py, &open, offset, bytes.bytes(py))?;
        Ok(bytes.finish(py, read))
    }

    /// Reads bytes at `offset` into a buffer. Returns how many.
    fn read_into(&self, py: Python<'_>, offset: u64, buffer: &Bound<'_, PyAny>) -> PyResult<usize> {
        let open = self.current(py)?;
        let mut memory = MemoryMut::of(buffer)?;
        Self::read_at(py, &open, offset, memory.bytes())
    }

    /// Writes all of `data` at `offset`, or at the end of a file that was opened with `O_APPEND`.
    fn write(&self, py: Python<'_>, offset: u64, data: &Bound<'_, PyAny>) -> PyResult<usize> {
        let open = self.current(py)?;
        let memory = Memory::of(data)?;
        let writing = write_all(
            &open.connection.files,
            open.handle,
            offset,
            memory.bytes(),
            self.appends,
        );
        let written = open.connection.threads.wait(py, writing)?;
        written.map_err(|status| os_error(&status))
    }

    /// The current length. Other clients may have changed it.
    pub(crate) fn length(&self, py: Python<'_>) -> PyResult<u64> {
        let open = self.current(py)?;
        let connection = &open.connection;
        let stat = connection.files.stat(&connection.user, self.inode);
        Ok(Self::run(py, &open, stat)?.value.length())
    }

    /// Cuts or extends the file.
    fn truncate(&self, py: Python<'_>, length: u64) -> PyResult<()> {
        let open = self.current(py)?;
        Self::run(py, &open, truncate(&open, self.inode, length))
    }

    /// Waits until everything that was written is on stable storage.
    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        let open = self.current(py)?;
        Self::run(py, &open, open.connection.files.sync(open.handle))
    }

    /// Waits until everything that was written is on the storage nodes, and closes the file. Does
    /// nothing the second time.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let open = self.open.lock().take();
        let Some(open) = open.filter(|open| open.connection.threads.is_here()) else {
            return Ok(());
        };
        if !self.access.writes() {
            // Nothing can be lost, so this is no error after the client was closed.
            open.close();
            return Ok(());
        }
        let flushed = Self::run(
            py,
            &open,
            open.connection.files.flush(open.handle, NO_OWNER),
        );
        open.close();
        flushed
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let open = self.open.get_mut().take();
        if let Some(open) = open.filter(|open| open.connection.threads.is_here()) {
            open.close();
        }
    }
}

impl Open {
    /// Closes the file in the background.
    pub(crate) fn close(&self) {
        let connection = &self.connection;
        connection
            .threads
            .enter(|| connection.files.close(self.handle));
    }
}

fn access(flags: OFlags) -> Access {
    match flags & OFlags::RWMODE {
        OFlags::WRONLY => Access::Write,
        OFlags::RDWR => Access::ReadWrite,
        _ => Access::Read,
    }
}

/// Opens the file at a path.
pub(crate) async fn open_path(
    connection: &Connection,
    path: &[u8],
    flags: OFlags,
    mode: u32,
) -> Result<Opened, Status> {
    let mut left = RESOLVES_MAX;
    loop {
        left -= 1;
        match open_once(connection, path, flags, mode).await {
            Err(status) if status.code == StatusCode::Stale && left > 0 => {
                connection.forget_directories();
            }
            opened => return opened,
        }
    }
}

/// # Errors
/// `Stale` when another client has replaced a part of the path meanwhile.
async fn open_once(
    connection: &Connection,
    path: &[u8],
    flags: OFlags,
    mode: u32,
) -> Result<Opened, Status> {
    let Connection { files, user, .. } = connection;
    let is_exclusive = flags.contains(OFlags::CREATE | OFlags::EXCL);
    let last = if is_exclusive {
        LastName::NotLookedUp
    } else {
        LastName::Followed
    };
    let found = connection.locate(path, last).await?;
    if let Some(inode) = &found.inode {
        // This also refuses a path that ends with `.` or `..`. Its last name is empty, and `create`
        // would make a file without a name.
        check_existing(inode.kind(), is_exclusive)?;
    }
    if flags.contains(OFlags::CREATE) {
        let options = CreateOptions {
            access: access(flags),
            is_exclusive,
            truncates: flags.contains(OFlags::TRUNC),
        };
        let mode = NewMode {
            mode,
            umask: umask(),
        };
        let created = files.create(user, found.directory, &found.name, mode, options);
        let created = created.await?;
        return Ok(Opened {
            inode: created.inode,
            handle: created.handle,
        });
    }
    let missing = || Status::new(StatusCode::NotFound, "there is no such file");
    let inode = found.inode.ok_or_else(missing)?;
    let opened = files.open(user, inode.id, access(flags)).await?;
    if flags.contains(OFlags::TRUNC) {
        let open = Open {
            connection: connection.clone(),
            handle: opened.handle,
        };
        if let Err(status) = truncate(&open, inode.id, 0).await {
            files.close(opened.handle);
            return Err(status);
        }
    }
    Ok(opened)
}

fn check_existing(kind: FileKind, is_exclusive: bool) -> Result<(), Status> {
    let (code, message) = match kind {
        _ if is_exclusive => (StatusCode::Exists, "the path exists"),
        FileKind::File => return Ok(()),
        FileKind::Directory => (StatusCode::IsDirectory, "this is a directory"),
        _ => (StatusCode::InvalidArgument, "this is no regular file"),
    };
    Err(Status::new(code, message))
}

async fn truncate(open: &Open, inode: InodeId, length: u64) -> Result<(), Status> {
    let change = AttrChange {
        length: Some(length),
        ..AttrChange::default()
    };
    let Connection { files, user, .. } = &open.connection;
    let changed = files.set_attributes(user, inode, change, Some(open.handle));
    changed.await.map(|_inode| ())
}

/// Writes all of `data`. Returns its length.
async fn write_all(
    files: &FileSystem,
    handle: HandleId,
    offset: u64,
    data: &[u8],
    appends: bool,
) -> Result<usize, Status> {
    files.count_own(handle, types::usage::Load::write(data.len() as u64));
    let mut written = 0;
    while written < data.len() {
        let piece = &data[written..data.len().min(written + PIECE_BYTES)];
        let piece = files.buffers().copy_from(piece);
        let at = offset.saturating_add(written as u64);
        written += files.write_behind(handle, at, piece, appends).await?;
    }
    Ok(written)
}
