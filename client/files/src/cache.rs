//! What this client knows of names and attributes, and for how long it may use that without asking
//! (protocol LE1 to LE11).
//!
//! Each reply of a metadata server is stored here with the time of its request (`Since`), and
//! `MetaLeases` say whether it is still valid. The mount, the Python package and the simulation all
//! use this cache, and keep no attributes of their own.
//!
//! **Only replies are stored.** Attributes that include unreported writes are computed from them
//! (`inode`).
//!
//! Locks, taken in this order: the table of inodes, the state of a file, the leases.

pub(crate) mod edits;
pub(crate) mod inode;
mod names;
pub(crate) mod record;
mod tenant;
mod trees;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use client::{MetaLeases, Reply, Since};
use common::sync::{Mutex, SHARDS, Sharded};
use handover::Handover;
use rustc_hash::FxHashMap;
use types::{dentry::Name, id::InodeId, inode::Inode, lease::Fact};

pub(crate) use self::names::{LISTED_MAX, Names};
use self::{
    inode::{Attributes, InodeState},
    record::SharedState,
};
pub use self::{
    names::NameCache,
    tenant::{Scope, Tenant},
};

/// An inode that is neither open nor pinned is dropped after about so many others were added. They
/// take 4 MB, or more with ACLs.
const UNUSED_MAX: usize = 8192;

/// Gives back the memory of a table that has lost most of its entries. Calling this after each
/// removal takes constant time on average.
pub fn shrink_sparse<V>(table: &mut FxHashMap<InodeId, V>) {
    if table.capacity() > 4 * table.len() + 64 {
        table.shrink_to(2 * table.len());
    }
}

/// The names and attributes that this client knows, each with the time at which it was asked for.
#[derive(Debug)]
pub struct Cache {
    leases: MetaLeases,
    /// What names lead to.
    pub names: NameCache,
    inodes: Sharded<Mutex<Table>>,
    /// How many changes of each inode are under way here.
    changes: Sharded<Mutex<FxHashMap<InodeId, usize>>>,
}

#[derive(Debug, Default)]
struct Table {
    entries: FxHashMap<InodeId, Entry>,
    /// The inodes that were added last, oldest first.
    added: VecDeque<InodeId>,
}

#[derive(Debug)]
struct Entry {
    known: Known,
    /// A page cache has the inode.
    is_pinned: bool,
}

#[derive(Debug)]
enum Known {
    Closed(Box<Attributes>),
    Open(Arc<SharedState>),
}

impl Known {
    fn with<T>(&self, question: impl FnOnce(&Attributes) -> T) -> T {
        match self {
            Self::Closed(attributes) => question(attributes),
            Self::Open(state) => state.get(|state| question(state.attributes())),
        }
    }
}

impl Table {
    /// Adds an inode that has no entry.
    fn add(&mut self, inode: &Inode, since: Option<Since>) -> &mut Entry {
        self.added.push_back(inode.id);
        if self.added.len() > UNUSED_MAX / SHARDS
            && let Some(oldest) = self.added.pop_front()
        {
            self.drop_unused(oldest);
        }
        self.entries.entry(inode.id).or_insert_with(|| Entry {
            known: Known::Closed(Box::new(Attributes {
                inode: inode.clone(),
                since,
            })),
            is_pinned: false,
        })
    }

    /// Changes the entry of an inode. A new one gets these attributes, which are not valid.
    fn change<T>(&mut self, inode: &Inode, change: impl FnOnce(&mut Entry) -> T) -> T {
        match self.entries.get_mut(&inode.id) {
            Some(entry) => change(entry),
            None => change(self.add(inode, None)),
        }
    }

    fn drop_unused(&mut self, inode: InodeId) {
        if let Some(Entry {
            known: Known::Closed(_),
            is_pinned: false,
        }) = self.entries.get(&inode)
        {
            self.remove(inode);
        }
    }

    fn remove(&mut self, inode: InodeId) {
        self.entries.remove(&inode);
        shrink_sparse(&mut self.entries);
    }
}

impl Cache {
    /// An empty cache, whose content is valid as long as these leases say.
    pub fn new(leases: &MetaLeases) -> Arc<Self> {
        Arc::new(Self {
            leases: leases.clone(),
            names: NameCache::new(leases),
            inodes: Sharded::default(),
            changes: Sharded::default(),
        })
    }

    /// The leases.
    pub fn leases(&self) -> &MetaLeases {
        &self.leases
    }

