//! A substitute for FoundationDB, for tests: a client library, and a `server` that several
//! processes can share. The library implements the part of the C interface
//! (apple.github.io/foundationdb/api-c.html) that `kv_fdb` uses. Without a cluster file, the store
//! is in the memory of the process.
//!
//! It also reproduces some surprising behaviour of the real library (7.3.79):
//! - Versions advance with time, and not by one with each commit.
//! - Clearing a key that is too long to exist is ignored, and a commit without any write has the
//!   version -1.
//! - Pages end after 80,000 bytes and at borders of shards, and say that there is more when their
//!   limit is met exactly.
//! - Requests wait without a limit while the server is away.
//! - The process crashes if it exits while the network thread is running, and if the thread is
//!   stopped during the exit.
//!
//! With a store in the process, most futures are ready at once. `PENSTOCK_FDB_FAULTS=N` makes one
//! in N commits fail, either with a conflict or with an unknown result. In the second case, the
//! commit may or may not have taken place.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "nothing of ours is used here, not even its mutex and its clock"
)]

mod database;
mod future;
mod messages;
mod network;
pub mod server;
mod store;
mod transaction;

use std::ffi::{c_char, c_int};

/// The number of an error; 0 means no error.
type Code = c_int;

const TRANSACTION_TOO_OLD: Code = 1007;
const FUTURE_VERSION: Code = 1009;
const NOT_COMMITTED: Code = 1020;
const COMMIT_UNKNOWN: Code = 1021;
const PROCESS_BEHIND: Code = 1037;
const DATABASE_LOCKED: Code = 1038;
const TRANSACTION_TOO_LARGE: Code = 2101;
const NO_CLUSTER_FILE: Code = 1515;
const CONNECTION_STRING_INVALID: Code = 2104;
const CLIENT_INVALID_OPERATION: Code = 2000;
const KEY_TOO_LARGE: Code = 2102;
const VALUE_TOO_LARGE: Code = 2103;

/// The version of the interface that is implemented here.
const API_VERSION: c_int = 730;

#[unsafe(no_mangle)]
extern "C" fn fdb_select_api_version_impl(runtime: c_int, header: c_int) -> Code {
    const API_VERSION_NOT_SUPPORTED: Code = 2203;
    if runtime == API_VERSION && header == API_VERSION {
        0
    } else {
        API_VERSION_NOT_SUPPORTED
    }
}

#[unsafe(no_mangle)]
extern "C" fn fdb_get_max_api_version() -> c_int {
    API_VERSION
}

#[unsafe(no_mangle)]
extern "C" fn fdb_get_error(code: Code) -> *const c_char {
    let text = match code {
        0 => c"success",
        TRANSACTION_TOO_OLD => c"transaction is too old",
        FUTURE_VERSION => c"request for future version",
        NO_CLUSTER_FILE => c"no cluster file found in current directory or default location",
        CONNECTION_STRING_INVALID => c"connection string invalid",
        NOT_COMMITTED => c"not committed due to conflict",
        COMMIT_UNKNOWN => c"commit unknown result",
        CLIENT_INVALID_OPERATION => c"invalid operation",
        DATABASE_LOCKED => c"database is locked",
        KEY_TOO_LARGE => c"key length exceeds limit",
        VALUE_TOO_LARGE => c"value length exceeds limit",
        _ => c"an error that the substitute does not know",
    };
    text.as_ptr()
}

#[unsafe(no_mangle)]
extern "C" fn fdb_error_predicate(predicate: c_int, code: Code) -> c_int {
    const RETRYABLE: c_int = 50_000;
    const MAYBE_COMMITTED: c_int = 50_001;
    const RETRYABLE_NOT_COMMITTED: c_int = 50_002;
    let is_refused = [
        TRANSACTION_TOO_OLD,
        FUTURE_VERSION,
        NOT_COMMITTED,
        PROCESS_BEHIND,
        DATABASE_LOCKED,
    ]
    .contains(&code);
    let holds = match predicate {
        RETRYABLE => is_refused || code == COMMIT_UNKNOWN,
        MAYBE_COMMITTED => code == COMMIT_UNKNOWN,
        RETRYABLE_NOT_COMMITTED => is_refused,
        _ => false,
    };
    holds.into()
}

fn abort(why: &str) -> ! {
    eprintln!("the substitute for FoundationDB's client library: {why}");
    std::process::abort();
}
