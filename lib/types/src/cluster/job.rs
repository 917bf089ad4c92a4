//! Jobs: what an operator, or the manager itself, wants to happen to replicas (protocol section
//! 16).

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::id::{ChainId, ChainTableId, DiskIndex, JobId, NodeId};

/// A storage node, or one of its disks. As text it is `3` or `3/0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Scope {
    /// The node.
    pub node: NodeId,
    /// The disk; `None` for all of them.
    pub disk: Option<DiskIndex>,
}

impl Scope {
    /// A whole node.
    pub fn node(node: NodeId) -> Self {
        Self { node, disk: None }
    }

    /// One disk.
    pub fn disk(node: NodeId, disk: DiskIndex) -> Self {
        let disk = Some(disk);
        Self { node, disk }
    }

    /// Whether this disk belongs to it.
    pub fn has(self, node: NodeId, disk: DiskIndex) -> bool {
        self.node == node && self.disk.is_none_or(|own| own == disk)
    }

    /// The word for it, which is also the noun of its commands.
    pub fn noun(self) -> &'static str {
        self.disk.map_or("node", |_| "disk")
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.disk {
            Some(disk) => write!(f, "{}/{disk}", self.node),
            None => self.node.fmt(f),
        }
    }
}

impl FromStr for Scope {
    type Err = &'static str;

    /// Reads a disk.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = text.split_once('/');
        let numbers = numbers.and_then(|(node, disk)| node.parse().ok().zip(disk.parse().ok()));
        let (node, disk) = numbers.ok_or("give a node and its disk as numbers, for example 3/0")?;
        Ok(Self::disk(NodeId(node), DiskIndex(disk)))
    }
}

/// What a job is to achieve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// A node or disk has no targets, and gets no new ones.
    Drain(Scope),
    /// A node is drained, and then forgotten.
    Remove(NodeId),
    /// A node is drained to one other node, and then forgotten.
    Replace {
        /// The node that is removed.
        old: NodeId,
        /// The node that gets its targets.
        new: NodeId,
    },
    /// The targets of nodes and disks that have been away for long are made elsewhere. Only the
    /// manager starts this.
    Heal,
    /// All disks have targets by their size, and all chains have their preferred order.
    Rebalance,
    /// Disks that are nearly full give targets to others that have space. Only the manager starts
    /// this.
    Relieve,
    /// All chains in the versions of a table have this many replicas.
    Replicas {
        /// The table.
        table: ChainTableId,
        /// The number of replicas.
        count: u32,
    },
}

impl Goal {
    /// What the job empties.
    pub fn empties(self) -> Option<Scope> {
        match self {
            Self::Drain(scope) => Some(scope),
            Self::Remove(old) | Self::Replace { old, .. } => Some(Scope::node(old)),
            Self::Heal | Self::Rebalance | Self::Relieve | Self::Replicas { .. } => None,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drain(scope) => write!(f, "drain {} {scope}", scope.noun()),
            Self::Remove(node) => write!(f, "remove node {node}"),
            Self::Replace { old, new } => write!(f, "replace node {old} by {new}"),
            Self::Heal => f.write_str("restore lost replicas"),
            Self::Rebalance => f.write_str("rebalance"),
            Self::Relieve => f.write_str("relieve full disks"),
            Self::Replicas { table, count } => write!(f, "give table {table} {count} replicas"),
        }
    }
}

/// The state of a job. A job never fails: it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It begins moves when it can.
    Running,
    /// It begins no moves. Those that have begun are completed.
    Paused,
    /// Its goal is reached.
    Done,
    /// An operator has ended it.
    Cancelled,
}

impl JobState {
    /// Its name in JSON and in messages.
    pub fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Done => "done",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the job has not ended.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

/// A job, as the managers' log stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its id.
    pub id: JobId,
    /// What it is to achieve.
    pub goal: Goal,
    /// Its state.
    pub state: JobState,
    /// The targets that it has moved.
    pub moved: u32,
    /// The space that their chunks used, in bytes.
    pub moved_bytes: u64,
}

/// A job, and what the leading manager knows about it now (protocol OP6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress {
    /// The job.
    pub job: Job,
    /// The targets that are moving, or still have to.
    pub left: u32,
    /// The bytes of these that are not copied yet.
    pub left_bytes: u64,
    /// The bytes of these that are copied.
    pub copied_bytes: u64,
    /// The recent rate of its copies.
    pub bytes_per_second: u64,
    /// Why nothing moves.
    pub waits: Option<Wait>,
}

impl JobProgress {
    /// The bytes that are copied, and all that have to be.
    pub fn bytes(&self) -> (u64, u64) {
        let done = self.job.moved_bytes.saturating_add(self.copied_bytes);
        (done, done.saturating_add(self.left_bytes))
    }
}

/// Why a job does not continue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// A sentence for people.
    pub reason: String,
    /// What an operator has to do. `None` if the job continues by itself.
    pub remedy: Option<String>,
}

/// A change that an operator makes to jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// Ends a job. Copies that are not complete are given up.
    Cancel(JobId),
    /// Pauses one job, or all present and future ones.
    Pause(Option<JobId>),
    /// Ends such a pause.
    Resume(Option<JobId>),
    /// Lets a node or disk get targets again. Cancels the job that empties it.
    Undrain(Scope),
    /// Keeps the replicas of a node from being made elsewhere while it is away (protocol OP19).
    Maintain {
        /// The node.
        node: NodeId,
        /// For how long; 0 ends it.
        seconds: u64,
    },
}

/// A move that a rebalance would make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    /// The chain.
    pub chain: ChainId,
    /// The disk that loses a target.
    pub from: Scope,
    /// The disk that gets one.
    pub to: Scope,
    /// The bytes to copy.
    pub bytes: u64,
}
