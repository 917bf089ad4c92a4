//! The settings of a manager.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use common::{
    config::{Config, Fields},
    logging::LogFormat,
};
use documented::DocumentedFields;
use net::protection::Principals;
use role::StartError;
use serde::{Deserialize, Serialize};
use types::{
    access::{Encryption, Principal, PublicKey, Role, split_address},
    id::NodeId,
    timeouts::{HEARTBEAT_INTERVAL, HEARTBEAT_LIMIT, OPERATION_LIMIT, SESSION_RENEWAL, exceeds},
};

use crate::{
    leader::{facts::JobSettings, lease::LeaseTimes},
    state::access::{Access, manager_entry},
};

/// Settings of one manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct MgmtdConfig {
    /// Id of this node, distinct among all nodes of the cluster of any kind.
    pub node_id: u32,
    /// Address for other processes.
    pub listen: String,
    /// Address of the admin port: the page of the cluster, /metrics, /healthz, /readyz and
    /// /workers.
    pub admin_listen: String,
    /// The name under which operators see this server, and to which its admin port answers; empty:
    /// that of the machine.
    pub name: String,
    /// The manager group: node id = "host:port" of 3 or 5 members, the same table on each; empty
    /// for a single manager. `--bootstrap` creates the group from this table. Later the group's log
    /// contains the members (`penstock admin manager`), but the addresses given here are used.
    pub members: BTreeMap<String, String>,
    /// File with the secret key of this process. A new server needs this or `open`.
    pub key: PathBuf,
    /// Lets a new server start without a key, in an open cluster. WARNING: everyone who reaches it
    /// can read, change and remove everything.
    pub open: bool,
    /// Who may connect to a new cluster, in addition to `members`: "PUBLIC KEY" = { name = "ada",
    /// role = "admin" }. Later the group's log contains the list (`penstock admin access`).
    pub access: BTreeMap<String, FirstPrincipal>,
    /// Whether a new cluster sends the content of files in plain text, and can use RDMA. Later
    /// `penstock admin access encrypt` changes that.
    pub trusted_network: bool,
    /// Whether to create a new cluster. This is not in the file, because it is for one start of one
    /// manager.
    #[serde(skip)]
    pub bootstrap: bool,
    /// Directory of the log and the snapshot.
    pub data: PathBuf,
    /// Log filter, for example "info" or "mgmtd=debug,info".
    pub log: String,
    /// Log lines as "text" or "json".
    pub log_format: LogFormat,
    /// Duration of the lease that a node gets with each heartbeat.
    pub lease_ms: u64,
    /// A node is declared failed when lease and margin have passed since its last heartbeat; the
    /// same on all members.
    pub margin_ms: u64,
    /// After all replicas of a chain have failed together, how long those that return wait for the
    /// others, in case their disks have lost writes. They wait twice as long for a node that runs
    /// again. One replica alone waits without a limit, until you drain the others.
    pub last_serving_wait_ms: u64,
    /// The session of a client expires after this long without renewal.
    pub client_session_ms: u64,
    /// How long an invitation for many servers works. A new leader gives it at most another hour.
    pub invitation_ms: u64,
    /// The number of events that are kept for `penstock admin events`, up to 2000.
    pub events_kept: usize,
    /// Timing of the manager group.
    pub raft: RaftTimes,
    /// What the manager does by itself, and when.
    pub jobs: JobSettings,
}

/// A process or person that may connect to a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstPrincipal {
    /// Its name.
    pub name: String,
    /// What it may do.
    pub role: Role,
    /// The node id of a server.
    #[serde(default)]
    pub node: Option<u32>,
}

/// Timing of the manager group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct RaftTimes {
    /// The leader sends heartbeats at this interval.
    pub heartbeat_ms: u64,
    /// Shortest time without a heartbeat after which a member starts an election.
    pub election_ms_min: u64,
    /// Longest such time, and how long members reject other candidates after a heartbeat.
    pub election_ms_max: u64,
    /// Timeout for sending a part of a snapshot.
    pub snapshot_ms: u64,
    /// Number of log entries after which a snapshot is taken and older entries are removed.
    pub snapshot_entries: u64,
}

