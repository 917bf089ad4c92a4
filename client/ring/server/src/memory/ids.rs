//! The ids under which processes of one user can open each other's memory.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use common::sync::Mutex;
use ring::protocol::message::MemoryId;
use rustix::io::Errno;

use super::Memory;

/// The memory that other processes of its user can open, by user and id.
#[derive(Debug, Default)]
pub(crate) struct Memories(Mutex<BTreeMap<(u32, MemoryId), Arc<Memory>>>);

impl Memories {
    /// Makes memory known.
    ///
    /// # Errors
    /// `EXIST` when other memory has this id.
    pub(crate) fn add(&self, user: u32, id: MemoryId, memory: &Arc<Memory>) -> Result<(), Errno> {
        match self.0.lock().entry((user, id)) {
            Entry::Vacant(entry) => {
                entry.insert(memory.clone());
                Ok(())
            }
            Entry::Occupied(_) => Err(Errno::EXIST),
        }
    }

    pub(crate) fn find(&self, user: u32, id: MemoryId) -> Option<Arc<Memory>> {
        self.0.lock().get(&(user, id)).cloned()
    }

    /// Removes an id if it belongs to this memory.
    pub(crate) fn forget(&self, user: u32, id: MemoryId, memory: &Memory) {
        let removed = match self.0.lock().entry((user, id)) {
            Entry::Occupied(known) if known.get().is_same(memory) => Some(known.remove()),
            _ => None,
        };
        drop(removed);
    }
}
