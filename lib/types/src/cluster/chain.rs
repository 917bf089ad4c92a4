//! Replication chains: ordered lists of targets, head first.

use serde::{Deserialize, Serialize};

use super::target::PublicState;
use crate::{
    code::Group,
    extension::Extensions,
    id::{ChainId, ChainTableId, TargetId},
    rare::{Rare, RareFields},
    version::{ChainTableVersion, ChainVersion},
};

/// The most chains that one request creates: the log entry stays far below the largest frame.
pub const CREATED_MAX: u32 = 4096;

/// How many chains are created unless an operator names a number: 12 targets on each disk, so that
/// it still has enough after the cluster has doubled.
pub fn default_count(disks: usize, replicas: u32) -> u32 {
    let count = (disks * 12).div_ceil(replicas.max(1) as usize);
    u32::try_from(count)
        .unwrap_or(u32::MAX)
        .clamp(1, CREATED_MAX)
}

/// A target as a member of its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChainTarget {
    /// Which target.
    pub id: TargetId,
    /// The state that mgmtd has decided.
    pub state: PublicState,
}

/// A replication chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// Its identity.
    pub id: ChainId,
    /// Increases by one with each change of the fields below, except the record of `served`.
    pub version: ChainVersion,
    /// Sorted by state (`PublicState::ALL`), head first.
    pub targets: Vec<ChainTarget>,
    /// The order that the operator wants.
    pub preferred: Vec<TargetId>,
    /// Its rare fields.
    pub rare: Rare<RareChain>,
}

/// The fields that few chains have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RareChain {
    /// The group that it is a member of (protocol EC1). `Chain::group` also checks the values.
    pub group: Option<Group>,
    /// The fields of later releases.
    pub extensions: Extensions,
}

impl RareFields for RareChain {
    const NONE: &'static Self = &Self {
        group: None,
        extensions: Extensions::NONE,
    };
}

impl Chain {
    /// The first target, if it is serving.
    pub fn head(&self) -> Option<TargetId> {
        self.targets
            .first()
            .filter(|t| t.state == PublicState::Serving)
            .map(|t| t.id)
    }

    /// The last serving target. It commits first.
    pub fn last_serving(&self) -> Option<TargetId> {
        self.serving().last()
    }

    /// The serving targets, head first.
    pub fn serving(&self) -> impl Iterator<Item = TargetId> {
        self.targets
            .iter()
            .filter(|t| t.state == PublicState::Serving)
            .map(|t| t.id)
    }

    /// The next target after `target`, if it accepts writes.
    pub fn successor(&self, target: TargetId) -> Option<ChainTarget> {
        let position = self.targets.iter().position(|t| t.id == target)?;
        self.targets
            .get(position + 1)
            .copied()
            .filter(|t| matches!(t.state, PublicState::Serving | PublicState::Syncing))
    }

    /// The target before `target`.
    pub fn predecessor(&self, target: TargetId) -> Option<ChainTarget> {
        let position = self.targets.iter().position(|t| t.id == target)?;
        self.targets.get(position.checked_sub(1)?).copied()
    }

    /// The state that mgmtd has decided for `target`.
    pub fn state_of(&self, target: TargetId) -> Option<PublicState> {
        self.targets
            .iter()
            .find(|t| t.id == target)
            .map(|t| t.state)
    }
}

/// An ordered list of chains. Layouts refer to chains by their position in it. Versions are only
/// appended, because each file remembers the version that it was created with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainTable {
    /// Its identity.
    pub id: ChainTableId,
    /// Its version.
    pub version: ChainTableVersion,
    /// The chains, in order.
    pub chains: Vec<ChainId>,
}
