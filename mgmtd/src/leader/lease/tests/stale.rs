//! Which versions the leader records, and what follows from a stale target (protocol C8).

use types::{
    id::TargetId,
    rpc::operator::LossPolicy,
    served::{SERVED_LEVEL, STALE_TARGETS},
    target::{
        LocalState::{self, Offline, Online, UpToDate},
        PublicState,
    },
    version::ChainVersion,
};

use super::world::World;
use crate::{
    leader::{facts::Facts, health},
    state::{action::act, command::Action},
};

impl World {
    /// A node that stores versions reports its target. With `stale`, its disk has that version.
    fn report_stored(&mut self, node: u32, state: LocalState, stale: Option<u32>) {
        let mut heartbeat = self.heartbeat_with_all(node, 1, state);
        let stale = stale.map(|stored| (TargetId(node.into()), ChainVersion(stored)));
        heartbeat
            .extensions
            .set(&STALE_TARGETS, &Vec::from_iter(stale))
            .unwrap();
        self.now += std::time::Duration::from_millis(1);
        self.send(&heartbeat).unwrap();
    }

    /// The nodes report these states in turn, and the leader decides.
    fn round(&mut self, states: [LocalState; 3]) {
        for (node, state) in (1..).zip(states) {
            self.report_stored(node, state, None);
        }
        self.decide();
    }

    fn served(&self) -> [Option<u32>; 3] {
        [1, 2, 3].map(|id| self.chain().served_by(TargetId(id)).unwrap().map(|it| it.0))
    }

    fn remedy(&self) -> Option<String> {
        let stale = self.table.heard().stale_targets(&self.cluster.routing);
        let facts = Facts {
            stale,
            ..Facts::default()
        };
        let checks = health::overview(&self.cluster, &facts, Vec::new()).checks;
        checks
            .into_iter()
            .find(|it| it.id == "replica-stale")
            .map(|it| it.remedy)
    }
}

fn recorded() -> World {
    let mut world = World::settled();
    world.cluster.level = SERVED_LEVEL;
    world.round([UpToDate; 3]);
    assert_eq!(world.served(), [Some(1); 3]);
    world
}

#[test]
fn nothing_is_recorded_below_the_level_or_for_a_node_that_stores_no_versions() {
    let mut world = World::settled();
    world.round([UpToDate; 3]);
    assert_eq!(world.served(), [None; 3]);
    world.cluster.level = SERVED_LEVEL;
    world.report_all(2, 1, UpToDate).unwrap();
    world.decide();
    assert_eq!(world.served(), [None; 3]);
}

#[test]
fn a_version_that_a_target_has_not_confirmed_is_not_required_of_it() {
    let mut world = recorded();
    world.round([Offline, UpToDate, UpToDate]);
    assert_eq!(
        (world.chain().version.0, world.served()),
        (2, [None, Some(1), Some(1)])
    );
    // Both die before they have stored version 2.
    world.round([Offline; 3]);
    assert_eq!(
        (world.chain().head(), world.served()),
        (None, [None, Some(1), Some(1)])
    );
}

#[test]
fn a_chain_does_not_wait_for_a_stale_target_if_another_one_has_served_last() {
    let mut world = recorded();
    world.round([Offline; 3]);
    world.report_stored(1, Offline, Some(0));
    assert!(world.remedy().unwrap().contains("the other nodes"));
    world.report_stored(2, Online, None);
    world.report_stored(3, Online, None);
    world.decide();
    assert_eq!(world.chain().head(), Some(TargetId(2)));
    assert_eq!((world.served()[0], world.remedy()), (None, None));
}

#[test]
fn only_an_operator_continues_a_chain_whose_last_target_is_stale() {
    for (stored, best) in [(1, 2), (2, 2), (3, 3)] {
        let mut world = recorded();
        world.round([Offline, UpToDate, UpToDate]);
        world.round([Offline, Offline, UpToDate]);
        let (chain, order) = (world.chain().id, [3, 2, 1].map(TargetId).to_vec());
        act(&mut world.cluster, &Action::SetPreferred { chain, order }).unwrap();
        world.round([Offline, Offline, UpToDate]);
        world.round([Offline; 3]);
        assert_eq!(world.served(), [None, None, Some(4)]);
        world.round([Online, Online, Offline]);
        world.report_stored(3, Offline, Some(stored));
        world.decide();
        assert_eq!(world.chain().head(), None);
        assert!(
            world
                .remedy()
                .unwrap()
                .ends_with(&format!("force-last-serving 1 {best}"))
        );

        let force = |loss| Action::ForceStale {
            chain,
            target: TargetId(3),
            loss,
        };
        act(&mut world.cluster, &force(LossPolicy::Refuse)).unwrap_err();
        assert_eq!(world.served()[2], Some(4));
        act(&mut world.cluster, &force(LossPolicy::Accept)).unwrap();
        assert_eq!((world.served(), world.cluster.losses.len()), ([None; 3], 1));
        world.round([Online; 3]);
        assert_eq!(world.states()[2], PublicState::Serving);
    }
}
