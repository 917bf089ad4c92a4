//! Rings.
#![allow(
    clippy::disallowed_types,
    reason = "see `pause`; threads can wait for a lock of this module while Python forks"
)]

use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{self, Arc, MutexGuard, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use common::{env::Env, sync::Mutex};
use pyo3::{exceptions::PyValueError, prelude::*};
use ring::{Completion, Direction, Errno, File, Io, Ring, RingOptions, Session};

use super::{files::registered_file, iovec::Iovec, os_error};
use crate::local::Local;

/// The size of a ring without entries, and of each entry, as in the library for C programs. Rings
/// need no memory of the program, so this only has to be plausible.
const HEADER_BYTES: usize = 256;
const ENTRY_BYTES: usize = 80;

/// A queue of I/Os for the process of a mount.
#[pyclass(frozen, name = "ioring", module = "hf3fs_py_usrbio")]
#[derive(Debug)]
pub(crate) struct Ioring {
    /// `None` after `destroy`. The child of a fork must not use it: each process would take results
    /// of the other one.
    ring: Mutex<Option<Local<Arc<Ring>>>>,
    entries: u32,
    /// For each id, the I/Os whose results were not taken yet, in the order in which they were
    /// prepared. There can be several: `Ring::wait` makes an id free before it returns the result.
    prepared: sync::Mutex<Vec<VecDeque<Prepared>>>,
    /// Results of a wait that a signal handler has ended. The next wait returns them.
    kept: Mutex<Vec<Ended>>,
    /// Locked by the thread that waits for results, because only one may do so at a time.
    waiting: sync::Mutex<()>,
    env: Env,
}

/// What an I/O uses until its result is there.
#[derive(Debug)]
struct Prepared {
    iov: Py<Iovec>,
    userdata: Py<PyAny>,
    // The mount process may not have taken the I/O yet when the program ends the registration.
    _file: Arc<File>,
}

/// An I/O and its result.
type Ended = (Prepared, i64);

impl Ioring {
    fn ring(&self) -> PyResult<Local<Arc<Ring>>> {
        let ring = self.ring.lock().clone();
        let ring = ring.ok_or_else(|| PyValueError::new_err("the ring was destroyed"))?;
        if ring.is_here() {
            Ok(ring)
        } else {
            Err(os_error(Errno::NOTCONN))
        }
    }

    fn lock_prepared(&self) -> MutexGuard<'_, Vec<VecDeque<Prepared>>> {
        let locked = self.prepared.lock();
        locked.unwrap_or_else(PoisonError::into_inner)
    }

    /// The time at which a wait ends. `None` if it has no limit.
    fn deadline(&self, timeout: Option<&Bound<'_, PyAny>>) -> PyResult<Option<SystemTime>> {
        let Some(timeout) = timeout else {
            return Ok(None);
        };
        let seconds: f64 = match timeout.extract() {
            Ok(seconds) => seconds,
            Err(_) => timeout.call_method0("total_seconds")?.extract()?,
        };
        let now = UNIX_EPOCH + Duration::from_nanos(self.env.wall().0);
        // A longer time than `Duration` can hold is no limit.
        let timeout = Duration::try_from_secs_f64(seconds.max(0.0)).ok();
        Ok(timeout.and_then(|timeout| now.checked_add(timeout)))
    }

    /// Adds the I/Os that have ended to `done`. The caller has locked `waiting`.
    fn take(&self, completions: &[Completion], done: &mut Vec<Ended>) {
        let mut prepared = self.lock_prepared();
        done.extend(completions.iter().map(|completion| {
            let io = prepared[completion.id as usize].pop_front();
            (io.expect("`prepare` has stored it"), completion.result)
        }));
    }
}

/// Stores the results in the objects of their I/Os, and returns these.
fn finish(done: Vec<Ended>) -> Vec<Py<Iovec>> {
    let finish = |(io, result): Ended| {
        io.iov.get().complete(result, io.userdata);
        io.iov
    };
    done.into_iter().map(finish).collect()
}

