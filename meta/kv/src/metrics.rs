//! The names of this crate's metrics, and functions that update them.

use std::{sync::LazyLock, time::Duration};

use crate::error::{ErrorClass, KvError};

/// Committed transactions.
const COMMITS: &str = "kv_commits_total";
/// Transactions that were refused because they conflicted or were too old.
const CONFLICTS: &str = "kv_conflicts_total";
/// Transactions per write to the journal, or per commit of FoundationDB.
const BATCH_SIZE: &str = "kv_group_transactions";
/// The duration of a sync of the journal.
const SYNC_SECONDS: &str = "kv_sync_seconds";
/// How long FoundationDB takes to give a read version. It rises when FoundationDB throttles.
const READ_VERSION_SECONDS: &str = "kv_read_version_seconds";

/// Records the wait for a read version.
pub(crate) fn count_read_version(took: Duration) {
    metrics::histogram!(READ_VERSION_SECONDS).record(took.as_secs_f64());
}

/// Counts the transactions of a committed batch.
pub(crate) fn count_batch(transactions: usize) {
    // Looked up once, because this runs for each commit.
    static KNOWN: LazyLock<(metrics::Counter, metrics::Histogram)> =
        LazyLock::new(|| (metrics::counter!(COMMITS), metrics::histogram!(BATCH_SIZE)));
    KNOWN.0.increment(transactions as u64);
    KNOWN.1.record(transactions as f64);
}

/// Counts a refused transaction.
pub(crate) fn count_refusal(error: &KvError) {
    if error.class() == ErrorClass::Retryable {
        metrics::counter!(CONFLICTS).increment(1);
    }
}

/// Records the duration of a sync.
pub(crate) fn count_sync(took: Duration) {
    metrics::histogram!(SYNC_SECONDS).record(took.as_secs_f64());
}
