//! The metrics of this crate.

use metrics::{counter, gauge};
use types::version::RoutingVersion;

/// Changes of chains that this manager has made as the leader.
const CHAIN_CHANGES: &str = "penstock_mgmtd_chain_changes_total";
/// 1 if this manager leads, otherwise 0.
const LEADER: &str = "penstock_mgmtd_leader";
/// The version of the cluster map that this manager has.
const ROUTING_VERSION: &str = "penstock_mgmtd_routing_version";
/// Health checks that are raised now, by check and severity. Only the leader has the metrics of the
/// cluster.
pub(crate) const CLUSTER_CHECK: &str = "penstock_cluster_check";
/// Chains, by state: `complete`, `degraded` or `unavailable`.
pub(crate) const CLUSTER_CHAINS: &str = "penstock_cluster_chains";
/// Bytes that a job still has to move, by id.
pub(crate) const CLUSTER_JOB_LEFT_BYTES: &str = "penstock_cluster_job_left_bytes";
/// 1 for each server, by node and release.
pub(crate) const CLUSTER_NODE_RELEASE: &str = "penstock_cluster_node_release";
/// The age of the last backup of the namespace.
pub(crate) const CLUSTER_BACKUP_AGE_SECONDS: &str = "penstock_cluster_backup_age_seconds";
/// Used space, by node and disk.
pub(crate) const CLUSTER_DISK_USED_BYTES: &str = "penstock_cluster_disk_used_bytes";
/// Capacity, by node and disk.
pub(crate) const CLUSTER_DISK_CAPACITY_BYTES: &str = "penstock_cluster_disk_capacity_bytes";
/// Replicas that are set aside, by node and disk.
pub(crate) const CLUSTER_DISK_SET_ASIDE: &str = "penstock_cluster_disk_set_aside";
/// The median time of an operation, by node and disk.
pub(crate) const CLUSTER_DISK_OPERATION_SECONDS: &str = "penstock_cluster_disk_operation_seconds";
/// The throughput of the disks, by node and direction. Writes count on each replica.
pub(crate) const CLUSTER_BYTES_PER_SECOND: &str = "penstock_cluster_bytes_per_second";
/// The IOPS of the disks, in the same way.
pub(crate) const CLUSTER_OPERATIONS_PER_SECOND: &str = "penstock_cluster_operations_per_second";
/// What the programs of the ten busiest clients read and write, by client.
pub(crate) const CLUSTER_CLIENT_BYTES_PER_SECOND: &str = "penstock_cluster_client_bytes_per_second";
/// Their operations of all kinds, by client.
pub(crate) const CLUSTER_CLIENT_OPERATIONS_PER_SECOND: &str =
    "penstock_cluster_client_operations_per_second";
/// What the 256 fullest quotas contain, by path and unit (bytes or files).
pub(crate) const CLUSTER_QUOTA_USED: &str = "penstock_cluster_quota_used";
/// Their limits, in the same way.
pub(crate) const CLUSTER_QUOTA_LIMIT: &str = "penstock_cluster_quota_limit";

/// Counts the changes of chains that this leader has put into the log.
pub(crate) fn chains_changed(count: usize) {
    counter!(CHAIN_CHANGES).increment(count as u64);
}

/// Sets whether this member leads, and the version of its state.
pub(crate) fn state(leads: bool, version: RoutingVersion) {
    gauge!(LEADER).set(if leads { 1.0 } else { 0.0 });
    // Exact up to 2^53 changes.
    gauge!(ROUTING_VERSION).set(version.0 as f64);
}
