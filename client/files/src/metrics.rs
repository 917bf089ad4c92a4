//! The names of this crate's metrics, and the only functions that record them.

use std::sync::LazyLock;

use ::metrics::{Counter, Gauge, counter, gauge};

/// Bytes that were read ahead of programs, and those of them that programs have asked for, by use.
const READ_AHEAD: &str = "client_read_ahead_bytes_total";
/// Length reports that failed and are sent again.
const FAILED_REPORTS: &str = "client_failed_length_reports_total";
/// Memory of data that programs have written and that is not on the chains yet.
const BUFFERED: &str = "client_buffered_bytes";
/// Requests to metadata servers for which programs on a mount have waited, by reason: the method.
const AWAITED: &str = "client_awaited_requests_total";

pub(crate) fn fetched(count: usize) {
    static FETCHED: LazyLock<Counter> = LazyLock::new(|| counter!(READ_AHEAD, "use" => "fetched"));
    FETCHED.increment(count as u64);
}

pub(crate) fn used_fetched(count: usize) {
    static USED: LazyLock<Counter> = LazyLock::new(|| counter!(READ_AHEAD, "use" => "used"));
    USED.increment(count as u64);
}

pub(crate) fn buffered_bytes(count: usize) {
    static BYTES: LazyLock<Gauge> = LazyLock::new(|| gauge!(BUFFERED));
    BYTES.set(count as f64);
}

pub(crate) fn failed_report() {
    counter!(FAILED_REPORTS).increment(1);
}

pub(crate) fn awaited(reason: &'static str) {
    if client::Requester::current().program.is_some() {
        counter!(AWAITED, "reason" => reason).increment(1);
    }
}
