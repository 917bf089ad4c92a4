//! The class `penstock._core.Batches`: values under keys, for the key-value caches of inference
//! engines.
//!
//! Each value is a file in one directory. The file gets its name when it is complete, so that a
//! reader never finds a part of a value (protocol TR7).
//!
//! A call submits a batch and returns at once. When a batch has ended, an eventfd becomes readable,
//! and `drain_completions` returns the result. The buffers of a batch are released by threads of
//! Python only, because that needs the global interpreter lock.

use std::{
    collections::BTreeMap,
    os::fd::{AsRawFd as _, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::sync::Mutex;
use files::{Access, FileRange, HandleId, IfTaken, LastName, NewMode, Publisher};
use pyo3::{
    exceptions::{PyOSError, PyValueError},
    prelude::*,
};
use rustix::{
    event::{EventfdFlags, eventfd},
    io::{self, Errno},
};
use tokio::sync::{Semaphore, watch};
use types::{
    dentry::NAME_LENGTH_MAX,
    inode::Inode,
    rpc::meta::{CacheUse, NAMES_MAX},
    status::{Status, StatusCode},
};

use crate::{
    cluster::{Connection, umask},
    errors::path_error,
    file::RESOLVES_MAX,
    memory::{Memory, MemoryMut, check_apart, lending},
    namespace::{Namespace, make_directories},
};

/// The memory that the values of all operations under way may use, in units of `UNIT_BYTES`.
const UNITS_MAX: usize = 256;
/// An operation counts as at least this much. So `UNITS_MAX` operations are under way at the same
/// time at most.
const UNIT_BYTES: usize = 1 << 20;
/// One operation counts as at most this many units: larger values are transferred in pieces.
const VALUE_UNITS_MAX: usize = 64;
/// The permission bits of a directory and of a value, before the umask.
const DIRECTORY_MODE: u32 = 0o777;
const VALUE_MODE: u32 = 0o666;
/// How often a read that waits checks whether the storage nodes of its value have left the cluster.
const READABLE_EVERY: Duration = Duration::from_millis(200);

/// A store for values, whose operations run in the background.
#[pyclass(frozen, module = "penstock._core")]
#[derive(Debug)]
pub(crate) struct Batches {
    store: Arc<Store>,
    last_batch: AtomicU64,
    /// The buffers of batches whose result Python does not have. Locked only by threads that hold
    /// the GIL.
    buffers: Mutex<BTreeMap<u64, Buffers>>,
    is_closed: AtomicBool,
}

/// The buffers of a batch. They stay allocated until this is dropped.
#[derive(Debug)]
enum Buffers {
    None,
    Source(#[expect(dead_code, reason = "only kept")] Vec<Memory>),
    Target(#[expect(dead_code, reason = "only kept")] Vec<MemoryMut>),
}

/// The part that the tasks use.
#[derive(Debug)]
struct Store {
    connection: Connection,
    /// As it was when the store was opened.
    directory: Inode,
    publisher: Publisher,
    if_taken: IfTaken,
    units: Semaphore,
    event: OwnedFd,
    ended: Mutex<Vec<Completion>>,
    /// How many batches are under way.
    under_way: watch::Sender<usize>,
}

/// The number of a batch, whether all of it succeeded, the first error, and whether each key
/// succeeded or was found.
type Completion = (u64, bool, String, Vec<bool>);

/// An operation on a key.
enum Work {
    Get(&'static mut [u8]),
    Set(&'static [u8]),
    Delete,
}

/// For each key of a task, whether it has succeeded or was found.
type Results = Vec<Result<bool, Status>>;

/// What one task does.
enum Job {
    One(String, Work),
    /// Finds out which of these keys have values.
    Exist(Vec<String>),
}

#[pymethods]
impl Batches {
    /// Values are stored in `directory`, which is created if it does not exist. With `overwrites`,
    /// a value replaces an earlier one under the same key. Otherwise the earlier one stays.
    #[new]
    fn new(
        py: Python<'_>,
        cluster: &Bound<'_, Namespace>,
        directory: &[u8],
        overwrites: bool,
    ) -> PyResult<Self> {
        let connection = cluster.get().cluster.connection(py)?;
        let finding = connection.run(py, find_directory(&connection, directory))?;
        let event = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC);
        let event = event.map_err(|error| {
            PyOSError::new_err((error.raw_os_error(), "cannot create an eventfd"))
        })?;
        let directory = finding.map_err(|status| path_error(&status, directory))?;
        let mode = NewMode {
            mode: VALUE_MODE,
            umask: umask(),
        };
        Ok(Self {
            store: Arc::new(Store {
                publisher: Publisher::new(connection.user.clone(), directory.id, mode),
                directory,
                connection,
                if_taken: if overwrites {
                    IfTaken::Replace
                } else {
                    IfTaken::Fail
                },
                units: Semaphore::new(UNITS_MAX),
                event,
                ended: Mutex::new(Vec::new()),
                under_way: watch::Sender::new(0),
            }),
            last_batch: AtomicU64::new(0),
            buffers: Mutex::new(BTreeMap::new()),
            is_closed: AtomicBool::new(false),
        })
    }

    /// The descriptor of the eventfd.
    fn event_fd(&self) -> i32 {
        self.store.event.as_raw_fd()
    }

    /// Reads the values of `keys` into `buffers`. A value must be exactly as long as its buffer.
    fn submit_batch_get(&self, keys: Vec<String>, buffers: Vec<Bound<'_, PyAny>>) -> PyResult<u64> {
        check_lengths(&keys, &buffers)?;
        let memories = buffers.iter().map(MemoryMut::of);
        let mut memories: Vec<_> = memories.collect::<PyResult<_>>()?;
        check_apart(&memories)?;
        let targets = memories.iter_mut().map(|memory| {
            // SAFETY: `submit` keeps the memories until the batch has ended.
            Work::Get(unsafe { memory.unbounded() })
        });
        let work = keys
            .into_iter()
            .zip(targets)
            .map(|(key, work)| Job::One(key, work))
            .collect();
        self.submit(work, Buffers::Target(memories))
    }

    /// Stores the content of `buffers` under `keys`. The buffers must not change until the batch
    /// has ended.
    fn submit_batch_set(&self, keys: Vec<String>, buffers: Vec<Bound<'_, PyAny>>) -> PyResult<u64> {
        check_lengths(&keys, &buffers)?;
        let memories = buffers.iter().map(Memory::of);
        let memories: Vec<_> = memories.collect::<PyResult<_>>()?;
        let sources = memories.iter().map(|memory| {
            // SAFETY: `submit` keeps the memories until the batch has ended.
            Work::Set(unsafe { memory.unbounded() })
        });
        let work = keys
            .into_iter()
            .zip(sources)
            .map(|(key, work)| Job::One(key, work))
            .collect();
        self.submit(work, Buffers::Source(memories))
    }

    /// Finds out which keys have values.
    fn submit_batch_exists(&self, keys: Vec<String>) -> PyResult<u64> {
        let work = keys
            .chunks(NAMES_MAX)
            .map(|keys| Job::Exist(keys.to_vec()))
            .collect();
        self.submit(work, Buffers::None)
    }

    /// Removes values.
    fn submit_batch_delete(&self, keys: Vec<String>) -> PyResult<u64> {
        let work = keys
            .into_iter()
            .map(|key| Job::One(key, Work::Delete))
            .collect();
        self.submit(work, Buffers::None)
    }

    /// The results of all batches that have ended since the last call.
    fn drain_completions(&self) -> PyResult<Vec<Completion>> {
        self.check_usable()?;
        // First, so that a batch that ends from now on makes it readable again.
        let mut count = [0; 8];
        match io::read(&self.store.event, &mut count) {
            Ok(_) | Err(Errno::AGAIN) => {}
            Err(error) => {
                let message = "cannot read the eventfd";
                return Err(PyOSError::new_err((error.raw_os_error(), message)));
            }
        }
        let ended = std::mem::take(&mut *self.store.ended.lock());
        let mut buffers = self.buffers.lock();
        let unused: Vec<_> = ended.iter().map(|ended| buffers.remove(&ended.0)).collect();
        // The buffers are released after the lock, because that can run code of the program.
        drop(buffers);
        drop(unused);
        Ok(ended)
    }

    /// Waits for all batches that are under way. Later calls fail, except for this one.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let threads = self.store.connection.threads;
        if self.is_closed.swap(true, Ordering::Relaxed) || !threads.is_here() {
            return Ok(());
        }
        let waited = threads.wait(py, self.store.end());
        let buffers = std::mem::take(&mut *self.buffers.lock());
        if waited.is_err() {
            // Some batches still use their buffers.
            Box::leak(Box::new(buffers));
        }
        waited
    }
}

impl Drop for Batches {
    fn drop(&mut self) {
        Python::attach(|py| {
            if let Err(error) = self.close(py) {
                error.write_unraisable(py, None);
            }
        });
    }
}

impl Batches {
    fn check_usable(&self) -> PyResult<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(PyValueError::new_err("the store is closed"));
        }
        if !self.store.connection.threads.is_here() {
            let message = "the store was opened before this process was forked";
            return Err(PyOSError::new_err((Errno::BADF.raw_os_error(), message)));
        }
        Ok(())
    }

    fn submit(&self, work: Vec<Job>, buffers: Buffers) -> PyResult<u64> {
        self.check_usable()?;
        let batch = self.last_batch.fetch_add(1, Ordering::Relaxed) + 1;
        self.buffers.lock().insert(batch, buffers);
        self.store.under_way.send_modify(|count| *count += 1);
        let (store, threads) = (self.store.clone(), self.store.connection.threads);
        threads.enter(|| drop(threads.env.spawn("batch", store.run(batch, work))));
        Ok(batch)
    }
}

impl Store {
    /// Waits for all batches, and gives up the files that were created for further values.
    async fn end(&self) {
        let mut under_way = self.under_way.subscribe();
        // This cannot fail, because the store has the sender.
        let _is_idle = under_way.wait_for(|count| *count == 0).await.is_ok();
        self.connection.files.discard_stock(&self.publisher).await;
    }

    /// Runs all operations of a batch at the same time.
    async fn run(self: Arc<Self>, batch: u64, work: Vec<Job>) {
        let env = &self.connection.threads.env;
        let start = |job: Job| {
            let (store, keys) = (
                self.clone(),
                if let Job::Exist(keys) = &job {
                    keys.len()
                } else {
                    1
                },
            );
            let task = env.spawn("key", async move {
                match job {
                    Job::One(key, work) => vec![store.run_one(&key, work).await],
                    Job::Exist(keys) => store.exist(&keys).await,
                }
            });
            (task, keys)
        };
        let tasks: Vec<_> = work.into_iter().map(start).collect();
        let (mut found, mut first_error) = (Vec::with_capacity(tasks.len()), None);
        for (task, keys) in tasks {
            let panicked = || {
                vec![
                    Err(Status::new(
                        StatusCode::Internal,
                        "an operation has panicked"
                    ));
                    keys
                ]
            };
            for result in task.join().await.unwrap_or_else(panicked) {
                found.push(*result.as_ref().unwrap_or(&false));
                // A missing value must not hide a failure of the cluster.
                let errors = first_error.into_iter().chain(result.err());
                first_error = errors.min_by_key(|it: &Status| it.code == StatusCode::NotFound);
            }
        }
        let error = first_error.as_ref().map(ToString::to_string);
        let completion = (batch, error.is_none(), error.unwrap_or_default(), found);
        self.ended.lock().push(completion);
        // This fails only if the counter is full, and then the descriptor is readable.
        let _is_full = io::write(&self.event, &ONE).is_err();
        self.under_way.send_modify(|count| *count -= 1);
    }

    /// Returns false if there is no value under the key.
    async fn run_one(&self, key: &str, work: Work) -> Result<bool, Status> {
        let bytes = match &work {
            Work::Get(into) => into.len(),
            Work::Set(value) => value.len(),
            Work::Delete => 0,
        };
        let units = bytes.div_ceil(UNIT_BYTES).clamp(1, VALUE_UNITS_MAX);
        let units = u32::try_from(units).expect("at most VALUE_UNITS_MAX");
        let _permit = self.units.acquire_many(units).await;
        let name = file_name(key);
        let Connection { files, user, .. } = &self.connection;
        match work {
            Work::Get(into) => self.get(&name, into).await.map(|()| true),
            Work::Set(value) => self.set(&name, value).await.map(|()| true),
            Work::Delete => if_found(files.unlink(user, self.directory.id, &name).await),
        }
    }

    async fn get(&self, name: &[u8], into: &mut [u8]) -> Result<(), Status> {
        let mut left = RESOLVES_MAX;
        loop {
            left -= 1;
            match self.get_once(name, into).await {
                Err(status) if status.code == StatusCode::Stale && left > 0 => {}
                read => return read,
            }
        }
    }

    /// # Errors
    /// `Stale` when the value was replaced or removed between the lookup and the end of the read.
    async fn get_once(&self, name: &[u8], into: &mut [u8]) -> Result<(), Status> {
        let (files, wanted) = (&self.connection.files, into.len());
        let inode = self.find(name).await?;
        let handle = self.open(&inode, wanted as u64).await?;
        let range = FileRange {
            handle,
            offset: 0,
            into,
        };
        let unreadable = async {
            while files.is_readable(&inode) {
                files.env().sleep(READABLE_EVERY).await;
            }
        };
        let read = tokio::select! {
            biased;
            mut read = files.read_ranges(vec![range], Some(lending())) => read.pop(),
            () = unreadable => Some(Err(chain_is_away())),
        };
        files.close(handle);
        match read.expect("one range has one result")? {
            read if read == wanted => Ok(()),
            read => {
                let message = format!("only {read} of {wanted} bytes are left of the value");
                Err(Status::new(StatusCode::DataLost, message))
            }
        }
    }

    /// Asks for all keys with one request. A key that cannot be a name fails alone.
    async fn exist(&self, keys: &[String]) -> Results {
        let (Connection { files, user, .. }, _permit) =
            (&self.connection, self.units.acquire().await);
        let names: Vec<_> = keys.iter().map(|key| file_name(key)).collect();
        let is_name = |name: &&Vec<u8>| (1..=NAME_LENGTH_MAX).contains(&name.len());
        let asked = files.lookup_all(
            user,
            self.directory.id,
            names.iter().filter(is_name).cloned().collect(),
        );
        let mut found = asked.await.map(Vec::into_iter);
        let result = |name| match &mut found {
            _ if !is_name(&name) => Err(Status::new(
                StatusCode::NameTooLong,
                "the key is empty or too long",
            )),
            Ok(found) => if_found(
                self.note(
                    found
                        .next()
                        .flatten()
                        .ok_or_else(|| Status::new(StatusCode::NotFound, "no such name")),
                ),
            ),
            Err(status) => self.note(Err(status.clone())).map(|_| true),
        };
        names.iter().map(result).collect()
    }

    /// The file of a value.
    async fn find(&self, name: &[u8]) -> Result<Inode, Status> {
        let Connection { files, user, .. } = &self.connection;
        self.note(
            files
                .lookup(user, self.directory.id, name)
                .await
                .map(|it| it.value),
        )
    }

    /// Takes the result of a lookup. An engine reads what it has found a moment later, so a cache
    /// counts this as a use (protocol TR6).
    fn note(&self, found: Result<Inode, Status>) -> Result<Inode, Status> {
        let files = &self.connection.files;
        let found = match found {
            Ok(inode) if !files.is_readable(&inode) => Err(chain_is_away()),
            found => found,
        };
        match &found {
            Ok(inode) => files.note_use(inode, CacheUse::default()),
            Err(_) => files.note_use(&self.directory, CacheUse { hits: 0, misses: 1 }),
        }
        found
    }

    /// Opens the file of a value, which must have this length.
    async fn open(&self, inode: &Inode, wanted: u64) -> Result<HandleId, Status> {
        let Connection { files, user, .. } = &self.connection;
        let length = inode.length();
        if length != wanted {
            let message = format!("the value has {length} bytes, and the buffer {wanted}");
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        Ok(files.open(user, inode.id, Access::Read).await?.handle)
    }

    async fn set(&self, name: &[u8], value: &[u8]) -> Result<(), Status> {
        let Connection { files, user, .. } = &self.connection;
        let keeps = self.if_taken == IfTaken::Fail;
        if keeps && let Ok(inode) = files.lookup(user, self.directory.id, name).await {
            files.note_use(&inode.value, CacheUse::default());
            return Ok(());
        }
        let load = types::usage::Load::write(value.len() as u64);
        files
            .usage()
            .count(client::Asker::own(), self.directory.id, load);
        let published = files.publish(&self.publisher, name, value, self.if_taken);
        match published.await {
            // Another process has stored the value since the lookup.
            Err(status) if status.code == StatusCode::Exists => Ok(()),
            published => published,
        }
    }
}

/// What is written to an eventfd to make it readable.
#[allow(
    clippy::host_endian_bytes,
    reason = "the kernel expects an integer of this machine"
)]
const ONE: [u8; 8] = 1u64.to_ne_bytes();

/// A value that cannot be read now counts as missing.
fn chain_is_away() -> Status {
    Status::new(StatusCode::NotFound, "no storage node has the value now")
}

/// Whether an operation has found its name.
fn if_found<T>(result: Result<T, Status>) -> Result<bool, Status> {
    match result {
        Ok(_) => Ok(true),
        Err(status) if status.code == StatusCode::NotFound => Ok(false),
        Err(status) => Err(status),
    }
}

/// The name of the file for a key. Different keys have different names.
fn file_name(key: &str) -> Vec<u8> {
    let mut name = Vec::with_capacity(key.len());
    for (at, byte) in key.bytes().enumerate() {
        match byte {
            b'/' | b'%' | 0 => name.extend(format!("%{byte:02X}").into_bytes()),
            b'.' if at == 0 => name.extend(b"%2E"),
            _ => name.push(byte),
        }
    }
    name
}

fn check_lengths(keys: &[String], buffers: &[Bound<'_, PyAny>]) -> PyResult<()> {
    if keys.len() == buffers.len() {
        return Ok(());
    }
    let message = format!(
        "there are {} keys and {} buffers",
        keys.len(),
        buffers.len()
    );
    Err(PyValueError::new_err(message))
}

async fn find_directory(connection: &Connection, path: &[u8]) -> Result<Inode, Status> {
    make_directories(connection, path, DIRECTORY_MODE).await?;
    let found = connection.locate(path, LastName::Followed).await?;
    let missing = || Status::new(StatusCode::NotFound, "the directory was removed");
    found.inode.ok_or_else(missing)
}
