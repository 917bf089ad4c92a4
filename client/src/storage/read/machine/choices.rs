//! The small parts of one call that lie on one chain follow one choice of a replica (protocol BA3).
//! Finding the chain and comparing its replicas would be a tenth of the work of each read.

use types::{
    id::{ChainId, InodeId},
    layout::Layout,
    version::ChainVersion,
};

use super::{SMALL_MAX, Stored, Wanted};
use crate::storage::target_choice::Choice;

/// So many columns of a stripe are remembered at a time.
const COLUMNS: usize = 32;
/// So many parts follow a choice. Then another replica may have fewer reads under way.
const FOLLOWERS_MAX: u8 = 7;

/// A replica, and the chain that it serves in.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    pub(super) chain: ChainId,
    pub(super) chain_version: ChainVersion,
    pub(super) choice: Choice,
}

#[derive(Debug)]
struct Remembered {
    /// See `Choices::calls`.
    call: u64,
    column: (InodeId, u32),
    layout: Layout,
    replica: Replica,
    followers: u8,
}

/// The choices for the call that is beginning.
#[derive(Debug, Default)]
pub(super) struct Choices {
    /// The number of calls so far.
    calls: u64,
    is_beginning: bool,
    by_column: [Option<Remembered>; COLUMNS],
}

impl Choices {
    /// Until `end`, the map and the user stay the same, and no attempt ends.
    pub(super) fn begin(&mut self) {
        (self.calls, self.is_beginning) = (self.calls + 1, true);
    }

    pub(super) fn end(&mut self) {
        self.is_beginning = false;
    }

    fn column_of(&self, wanted: &Wanted) -> Option<(InodeId, u32)> {
        let (range, stripe) = (wanted.chunk, wanted.layout.stripe_size);
        let is_small = wanted.stored == Stored::Replicas && range.length as usize <= SMALL_MAX;
        let column = || (range.chunk.inode, range.chunk.index % stripe);
        (self.is_beginning && is_small).then(column)
    }

    /// The replica for a part, if it can follow another one.
    pub(super) fn follow(&mut self, wanted: &Wanted) -> Option<Replica> {
        let column = self.column_of(wanted)?;
        let known = self.by_column[column.1 as usize % COLUMNS].as_mut()?;
        let follows = (known.call, known.column) == (self.calls, column)
            && known.followers < FOLLOWERS_MAX
            && known.layout == wanted.layout;
        known.followers += u8::from(follows);
        follows.then_some(known.replica)
    }

    pub(super) fn remember(&mut self, wanted: &Wanted, replica: Replica) {
        if let Some(column) = self.column_of(wanted) {
            self.by_column[column.1 as usize % COLUMNS] = Some(Remembered {
                call: self.calls,
                column,
                layout: wanted.layout.clone(),
                replica,
                followers: 0,
            });
        }
    }
}
