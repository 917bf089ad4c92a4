//! Which of the processes that use the id of a node is that node (protocol M3).
//!
//! A boot that was replaced is never accepted again: it may run on a copy of the data, which lacks the writes since. So the late
//! heartbeat of a dead process must not replace the living one. The times of their starts are only a hint, because clocks can be wrong.
//!
//! | an unknown boot has begun | it |
//! | --- | --- |
//! | not before the present one | replaces that at once |
//! | before it | waits for a lease. It replaces the present one when that has been silent for a lease, and counts as replaced if that goes on |

use std::{collections::VecDeque, time::Duration};

use common::env::Instant;
use types::id::BootId;

/// The number of earlier boots that are remembered for each node. Heartbeats of older ones cannot still be in the network.
const REMEMBERED: usize = 8;

/// The boots of one node.
#[derive(Clone, Debug)]
pub(super) struct Boots {
    pub(super) present: BootId,
    replaced: VecDeque<BootId>,
    /// A boot that has begun before the present one, and the end of its wait.
    waiting: Option<(BootId, Instant)>,
}

/// What happens to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Accepted,
    Waits,
    Replaced,
}

impl Boots {
    pub(super) fn new(present: BootId) -> Self {
        Self {
            present,
            replaced: VecDeque::new(),
            waiting: None,
        }
    }

    /// Decides about a heartbeat of `boot`. The last one of the present boot has arrived at `renewed`.
    pub(super) fn admit(
        &mut self,
        boot: BootId,
        now: Instant,
        renewed: Instant,
        lease: Duration,
    ) -> Admission {
        if self.replaced.contains(&boot) {
            return Admission::Replaced;
        }
        if !boot.has_begun_before(self.present) {
            return Admission::Accepted;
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

    /// Makes another boot the present one.
    pub(super) fn replace(&mut self, boot: BootId) {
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
