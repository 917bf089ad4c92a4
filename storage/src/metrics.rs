//! The names of this crate's metrics, declared once.

use std::sync::LazyLock;

use ::metrics::{Counter, SharedString};
use types::{id::DiskIndex, status::StatusCode};

/// Ranges that clients have read, by result.
const READS: &str = "penstock_storage_reads_total";
/// Bytes that clients have read.
const READ_BYTES: &str = "penstock_storage_read_bytes_total";
/// Updates of clients that have ended at the head of a chain, by result.
const UPDATES: &str = "penstock_storage_updates_total";
/// Reads that have asked the head whether it has committed a version.
const VERSION_QUERIES: &str = "penstock_storage_version_queries_total";
/// Failed attempts to forward a version to the successor, by result.
const FORWARD_FAILURES: &str = "penstock_storage_forward_failures_total";
/// Pending versions of earlier attempts that were finished.
const SETTLED: &str = "penstock_storage_settled_total";

/// The records of chunks, including removed ones that are not forgotten yet, by disk.
const RECORDS: &str = "penstock_storage_records";
/// The removed chunks that still have a record (version floors), by disk.
const FLOORS: &str = "penstock_storage_floors";
/// Records of removed chunks that were dropped.
const FORGOTTEN: &str = "penstock_storage_forgotten_records_total";
/// Questions to a metadata server whether files still exist.
const FILE_QUERIES: &str = "penstock_storage_file_queries_total";
/// Versions of which two replicas have made different content.
const DIVERGENCES: &str = "penstock_storage_divergences_total";
/// Chunks whose bytes did not match their checksum.
const DAMAGED_CHUNKS: &str = "penstock_storage_damaged_chunks_total";
/// Damaged chunks that were repaired from another replica.
const REPAIRED_CHUNKS: &str = "penstock_storage_repaired_chunks_total";
/// Bytes of shards that this node has decoded and stored, because a member of a group lacked them.
const REBUILT_BYTES: &str = "penstock_storage_rebuilt_bytes_total";
/// Bytes of shards that it has read from other nodes for rebuilds, repairs and scrubs.
const SHARD_READ_BYTES: &str = "penstock_storage_shard_read_bytes_total";
/// Chunks that the scrub has verified, by disk.
const SCRUB_CHUNKS: &str = "penstock_storage_scrub_chunks_total";
/// Bytes that the scrub has verified, by disk.
const SCRUB_BYTES: &str = "penstock_storage_scrub_bytes_total";
/// Damaged chunks that the scrub has found, by disk.
const SCRUB_DAMAGED: &str = "penstock_storage_scrub_damaged_total";
/// Damaged chunks that the scrub has repaired, by disk.
const SCRUB_REPAIRED: &str = "penstock_storage_scrub_repaired_total";
/// Damaged chunks that the scrub could not repair, by disk.
const SCRUB_UNREPAIRED: &str = "penstock_storage_scrub_unrepaired_total";
/// How often the scrub has read a whole disk, by disk.
const SCRUB_ROUNDS: &str = "penstock_storage_scrub_rounds_total";
/// Chunks that resyncs have compared.
const RESYNC_COMPARED: &str = "penstock_storage_resync_compared_total";
/// Chunks that resyncs have sent.
const RESYNC_SENT: &str = "penstock_storage_resync_sent_total";
/// Bytes that resyncs have sent.
const RESYNC_SENT_BYTES: &str = "penstock_storage_resync_sent_bytes_total";
/// Bytes that the resyncs of this node still have to compare.
const RESYNC_LEFT_BYTES: &str = "penstock_storage_resync_left_bytes";
/// Chunks that the resyncs of this node have skipped.
const RESYNC_PASSED_OVER_CHUNKS: &str = "penstock_storage_resync_passed_over_chunks";

// Looked up once. Looking up every counter for each read took 3 % of a storage node's processor
// time.
static READS_OK: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(READS, "result" => label(None)));
static UPDATES_OK: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(UPDATES, "result" => label(None)));
static BYTES_READ: LazyLock<Counter> = LazyLock::new(|| metrics::counter!(READ_BYTES));

/// A client's update ended at the head.
pub(crate) fn updated(code: Option<StatusCode>) {
    match code {
        None => UPDATES_OK.increment(1),
        Some(_) => metrics::counter!(UPDATES, "result" => label(code)).increment(1),
    }
}

