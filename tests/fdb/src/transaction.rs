//! `FDBTransaction`: collects the changes for a commit, and reads from one version.

use std::{
    ffi::c_int,
    ops::Range,
    slice,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::{
    CLIENT_INVALID_OPERATION, Code,
    database::Database,
    future::{self, Future, Items, Outcome},
    messages::{Reply, Request},
    store::{Commit, Limits, Mutation},
};

pub(crate) struct Transaction(Mutex<State>, Database);

#[derive(Default)]
struct State {
    commit: Commit,
    is_urgent: bool,
    /// -1 for a commit that wrote nothing.
    committed: Option<i64>,
}

type Shared = Arc<Transaction>;

impl Transaction {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("nothing panics with this lock")
    }

    /// The version that is read.
    fn read_version(&self) -> u64 {
        let version = self.state().commit.read_version;
        version.unwrap_or_else(|| crate::abort("only a transaction that has its version can read"))
    }

    fn ask(self: Arc<Self>, request: Request) -> *const Future {
        let ((future, complete), database) = (future::begin(), self.1.clone());
        database.ask(request, move |reply| {
            complete(reply.map(|reply| self.take(reply)))
        });
        future
    }

    fn take(&self, reply: Reply) -> Outcome {
        match reply {
            Reply::Version(version) => {
                Outcome::Version(*self.state().commit.read_version.get_or_insert(version))
            }
            Reply::Value(value) => Outcome::Value(value),
            Reply::Page((items, more)) => Outcome::Items {
                items: Items::new(items),
                more,
            },
            Reply::Committed(version) => {
                self.state().committed =
                    version.map_or(Some(-1), |version| i64::try_from(version).ok());
                Outcome::Done
            }
        }
    }
}

/// # Safety
/// `transaction` comes from `fdb_database_create_transaction` and was not destroyed.
unsafe fn share(transaction: *const Transaction) -> Shared {
    // SAFETY: the caller's promise; the pointer keeps its own count.
    unsafe {
        Arc::increment_strong_count(transaction);
        Arc::from_raw(transaction)
    }
}

