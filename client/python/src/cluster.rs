//! A cluster that a program uses, and the connection of this process to it.
//!
//! A process connects when it needs the cluster for the first time. So the child of a fork, and a
//! process that has got an object by `pickle`, connect by themselves.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use client::ClientOptions;
use common::sync::Mutex;
use discovery::{ClientKey, ClusterConfig};
use files::{FileSystem, LastName, Location};
use futures::future::join_all;
use pyo3::{exceptions::PyValueError, prelude::*};
use types::{
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    errors::os_error,
    local::Local,
    threads::{Threads, threads},
};

/// The umask of a process that does not say its own in /proc.
const DEFAULT_UMASK: u32 = 0o022;
/// How long the name of a directory is used again.
const DIRECTORY_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(1);
/// Unused buffers that are kept. This is what large reads, writes and batches of values have under
/// way at most. With less, they would free and allocate buffers all the time, and spend more time
/// on page faults than on their data (protocol TR12).
const FREE_BUFFER_BYTES: usize = 256 << 20;

/// A process that was forked has the connections of its parent too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId {
    process: u32,
    number: u64,
}

/// The connections that were not ended yet, by process and number. Those of other processes are
/// copies that a fork has made.
static CONNECTED: Mutex<BTreeMap<ConnectionId, FileSystem>> = Mutex::new(BTreeMap::new());
static LAST_NUMBER: AtomicU64 = AtomicU64::new(0);

/// The addresses and the key of a cluster, and a connection that each process makes at its first
/// use.
#[derive(Debug)]
pub(crate) struct Cluster {
    managers: Vec<String>,
    key: ClientKey,
    description: String,
    /// Locked only by threads that hold the GIL, so it is never locked while Python forks.
    connection: Mutex<Option<Connection>>,
    is_closed: AtomicBool,
}

/// The connection of one process.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) threads: &'static Threads,
    pub(crate) files: Local<FileSystem>,
    /// Permissions are checked for this user: that of the process when the operation began.
    pub(crate) user: Identity,
    key: ConnectionId,
}

impl Cluster {
    pub(crate) fn new(managers: Vec<String>, key: ClientKey, description: String) -> Self {
        Self {
            managers,
            key,
            description,
            connection: Mutex::new(None),
            is_closed: AtomicBool::new(false),
        }
    }

    /// The connection of this process. Connects if there is none.
    ///
    /// # Errors
    /// `ValueError` after `close`, `OSError` when no manager answers.
    pub(crate) fn connection(&self, py: Python<'_>) -> PyResult<Connection> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(PyValueError::new_err("the client is closed"));
        }
        if let Some(connection) = self.existing() {
            return Ok(connection);
        }
        let made = self.connect(py)?;
        // Another thread may have connected meanwhile.
        if let Some(connection) = self.existing() {
            made.end_later();
            return Ok(connection);
        }
        *self.connection.lock() = Some(made.clone());
        Ok(made)
    }

    fn existing(&self) -> Option<Connection> {
        let mut connection = self.connection.lock();
        let here = connection.as_mut().filter(|it| it.threads.is_here())?;
        let user = client::user_of_process();
        if here.user != user {
            // The process has changed its user, which may not have the right to use the same
            // directories.
            here.forget_directories();
            here.user = user;
        }
        Some(here.clone())
    }

    fn connect(&self, py: Python<'_>) -> PyResult<Connection> {
        let threads = threads(py)?;
        let config = ClusterConfig {
            mgmtd: self.managers.clone(),
            key: self.key.clone(),
        };
        let options = ClientOptions {
            description: format!("{}, process {}", self.description, std::process::id()),
            free_buffer_bytes: FREE_BUFFER_BYTES,
            ..ClientOptions::default()
        };
        let connecting = Box::pin(FileSystem::connect(&threads.env, config, options));
        let files = threads.wait(py, connecting)?;
        let files = files.map_err(|status| os_error(&status))?;
        files.remember_directories(DIRECTORY_AGE_MAX);
        if std::env::var_os("PENSTOCK_HARD").is_some_and(|it| it == "1") {
            files.set_time_limit(types::timeouts::NO_LIMIT);
        }
        let number = LAST_NUMBER.fetch_add(1, Ordering::Relaxed);
        let key = ConnectionId {
            process: std::process::id(),
            number,
        };
        CONNECTED.lock().insert(key, files.clone());
        Ok(Connection {
            threads,
            files: Local::new(files),
            user: client::user_of_process(),
            key,
        })
    }

    /// Ends the connection of this process, which closes its files. Later operations fail.
    pub(crate) fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.is_closed.store(true, Ordering::Relaxed);
        match self.existing() {
            Some(connection) => connection.threads.wait(py, end(connection.key)),
            None => Ok(()),
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(connection) = self.existing() {
            connection.end_later();
        }
    }
}

impl Connection {
    /// Whether the other one is a clone of this connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.key == other.key
    }

    /// Runs an operation that needs metadata servers only. It has 60 s for all its requests.
    pub(crate) fn run<T: Send>(
        &self,
        py: Python<'_>,
        work: impl Future<Output = Result<T, Status>> + Send,
    ) -> PyResult<Result<T, Status>> {
        match self.files.operation(Box::pin(work)) {
            Some(work) => self.threads.wait(py, work),
            None => Ok(Err(ended())),
        }
    }

    /// Resolves a path. Names of directories that another client has changed can be stale for a
    /// second (protocol F2).
    pub(crate) async fn locate(&self, path: &[u8], last: LastName) -> Result<Location, Status> {
        self.files.locate(&self.user, path, last).await
    }

    /// Makes the next path ask for all its directories.
    pub(crate) fn forget_directories(&self) {
        self.files.cache().names.clear();
    }

    fn end_later(self) {
        let threads = self.threads;
        threads.enter(|| drop(threads.env.spawn("disconnect", end(self.key))));
    }
}

/// Ends a connection, unless that has happened before.
async fn end(key: ConnectionId) {
    let files = CONNECTED.lock().get(&key).cloned();
    if let Some(files) = files {
        files.disconnect().await;
        CONNECTED.lock().remove(&key);
    }
}

/// Ends all connections of this process. Python calls this when the process ends.
#[pyfunction]
pub(crate) fn end_connections(py: Python<'_>) -> PyResult<()> {
    let process = std::process::id();
    let keys: Vec<_> = CONNECTED.lock().keys().copied().collect();
    let here = keys.into_iter().filter(|id| id.process == process);
    threads(py)?.wait(py, join_all(here.map(end)))?;
    Ok(())
}

fn ended() -> Status {
    Status::new(StatusCode::BadSession, "the client is closed")
}

/// The umask of this process. umask(2) could return it only by changing it.
pub(crate) fn umask() -> u32 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    let umask = umask.and_then(|umask| u32::from_str_radix(umask.trim(), 8).ok());
    umask.unwrap_or(DEFAULT_UMASK)
}
