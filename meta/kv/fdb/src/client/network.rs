//! The thread of FoundationDB's client library, which can be started only once in a process.
//!
//! It must not run while the process exits, or the library crashes. So the last database that is
//! closed stops the thread. A process that exits without closing its databases ends immediately,
//! without running further exit handlers.

use std::{
    ffi::{c_int, c_void},
    io, ptr,
};

use common::sync::Mutex;
use foundationdb::{
    FdbError,
    api::{FdbApiBuilder, NetworkAutoStop},
};
use kv::KvError;

use super::error;

static NETWORK: Mutex<Network> = Mutex::new(Network::Unused);

enum Network {
    Unused,
    Running {
        /// Stops the thread and waits for its end when this is dropped.
        _thread: NetworkAutoStop,
        /// How many databases are open.
        databases: usize,
    },
    /// The thread has ended, and cannot be started again.
    Ended,
}

/// Starts the thread if it is not running yet, and opens a database. It is counted until `leave`.
pub(crate) fn enter<T>(open: impl FnOnce() -> Result<T, FdbError>) -> Result<T, KvError> {
    let mut network = NETWORK.lock();
    if matches!(*network, Network::Unused) {
        // Set first, because the library can be started only once, also if starting it fails.
        *network = Network::Ended;
        let selected = FdbApiBuilder::default()
            .build()
            .map_err(|error| KvError::Io {
                action: "use FoundationDB's client library, which must have version 7.3 or newer",
                kind: io::ErrorKind::Unsupported,
                detail: error.message().to_owned(),
            })?;
        *network = Network::Running {
            // SAFETY: the thread does not run while the process exits: see `leave` and
            // `end_at_once`.
            _thread: unsafe { selected.boot() }.map_err(error)?,
            databases: 0,
        };
    }
    let Network::Running { databases, .. } = &mut *network else {
        return Err(KvError::Closed);
    };
    let opened = open();
    // Registered each time, and after the library was used. Exit handlers run in reverse order, and
    // this one must run before the library destroys its objects.
    //
    // SAFETY: the handler can run on any thread and uses no argument. If it cannot be registered,
    // the process exits as without it.
    let _not_registered = unsafe { on_exit(end_at_once, ptr::null_mut()) };
    *databases += usize::from(opened.is_ok());
    opened.map_err(error)
}

/// Counts a closed database. For the last one, it waits until the thread has ended.
pub(crate) fn leave() {
    let mut network = NETWORK.lock();
    if let Network::Running { databases, .. } = &mut *network {
        *databases -= 1;
        if *databases == 0 {
            *network = Network::Ended;
        }
    }
}

unsafe extern "C" {
    /// Like `atexit`, and the handler gets the exit status (glibc).
    fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
}

/// Ends an exiting process immediately while the thread runs, so that the library's exit handlers
/// do not run. All acknowledged commits are in the cluster.
extern "C" fn end_at_once(status: c_int, _argument: *mut c_void) {
    // When the lock is taken, another thread is starting or stopping the library.
    let network = NETWORK.try_lock();
    if network.is_none_or(|network| matches!(*network, Network::Running { .. })) {
        // SAFETY: this only ends the process.
        unsafe { libc::_exit(status) };
    }
}