/// Ranges were read, or not. Each result has the number of bytes.
pub(crate) fn read(results: impl Iterator<Item = Result<u32, StatusCode>>) {
    let (mut count, mut bytes) = (0, 0);
    for result in results {
        match result {
            Ok(length) => (count, bytes) = (count + 1, bytes + u64::from(length)),
            Err(code) => metrics::counter!(READS, "result" => label(Some(code))).increment(1),
        }
    }
    READS_OK.increment(count);
    BYTES_READ.increment(bytes);
}

/// A read asked the head whether it has committed a version.
pub(crate) fn version_asked() {
    metrics::counter!(VERSION_QUERIES).increment(1);
}

/// An attempt to forward a version to the successor failed.
pub(crate) fn forward_failed(code: StatusCode) {
    metrics::counter!(FORWARD_FAILURES, "result" => label(Some(code))).increment(1);
}

/// A pending version of an earlier attempt was finished.
pub(crate) fn settled() {
    metrics::counter!(SETTLED).increment(1);
}

pub(crate) fn records(disk: DiskIndex, count: u64, floors: u64) {
    metrics::gauge!(FLOORS, "disk" => disk.to_string()).set(floors as f64);
    metrics::gauge!(RECORDS, "disk" => disk.to_string()).set(count as f64);
}

pub(crate) fn forgotten(records: usize) {
    metrics::counter!(FORGOTTEN).increment(records as u64);
}

pub(crate) fn asked_for_files() {
    metrics::counter!(FILE_QUERIES).increment(1);
}

/// Two replicas made different content of one version.
pub(crate) fn diverged() {
    metrics::counter!(DIVERGENCES).increment(1);
}

/// Stored bytes did not match their checksum.
pub(crate) fn damaged() {
    metrics::counter!(DAMAGED_CHUNKS).increment(1);
}

/// Damaged bytes were replaced by those of another replica.
pub(crate) fn repaired() {
    metrics::counter!(REPAIRED_CHUNKS).increment(1);
}

pub(crate) fn shard_rebuilt(bytes: u64) {
    metrics::counter!(REBUILT_BYTES).increment(bytes);
}

pub(crate) fn shard_read(bytes: u32) {
    metrics::counter!(SHARD_READ_BYTES).increment(bytes.into());
}

/// Scrub has read and verified this much of a disk.
pub(crate) fn scrubbed(disk: DiskIndex, chunks: u64, bytes: u64) {
    let label = disk.to_string();
    metrics::counter!(SCRUB_CHUNKS, "disk" => label.clone()).increment(chunks);
    metrics::counter!(SCRUB_BYTES, "disk" => label).increment(bytes);
}

/// Scrub found a damaged chunk.
pub(crate) fn scrub_damaged(disk: DiskIndex) {
    metrics::counter!(SCRUB_DAMAGED, "disk" => disk.to_string()).increment(1);
}

/// The result of repairing a damaged chunk that scrub had found.
pub(crate) fn scrub_settled(disk: DiskIndex, repaired: bool) {
    let name = if repaired {
        SCRUB_REPAIRED
    } else {
        SCRUB_UNREPAIRED
    };
    metrics::counter!(name, "disk" => disk.to_string()).increment(1);
}

/// Scrub has read a whole disk.
pub(crate) fn scrub_round_ended(disk: DiskIndex) {
    metrics::counter!(SCRUB_ROUNDS, "disk" => disk.to_string()).increment(1);
}

/// Resync compared chunks with those of a syncing target.
pub(crate) fn resync_compared(chunks: usize) {
    metrics::counter!(RESYNC_COMPARED).increment(chunks as u64);
}

/// Resync sent a chunk.
pub(crate) fn resync_sent(bytes: u64) {
    metrics::counter!(RESYNC_SENT).increment(1);
    metrics::counter!(RESYNC_SENT_BYTES).increment(bytes);
}

/// The bytes that all resyncs of this node still have to compare, and the chunks that they skipped.
pub(crate) fn resync_left(bytes: u64, passed_over: u64) {
    metrics::gauge!(RESYNC_LEFT_BYTES).set(bytes as f64);
    metrics::gauge!(RESYNC_PASSED_OVER_CHUNKS).set(passed_over as f64);
}

fn label(code: Option<StatusCode>) -> SharedString {
    match code {
        None => SharedString::const_str("ok"),
        Some(code) => format!("{code:?}").into(),
    }
}
