//! The settings of a storage node.

use std::{path::PathBuf, time::Duration};

use common::{config::Config, logging::LogFormat};
use documented::DocumentedFields;
use engine::{DeviceKind, EngineConfig};
use serde::{Deserialize, Serialize};

use crate::pace::ResyncLimits;

/// Settings of a storage node. Every key has a default, but `node_id` and `mgmtd` usually have to
/// be set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct StorageConfig {
    /// The node's identity in the cluster; no two nodes may share one.
    pub node_id: u32,
    /// Address for requests; port 0 takes a free one.
    pub listen: String,
    /// Up to 8 addresses that other processes use, or networks in which to find them; empty: the
    /// one that it listens on, or else the one from which it reaches the managers.
    pub advertise: Vec<String>,
    /// Address of the admin port: /metrics, /healthz, /readyz and /workers.
    pub admin_listen: String,
    /// The name under which operators see this server, and to which its admin port answers; empty:
    /// that of the machine.
    pub name: String,
    /// Addresses of the managers.
    pub mgmtd: Vec<String>,
    /// File with the secret key of this process. A new server needs this or `open`.
    pub key: PathBuf,
    /// Lets a new server start without a key, in an open cluster. WARNING: everyone who reaches it
    /// can read, change and remove everything.
    pub open: bool,
    /// The node's directory.
    pub data: PathBuf,
    /// One directory for each disk, in any order; empty: disk-0 in `data`.
    pub disks: Vec<PathBuf>,
    /// Failure domains from outer to inner, for example "rack=3".
    pub tags: Vec<String>,
    /// Bytes that chunks may take on each disk; 0: what the file system has.
    pub capacity_bytes: u64,
    /// Bytes of each disk's file system that chunks never take.
    pub reserve_bytes: u64,
    /// The memory that the node plans with; 0: that of the machine, or the limit of its cgroup.
    /// Three quarters are for the records of chunks and their cache, in equal parts for each disk.
    pub memory_bytes: u64,
    /// Percent of that memory for the checksums of chunks in use, 1 to 70.
    pub chunk_cache_percent: u32,
    /// The least space that a new chunk takes, for SSDs that write in larger units than 4 KiB.
    pub slot_bytes_min: u32,
    /// Seconds for which the records of a removed file stay. With less than 60, the first writes of
    /// new files can need a question to a metadata server.
    pub forget_seconds: u32,
    /// "uring" (io_uring, falls back to direct) or "direct" (threads).
    pub device: DeviceKind,
    /// Each chunk is read and verified within this many days, and repaired if needed; 0: never.
    pub scrub_days: u32,
    /// Chunks that each disk sends at a time to resync other targets, 1 to 256; one while clients
    /// use the disk.
    pub resync_parallel: u32,
    /// Percent of the time that a disk works on resyncs while clients use it, 1 to 100.
    pub resync_percent: u32,
    /// Bytes per second that each disk sends at most for resyncs; 0: no limit.
    pub resync_bytes_per_second: u64,
    /// Unused buffers kept for the next request.
    pub buffer_bytes: u64,
    /// The traffic class of RDMA packets from and to this node. For RoCE, it is 4 times the DSCP.
    pub rdma_traffic_class: u8,
    /// The service level of these packets, from 0 to 15.
    pub rdma_service_level: u8,
    /// Their partition key on InfiniBand. 0 stands for the first one of each port.
    pub rdma_partition_key: u16,
    /// Microseconds for which a thread looks for work after a read before it sleeps; -1: 50 on
    /// hosts with 16 or more processors, else 0.
    pub poll_us: i32,
    /// Threads for the small reads of mounts, up to 64; 0: one for each processor.
    pub read_threads: u32,
    /// What is logged, for example "info" or "storage=debug,info".
    pub log: String,
    /// "text" or "json".
    pub log_format: LogFormat,
}

impl Default for StorageConfig {
    fn default() -> Self {
        let engine = EngineConfig::default();
        Self {
            node_id: 1,
            listen: "127.0.0.1:0".to_owned(),
            advertise: Vec::new(),
            admin_listen: "127.0.0.1:0".to_owned(),
            name: String::new(),
            mgmtd: vec!["127.0.0.1:7400".to_owned()],
            key: PathBuf::new(),
            open: false,
            data: PathBuf::from("storage"),
            disks: Vec::new(),
            tags: Vec::new(),
            capacity_bytes: engine.capacity_bytes,
            reserve_bytes: engine.reserve_bytes,
            device: engine.device,
            scrub_days: 14,
            memory_bytes: 0,
            chunk_cache_percent: 25,
            slot_bytes_min: engine.slot_bytes_min,
            forget_seconds: 60,
            resync_parallel: 8,
            resync_percent: 50,
            resync_bytes_per_second: 0,
            buffer_bytes: 64 << 20,
            rdma_traffic_class: 0,
            rdma_service_level: 0,
            rdma_partition_key: 0,
            poll_us: -1,
            read_threads: 0,
            log: "info".to_owned(),
            log_format: LogFormat::Text,
        }
    }
}

impl StorageConfig {
    /// The directories in which disks are looked for.
    pub(crate) fn disk_dirs(&self) -> Vec<PathBuf> {
        if self.disks.is_empty() {
            vec![self.default_disk()]
        } else {
            self.disks.clone()
        }
    }

    /// The disk of a node without `disks`.
    pub(crate) fn default_disk(&self) -> PathBuf {
        self.data.join("disk-0")
    }

    /// The limits of each disk for resyncs.
    pub(crate) fn resync_limits(&self) -> ResyncLimits {
        let rate = self.resync_bytes_per_second;
        ResyncLimits {
            parallel: self.resync_parallel,
            percent: self.resync_percent,
            bytes_per_second: (rate > 0).then_some(rate),
        }
    }

    /// The time within which each chunk is verified; `None` for never.
    pub(crate) fn scrub_interval(&self) -> Option<Duration> {
        const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
        (self.scrub_days > 0)
            .then(|| Duration::from_secs(u64::from(self.scrub_days) * SECONDS_PER_DAY))
    }

    /// The settings of each disk's engine.
    pub(crate) fn engine(&self) -> EngineConfig {
        let memory = match self.memory_bytes {
            0 => common::host::memory_bytes(),
            bytes => bytes,
        };
        let share =
            |percent: u32| memory / 100 / self.disk_dirs().len() as u64 * u64::from(percent);
        EngineConfig {
            // The index of the record store of a full disk fits into 64 MiB.
            cache_bytes: share(1).min(64 << 20),
            sums_cache_bytes: share(self.chunk_cache_percent),
            record_bytes: share(75_u32.saturating_sub(self.chunk_cache_percent)),
            slot_bytes_min: self.slot_bytes_min,
            capacity_bytes: self.capacity_bytes,
            reserve_bytes: self.reserve_bytes,
            device: self.device,
            ..EngineConfig::default()
        }
    }
}

impl Config for StorageConfig {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_disks_there_is_one_in_the_data_directory() {
        let config = StorageConfig {
            data: PathBuf::from("/x"),
            ..StorageConfig::default()
        };
        assert_eq!(config.disk_dirs(), [PathBuf::from("/x/disk-0")]);
    }
}
