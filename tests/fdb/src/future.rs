//! `FDBFuture`: a result that will be available later. The pointer comes from an `Arc`. The network
//! thread has another pointer until the future is ready.

use std::{
    ffi::{c_int, c_void},
    sync::{Arc, Mutex, MutexGuard},
};

use crate::{CLIENT_INVALID_OPERATION, Code};

type Callback = unsafe extern "C" fn(*const Future, *mut c_void);

/// The result of a future. Its bytes stay at the same address until the future is destroyed.
pub(crate) enum Outcome {
    Done,
    Version(u64),
    Value(Option<Vec<u8>>),
    Items { items: Items, more: bool },
}

/// Keys with their values, and the same items in the form that the interface requires. As in the
/// real library, this form is not aligned: it begins at the second byte.
pub(crate) struct Items {
    _owned: Vec<(Vec<u8>, Vec<u8>)>,
    views: Vec<u8>,
    count: usize,
}

/// `FDBKeyValue`: `#pragma pack(push, 4)`.
#[repr(C, packed(4))]
struct KeyValue {
    key: *const u8,
    key_length: c_int,
    value: *const u8,
    value_length: c_int,
}

// SAFETY: the pointers refer to `_owned`, which never changes.
unsafe impl Send for Items {}

impl Items {
    pub(crate) fn new(owned: Vec<(Vec<u8>, Vec<u8>)>) -> Self {
        let view = |(key, value): &(Vec<u8>, Vec<u8>)| KeyValue {
            key: key.as_ptr(),
            key_length: length(key),
            value: value.as_ptr(),
            value_length: length(value),
        };
        let mut views = vec![0; 1 + owned.len() * size_of::<KeyValue>()];
        let mut next = views[1..].as_mut_ptr().cast::<KeyValue>();
        for item in &owned {
            // SAFETY: there is space for this number of items.
            unsafe {
                next.write_unaligned(view(item));
                next = next.add(1);
            }
        }
        Self {
            views,
            count: owned.len(),
            _owned: owned,
        }
    }
}

fn length<T>(items: &[T]) -> c_int {
    c_int::try_from(items.len()).unwrap_or(c_int::MAX)
}

pub(crate) struct Future(Mutex<State>);

#[derive(Default)]
struct State {
    outcome: Option<Result<Outcome, Code>>,
    callback: Option<(Callback, Parameter)>,
}

struct Parameter(*mut c_void);

// SAFETY: the interface says that callbacks run on another thread, so the caller must permit this.
unsafe impl Send for Parameter {}

impl Future {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("nothing panics with this lock")
    }
}

/// A future, and the function that makes it ready.
pub(crate) fn begin() -> (
    *const Future,
    impl FnOnce(Result<Outcome, Code>) + Send + 'static,
) {
    let future = Arc::new(Future(Mutex::default()));
    (Arc::into_raw(future.clone()), move |outcome| {
        let callback = {
            let mut state = future.state();
            state.outcome = Some(outcome);
            state.callback.take()
        };
        if let Some((callback, Parameter(parameter))) = callback {
            // SAFETY: as promised by the caller of `fdb_future_set_callback`.
            unsafe { callback(Arc::as_ptr(&future), parameter) };
        }
    })
}

/// Runs `take` with the result of a future.
///
/// # Safety
/// `future` comes from `begin` and was not destroyed.
unsafe fn outcome(future: *const Future, take: impl FnOnce(&Outcome) -> bool) -> Code {
    // SAFETY: the caller's promise.
    let state = unsafe { &*future }.state();
    match &state.outcome {
        Some(Ok(outcome)) if take(outcome) => 0,
        Some(Err(code)) => *code,
        Some(Ok(_)) | None => CLIENT_INVALID_OPERATION,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_destroy(future: *const Future) {
    // SAFETY: the pointer is that of `begin`, and this is its last use.
    drop(unsafe { Arc::from_raw(future) });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_is_ready(future: *const Future) -> c_int {
    // SAFETY: the future was not destroyed.
    unsafe { &*future }.state().outcome.is_some().into()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_set_callback(
    future: *const Future,
    callback: Callback,
    parameter: *mut c_void,
) -> Code {
    {
        // SAFETY: the future was not destroyed.
        let mut state = unsafe { &*future }.state();
        if state.outcome.is_none() {
            state.callback = Some((callback, Parameter(parameter)));
            return 0;
        }
    }
    // SAFETY: the caller gives a function with these parameters.
    unsafe { callback(future, parameter) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_get_error(future: *const Future) -> Code {
    // SAFETY: the future was not destroyed.
    unsafe { outcome(future, |_| true) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_get_int64(future: *const Future, out: *mut i64) -> Code {
    let take = |outcome: &Outcome| {
        let Outcome::Version(version) = outcome else {
            return false;
        };
        // SAFETY: the caller gives a valid pointer for the number.
        unsafe { *out = i64::try_from(*version).unwrap_or(i64::MAX) };
        true
    };
    // SAFETY: the future was not destroyed.
    unsafe { outcome(future, take) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_get_value(
    future: *const Future,
    present: *mut c_int,
    value: *mut *const u8,
    value_length: *mut c_int,
) -> Code {
    let take = |outcome: &Outcome| {
        let Outcome::Value(found) = outcome else {
            return false;
        };
        let bytes = found.as_deref().unwrap_or_default();
        // SAFETY: the caller gives valid pointers for all three.
        unsafe {
            *present = found.is_some().into();
            *value = bytes.as_ptr();
            *value_length = length(bytes);
        }
        true
    };
    // SAFETY: the future was not destroyed.
    unsafe { outcome(future, take) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_future_get_keyvalue_array(
    future: *const Future,
    out: *mut *const c_void,
    count: *mut c_int,
    out_more: *mut c_int,
) -> Code {
    let take = |outcome: &Outcome| {
        let Outcome::Items { items, more } = outcome else {
            return false;
        };
        // SAFETY: the caller gives valid pointers for all three.
        unsafe {
            *out = items.views[1..].as_ptr().cast();
            *count = c_int::try_from(items.count).unwrap_or(c_int::MAX);
            *out_more = (*more).into();
        }
        true
    };
    // SAFETY: the future was not destroyed.
    unsafe { outcome(future, take) }
}
