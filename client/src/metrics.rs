//! The names of this crate's metrics, and the only functions that record them.
//!
//! Those that each read or write changes are looked up once.

use std::sync::LazyLock;

use ::metrics::{Counter, counter};

/// Bytes read and written through this client, by direction. This includes what is read ahead of
/// programs.
const BYTES: &str = "client_bytes_total";
/// Read parts whose bytes did not match their checksum and were read from another replica.
const CORRUPT_READS: &str = "client_corrupt_reads_total";
/// Read parts for which a second replica was asked because the first was late.
const HEDGED_READS: &str = "client_hedged_reads_total";
/// Hedged read parts that the second replica answered first.
const HEDGES_WON: &str = "client_hedged_reads_won_total";
/// Bytes of coded files that were computed from other shards, because their own one was away,
/// damaged or late.
const DECODED_BYTES: &str = "client_decoded_bytes_total";
/// Exactly-once channels that were put to rest because the outcome of their last update is unknown.
const RESTING_CHANNELS: &str = "client_resting_channels_total";

pub(crate) fn bytes_read(count: usize) {
    static READ: LazyLock<Counter> = LazyLock::new(|| counter!(BYTES, "direction" => "read"));
    READ.increment(count as u64);
}

pub(crate) fn bytes_written(count: usize) {
    static WRITTEN: LazyLock<Counter> = LazyLock::new(|| counter!(BYTES, "direction" => "written"));
    WRITTEN.increment(count as u64);
}

pub(crate) fn corrupt_read() {
    counter!(CORRUPT_READS).increment(1);
}

pub(crate) fn hedged_read() {
    counter!(HEDGED_READS).increment(1);
}

pub(crate) fn hedge_won() {
    counter!(HEDGES_WON).increment(1);
}

pub(crate) fn resting_channel() {
    counter!(RESTING_CHANNELS).increment(1);
}

pub(crate) fn decoded(bytes: usize) {
    counter!(DECODED_BYTES).increment(bytes as u64);
}
