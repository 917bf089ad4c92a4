//! Finds out whether the managers' map descends from the one that a storage node has
//! (protocol RM2).
//!
//! It does not if the managers were started from an old copy of their state. Comparing versions is
//! not enough: such managers declare nodes failed and change chains, and so reach the lost versions
//! again within seconds.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use types::{
    id::NodeId,
    routing::{MapDigest, RoutingInfo},
    status::{Status, StatusCode},
    version::RoutingVersion,
};

/// The number of changes of chains and tables that are remembered. A node whose map is older cannot
/// be checked, and is accepted.
const CHANGES_MAX: usize = 4096;

/// What an operator can do about managers that are behind.
pub(crate) const REMEDY: &str = "stop the managers, and keep all data directories as they are. If the managers' newest data directories exist, \
                                 start with these. Otherwise use `penstock mgmtd --recover`; see \"Managers with an old map\" in \
                                 docs/operate/managers.md";

/// The digest of the map after each change of its chains or tables, oldest first. It is part of the
/// replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage(VecDeque<MapDigest>);

impl Lineage {
    /// Notes a new version of the map.
    pub(crate) fn note(&mut self, map: &RoutingInfo) {
        let digest = map.digest();
        if self
            .0
            .back()
            .is_none_or(|last| last.checksum != digest.checksum)
        {
            self.0.push_back(digest);
        }
        if self.0.len() > CHANGES_MAX {
            self.0.pop_front();
        }
    }

    /// Whether the map with the version `own` is known not to descend from `theirs`.
    pub(crate) fn lacks(&self, own: RoutingVersion, theirs: MapDigest) -> bool {
        let then = self.0.iter().rfind(|it| it.version <= theirs.version);
        theirs.version > own || then.is_some_and(|then| then.checksum != theirs.checksum)
    }
}

/// A node has a map that the managers do not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Behind {
    pub(crate) node: NodeId,
    /// The version of its map.
    pub(crate) theirs: RoutingVersion,
    /// The version of the managers' map.
    pub(crate) own: RoutingVersion,
}

impl Behind {
    /// What is wrong.
    pub(crate) fn text(self) -> String {
        let Self { node, theirs, own } = self;
        format!(
            "the managers run with an old copy of their data: node {node} has a map with version {theirs} from which theirs, version {own}, \
             does not descend"
        )
    }

    /// The answer to requests that could do harm.
    pub(crate) fn refusal(self) -> Status {
        Status::new(StatusCode::Conflict, format!("{}; {REMEDY}", self.text())).refused()
    }
}

#[cfg(test)]
mod tests {
    use types::{
        chain::{Chain, ChainTarget},
        id::{ChainId, TargetId},
        rare::Rare,
        target::PublicState,
        version::ChainVersion,
    };

    use super::*;

    fn map(version: u64, chain_version: u32, state: PublicState) -> RoutingInfo {
        let chain = Chain {
            id: ChainId(1),
            version: ChainVersion(chain_version),
            targets: vec![ChainTarget {
                id: TargetId(2),
                state,
            }],
            preferred: Vec::new(),
            rare: Rare::NONE,
        };
        RoutingInfo {
            version: RoutingVersion(version),
            chains: [(chain.id, chain)].into(),
            ..RoutingInfo::default()
        }
    }

    /// Checks protocol RM2.
    #[test]
    fn a_newer_map_and_another_one_with_a_known_version_are_found() {
        use PublicState::{LastServing, Serving};
        let own = [
            map(3, 1, Serving),
            map(4, 1, Serving),
            map(5, 2, LastServing),
            map(6, 3, Serving),
        ];
        let mut lineage = Lineage::default();
        own.iter().for_each(|map| lineage.note(map));
        let lacks = |map: &RoutingInfo| lineage.lacks(RoutingVersion(6), map.digest());
        assert!(!own.iter().any(lacks) && !lacks(&RoutingInfo::default()));
        for other in [
            map(7, 3, Serving),
            map(4, 2, LastServing),
            map(5, 2, Serving),
        ] {
            assert!(lacks(&other), "{other:?}");
        }
    }

    #[test]
    fn only_the_last_changes_are_kept() {
        let mut lineage = Lineage::default();
        for version in 1..5000 {
            lineage.note(&map(version.into(), version, PublicState::Serving));
        }
        assert_eq!(lineage.0.len(), CHANGES_MAX);
        assert!(!lineage.lacks(
            RoutingVersion(4999),
            map(1, 1, PublicState::Serving).digest()
        ));
    }
}