#[pymethods]
impl Ioring {
    /// `timeout` is in milliseconds.
    #[new]
    #[pyo3(signature = (
        hf3fs_mount_point, entries, for_read=true, io_depth=0, priority=None, timeout=None, numa=-1, flags=0
    ))]
    #[expect(
        clippy::too_many_arguments,
        reason = "programs for 3FS pass all of them"
    )]
    fn new(
        py: Python<'_>,
        hf3fs_mount_point: PathBuf,
        entries: u32,
        for_read: bool,
        io_depth: i32,
        priority: Option<i32>,
        timeout: Option<u32>,
        numa: i32,
        flags: u64,
    ) -> PyResult<Self> {
        // The memory of the ring belongs to the process of the mount.
        let _not_needed = numa;
        let options = RingOptions {
            entries,
            direction: direction(for_read),
            depth: io_depth,
            timeout: Duration::from_millis(timeout.unwrap_or_default().into()),
            priority: priority.unwrap_or_default(),
            flags,
        };
        let ring = py.detach(|| Session::at(&hf3fs_mount_point)?.ring(&options));
        let ring = ring.map_err(os_error)?;
        Ok(Self {
            ring: Mutex::new(Some(Local::new(Arc::new(ring)))),
            entries,
            prepared: sync::Mutex::new((0..entries).map(|_| VecDeque::new()).collect()),
            kept: Mutex::new(Vec::new()),
            waiting: sync::Mutex::new(()),
            env: Env::real(),
        })
    }

    /// The size of the memory that 3FS needs for a ring.
    #[staticmethod]
    fn size_for_entries(entries: usize) -> usize {
        HEADER_BYTES.saturating_add(entries.saturating_mul(ENTRY_BYTES))
    }

    /// How many I/Os can be in the ring.
    #[getter]
    fn entries(&self) -> u32 {
        self.entries
    }

    /// Adds an I/O for all bytes of `iov`, at the offset `off` of a registered file. It may start
    /// at once. `wait` returns `iov` when it has ended.
    #[pyo3(signature = (iov, read, fd, off, userdata=None))]
    fn prepare<'py>(
        slf: Bound<'py, Self>,
        iov: Bound<'py, Iovec>,
        read: bool,
        fd: i32,
        off: u64,
        userdata: Option<Py<PyAny>>,
    ) -> PyResult<Bound<'py, Self>> {
        let this = slf.get();
        let ring = this.ring()?;
        if direction(read) != ring.direction() {
            return Err(os_error(Errno::INVAL));
        }
        let file = registered_file(fd).map_err(os_error)?;
        let userdata = userdata.unwrap_or_else(|| slf.py().None());
        let (memory_offset, length) = iov.get().range();
        // Another thread can get the result before `Ring::prepare` returns. It then waits for this
        // lock.
        let mut prepared = this.lock_prepared();
        let id = ring.prepare(&Io {
            memory: iov.get().memory(),
            memory_offset,
            file: &file,
            file_offset: off,
            length,
        });
        let id = id.map_err(os_error)? as usize;
        prepared[id].push_back(Prepared {
            iov: iov.unbind(),
            userdata,
            _file: file,
        });
        drop(prepared);
        Ok(slf)
    }

    /// Tells the process of the mount that there are I/Os.
    fn submit(slf: Bound<'_, Self>) -> PyResult<Bound<'_, Self>> {
        slf.get().ring()?.submit().map_err(os_error)?;
        Ok(slf)
    }

    /// Waits for at least `min_results` I/Os, but not longer than `timeout` (a `timedelta`, or
    /// seconds). Returns at most `max_results`, or `min_results` if that is more.
    #[pyo3(signature = (*, max_results=0, min_results=0, timeout=None))]
    fn wait(
        &self,
        py: Python<'_>,
        max_results: usize,
        min_results: usize,
        timeout: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Vec<Py<Iovec>>> {
        let (ring, deadline) = (self.ring()?, self.deadline(timeout)?);
        let max = max_results.max(min_results).max(1);
        let mut done = {
            let mut kept = self.kept.lock();
            let some = kept.len().min(max);
            kept.drain(..some).collect::<Vec<_>>()
        };
        loop {
            let (max, min) = (max - done.len(), min_results.saturating_sub(done.len()));
            let waited = py.detach(|| {
                let _one = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
                let mut completions = Vec::new();
                let waited = ring.wait(&mut completions, max, min, deadline);
                self.take(&completions, &mut done);
                waited
            });
            match waited {
                Ok(()) => return Ok(finish(done)),
                Err(Errno::INTR) => {
                    if let Err(exception) = py.check_signals() {
                        self.kept.lock().append(&mut done);
                        return Err(exception);
                    }
                }
                Err(_) if !done.is_empty() => return Ok(finish(done)),
                Err(error) => return Err(os_error(error)),
            }
        }
    }

    /// Removes the ring. I/Os under way continue, and their results are lost.
    fn destroy(&self) {
        drop(self.ring.lock().take());
    }
}

fn direction(is_read: bool) -> Direction {
    if is_read {
        Direction::Read
    } else {
        Direction::Write
    }
}
