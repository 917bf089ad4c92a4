//! The delegations of mounts, and their epochs (protocol DG1).
//!
//! - `DLGN` + the first id of a group -> `Holdings`. One record has all units whose ids lie in the
//!   group, so a transaction that knows only an id needs one read.
//! - `EPCH` + client id (big-endian) -> `Epoch`.
//!
//! A holding counts only while its epoch is the present one of its client, and has not ended.

use std::collections::BTreeSet;

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::Versioned,
    id::{ClientId, InodeId},
    lease::{NEIGHBOURS, Unit},
    rpc::meta::ReservedIds,
};

use crate::{
    error::MetaError,
    store::{inode_key, table::Table},
};

/// The holdings by the first id of their group.
pub const GROUPS: Table<InodeId, Holdings> = Table::new(*b"DLGN");
/// The epochs by the ids of their clients.
pub const EPOCHS: Table<u128, Epoch> = Table::new(*b"EPCH");
/// A key with this prefix is never stored. It stands for the attributes of all files in a group.
pub(crate) const ALL_FILES: [u8; 4] = *b"DLGF";

/// An epoch of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holder {
    /// The mount.
    pub client: ClientId,
    /// The id of the epoch.
    pub epoch: u64,
}

/// The stages of an epoch, which never go back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpochState {
    /// Other requests recall its units.
    Live,
    /// The mount was silent, so other requests revoke its units (protocol DG19).
    Expired,
    /// It has no units, and commits nothing.
    Ended,
}

/// The last epoch of a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// The number of its first entry.
    pub id: u64,
    /// The number of its last committed entry.
    pub committed: u64,
    /// Its stage.
    pub state: EpochState,
    /// How many units it has got and not returned.
    pub unit_count: usize,
    /// The groups with reserved ids, each with the number of the entry that has asked for it.
    pub reserved: Vec<(u64, u64)>,
    /// One of its changes has exceeded a quota, so it gets no further ids.
    pub has_exceeded: bool,
    /// When its last batch was committed, in nanoseconds since 1970.
    pub heard_ns: u64,
}

impl Versioned for Epoch {
    const VERSION: u16 = 1;
}

/// What one epoch holds in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The epoch.
    pub holder: Holder,
    /// The units. One of them can be the group itself.
    pub units: BTreeSet<Unit>,
    /// The unused ids, if the epoch has got the group for new inodes.
    pub reserved: Option<ReservedIds>,
}

/// All holdings in a group. No unit is in two of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings(pub Vec<Holding>);

impl Versioned for Holdings {
    const VERSION: u16 = 1;
}

impl Holdings {
    /// The epoch that has a unit.
    pub fn holder_of(&self, unit: Unit) -> Option<Holder> {
        let holding = self.0.iter().find(|it| it.units.contains(&unit));
        holding.map(|it| it.holder)
    }

    /// The unused ids of the group, and the epoch that may use them.
    pub fn reserved(&self) -> Option<(Holder, &ReservedIds)> {
        self.0
            .iter()
            .find_map(|it| Some((it.holder, it.reserved.as_ref()?)))
    }

    /// The holding of an epoch, which is added if there is none.
    pub(crate) fn of(&mut self, holder: Holder) -> &mut Holding {
        let index = self.0.iter().position(|it| it.holder == holder);
        let index = index.unwrap_or_else(|| {
            self.0.push(Holding {
                holder,
                units: BTreeSet::new(),
                reserved: None,
            });
            self.0.len() - 1
        });
        &mut self.0[index]
    }

    /// Gives a free unit to an epoch.
    pub(crate) fn add(&mut self, holder: Holder, unit: Unit) {
        assert_eq!(self.holder_of(unit), None, "a unit has one holder");
        self.of(holder).units.insert(unit);
    }

    /// Ends the delegation of a unit. Its reserved ids stay, because a mount whose group is revoked
    /// may still store data for them.
    pub(crate) fn remove(&mut self, unit: Unit) {
        for holding in &mut self.0 {
            holding.units.remove(&unit);
        }
        self.drop_empty();
    }

    /// Ends the reservation of an epoch. Returns its unused ids.
    pub(crate) fn release(&mut self, holder: Holder) -> Option<ReservedIds> {
        let unused = self.of(holder).reserved.take();
        self.drop_empty();
        unused
    }

    fn drop_empty(&mut self) {
        self.0
            .retain(|it| !it.units.is_empty() || it.reserved.is_some());
    }
}

pub(crate) fn first_id(group: u64) -> InodeId {
    InodeId(group.saturating_mul(NEIGHBOURS))
}

/// The key of the holdings in a group.
pub fn key(group: u64) -> Vec<u8> {
    GROUPS.key(first_id(group))
}

/// The holdings in a group.
pub async fn load(
    txn: &mut dyn Transaction,
    group: u64,
    mode: ReadMode,
) -> Result<Holdings, MetaError> {
    // Nearly each transaction reads this, so the key is not allocated.
    let key = inode_key(GROUPS.prefix, first_id(group));
    Ok(crate::store::table::load(txn, &key, mode)
        .await?
        .unwrap_or_default())
}

/// Writes the holdings in a group.
pub fn store(txn: &mut dyn Transaction, group: u64, holdings: &Holdings) {
    if holdings.0.is_empty() {
        GROUPS.clear(txn, first_id(group));
    } else {
        GROUPS.store(txn, first_id(group), holdings);
    }
}

/// The stage of an epoch. Conflicts with nothing.
pub async fn state_of(txn: &mut dyn Transaction, holder: Holder) -> Result<EpochState, MetaError> {
    let last = EPOCHS
        .load(txn, holder.client.0, ReadMode::Snapshot)
        .await?;
    let epoch = last.filter(|it| it.id == holder.epoch);
    Ok(epoch.map_or(EpochState::Ended, |it| it.state))
}

/// The epoch that may still create an inode with this id, and may have stored its data. Conflicts
/// with nothing.
pub async fn reserved_for(
    txn: &mut dyn Transaction,
    id: InodeId,
) -> Result<Option<Holder>, MetaError> {
    let holdings = load(txn, id.0 / NEIGHBOURS, ReadMode::Snapshot).await?;
    let reserved = holdings
        .reserved()
        .filter(|(_, ids)| ids.layout_of(id).is_some());
    Ok(reserved.map(|(holder, _)| holder))
}

/// Lets the transaction use the reserve of the namespace, which is for removals (protocol NL7).
pub(crate) fn use_reserve(txn: &mut dyn Transaction) {
    txn.clear(&ALL_FILES);
}
