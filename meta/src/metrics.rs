//! The metrics of this crate. Requests are counted by `net`.

use metrics::{counter, gauge};

/// Entries that the last scan of the garbage queue has found.
const GARBAGE_ENTRIES: &str = "penstock_meta_garbage_entries";
/// The age of the oldest copy that `penstock snapshot send` keeps at another site.
const SEND_AGE: &str = "penstock_meta_send_age_seconds";
/// Finished entries of the garbage queue.
const GARBAGE_DONE: &str = "penstock_meta_garbage_done_total";
/// Chunks that were removed for entries of the garbage queue.
const GARBAGE_CHUNKS: &str = "penstock_meta_garbage_chunks_total";
/// Changes of an inode that were made in the transaction of another request.
const MERGED_CHANGES: &str = "penstock_meta_merged_changes_total";
/// Chunks without an inode that were removed.
const ORPHAN_CHUNKS: &str = "penstock_meta_orphan_chunks_total";
/// File sessions of lost clients that were ended.
const SESSIONS_PRUNED: &str = "penstock_meta_sessions_pruned_total";
/// Changes of which this server has told another one, because that server's clients may know them.
const TELLS: &str = "penstock_meta_tells_total";
/// The marks of this server in FoundationDB: the directories and groups of files that its clients
/// may know.
const MARKS: &str = "penstock_meta_marks";
/// The leases of all clients. Above 3 million, the oldest ones end.
const LEASES: &str = "penstock_meta_leases";
/// How often other servers have retired this one although it ran.
const RETIREMENTS: &str = "penstock_meta_retirements_total";
/// Images of the namespace that this server has written to the chains, each of which has replaced a
/// long log.
const IMAGES: &str = "penstock_meta_images_total";

/// Counts a new image.
pub(crate) fn count_image() {
    counter!(IMAGES).increment(1);
}

/// Counts a `Tell` that was answered.
pub(crate) fn told() {
    counter!(TELLS).increment(1);
}

/// Sets the number of marks.
pub(crate) fn marks(count: usize) {
    gauge!(MARKS).set(f64::from(u32::try_from(count).unwrap_or(u32::MAX)));
}

/// Sets the number of leases.
pub(crate) fn leases(count: usize) {
    gauge!(LEASES).set(f64::from(u32::try_from(count).unwrap_or(u32::MAX)));
}

/// Counts a retirement of this server.
pub(crate) fn retired() {
    counter!(RETIREMENTS).increment(1);
}

/// Sets the number of entries that the last scan of the garbage queue found.
pub(crate) fn garbage_backlog(entries: usize) {
    let entries = u32::try_from(entries).unwrap_or(u32::MAX);
    gauge!(GARBAGE_ENTRIES).set(f64::from(entries));
}

/// Counts a finished entry of the garbage queue.
pub(crate) fn garbage_done() {
    counter!(GARBAGE_DONE).increment(1);
}

/// Counts chunks that the collector has removed.
pub(crate) fn garbage_chunks(chunks: u64) {
    counter!(GARBAGE_CHUNKS).increment(chunks);
}

/// Counts changes of an inode that were made in the transaction of another request.
pub(crate) fn merged(changes: usize) {
    counter!(MERGED_CHANGES).increment(changes as u64);
}

/// Counts orphaned chunks that were removed.
pub(crate) fn orphan_removed(chunks: u64) {
    counter!(ORPHAN_CHUNKS).increment(chunks);
}

/// Counts write sessions of lost clients that were ended.
pub(crate) fn session_pruned() {
    counter!(SESSIONS_PRUNED).increment(1);
}

/// Sets the age of the oldest copy at another site.
pub(crate) fn send_age(seconds: u64) {
    gauge!(SEND_AGE).set(f64::from(u32::try_from(seconds).unwrap_or(u32::MAX)));
}