    /// Stores attributes as a metadata server has sent them.
    pub(crate) fn learn(&self, inode: &Inode, since: Since) {
        let mut table = self.inodes.of(inode.id.0).lock();
        match table.entries.get_mut(&inode.id).map(|it| &mut it.known) {
            Some(Known::Closed(attributes)) => attributes.learn(inode, since),
            Some(Known::Open(state)) => state.apply(|state| state.learn(inode, Some(since))),
            None => _ = table.add(inode, Some(since)),
        }
    }

    /// The state of a file that is being opened with these attributes. It stays until `close`.
    pub(crate) fn open(&self, inode: &Inode, handover: &Handover) -> Arc<SharedState> {
        self.inodes.of(inode.id.0).lock().change(inode, |entry| {
            let since = entry
                .known
                .with(|known| known.since.filter(|_| known.inode == *inode));
            let state = InodeState::new(Attributes {
                inode: inode.clone(),
                since,
            });
            let state = Arc::new(SharedState::new(state, handover));
            entry.known = Known::Open(state.clone());
            state
        })
    }

    /// The last use of a file has ended.
    pub(crate) fn close(&self, inode: InodeId) {
        let mut table = self.inodes.of(inode.0).lock();
        match table.entries.get_mut(&inode) {
            Some(entry) if entry.is_pinned => {
                entry.known = Known::Closed(Box::new(entry.known.with(Attributes::clone)));
            }
            _ => table.remove(inode),
        }
    }

    /// Keeps what is known of an inode until [`unpin`](Self::unpin).
    pub fn pin(&self, inode: &Inode) {
        let mut table = self.inodes.of(inode.id.0).lock();
        table.change(inode, |entry| entry.is_pinned = true);
    }

    /// Drops what is known of an inode, unless it is open.
    pub fn unpin(&self, inode: InodeId) {
        let mut table = self.inodes.of(inode.0).lock();
        if let Some(entry) = table.entries.get_mut(&inode) {
            entry.is_pinned = false;
        }
        table.drop_unused(inode);
    }

    /// Asks a question about the last attributes that a server has sent, valid or not, and about
    /// the time of their request.
    pub fn last_known<T>(
        &self,
        inode: InodeId,
        question: impl FnOnce(&Inode, Option<Since>) -> T,
    ) -> Option<T> {
        let table = self.inodes.of(inode.0).lock();
        let known = &table.entries.get(&inode)?.known;
        Some(known.with(|known| question(&known.inode, known.since)))
    }

    /// The tenant for which a request of this user about an inode counts.
    pub fn tenant(&self, user: u32, inode: InodeId) -> Tenant {
        let tree = self.last_known(inode, |known, _| known.tree).flatten();
        let scope = tree.map_or(Scope::Host, Scope::Tree);
        Tenant { user, scope }
    }

    /// The same as `last_known` if the attributes are valid. They do not include the writes of this
    /// client that are not reported.
    pub fn valid<T>(&self, inode: InodeId, question: impl FnOnce(&Inode, Since) -> T) -> Option<T> {
        self.last_known(inode, |known, since| {
            let since = since.filter(|it| self.leases.is_valid(&Fact::Inode(inode), *it))?;
            Some(question(known, since))
        })?
    }

    /// The valid attributes of an inode, unless a request of this client is about to change them.
    pub(crate) fn settled(&self, inode: InodeId) -> Option<Inode> {
        // First, because the end of a change makes them invalid.
        (!self.is_changing(inode)).then(|| self.valid(inode, |known, _| known.clone()))?
    }

    fn is_changing(&self, inode: InodeId) -> bool {
        self.changes.of(inode.0).lock().contains_key(&inode)
    }

    /// Notes all names of a directory.
    pub(crate) fn listed(&self, directory: InodeId, all: Names) {
        let since = all.since;
        self.names.listed(directory, all, || {
            !self.is_changing(directory)
                && !self
                    .leases
                    .was_changed_since(&Fact::Inode(directory), since)
        });
    }

    /// Adds the validity to attributes that an operation has returned. It has begun at `begun`.
    pub fn with_validity(&self, inode: Inode, begun: Since) -> Reply<Inode> {
        let since = self.last_known(inode.id, |known, since| since.filter(|_| *known == inode));
        let mut since = since.flatten().unwrap_or(begun);
        since.asked = since.asked.min(begun.asked);
        Reply {
            value: inode,
            since,
        }
    }

    /// How long a cache above this one may use attributes that are known since then.
    pub fn validity(&self, inode: InodeId, since: Since) -> Duration {
        // After a change, the kernel drops the attributes, and then it could get this answer and
        // keep it.
        if self.is_changing(inode) {
            Duration::ZERO
        } else {
            self.leases.left(&Fact::Inode(inode), since)
        }
    }

