//! The health of a cluster, as its leading manager judges it (protocol OP23).

use serde::{Deserialize, Serialize};

use crate::cluster::job::JobProgress;

/// How urgent a check is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Some files cannot be used now.
    Error,
    /// A person has to do something.
    Warning,
    /// Good to know.
    Note,
}

impl Severity {
    /// Its name in JSON and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

macro_rules! kinds {
    ($($(#[doc = $doc:literal])* $name:ident = $id:literal, $severity:ident;)*) => {
        /// What a check is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $($(#[doc = $doc])* $name),* }

        impl Kind {
            const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name in JSON and in metrics.
            pub fn id(self) -> &'static str {
                match self { $(Self::$name => $id),* }
            }

            /// How urgent such a check is.
            pub fn severity(self) -> Severity {
                match self { $(Self::$name => Severity::$severity),* }
            }

            #[cfg(test)]
            fn meaning(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim()),* }
            }
        }
    };
}

kinds! {
    /// The managers have an older map than the storage nodes. No other check of the managers is
    /// shown then.
    MapBehind = "map-behind", Error;
    /// No target of a chain serves. Programs that use its files wait. If only some of the
    /// replicas that served last are back, two wait 30 s and one waits for a second.
    ChainUnavailable = "chain-unavailable", Error;
    /// A chain waits for a target whose disk is an old copy. That target does not serve, because it
    /// may lack acknowledged writes.
    ReplicaStale = "replica-stale", Error;
    /// Too few members of a group serve to decode its stripes. Programs that read its coded files
    /// wait, and then get EIO.
    GroupUnavailable = "group-unavailable", Error;
    /// No metadata server is alive.
    MetaUnavailable = "meta-unavailable", Error;
    /// A metadata server cannot use its store: FoundationDB or the chain of the log does not
    /// answer, or its disk has failed.
    MetaStoreFailed = "meta-store-failed", Error;
    /// A disk has refused data, and still has no space for it. Other programs may have filled its
    /// file system. Or a metadata server refuses changes for lack of space.
    DiskRefusing = "disk-refusing", Error;
    /// A read or the scrub has found a damaged chunk, and no other replica could repair it. A
    /// restart of the node forgets this until it is found again.
    DataDamaged = "data-damaged", Warning;
    /// There are no chains.
    ChainsNone = "chains-none", Warning;
    /// A chain has fewer replicas than it should have.
    ChainIncomplete = "chain-incomplete", Warning;
    /// A member of a group does not serve. Its shards are decoded for each read, and no new file is
    /// coded there.
    GroupIncomplete = "group-incomplete", Warning;
    /// A server sends no heartbeats.
    NodeAway = "node-away", Warning;
    /// A server has missed some heartbeats.
    NodeLate = "node-late", Warning;
    /// A storage node has failed and returned several times within minutes. It runs, and is taken
    /// back after a pause.
    NodeFlapping = "node-flapping", Warning;
    /// A disk has had an I/O error, or is not mounted.
    DiskFailed = "disk-failed", Warning;
    /// The operations of a disk take five times as long as on the typical disk and more than 20 ms,
    /// or one has run for 2 s.
    DiskSlow = "disk-slow", Warning;
    /// The fullest disk is above 85 %.
    DiskNearlyFull = "disk-nearly-full", Warning;
    /// The fullest disk is above 95 %.
    DiskFull = "disk-full", Warning;
    /// The disk of a manager or metadata server is above 95 %.
    ServerDiskFull = "server-disk-full", Warning;
    /// A storage node cannot write the file `MAP` into its data directory.
    MapNotStored = "map-not-stored", Warning;
    /// Probes fail between two servers, or from a client to a server that is alive.
    LinkCut = "link-cut", Warning;
    /// A server or a client reaches a server only at some of its addresses.
    PathFailed = "path-failed", Warning;
    /// Five probes in a row from a storage node to another server have taken five times as long as
    /// is typical, and more than 20 ms.
    LinkSlow = "link-slow", Warning;
    /// FoundationDB throttles: a transaction waits for more than 0.25 s before it can begin.
    MetaThrottled = "meta-throttled", Warning;
    /// In the last ten minutes, metadata servers have retired one that still ran. They could not
    /// reach it, or it was suspended.
    MetaRetired = "meta-retired", Warning;
    /// A request has failed because of a bug in a server. The warning stays until that server
    /// restarts.
    RequestPanicked = "request-panicked", Warning;
    /// A server has refused a setting.
    SettingRefused = "setting-refused", Warning;
    /// The file of a server has changed, and the server still runs with the old values.
    RestartNeeded = "restart-needed", Warning;
    /// A directory has used 90 % of its quota, of bytes or of files.
    QuotaNearlyFull = "quota-nearly-full", Warning;
    /// An upgrade has not been finished for 7 days.
    ReleaseMixed = "release-mixed", Warning;
    /// A job needs an operator.
    JobWaits = "job-waits", Warning;
    /// Two replicas of a chain are in one rack, although there are enough racks.
    RacksShared = "racks-shared", Warning;
    /// There are fewer than three managers.
    ManagersFew = "managers-few", Note;
    /// An upgrade is not finished.
    Upgrading = "upgrading", Note;
    /// An operator has drained a node or a disk.
    Drained = "drained", Note;
    /// An operator has announced the maintenance of a node.
    Maintenance = "maintenance", Note;
    /// An operator has paused the jobs.
    JobsPaused = "jobs-paused", Note;
    /// No metadata server answers.
    MetaUnreachable = "meta-unreachable", Error;
    /// The last backup of the namespace is older than 26 hours.
    BackupOld = "backup-old", Warning;
    /// The bucket of a data set fails.
    DatasetFailing = "dataset-failing", Warning;
    /// Files of a directory do not get into their bucket.
    UploadFailing = "upload-failing", Warning;
    /// Programs write a directory faster than it is uploaded.
    UploadBehind = "upload-behind", Warning;
    /// Threads do the I/O of a disk, because io_uring is not available or not wanted. That needs
    /// more CPU.
    DiskThreads = "disk-threads", Note;
    /// A fileset lacks a snapshot of its schedule, or files have left its trash early.
    FilesetFailing = "fileset-failing", Warning;
    /// Background work of a metadata server, such as freeing a snapshot, has failed for a minute.
    WorkFailing = "work-failing", Warning;
    /// A request of a client has failed and was repeated for 10 s, so a program probably hangs.
    RequestsStuck = "requests-stuck", Error;
    /// A mount has discarded changes that programs have seen succeed. All its changes and writes
    /// fail until the fence is lifted.
    MountFenced = "mount-fenced", Error;
    /// A mount holds data of new files that the chains have not taken. These files cannot be read
    /// yet, and their data is lost if the mount ends.
    DataRefused = "data-refused", Error;
    /// A server sends heartbeats, but the probes of others do not reach it, or its own reach none.
    NodeUnreachable = "node-unreachable", Warning;
    /// For 30 s, probes of a storage node have taken ten times as long as is typical and more than
    /// 20 ms, although it has little to do.
    NodeSlow = "node-slow", Warning;
    /// A disk has completed none of its reads, or none of its writes, for 5 s.
    DiskStalled = "disk-stalled", Warning;
    /// The machine of a server has sent more than 1 % of its TCP segments again in the last 30 s.
    PacketLoss = "packet-loss", Note;
    /// The records of chunks take 70 % of the memory that a storage node has for them.
    MemoryLow = "memory-low", Warning;
    /// A storage node refuses new chunks, because it has no memory for their records.
    MemoryFull = "memory-full", Error;
    /// No scrub has read all of a disk for twice `scrub_days`.
    ScrubLate = "scrub-late", Warning;
    /// RDMA cards are not used: the cluster encrypts everything, or a host has fallen back to TCP.
    RdmaUnused = "rdma-unused", Note;
    /// A file is not uploaded, because its writer has died or it is a long log that is still open.
    UploadInUse = "upload-in-use", Note;
    /// For 5 s, a user has asked more of a disk than it can do. Other users and clients still get
    /// their shares.
    DiskFlooded = "disk-flooded", Note;
}