impl Default for MgmtdConfig {
    fn default() -> Self {
        Self {
            node_id: 1,
            listen: "127.0.0.1:7400".to_owned(),
            admin_listen: "127.0.0.1:0".to_owned(),
            name: String::new(),
            members: BTreeMap::new(),
            key: PathBuf::new(),
            open: false,
            access: BTreeMap::new(),
            trusted_network: false,
            bootstrap: false,
            data: PathBuf::from("mgmtd-data"),
            // openraft logs each attempt to reach a member that is down. The manager itself logs
            // what matters.
            log: "info,openraft=off".to_owned(),
            log_format: LogFormat::Text,
            lease_ms: 2000,
            margin_ms: 500,
            last_serving_wait_ms: 30_000,
            client_session_ms: 60_000,
            invitation_ms: 24 * 3_600_000,
            events_kept: 2000,
            raft: RaftTimes::default(),
            jobs: JobSettings::default(),
        }
    }
}

impl Default for RaftTimes {
    fn default() -> Self {
        // After a leader is killed, an election begins within 400 + 400 ms. Its rounds, with the
        // pre-vote, may take 3/2 heartbeats.
        Self {
            heartbeat_ms: 150,
            election_ms_min: 250,
            election_ms_max: 400,
            snapshot_ms: 2000,
            snapshot_entries: 1000,
        }
    }
}

impl MgmtdConfig {
    /// Checks the settings. Returns the members with their addresses, or none for a single manager.
    ///
    /// # Errors
    /// Config when a key in `members` is not a node id, this node is missing there, or a value
    /// cannot work.
    pub(crate) fn checked_members(&self) -> Result<BTreeMap<NodeId, String>, StartError> {
        let wrong = |reason: String| StartError::Config { reason };
        let mut members = BTreeMap::new();
        for (id, address) in &self.members {
            let id: u32 = id.parse().map_err(|_| {
                wrong(format!(
                    "`members` has the key `{id}`, which is not a node id"
                ))
            })?;
            members.insert(NodeId(id), address.clone());
        }
        let own = NodeId(self.node_id);
        if !members.is_empty() && !members.contains_key(&own) {
            return Err(wrong(format!("`members` does not name this node, {own}")));
        }
        if members.len() > 1 && self.listen.ends_with(":0") {
            let reason = format!(
                "`listen` is {}: a group of several needs a fixed port",
                self.listen
            );
            return Err(wrong(reason));
        }
        self.check_timeouts(members.len()).map_err(wrong)?;
        if self.jobs.moves_max == 0 {
            let reason =
                "`jobs.moves_max` must be above 0; `penstock admin job pause` stops all moves";
            return Err(wrong(reason.to_owned()));
        }
        Ok(members)
    }

    /// Checks the order of the timeouts in a group with so many members (protocol TO1).
    fn check_timeouts(&self, members: usize) -> Result<(), String> {
        let ms = Duration::from_millis;
        let (lease, margin) = (ms(self.lease_ms), ms(self.margin_ms));
        let longer = |name: &str, value: Duration, others: &[Duration], why: &str| {
            let (value, least) = (
                value.as_millis(),
                others.iter().sum::<Duration>().as_millis(),
            );
            if value > least {
                Ok(())
            } else {
                Err(format!(
                    "`{name}` is {value}; it must be above {least}, {why}"
                ))
            }
        };
        longer("margin_ms", margin, &[], "because clocks differ")?;
        let heartbeat = [HEARTBEAT_INTERVAL, HEARTBEAT_LIMIT];
        let why = "so that a node keeps its lease if one heartbeat is late";
        longer("lease_ms", lease, &heartbeat, why)?;
        if members > 1 {
            let (election, beat) = (ms(self.raft.election_ms_max), ms(self.raft.heartbeat_ms));
            let others = [HEARTBEAT_INTERVAL, election, election, beat * 3 / 2];
            let why =
                "so that nodes keep their leases during an election with these `raft` settings";
            longer("lease_ms", lease, &others, why)?;
        }
        if !exceeds(OPERATION_LIMIT, &[lease, margin]) {
            return Err(format!(
                "`lease_ms` and `margin_ms` together must be below {}, so that programs can wait until a dead node is replaced",
                OPERATION_LIMIT.as_millis()
            ));
        }
        let (session, why) = (ms(self.client_session_ms), "the time between two renewals");
        longer("client_session_ms", session, &[SESSION_RENEWAL], why)
    }

