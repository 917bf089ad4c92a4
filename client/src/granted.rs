//! What a client knows of its own grant, and the capabilities that it shows to storage nodes and
//! movers (protocol AU8, AU12 to AU14).
//!
//! Nothing here is trusted: the servers decide. A capability that is missing or has ended only
//! costs a request to a metadata server.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use common::sync::{Mutex, Skippable};
use types::{
    capability::{Capability, Right},
    grant::Grant,
    id::{InodeId, ROOT_INODE},
    status::{Status, StatusCode},
};

/// The capabilities of this many files are kept at least, and of twice as many at most. That takes
/// about 17 MiB.
const GENERATION: usize = 200_000;

/// The grant of this client's key, and the capabilities that it has got for files.
#[derive(Debug, Default)]
pub struct Granted {
    grant: Skippable<Option<Arc<Grant>>>,
    top: OnceLock<InodeId>,
    /// Whether servers ask for capabilities. It is the only thing that a client without a grant
    /// reads for each request.
    needs_capabilities: AtomicBool,
    capabilities: Mutex<Generations<Capability>>,
    /// For each layer, the file for which it was used last.
    files: Mutex<Generations<InodeId>>,
}

/// When `new` is full, it replaces `old`. So what is used stays.
#[derive(Debug)]
struct Generations<T> {
    new: HashMap<InodeId, T>,
    old: HashMap<InodeId, T>,
}

impl<T> Default for Generations<T> {
    fn default() -> Self {
        Self {
            new: HashMap::new(),
            old: HashMap::new(),
        }
    }
}

impl<T: Copy> Generations<T> {
    fn insert(&mut self, inode: InodeId, value: T) {
        if self.new.len() >= GENERATION {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.insert(inode, value);
    }

    fn get(&mut self, inode: InodeId) -> Option<T> {
        if let Some(found) = self.new.get(&inode) {
            return Some(*found);
        }
        let found = self.old.remove(&inode)?;
        self.insert(inode, found);
        Some(found)
    }
}

impl Granted {
    /// The grant as the manager has sent it last, which is every 10 s.
    pub fn grant(&self) -> Option<Arc<Grant>> {
        self.grant.lock_unless_idle()?.clone()
    }

    /// The directory that this client sees as the root. It stays the same when the grant changes.
    pub fn top(&self) -> InodeId {
        self.top.get().copied().unwrap_or(ROOT_INODE)
    }

    pub(crate) fn set_grant(&self, grant: Option<Grant>) {
        self.top
            .get_or_init(|| grant.as_ref().map_or(ROOT_INODE, Grant::top));
        self.set_needs_capabilities(grant.is_some());
        *self.grant.lock() = grant.map(Arc::new);
    }

    pub(crate) fn needs_capabilities(&self) -> bool {
        self.needs_capabilities.load(Ordering::Relaxed)
    }

    pub(crate) fn set_needs_capabilities(&self, needs: bool) {
        self.needs_capabilities.store(needs, Ordering::Relaxed);
    }

    /// What a request shows that needs this right. `None` if a metadata server has to be asked for
    /// it.
    pub(crate) fn shown_for(&self, inode: InodeId, right: Right) -> Option<Option<Capability>> {
        if self.needs_capabilities() {
            self.capability(inode)
                .filter(|known| known.rights.include(right))
                .map(Some)
        } else {
            Some(None)
        }
    }

    pub(crate) fn capability(&self, inode: InodeId) -> Option<Capability> {
        self.capabilities.lock().get(inode)
    }

    /// Notes that layers are about to be used for a file. A metadata server needs to know that for
    /// their capabilities (protocol LY10).
    pub(crate) fn note_layers(&self, file: InodeId, layers: impl Iterator<Item = InodeId>) {
        if self.needs_capabilities() {
            let mut files = self.files.lock();
            layers.for_each(|layer| files.insert(layer, file));
        }
    }

    /// The file that was noted for a layer.
    pub(crate) fn file_of(&self, layer: InodeId) -> Option<InodeId> {
        self.files.lock().get(layer)
    }

    pub(crate) fn learn(&self, capabilities: impl IntoIterator<Item = (InodeId, Capability)>) {
        let mut known = self.capabilities.lock();
        for (inode, capability) in capabilities {
            // For some files, only a writer that asks gets the right to write.
            let is_better = |old: &Capability| {
                old.secret == capability.secret && old.rights.write && !capability.rights.write
            };
            if !known.new.get(&inode).is_some_and(is_better) {
                known.insert(inode, capability);
            }
        }
    }

    /// Notes why a request has failed that has shown this capability.
    pub(crate) fn failed(&self, inode: InodeId, shown: Option<Capability>, status: &Status) {
        if status.code != StatusCode::NoCapability {
            return;
        }
        // An operator may just have given this client a grant.
        self.set_needs_capabilities(true);
        let Generations { new, old } = &mut *self.capabilities.lock();
        old.remove(&inode);
        // Otherwise another request has replaced it already.
        if new.get(&inode) == shown.as_ref() {
            new.remove(&inode);
        }
    }
}