impl Kind {
    /// Those that the managers check. Only `penstock status` checks the others, because it asks the
    /// metadata servers.
    pub fn of_managers() -> impl Iterator<Item = Self> {
        let others = [
            Self::MetaUnreachable,
            Self::BackupOld,
            Self::DatasetFailing,
            Self::UploadFailing,
            Self::UploadBehind,
            Self::UploadInUse,
        ];
        Self::ALL
            .iter()
            .copied()
            .filter(move |it| !others.contains(it))
    }
}

/// Something that an operator should know. It disappears with its cause. The JSON form is a stable
/// interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The kind, for example `node-away`. See [`Kind`].
    pub id: String,
    /// How urgent it is.
    pub severity: Severity,
    /// What it is about, for example `node 3`.
    pub subject: String,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub remedy: String,
}

/// Something that has happened in the cluster (protocol OP32). The JSON form is a stable interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When, in nanoseconds since 1970 on the clock of the leader. Each event has a later time than
    /// the one before.
    pub at_ns: u64,
    /// The id of a check, `job` or `leader`.
    pub kind: String,
    /// What it is about, for example `node 3`.
    pub subject: String,
    /// Whether a check or job has ended.
    pub is_end: bool,
    /// What has happened.
    pub text: String,
}

/// The number of chains in each state. The JSON form is a stable interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainCount {
    /// All chains.
    pub total: u32,
    /// As many targets serve as the chain should have.
    pub complete: u32,
    /// Fewer targets serve.
    pub degraded: u32,
    /// No target serves, so the data of the chain cannot be read or written now.
    pub unavailable: u32,
}

/// The health and the jobs of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The most urgent one first.
    pub checks: Vec<Check>,
    /// The states of the chains.
    pub chains: ChainCount,
    /// The active jobs and the last ones that have ended, oldest first.
    pub jobs: Vec<JobProgress>,
    /// What the metadata servers have reported last.
    pub meta: Vec<(crate::id::NodeId, crate::report::MetaState)>,
    /// The copies at other sites, each with the label of its fileset.
    pub transfers: Vec<(String, crate::fileset::Transfer)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_book_has_the_present_checks() {
        let row = |kind: &Kind| {
            let by = if Kind::of_managers().any(|it| it == *kind) {
                "managers"
            } else {
                "only `penstock status`"
            };
            format!(
                "| `{}` | {} | {by} | {} |\n",
                kind.id(),
                kind.severity().word(),
                kind.meaning()
            )
        };
        let head = "# Health checks\n\nThis page is generated from the program. [Monitoring](../operate/monitoring.md) says where the \
                    checks are shown.\n\n| check | severity | checked by | meaning |\n| --- | --- | --- | --- |\n";
        let page = head.to_owned() + &String::from_iter(Kind::ALL.iter().map(row));
        expect_test::expect_file!["../../../docs/reference/health-checks.md"].assert_eq(&page);
    }
}
