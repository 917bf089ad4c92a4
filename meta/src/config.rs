//! The settings of a metadata server.

use std::path::{Path, PathBuf};

use common::{
    config::{Config, Fields},
    logging::LogFormat,
};
use documented::DocumentedFields;
use kv::embedded::EmbeddedConfig;
use role::StartError;
use serde::{Deserialize, Serialize};
use types::layout::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, STRIPE_SIZE_MAX};

/// A larger cache is certainly a typing error.
const CACHE_BYTES_MAX: u64 = 1 << 40;

/// Which key-value store holds the namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvKind {
    /// A store in the data directory, which is a cache of the chains by default. One metadata
    /// server serves.
    #[default]
    Embedded,
    /// FoundationDB.
    Fdb,
}

/// The default of `MetaConfig::leases_max`.
pub(crate) const LEASES_MAX: usize = 4_000_000;

/// Settings of one metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct MetaConfig {
    /// Id of this node, distinct among all nodes of the cluster of any kind.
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
    /// Addresses of the managers, host:port.
    pub mgmtd: Vec<String>,
    /// File with the secret key of this process. A new server needs this or `open`.
    pub key: PathBuf,
    /// Lets a new server start without a key, in an open cluster. WARNING: everyone who reaches it
    /// can read, change and remove everything.
    pub open: bool,
    /// Directory of this server, with the embedded store.
    pub data: PathBuf,
    /// Key-value store of the namespace: "embedded", or "fdb" for FoundationDB.
    pub kv: KvKind,
    /// The settings of the embedded store.
    pub embedded: EmbeddedConfig,
    /// Cluster file of FoundationDB.
    pub fdb_cluster_file: PathBuf,
    /// Prefix of the keys of this file system in FoundationDB, 1 to 64 bytes.
    pub fdb_prefix: String,
    /// With FoundationDB: for how many milliseconds other servers still tell this one of changes in
    /// a directory that its clients no longer use. After that, the next use of the directory costs
    /// a commit.
    pub mark_ms: u64,
    /// Limits the leases of all clients, and so their memory. Each covers a directory or a group of
    /// files. Above three quarters of it, the oldest ones end, and clients have to ask again. Open
    /// files can exceed it by 500,000.
    pub leases_max: usize,
    /// Bytes per chunk of new files: a power of two from 65536 to 67108864.
    pub chunk_size: u32,
    /// Number of chains over which a new file is spread, if there are that many.
    pub stripe_size: u32,
    /// Grace period, in milliseconds, before the chunks of an unlinked file are removed; other
    /// clients may still read them, unless the file has frozen layers.
    pub garbage_grace_ms: u64,
    /// How often, in milliseconds, the garbage collector looks for entries that other servers have
    /// queued.
    pub garbage_scan_ms: u64,
    /// How often, in seconds, the chains are searched for chunks without an inode.
    pub orphan_scan_s: u64,
    /// How long, in seconds, work waits that only saves space: a file has to be unchanged for this
    /// long before its layers are rewritten, clones are filled this long after their snapshot has
    /// lost its name, and the data of snapshots is measured this often.
    pub cleanup_delay_s: u64,
    /// Files with fewer bytes keep their replicas in a fileset with a coded table. Each shard takes
    /// at least 4 KiB on its disk.
    pub coded_bytes_min: u64,
    /// For how many seconds after the start of a backup, merges and erasure coding keep the old
    /// form of the data that it needs.
    pub backup_window_s: u64,
    /// With FoundationDB: for how many seconds they keep the old form of all data, for `fdbbackup`.
    pub fdb_backup_window_s: u64,
    /// Log filter, for example "meta=debug,info".
    pub log: String,
    /// Log lines as "text" or "json".
    pub log_format: LogFormat,
}

impl Default for MetaConfig {
    fn default() -> Self {
        Self {
            node_id: 1,
            listen: "127.0.0.1:0".to_owned(),
            advertise: Vec::new(),
            admin_listen: "127.0.0.1:0".to_owned(),
            name: String::new(),
            mgmtd: vec!["127.0.0.1:7400".to_owned()],
            key: PathBuf::new(),
            open: false,
            data: PathBuf::from("meta-data"),
            kv: KvKind::Embedded,
            embedded: EmbeddedConfig::default(),
            fdb_cluster_file: PathBuf::from("/etc/foundationdb/fdb.cluster"),
            fdb_prefix: "penstock/".to_owned(),
            mark_ms: 60_000,
            leases_max: LEASES_MAX,
            chunk_size: 1 << 20,
            stripe_size: 16,
            garbage_grace_ms: 1000,
            garbage_scan_ms: 5000,
            orphan_scan_s: 24 * 3600,
            cleanup_delay_s: 3600,
            coded_bytes_min: 256 << 10,
            backup_window_s: 48 * 3600,
            fdb_backup_window_s: 0,
            log: "info".to_owned(),
            log_format: LogFormat::Text,
        }
    }
}

