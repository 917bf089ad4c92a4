//! The settings of a mover.

use std::{collections::BTreeMap, path::PathBuf};

use common::{config::Config, logging::LogFormat};
use documented::DocumentedFields;
use glob::Pattern;
use role::StartError;
use serde::{Deserialize, Serialize};

/// The least memory with which a mover can work: one chunk of the largest size.
const MEMORY_MIN: u64 = 64 << 20;

/// Settings of one mover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct MoverConfig {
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
    /// Directory for the key that this mover makes when its open cluster becomes protected; not
    /// needed with `key`.
    pub data: PathBuf,
    /// Memory for chunks that are being fetched and stored, at least 64 MiB; uploads, and chunks
    /// that find no room, each use up to a quarter as much in addition.
    pub memory_bytes: u64,
    /// A file of an uploaded directory is uploaded when it is finished and was not changed for this
    /// many seconds.
    pub upload_after_s: u64,
    /// Patterns of logs, such as "*.log", which are uploaded while they grow and also if their
    /// writer has died. They are compared with the path below the uploaded directory, and `*` also
    /// matches `/`.
    pub upload_logs: Vec<String>,
    /// A log is uploaded at this interval while it grows. The interval rises by as much with each
    /// 16 MiB of the file. 0: never.
    pub upload_logs_s: u64,
    /// Further names of files that appear in a bucket only after all older files below their
    /// directory, as `latest*` and `_SUCCESS` do; one `*` stands for any text.
    pub upload_markers: Vec<String>,
    /// The chunks of a directory make room for those of others when none of its files was read for
    /// this many seconds.
    pub evict_after_s: u64,
    /// How to reach each bucket, for example { "s3://lake" = { endpoint = "https://minio:9000",
    /// region = "us-east-1", keys = "/etc/penstock/lake.keys", profile = "default", anonymous =
    /// false, requests_max = 128, requests_per_second = 0, bytes_per_second = 0, requester_pays =
    /// false, kms_key = "", unchecked_deletes = false } }; `directory` names a directory of this
    /// machine whose files are the objects, for trying; a bucket that is not listed is on Amazon
    /// S3, with the keys of the environment or of the machine's role.
    pub buckets: BTreeMap<String, BucketConfig>,
    /// Log filter, for example "mover=debug,info".
    pub log: String,
    /// Log lines as "text" or "json".
    pub log_format: LogFormat,
}

/// How to reach a bucket, and how much of it to use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BucketConfig {
    /// A directory of this machine whose files are the objects, for trying. Then nothing else is
    /// needed.
    pub directory: PathBuf,
    /// The URL of the service, without the bucket. Empty: Amazon S3.
    pub endpoint: String,
    /// The region of the bucket.
    pub region: String,
    /// A file with keys in the format of ~/.aws/credentials. Empty: the keys of the environment or
    /// of the machine's role.
    pub keys: PathBuf,
    /// The section of this file.
    pub profile: String,
    /// Send requests without keys, for public buckets.
    pub anonymous: bool,
    /// The most requests under way at a time.
    pub requests_max: u32,
    /// The most requests per second; 0: no limit.
    pub requests_per_second: u32,
    /// The most bytes per second; 0: no limit.
    pub bytes_per_second: u64,
    /// Agree to pay for the requests to a bucket whose owner demands that.
    pub requester_pays: bool,
    /// The id or ARN of the key with which the bucket encrypts uploads (SSE-KMS). Empty: the
    /// default of the bucket.
    pub kms_key: String,
    /// Remove the objects of removed files although the service ignores `If-Match` in a DELETE.
    pub unchecked_deletes: bool,
}

impl Default for BucketConfig {
    fn default() -> Self {
        Self {
            directory: PathBuf::new(),
            endpoint: String::new(),
            region: "us-east-1".to_owned(),
            keys: PathBuf::new(),
            profile: "default".to_owned(),
            anonymous: false,
            requests_max: 128,
            requests_per_second: 0,
            bytes_per_second: 0,
            requester_pays: false,
            kms_key: String::new(),
            unchecked_deletes: false,
        }
    }
}

impl Default for MoverConfig {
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
            data: PathBuf::new(),
            memory_bytes: 1 << 30,
            upload_after_s: 10,
            upload_logs: Vec::new(),
            upload_logs_s: 60,
            upload_markers: Vec::new(),
            evict_after_s: 900,
            buckets: BTreeMap::new(),
            log: "info".to_owned(),
            log_format: LogFormat::Text,
        }
    }
}

impl MoverConfig {
    /// Checks the values that the types permit but that cannot work.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        let wrong = |reason: String| Err(StartError::Config { reason });
        if self.mgmtd.is_empty() {
            return wrong("`mgmtd` names no manager".to_owned());
        }
        if self.memory_bytes < MEMORY_MIN {
            return wrong(format!("`memory_bytes` must be at least {MEMORY_MIN}"));
        }
        for (url, bucket) in &self.buckets {
            let name = url.strip_prefix("s3://").unwrap_or_default();
            if name.is_empty() || name.contains('/') {
                return wrong(format!(
                    "`buckets` has `{url}`, which is no URL of a bucket; it must be like s3://lake"
                ));
            }
            if bucket.requests_max == 0 {
                return wrong(format!("`requests_max` of {url} must be above 0"));
            }
        }
        self.log_patterns().map(drop)
    }

    /// The compiled patterns of `upload_logs`.
    pub(crate) fn log_patterns(&self) -> Result<Vec<Pattern>, StartError> {
        let compile = |text: &String| {
            Pattern::new(text).map_err(|error| StartError::Config {
                reason: format!("`upload_logs` has `{text}`, which is no pattern: {error}"),
            })
        };
        self.upload_logs.iter().map(compile).collect()
    }
}

impl Config for MoverConfig {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_configuration_can_be_read() {
        let mut config = MoverConfig::default();
        let url = "s3://lake".to_owned();
        config.buckets.insert(url, BucketConfig::default());
        let text = common::config::print(&config);
        let read = common::config::parse::<MoverConfig>(&text).expect(&text);
        assert_eq!(read, config);
        read.check().unwrap();
    }

    #[test]
    fn a_wrong_value_is_refused_and_its_key_is_named() {
        for (text, key) in [
            ("mgmtd = []", "mgmtd"),
            ("memory_bytes = 5", "memory_bytes"),
            ("upload_logs = [\"[a\"]", "upload_logs"),
            ("buckets = { lake = {} }", "buckets"),
            ("buckets = { \"s3://lake/a\" = {} }", "s3://lake/a"),
            (
                "buckets = { \"s3://a\" = { requests_max = 0 } }",
                "requests_max",
            ),
        ] {
            let config = common::config::parse::<MoverConfig>(text).unwrap();
            let error = config.check().unwrap_err().to_string();
            assert!(error.contains(key), "{error}");
        }
        let unknown = "buckets = { \"s3://a\" = { regoin = \"x\" } }";
        assert!(common::config::parse::<MoverConfig>(unknown).is_err());
    }

    #[test]
    fn the_manual_has_the_present_settings() {
        let page = expect_test::expect_file!["../../docs/reference/settings/mover.md"];
        page.assert_eq(&role::reference::<MoverConfig>());
    }
}
