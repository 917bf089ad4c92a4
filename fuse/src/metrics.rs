//! The names of this crate's metrics, and the only functions that record them.

use std::{cell::RefCell, ptr, time::Duration};

use ::metrics::{Histogram, histogram};
use rustc_hash::FxHashMap;

/// Time from the arrival of a request to its answer, by operation.
const REQUEST_SECONDS: &str = "fuse_request_seconds";

pub(crate) fn request(operation: &'static str, took: Duration) {
    thread_local! {
        /// The registry needs far longer to find a histogram than this needs to record a value.
        static KNOWN: RefCell<FxHashMap<*const str, Histogram>> = RefCell::default();
    }
    let look_up = || histogram!(REQUEST_SECONDS, "operation" => operation);
    KNOWN.with_borrow_mut(|known| {
        let seconds = known
            .entry(ptr::from_ref(operation))
            .or_insert_with(look_up);
        seconds.record(took.as_secs_f64());
    });
}
