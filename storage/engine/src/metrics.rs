//! The names of this crate's metrics, declared once.

/// Bytes that were written to the logs of the disks: records, and the data of small updates.
const LOGGED: &str = "penstock_storage_log_bytes_total";
/// How often the checksums of a chunk were loaded from the record store.
const CHECKSUM_LOADS: &str = "penstock_storage_checksum_loads_total";
/// How often a file of a disk was opened again.
const FILE_OPENS: &str = "penstock_storage_file_opens_total";

pub(crate) fn loaded_checksums(count: usize) {
    static LOADS: std::sync::LazyLock<metrics::Counter> =
        std::sync::LazyLock::new(|| metrics::counter!(CHECKSUM_LOADS));
    LOADS.increment(count as u64);
}

pub(crate) fn opened_file() {
    metrics::counter!(FILE_OPENS).increment(1);
}

pub(crate) fn logged(bytes: usize) {
    static BYTES: std::sync::LazyLock<metrics::Counter> =
        std::sync::LazyLock::new(|| metrics::counter!(LOGGED));
    BYTES.increment(bytes as u64);
}
