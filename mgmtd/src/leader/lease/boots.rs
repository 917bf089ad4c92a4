//! Which of the processes that use the id of a node is that node (protocol M3).
//!
//! A leader refuses a boot that it has seen replaced: that may run on a copy of the data, which lacks the writes since. So the late
//! heartbeat of a dead process must not replace the living one for good.
//!
//! | a boot that | does this |
//! | --- | --- |
//! | is unknown, and has not begun before the present one | replaces that at once |
//! | is unknown, and has begun before it by its clock | waits |
//! | was replaced by one that has sent only its first heartbeat, and so has no target that serves | waits |
//!
//! The wait takes a lease. Then the boot replaces the present one if that has been silent for a lease, and is refused if that goes on.

use std::{collections::VecDeque, time::Duration};

use common::env::Instant;
use types::{
    access::without_key, extension::Tag, id::BootId, routing::RoutingInfo, rpc::mgmtd::Heartbeat,
    target::LocalState,
};

/// The number of earlier boots that are remembered for each node. Heartbeats of older ones cannot still be in the network.
const REMEMBERED: usize = 8;

/// The boots of one node.
#[derive(Clone, Debug)]
pub(super) struct Boots {
    pub(super) present: BootId,
    replaced: VecDeque<BootId>,
    /// The boot that waits, and the end of its wait.
    waiting: Option<(BootId, Instant)>,
}

/// What happens to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Accepted,
    Waits,
    Replaced,
}

/// Whether the map shows that the sender was replaced, perhaps under an earlier leader. A process is registered before a heartbeat
/// of it is answered, and before a target with data becomes up to date in it (C5). So if the map has none of its addresses then, another
/// one has been registered since.
pub(super) fn is_replaced_in(routing: &RoutingInfo, heartbeat: &Heartbeat) -> bool {
    let is_own = |address: &String| {
        heartbeat
            .addresses
            .iter()
            .any(|own| without_key(own) == without_key(address))
    };
    let has_data = |id| {
        routing
            .targets
            .get(id)
            .is_some_and(|it| it.opened_on.is_some())
    };
    let node = routing.nodes.get(&heartbeat.node);
    let mut targets = heartbeat.targets.iter();
    node.is_some_and(|node| !node.addresses.iter().any(is_own))
        && heartbeat.routing_version <= routing.version
        && (heartbeat.extensions.has(Tag::CHANGES_SINCE)
            || targets.any(|it| it.state == LocalState::UpToDate && has_data(&it.target)))
}

impl Boots {
    pub(super) fn new(present: BootId) -> Self {
        Self {
            present,
            replaced: VecDeque::new(),
            waiting: None,
        }
    }

    /// Decides about a heartbeat of `boot`. The last one of the present boot has arrived at `renewed`, and perhaps `was_first`.
    pub(super) fn admit(
        &mut self,
        boot: BootId,
        now: Instant,
        renewed: Instant,
        was_first: bool,
        lease: Duration,
    ) -> Admission {
        match self.replaced.contains(&boot) {
            true if was_first && self.replaced.back() == Some(&boot) => {}
            true => return Admission::Replaced,
            false if boot.has_begun_before(self.present) => {}
            false => return Admission::Accepted,
        }
        self.waiting.take_if(|(other, _)| *other != boot);
        let (_, until) = *self.waiting.get_or_insert((boot, now + lease));
        if renewed >= until {
            self.exclude(boot);
            Admission::Replaced
        } else if now >= until.max(renewed + lease) {
            Admission::Accepted
        } else {
            Admission::Waits
        }
    }

    pub(super) fn knows(&self, boot: BootId) -> bool {
        self.present == boot || self.replaced.contains(&boot)
    }

    /// Makes another boot the present one.
    pub(super) fn replace(&mut self, boot: BootId) {
        self.replaced.retain(|other| *other != boot);
        self.exclude(self.present);
        (self.present, self.waiting) = (boot, None);
    }

    fn exclude(&mut self, boot: BootId) {
        self.replaced.push_back(boot);
        if self.replaced.len() > REMEMBERED {
            self.replaced.pop_front();
        }
    }
}
