//! The names of this crate's metrics, declared once.

/// How often the checksums of a chunk were loaded from the record store.
const CHECKSUM_LOADS: &str = "penstock_storage_checksum_loads_total";
/// How often a file of a disk was opened again.
const FILE_OPENS: &str = "penstock_storage_file_opens_total";

pub(crate) fn loaded_checksums(count: usize) {
    metrics::counter!(CHECKSUM_LOADS).increment(count as u64);
}

pub(crate) fn opened_file() {
    metrics::counter!(FILE_OPENS).increment(1);
}
