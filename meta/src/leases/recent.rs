//! The changes that are under way or have just ended. The reply to a request that was read at the
//! same time may lack them.
//!
//! Facts share a fixed number of slots by their hashes. So a reply may be refused a lease because
//! of another fact, which only costs the client a request. A change is noted for its fact and for
//! the whole lease. So a reply about one file is not refused because another host removes files
//! with neighbouring ids.

use std::hash::BuildHasher as _;

use rustc_hash::FxBuildHasher;
use types::{id::ClientId, lease::Fact};

const SLOTS: usize = 4096;

/// When a request began to read. See `Recent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

impl Ticket {
    /// No request has an earlier one.
    pub(super) const FIRST: Self = Self(0);
}

/// What a slot counts changes of.
#[derive(Clone, Copy, Debug, Hash)]
enum Part {
    /// The fact itself.
    Itself,
    /// Any fact of the lease.
    Any,
}

/// The changes of the facts that share a slot.
#[derive(Clone, Debug, Default)]
struct Slot {
    /// Their authors. `None` stands for several clients, or for this server.
    under_way: smallvec::SmallVec<Option<ClientId>, 2>,
    /// The number of the last change that has ended, and its author.
    last: (u64, Option<ClientId>),
    /// The number of the last change by another author than that one.
    other: u64,
}

/// The running and recent changes by the hashes of their facts. A reply that may lack one gets no
/// lease.
#[derive(Debug)]
pub(super) struct Recent {
    /// The number of changes that have ended.
    ended: u64,
    slots: Vec<Slot>,
}

impl Default for Recent {
    fn default() -> Self {
        Self {
            ended: 0,
            slots: vec![Slot::default(); SLOTS],
        }
    }
}

impl Recent {
    fn slot(&mut self, part: Part, fact: &Fact) -> &mut Slot {
        // Without a random seed, so that a simulated run can be repeated.
        let hash = FxBuildHasher.hash_one((part, fact));
        let index = usize::try_from(hash % SLOTS as u64).unwrap_or_default();
        &mut self.slots[index]
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.ended)
    }

    /// A ticket that no request has yet.
    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.ended += 1;
        self.ticket()
    }

    pub(super) fn begin(&mut self, author: Option<ClientId>, facts: &[Fact]) {
        for fact in facts {
            for (part, key) in [(Part::Itself, fact), (Part::Any, &fact.lease())] {
                self.slot(part, key).under_way.push(author);
            }
        }
    }

    /// Notes the end of a change: it was committed, or it will not be.
    pub(super) fn end(&mut self, author: Option<ClientId>, facts: &[Fact]) {
        self.ended += 1;
        let number = self.ended;
        for fact in facts {
            for (part, key) in [(Part::Itself, fact), (Part::Any, &fact.lease())] {
                self.slot(part, key).end(author, number);
            }
        }
    }

    /// Whether the reply to `client` may lack a change of this fact by others. `ticket` is from
    /// before it was read.
    pub(super) fn may_lack(&mut self, client: ClientId, ticket: Ticket, fact: &Fact) -> bool {
        let lease = fact.lease();
        if *fact == lease {
            self.slot(Part::Any, &lease).may_lack(client, ticket)
        } else {
            let mut places = [(Part::Itself, fact), (Part::Itself, &lease)].into_iter();
            places.any(|(part, fact)| self.slot(part, fact).may_lack(client, ticket))
        }
    }
}

impl Slot {
    fn end(&mut self, author: Option<ClientId>, number: u64) {
        let begun = self.under_way.iter().position(|other| *other == author);
        if let Some(begun) = begun {
            self.under_way.swap_remove(begun);
        }
        if self.under_way.is_empty() {
            self.under_way.shrink_to_fit();
        }
        if self.last.1 != author {
            self.other = self.last.0;
        }
        self.last = (number, author);
    }

    fn may_lack(&self, client: ClientId, ticket: Ticket) -> bool {
        let client = Some(client);
        let last = if self.last.1 == client {
            self.other
        } else {
            self.last.0
        };
        last > ticket.0 || self.under_way.iter().any(|author| *author != client)
    }
}

#[cfg(test)]
mod tests {
    use types::id::InodeId;

    use super::*;

    const ME: ClientId = ClientId(1);
    const OTHER: ClientId = ClientId(2);

    #[test]
    fn a_change_concerns_its_fact_and_the_whole_lease() {
        let mut recent = Recent::default();
        let [one, other] = [5, 6].map(|inode| Fact::Inode(InodeId(inode)));
        let lease = one.lease();
        let ticket = recent.ticket();
        recent.begin(Some(OTHER), std::slice::from_ref(&one));
        let mut lacks = |fact| recent.may_lack(ME, ticket, fact);
        assert_eq!([&one, &other, &lease].map(&mut lacks), [true, false, true]);
        recent.begin(Some(OTHER), std::slice::from_ref(&lease));
        assert!(recent.may_lack(ME, ticket, &other));
    }

    #[test]
    fn changes_by_others_since_the_ticket_count() {
        let (mut recent, fact) = (Recent::default(), Fact::Inode(InodeId(5)));
        let facts = std::slice::from_ref(&fact);
        for author in [Some(OTHER), None] {
            let before = recent.ticket();
            recent.begin(author, facts);
            let during = recent.ticket();
            assert!(recent.may_lack(ME, during, &fact));
            recent.end(author, facts);
            assert!(recent.may_lack(ME, before, &fact) && recent.may_lack(ME, during, &fact));
            let after = recent.ticket();
            assert!(!recent.may_lack(ME, after, &fact));
            // A change of the client itself does not hide the one before it.
            recent.begin(Some(ME), facts);
            assert!(!recent.may_lack(ME, after, &fact) && recent.may_lack(OTHER, after, &fact));
            recent.end(Some(ME), facts);
            assert!(!recent.may_lack(ME, after, &fact) && recent.may_lack(ME, before, &fact));
            assert!(recent.may_lack(OTHER, after, &fact));
        }
        assert!(recent.slots.iter().all(|slot| slot.under_way.is_empty()));
    }
}
