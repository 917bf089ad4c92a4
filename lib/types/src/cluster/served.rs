//! The version of a chain that its complete targets are known to have stored (protocol C8).
//!
//! Invariant: a target is listed only after it has reported that the version is durable on its
//! disk. So a disk with a lower version is an old copy, whenever its node has crashed.

use serde::{Deserialize, Serialize};

use super::chain::Chain;
use crate::{codec::DecodeError, extension::Tag, id::TargetId, version::ChainVersion};

/// The extension of a chain. The managers write it from `SERVED_LEVEL` on.
const SERVED: Tag<Served> = Tag::optional(1);

/// The extension of a heartbeat: the stale targets of the node, each with the version on its disk.
/// Every node that stores versions sends it, also if the list is empty.
pub const STALE_TARGETS: Tag<Vec<(TargetId, ChainVersion)>> = Tag::optional(2);

/// So many entries of `STALE_TARGETS` always fit into the extensions of a heartbeat.
pub const STALE_TARGETS_MAX: usize = 256;

/// The level of the cluster from which the managers record versions (protocol OP21).
pub const SERVED_LEVEL: u16 = 2;

/// The last version of a chain that all its serving targets have stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Served {
    version: ChainVersion,
    /// Those of these targets on which the chain still relies.
    targets: Vec<TargetId>,
}

impl Chain {
    /// The version that the disk of a target must have at least; `None` if none is recorded.
    ///
    /// # Errors
    /// When the record is damaged.
    pub fn served_by(&self, target: TargetId) -> Result<Option<ChainVersion>, DecodeError> {
        let served = self.rare.extensions.get(&SERVED)?;
        Ok(served
            .filter(|it| it.targets.contains(&target))
            .map(|it| it.version))
    }

    /// Records that all serving targets have stored the present version.
    pub fn record_served(&mut self) {
        self.set_served(&Served {
            version: self.version,
            targets: self.serving().collect(),
        });
    }

    /// Keeps the record only for the targets that `keeps` accepts.
    pub fn retain_served(&mut self, keeps: &dyn Fn(TargetId) -> bool) {
        if let Ok(Some(mut served)) = self.rare.extensions.get(&SERVED)
            && !served.targets.iter().all(|it| keeps(*it))
        {
            served.targets.retain(|it| keeps(*it));
            self.set_served(&served);
        }
    }

    fn set_served(&mut self, served: &Served) {
        let set = self.rare.edit().extensions.set(&SERVED, served);
        set.expect("a chain has few targets and few extensions");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chain::ChainTarget, codec::encode_body, extension::Extensions, id::ChainId, rare::Rare,
        target::PublicState,
    };

    #[test]
    fn the_bytes_of_both_extensions() {
        let member = |id, state| ChainTarget {
            id: TargetId(id),
            state,
        };
        let mut chain = Chain {
            id: ChainId(1),
            version: ChainVersion(7),
            targets: vec![
                member(4, PublicState::Serving),
                member(5, PublicState::Serving),
                member(6, PublicState::Syncing),
            ],
            preferred: Vec::new(),
            rare: Rare::NONE,
        };
        chain.record_served();
        assert_eq!(
            encode_body(&chain.rare.extensions),
            [1, 1, 0, 4, 7, 2, 4, 5]
        );
        chain.retain_served(&|it| it != TargetId(4));
        let served = [4, 5, 6].map(|id| chain.served_by(TargetId(id)).unwrap());
        assert_eq!(served, [None, Some(ChainVersion(7)), None]);

        let mut extensions = Extensions::NONE;
        extensions
            .set(&STALE_TARGETS, &vec![(TargetId(5), ChainVersion(3))])
            .unwrap();
        assert_eq!(encode_body(&extensions), [1, 2, 0, 3, 1, 5, 3]);
        let longest = vec![(TargetId(u64::MAX), ChainVersion(u32::MAX)); STALE_TARGETS_MAX];
        extensions.set(&STALE_TARGETS, &longest).unwrap();
    }
}
