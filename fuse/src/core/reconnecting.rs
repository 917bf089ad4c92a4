//! Keeps the NFS handles of directories in snapshots valid (protocol HI5).
//!
//! To find a directory that it has forgotten, the kernel looks up `..` in it, and lists that parent
//! to learn the name, up to the root (`reconnect_path` in fs/exportfs/expfs.c). No listing has
//! `.snapshots`, so it is shown to that thread once. Programs cannot send a lookup of `..`.

use std::collections::BTreeMap;

use common::sync::Mutex;
use files::Listing;
use types::{fileset::SNAPSHOTS, id::InodeId, inode::Inode};

/// The directory `.snapshots` whose name each thread is about to search.
#[derive(Debug, Default)]
pub(crate) struct Reconnecting(Mutex<BTreeMap<u32, Inode>>);

impl Reconnecting {
    /// Notes that a thread has asked for the parent of a directory.
    pub(crate) fn left(&self, thread: u32, directory: Inode) {
        if directory.rare.snapshots_of.is_some() {
            self.0.lock().insert(thread, directory);
        }
    }

    /// Shows the searched name instead of `.`, so that all other entries keep their positions.
    pub(crate) fn reveal(&self, thread: u32, directory: InodeId, listing: &mut Listing) {
        if let Some(dot) = listing.entries.first_mut().filter(|it| it.name == b".")
            && let Some(hidden) = self.0.lock().remove(&thread)
            && hidden.parent() == Some(directory)
        {
            (dot.name, dot.inode, dot.number) = (SNAPSHOTS.to_vec(), hidden.id, hidden.number());
        }
    }
}