    /// Notes that this client has changed an inode, and has no reply with the new attributes.
    pub fn invalidate(&self, inode: InodeId) {
        self.leases.changed(&Fact::Inode(inode));
    }

    /// Notes that a request is about to be sent that changes an inode.
    pub(crate) fn change(self: &Arc<Self>, inode: InodeId) -> Change {
        *self.changes.of(inode.0).lock().entry(inode).or_default() += 1;
        Change {
            cache: self.clone(),
            inode,
            name: None,
            is_done: false,
        }
    }

    /// Notes that a request is about to be sent that changes a name, and with it the directory.
    pub(crate) fn change_name(self: &Arc<Self>, Name { directory, name }: Name<'_>) -> Change {
        let mut change = self.change(directory);
        change.name = Some(name.to_vec());
        change
    }

    /// Stores the reply to a change by this client. Returns since when it is known.
    pub(crate) fn changed_to(&self, inode: &Inode, since: Since) -> Since {
        let since = self.leases.changed_to(&Fact::Inode(inode.id), since);
        self.learn(inode, since);
        since
    }
}

/// A change that is under way. When it is dropped, all that the reply has not told becomes invalid.
#[derive(Debug)]
pub(crate) struct Change {
    cache: Arc<Cache>,
    pub(crate) inode: InodeId,
    name: Option<Vec<u8>>,
    is_done: bool,
}

impl Change {
    /// The reply says what the name leads to now.
    pub(crate) fn leads_to(&mut self, inode: Option<InodeId>, since: Since) {
        if let Some(name) = self.name.take() {
            (self.cache.names).changed_to(Name::new(self.inode, &name), inode, since);
        }
    }

    /// Another change takes care of the directory.
    pub(crate) fn only_name(&mut self) {
        self.is_done = true;
    }

    /// The reply has the attributes of the inode after the change.
    pub(crate) fn done(mut self, inode: &Inode, since: Since) {
        self.is_done = true;
        self.cache.changed_to(inode, since);
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            self.cache.names.changed(Name::new(self.inode, name));
        }
        if !self.is_done {
            self.cache.invalidate(self.inode);
        }
        let mut changes = self.cache.changes.of(self.inode.0).lock();
        let count = changes.remove(&self.inode).unwrap_or_default();
        changes.extend((count > 1).then(|| (self.inode, count - 1)));
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::lease::TERM;

    use super::{
        inode::tests::{FILE, inode},
        *,
    };

    #[tokio::test(start_paused = true)]
    async fn what_is_known_is_valid_until_a_change_here_ends() {
        let env = Env::seeded(1);
        let cache = Cache::new(&MetaLeases::granted(&env));
        let now = || cache.leases.asks().cacheable();
        let length = || cache.valid(FILE, |known, _| known.length());
        let since = now();
        cache.learn(&inode(1, 0), since);
        assert_eq!((length(), cache.validity(FILE, since)), (Some(1), TERM));
        let change = cache.change(FILE);
        // While it is under way, the kernel must not keep what it is sent.
        assert!(length().is_some() && cache.validity(FILE, since).is_zero());
        drop(change);
        assert_eq!(length(), None);
        // A question from before the end of the change.
        cache.learn(&inode(1, 0), since);
        assert_eq!(length(), None);
        cache.change(FILE).done(&inode(2, 0), now());
        assert_eq!(length(), Some(2));
        let validity = |length| {
            cache.validity(
                FILE,
                cache
                    .with_validity(inode(length, 0), cache.leases.asks())
                    .since,
            )
        };
        assert_eq!((validity(2), validity(3)), (TERM, Duration::ZERO));
        env.sleep(TERM).await;
        assert_eq!(length(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_inodes_that_are_open_or_pinned_stay() {
        let cache = Cache::new(&MetaLeases::granted(&Env::seeded(1)));
        let numbered = |id| Inode {
            id: InodeId(id),
            ..inode(0, 0)
        };
        cache.pin(&numbered(0));
        cache.open(&numbered(1), &Handover::NONE);
        for id in 2..2 * UNUSED_MAX as u64 {
            cache.learn(&numbered(id), cache.leases.asks());
        }
        let count = || {
            cache
                .inodes
                .all()
                .map(|it| it.lock().entries.len())
                .sum::<usize>()
        };
        assert_eq!(count(), UNUSED_MAX + 2);
        cache.unpin(InodeId(0));
        cache.close(InodeId(1));
        assert_eq!(count(), UNUSED_MAX);
    }
}
