//! What a process does with the replies to its claims (protocol M13, M14). Pure.

use types::{
    claim::{Claim, ClaimReply},
    version::{HeartbeatNumber, RoutingVersion},
};

/// The holder runs if so many replies have each shown a newer heartbeat of it. Fewer could be late
/// ones of a dead process.
const SIGNS_OF_LIFE: u8 = 4;

/// What follows from a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimStep {
    /// The process holds the id. It may serve with this map or a newer one.
    Hold(RoutingVersion),
    /// It may serve, and claims the id later.
    Serve,
    /// It claims again at once.
    Repeat,
    /// It claims again after a pause.
    Wait,
    /// It ends, because another process is the node.
    End,
}

/// The claims of one process.
#[derive(Clone, Debug)]
pub struct Claimant {
    /// The next request.
    pub claim: Claim,
    /// Whether it has served. Its targets have followed the maps since, also those in which another
    /// process has got their writes.
    has_served: bool,
    since: Option<RoutingVersion>,
    heard: Option<HeartbeatNumber>,
    signs_of_life: u8,
}

impl Claimant {
    /// A process that has just started.
    pub fn new(claim: Claim) -> Self {
        Self {
            claim,
            has_served: false,
            since: None,
            heard: None,
            signs_of_life: 0,
        }
    }

    /// Takes the reply to `claim`.
    pub fn take(&mut self, reply: ClaimReply) -> ClaimStep {
        let (holder, heard) = match reply {
            ClaimReply::Granted(since) => {
                (self.has_served, self.since, self.signs_of_life) = (true, Some(since), 0);
                return ClaimStep::Hold(since);
            }
            ClaimReply::Postponed => {
                self.has_served = true;
                return ClaimStep::Serve;
            }
            ClaimReply::Taken { holder, heard } => (holder, heard),
        };
        let is_replaced = holder.is_some_and(|holder| match self.since {
            // Only managers that were restored name an earlier holder.
            Some(since) => holder.since > since,
            // A holder with the same lock has ended before this process began.
            None => self.has_served && holder.lock != self.claim.lock,
        });
        let before = std::mem::replace(&mut self.heard, heard);
        self.signs_of_life += u8::from(before.is_some() && heard > before);
        let replaces = holder.map(|it| it.since);
        if is_replaced || self.signs_of_life >= SIGNS_OF_LIFE {
            ClaimStep::End
        } else if std::mem::replace(&mut self.claim.replaces, replaces) == replaces {
            ClaimStep::Wait
        } else {
            ClaimStep::Repeat
        }
    }
}