/// # Safety
/// There are at least `length` bytes at `start`.
unsafe fn bytes(start: *const u8, length: c_int) -> Vec<u8> {
    match usize::try_from(length) {
        Ok(0) | Err(_) => Vec::new(),
        // SAFETY: the caller's promise.
        Ok(length) => unsafe { slice::from_raw_parts(start, length) }.to_vec(),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_database_create_transaction(
    database: *const Database,
    out: *mut *const Transaction,
) -> Code {
    // SAFETY: the database was not destroyed.
    let transaction = Arc::new(Transaction(Mutex::default(), unsafe { &*database }.clone()));
    // SAFETY: the caller gives a valid pointer.
    unsafe { *out = Arc::into_raw(transaction) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_destroy(transaction: *const Transaction) {
    // SAFETY: the pointer was created above, and this is its last use.
    drop(unsafe { Arc::from_raw(transaction) });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_get_read_version(
    transaction: *const Transaction,
) -> *const Future {
    // SAFETY: it was not destroyed.
    let transaction = unsafe { share(transaction) };
    let is_urgent = transaction.state().is_urgent;
    transaction.ask(Request::ReadVersion { is_urgent })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_set_option(
    transaction: *const Transaction,
    option: c_int,
    _value: *const u8,
    _length: c_int,
) -> Code {
    const PRIORITY_SYSTEM_IMMEDIATE: c_int = 200;
    if option != PRIORITY_SYSTEM_IMMEDIATE {
        return CLIENT_INVALID_OPERATION;
    }
    // SAFETY: it was not destroyed.
    unsafe { &*transaction }.state().is_urgent = true;
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_set_read_version(
    transaction: *const Transaction,
    version: i64,
) {
    // SAFETY: it was not destroyed.
    let transaction = unsafe { &*transaction };
    transaction.state().commit.read_version = u64::try_from(version).ok();
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_get(
    transaction: *const Transaction,
    key: *const u8,
    key_length: c_int,
    _snapshot: c_int,
) -> *const Future {
    // SAFETY: it was not destroyed, and the key has the given length.
    let (transaction, key) = unsafe { (share(transaction), bytes(key, key_length)) };
    let version = transaction.read_version();
    transaction.ask(Request::Get { version, key })
}

/// Supports only ranges between two keys, as `fdb_c.h` creates them with
/// FDB_KEYSEL_FIRST_GREATER_OR_EQUAL.
#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_get_range(
    transaction: *const Transaction,
    begin: *const u8,
    begin_length: c_int,
    begin_or_equal: c_int,
    begin_offset: c_int,
    end: *const u8,
    end_length: c_int,
    end_or_equal: c_int,
    end_offset: c_int,
    limit_items: c_int,
    target_bytes: c_int,
    _mode: c_int,
    _iteration: c_int,
    _snapshot: c_int,
    reverse: c_int,
) -> *const Future {
    let selectors = (begin_or_equal, begin_offset, end_or_equal, end_offset);
    // SAFETY: it was not destroyed, and the keys have the given lengths.
    let (transaction, range) = unsafe {
        let range = bytes(begin, begin_length)..bytes(end, end_length);
        (share(transaction), range)
    };
    // 0 means no limit.
    let limit = |limit| match usize::try_from(limit) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(limit) => limit,
    };
    let limits = Limits {
        items: limit(limit_items),
        bytes: limit(target_bytes),
        reverse: reverse != 0,
    };
    if selectors != (0, 1, 0, 1) {
        crate::abort("there is no such key selector");
    }
    let version = transaction.read_version();
    transaction.ask(Request::Page {
        version,
        range,
        limits,
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_set(
    transaction: *const Transaction,
    key: *const u8,
    key_length: c_int,
    value: *const u8,
    value_length: c_int,
) {
    // SAFETY: it was not destroyed, and both have the given lengths.
    let (transaction, key, value) = unsafe {
        let (key, value) = (bytes(key, key_length), bytes(value, value_length));
        (&*transaction, key, value)
    };
    let mutation = Mutation::Set(key.clone(), value.clone());
    transaction.state().commit.write(&key, &value, mutation);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_clear(
    transaction: *const Transaction,
    key: *const u8,
    key_length: c_int,
) {
    // SAFETY: it was not destroyed, and the key has the given length.
    let (transaction, key) = unsafe { (&*transaction, bytes(key, key_length)) };
    let after = [&key[..], &[0]].concat();
    transaction.state().commit.clear(key..after);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_clear_range(
    transaction: *const Transaction,
    begin: *const u8,
    begin_length: c_int,
    end: *const u8,
    end_length: c_int,
) {
    // SAFETY: it was not destroyed, and both have the given lengths.
    let (transaction, range) = unsafe {
        let range = bytes(begin, begin_length)..bytes(end, end_length);
        (&*transaction, range)
    };
    transaction.state().commit.clear(range);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_atomic_op(
    transaction: *const Transaction,
    key: *const u8,
    key_length: c_int,
    parameter: *const u8,
    parameter_length: c_int,
    operation: c_int,
) {
    const ADD: c_int = 2;
    const MAX: c_int = 12;
    const SET_VERSIONSTAMPED_KEY: c_int = 14;
    // SAFETY: it was not destroyed, and both have the given lengths.
    let (transaction, sent, parameter) = unsafe {
        let (key, parameter) = (bytes(key, key_length), bytes(parameter, parameter_length));
        (&*transaction, key, parameter)
    };
    let (mut key, value) = (sent.clone(), parameter.clone());
    let number = <[u8; 8]>::try_from(parameter.as_slice());
    let mutation = match (operation, number) {
        (ADD, Ok(number)) => Mutation::Add(key, number),
        (MAX, Ok(number)) => Mutation::Max(key, number),
        (SET_VERSIONSTAMPED_KEY, _) => {
            let place = key.split_off(key.len().saturating_sub(4));
            let place = <[u8; 4]>::try_from(place.as_slice()).map(u32::from_le_bytes);
            let place = place.map_or(usize::MAX, |place| place as usize);
            if place.saturating_add(10) > key.len() {
                crate::abort("there is no room for a versionstamp");
            }
            Mutation::SetStamped(key, place, parameter)
        }
        _ => crate::abort("there is no such atomic operation"),
    };
    let commit = &mut transaction.state().commit;
    commit.write(&sent, &value, mutation);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_add_conflict_range(
    transaction: *const Transaction,
    begin: *const u8,
    begin_length: c_int,
    end: *const u8,
    end_length: c_int,
    kind: c_int,
) -> Code {
    const READ: c_int = 0;
    const WRITE: c_int = 1;
    // SAFETY: it was not destroyed, and both have the given lengths.
    let (transaction, range): (_, Range<Vec<u8>>) = unsafe {
        let range = bytes(begin, begin_length)..bytes(end, end_length);
        (&*transaction, range)
    };
    let commit = &mut transaction.state().commit;
    match kind {
        READ => commit.add_read_conflict(range),
        WRITE => commit.add_write_conflict(range),
        _ => return CLIENT_INVALID_OPERATION,
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_commit(transaction: *const Transaction) -> *const Future {
    // SAFETY: it was not destroyed.
    let transaction = unsafe { share(transaction) };
    let commit = std::mem::take(&mut transaction.state().commit);
    let is_urgent = transaction.state().is_urgent;
    transaction.ask(Request::Commit { commit, is_urgent })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_transaction_get_committed_version(
    transaction: *const Transaction,
    out: *mut i64,
) -> Code {
    // SAFETY: it was not destroyed.
    let committed = unsafe { &*transaction }.state().committed;
    let Some(version) = committed else {
        return CLIENT_INVALID_OPERATION;
    };
    // SAFETY: the caller gives a valid pointer for the number.
    unsafe { *out = version };
    0
}
