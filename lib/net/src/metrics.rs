//! The names of this crate's metrics, and the only functions that record them.
//!
//! Those that each request changes are looked up once.

use std::{cell::RefCell, ptr, sync::LazyLock, time::Duration};

use ::metrics::{Counter, Histogram, counter, gauge, histogram};
use rustc_hash::FxHashMap;

/// Requests answered by a server, by method and result (`ok` or the name of the status code).
const REQUESTS: &str = "net_requests_total";
/// Time from a request's arrival to its reply, by method.
const REQUEST_SECONDS: &str = "net_request_seconds";
/// Time of a call as the caller sees it, by method.
const CALL_SECONDS: &str = "net_call_seconds";
/// Failed calls, by method and status code.
const CALL_FAILURES: &str = "net_call_failures_total";
/// Payload bytes, by direction: `pulled` and `pushed` by this server.
const PAYLOAD_BYTES: &str = "net_payload_bytes_total";
/// Connections that were opened, by both sides, by transport: `tcp`, `shm` (shared memory) or
/// `rdma`.
const OPENED: &str = "net_connections_opened_total";
/// Registrations of memory with an RDMA card. A steady load needs none.
const REGISTRATIONS: &str = "net_rdma_registrations_total";
/// Connections that ended, by reason.
const CLOSED: &str = "net_connections_closed_total";
/// Connections a server holds now.
const CONNECTIONS: &str = "net_server_connections";

/// Payload bytes of calls to servers with several addresses, by address.
const PATH_BYTES: &str = "net_path_bytes_total";
/// Failed checks of such an address.
const PATH_FAILURES: &str = "net_path_failures_total";

/// A name counts by its address. If it has two, both entries refer to the same metrics.
type ByMethodAndCode = FxHashMap<(*const str, Option<u16>), (Counter, Histogram)>;

pub(crate) fn request(
    method: &'static str,
    code: Option<types::status::StatusCode>,
    took: Duration,
) {
    thread_local! {
        /// Looking them up would take ten allocations.
        static KNOWN: RefCell<ByMethodAndCode> = RefCell::default();
    }
    let look_up = || {
        let code = code.map_or("ok".to_owned(), |code| format!("{code:?}"));
        (
            counter!(REQUESTS, "method" => method, "code" => code),
            histogram!(REQUEST_SECONDS, "method" => method),
        )
    };
    KNOWN.with_borrow_mut(|known| {
        let (requests, seconds) = known
            .entry((ptr::from_ref(method), code.map(|it| it as u16)))
            .or_insert_with(look_up);
        requests.increment(1);
        seconds.record(took.as_secs_f64());
    });
}

pub(crate) fn call(method: &'static str, code: Option<types::status::StatusCode>, took: Duration) {
    if let Some(code) = code {
        failed_call(method, code);
    }
    thread_local! {
        /// As in `request`.
        static KNOWN: RefCell<FxHashMap<*const str, Histogram>> = RefCell::default();
    }
    KNOWN.with_borrow_mut(|known| {
        let look_up = || histogram!(CALL_SECONDS, "method" => method);
        known
            .entry(ptr::from_ref(method))
            .or_insert_with(look_up)
            .record(took.as_secs_f64());
    });
}

pub(crate) fn failed_call(method: &'static str, code: types::status::StatusCode) {
    counter!(CALL_FAILURES, "method" => method, "code" => format!("{code:?}")).increment(1);
}

pub(crate) fn registered() {
    counter!(REGISTRATIONS).increment(1);
}

pub(crate) fn pulled(bytes: usize) {
    static PULLED: LazyLock<Counter> =
        LazyLock::new(|| counter!(PAYLOAD_BYTES, "direction" => "pulled"));
    PULLED.increment(bytes as u64);
}

pub(crate) fn pushed(bytes: usize) {
    static PUSHED: LazyLock<Counter> =
        LazyLock::new(|| counter!(PAYLOAD_BYTES, "direction" => "pushed"));
    PUSHED.increment(bytes as u64);
}

pub(crate) fn greeted(transport: &'static str) {
    counter!(OPENED, "transport" => transport).increment(1);
}

pub(crate) fn closed(reason: &'static str) {
    counter!(CLOSED, "reason" => reason).increment(1);
}

pub(crate) fn connection_opened() {
    gauge!(CONNECTIONS).increment(1);
}

pub(crate) fn connection_closed() {
    gauge!(CONNECTIONS).decrement(1);
}

pub(crate) fn path_bytes(address: &str) -> Counter {
    counter!(PATH_BYTES, "address" => address.to_owned())
}

pub(crate) fn path_failed(address: &str) {
    counter!(PATH_FAILURES, "address" => address.to_owned()).increment(1);
}
