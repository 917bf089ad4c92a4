//! The background work that removes chunks. The collector retires abandoned ids. The horizon and
//! the search for orphans retire each id that is neither an inode nor reserved (DG13).

use super::{Delegations, Mistake::*, Out, Step, namespace::*, state::*};
use crate::step;

impl Delegations {
    pub(super) fn collector_steps(&self, s: &State, out: &mut Out) {
        if !self.scenario.has_collector {
            return;
        }
        for file in FILES.into_iter().filter(|it| !s.chunks[*it].is_retired) {
            let (id, has_chunk) = (s.store.inodes[file].id, s.chunks[file].version > 0);
            let is_expired = s.store.epochs[0].state == EpochState::Expired;
            let is_gone = match id {
                IdState::Abandoned => true,
                IdState::Unused | IdState::Removed => has_chunk,
                IdState::Reserved => has_chunk && is_expired && self.has(ReservationEndsAtExpiry),
                // A second transaction finds no reservation, because the create has committed.
                IdState::Linked => s.suspect == Some(file),
            };
            step!(out, s, Step::Cluster("an id is retired"), is_gone, {
                s.chunks[file] = Chunk {
                    version: 0,
                    is_retired: true,
                }
            });
            let is_suspect = id == IdState::Reserved && has_chunk && s.suspect.is_none();
            let reads_alone = is_suspect && self.has(HorizonReadsTwice);
            let name = Step::Cluster("the horizon finds no inode");
            step!(out, s, name, reads_alone, { s.suspect = Some(file) });
        }
    }
}