    /// The first list of those who may connect: `access`, the managers in `members`, and this
    /// manager, whose key is `own`.
    ///
    /// # Errors
    /// Config when a key is wrong or missing.
    pub(crate) fn first_principals(
        &self,
        members: &BTreeMap<NodeId, String>,
        own: PublicKey,
    ) -> Result<Principals, StartError> {
        let wrong = |reason: String| StartError::Config { reason };
        let mut principals = Principals::new();
        for (key, first) in &self.access {
            let parsed = key.parse::<PublicKey>();
            let key =
                parsed.map_err(|error| wrong(format!("`access` has the key `{key}`: {error}")))?;
            let principal = Principal {
                name: first.name.clone(),
                role: first.role,
                node: first.node.map(NodeId),
                invited: false,
            };
            principals.insert(key, principal);
        }
        for (id, address) in members {
            let Ok((_, Some(key))) = split_address(address) else {
                return Err(wrong(format!(
                    "`members` has the address `{address}` without a key, and this cluster is protected: write HOST:PORT#KEY"
                )));
            };
            principals.insert(key, manager_entry(*id));
        }
        principals.insert(own, manager_entry(NodeId(self.node_id)));
        let list = Access {
            principals,
            ..Access::default()
        };
        let mut mistakes = Vec::new();
        list.check(&mut mistakes);
        if !mistakes.is_empty() {
            return Err(wrong(format!("`access`: {}", mistakes.join("; "))));
        }
        let principals = list.principals;
        let has_admin = principals.values().any(|entry| entry.role == Role::Admin);
        if self.bootstrap && !has_admin {
            let reason = "`access` has no admin, so nobody could change the new cluster";
            return Err(wrong(reason.to_owned()));
        }
        Ok(principals)
    }

    /// What a new cluster encrypts.
    pub(crate) fn first_encryption(&self) -> Encryption {
        if self.trusted_network {
            Encryption::Names
        } else {
            Encryption::All
        }
    }

    /// How long a confirmed leadership is valid. Members keep to a leader for `election_ms_max`.
    /// With this bound, two members never believe at the same time that they lead.
    pub(crate) fn leadership_time(&self) -> Duration {
        Duration::from_millis(self.margin_ms.min(self.raft.election_ms_max))
    }

    pub(crate) fn lease_times(&self) -> LeaseTimes {
        LeaseTimes {
            lease: Duration::from_millis(self.lease_ms),
            margin: Duration::from_millis(self.margin_ms),
            last_serving_wait: Duration::from_millis(self.last_serving_wait_ms),
        }
    }
}

impl Config for MgmtdConfig {
    const TABLES: &'static [Fields] = &[
        Fields::of::<JobSettings>("jobs"),
        Fields::of::<RaftTimes>("raft"),
    ];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_configuration_can_be_read() {
        let text = common::config::print(&MgmtdConfig::default());
        assert_eq!(
            common::config::parse::<MgmtdConfig>(&text).unwrap(),
            MgmtdConfig::default()
        );
    }

    /// Checks protocol TO1.
    #[test]
    fn settings_that_break_the_order_of_the_timeouts_are_refused() {
        let group = "[members]\n1 = \"h:1\"\n2 = \"h:2\"\n3 = \"h:3\"";
        let slow_elections = "[raft]\nelection_ms_max = 700";
        for (text, refusal) in [
            (group, None),
            ("margin_ms = 0", Some("`margin_ms` is 0")),
            ("lease_ms = 1500", Some("must be above 1500")),
            ("lease_ms = 1501", None),
            ("lease_ms = 59500", Some("must be below 60000")),
            ("client_session_ms = 10000", Some("must be above 10000")),
            (slow_elections, None),
            (&format!("{group}\n{slow_elections}"), Some("above 2125")),
        ] {
            let config = common::config::parse::<MgmtdConfig>(text).unwrap();
            match (config.checked_members(), refusal) {
                (Ok(_), None) => {}
                (Err(error), Some(refusal)) if error.to_string().contains(refusal) => {}
                (checked, _) => panic!("{text}: {checked:?}"),
            }
        }
    }

    #[test]
    fn the_members_table_is_checked() {
        let config = common::config::parse::<MgmtdConfig>(
            "node_id = 2\nlisten = \"h:2\"\n[members]\n1 = \"h:1\"\n2 = \"h:2\"\n3 = \"h:3\"",
        )
        .unwrap();
        assert_eq!(config.checked_members().unwrap().len(), 3);
        let missing = MgmtdConfig {
            node_id: 9,
            ..config.clone()
        };
        assert!(
            missing
                .checked_members()
                .unwrap_err()
                .to_string()
                .contains("this node, 9")
        );
        let no_port = MgmtdConfig {
            listen: "h:0".to_owned(),
            ..config
        };
        assert!(
            no_port
                .checked_members()
                .unwrap_err()
                .to_string()
                .contains("fixed port")
        );
    }
}