impl MetaConfig {
    /// Describes the location of the store in messages.
    pub(crate) fn store_location(&self) -> String {
        match self.kv {
            KvKind::Embedded => format!("the data directory {}", self.data.display()),
            KvKind::Fdb => format!(
                "the keys with the prefix `{}` in the FoundationDB cluster of {}",
                self.fdb_prefix,
                self.fdb_cluster_file.display()
            ),
        }
    }

    /// Opens FoundationDB with the cluster file and the prefix of this configuration.
    ///
    /// # Errors
    /// `Config`, with the name of the file.
    pub fn open_foundationdb<T>(
        &self,
        open: impl FnOnce(&Path, &[u8]) -> Result<T, kv::KvError>,
    ) -> Result<T, StartError> {
        self.check()?;
        let file = &self.fdb_cluster_file;
        let wrong = |error: String| StartError::Config {
            reason: format!(
                "cannot use the cluster file {} (`fdb_cluster_file`): {error}",
                file.display()
            ),
        };
        // The error of the library does not say what is wrong with the file.
        std::fs::File::open(file).map_err(|error| wrong(error.to_string()))?;
        open(file, self.fdb_prefix.as_bytes()).map_err(|error| wrong(error.to_string()))
    }

    /// Checks the values that the types permit but that cannot work.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        let wrong = |reason: String| Err(StartError::Config { reason });
        let sizes = CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX;
        if !self.chunk_size.is_power_of_two() || !sizes.contains(&self.chunk_size) {
            return wrong(format!(
                "`chunk_size` is {}; it must be a power of two from {CHUNK_SIZE_MIN} to {CHUNK_SIZE_MAX}",
                self.chunk_size
            ));
        }
        if !(1..=STRIPE_SIZE_MAX).contains(&self.stripe_size) {
            return wrong(format!(
                "`stripe_size` is {}; it must be from 1 to {STRIPE_SIZE_MAX}",
                self.stripe_size
            ));
        }
        if self.embedded.cache_bytes > CACHE_BYTES_MAX {
            return wrong(format!(
                "`embedded.cache_bytes` is {}; it must be at most {CACHE_BYTES_MAX}",
                self.embedded.cache_bytes
            ));
        }
        if self.mgmtd.is_empty() {
            return wrong("`mgmtd` names no manager".to_owned());
        }
        if self.leases_max < 256 {
            return wrong("`leases_max` must be at least 256".to_owned());
        }
        if self.garbage_scan_ms == 0 {
            return wrong("`garbage_scan_ms` must be above 0".to_owned());
        }
        if self.cleanup_delay_s == 0 {
            return wrong("`cleanup_delay_s` must be above 0".to_owned());
        }
        if self.orphan_scan_s == 0 {
            return wrong("`orphan_scan_s` must be above 0".to_owned());
        }
        // Without a prefix, this file system would use the keys of other applications.
        let longest = kv::limits::PREFIX_BYTES_MAX;
        if self.kv == KvKind::Fdb && !(1..=longest).contains(&self.fdb_prefix.len()) {
            return wrong(format!("`fdb_prefix` must have 1 to {longest} bytes"));
        }
        Ok(())
    }
}

impl Config for MetaConfig {
    const TABLES: &'static [Fields] = &[Fields::of::<EmbeddedConfig>("embedded")];
}

#[cfg(test)]
mod tests {
    use kv::embedded::SyncPolicy;

    use super::*;

    #[test]
    fn a_printed_configuration_can_be_read() {
        let text = common::config::print(&MetaConfig::default());
        let read = common::config::parse::<MetaConfig>(&text).unwrap();
        assert_eq!(read, MetaConfig::default());
        read.check().unwrap();
    }

    #[test]
    fn both_sync_policies_can_be_configured() {
        let parse = |text| common::config::parse::<MetaConfig>(text).unwrap();
        let always = parse("[embedded]\nsync = \"always\"");
        assert_eq!(always.embedded.sync, SyncPolicy::Always);
        let chains = parse("embedded.sync = \"chains\"");
        assert_eq!(chains.embedded.sync, SyncPolicy::Chains);
    }

    #[test]
    fn a_sync_interval_is_refused_and_the_choices_are_named() {
        let parsed = common::config::parse::<MetaConfig>("[embedded.sync]\ninterval = 10");
        let error = parsed.unwrap_err().to_string();
        for word in ["interval", "always", "chains"] {
            assert!(error.contains(word), "{error}");
        }
    }

    #[test]
    fn a_wrong_value_is_refused_and_its_key_is_named() {
        for (text, key) in [
            ("chunk_size = 1000000", "chunk_size"),
            ("stripe_size = 0", "stripe_size"),
            ("mgmtd = []", "mgmtd"),
            ("embedded.cache_bytes = 2000000000000", "cache_bytes"),
            ("orphan_scan_s = 0", "orphan_scan_s"),
            ("kv = \"fdb\"\nfdb_prefix = \"\"", "fdb_prefix"),
        ] {
            let config = common::config::parse::<MetaConfig>(text).unwrap();
            let error = config.check().unwrap_err().to_string();
            assert!(error.contains(key), "{error}");
        }
    }
}
