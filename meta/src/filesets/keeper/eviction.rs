//! Removes from a cache directory what was not used for the longest time (protocol TR6, TR15).
//!
//! Invariant: a name is removed only by a transaction that has found all directories from this name
//! up to the top to belong to the cache.
//!
//! A *whole directory* is one that got its name by a rename. It can be too large for a transaction,
//! so it goes in three steps: a walk checks that nothing in it is in use, a rename takes its name
//! away, and a second walk removes its content. The garbage collector is not used for that, because
//! it would also remove what was moved into the directory after the first walk and does not belong
//! to the cache.

use std::collections::{BTreeMap, BTreeSet};

use kv::{ReadMode, Transaction};
use types::{
    dentry::{Dentry, Name},
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
    limit::LimitId,
};

use crate::filesets::limits::{caches::SECOND_NS, counting};
use crate::{
    error::MetaError,
    filesets::{
        naming::{self, unlinking},
        removal::Removed,
    },
    operation::{Context, batch},
    resolve::DEPTH_MAX,
    store::{
        self,
        limit::{self, AT_ONCE_NS, Counter, LimitMember, Removal},
    },
};

/// How many entries of the order of uses one transaction reads, and how many names of a directory
/// one request to the store.
const PAGE: usize = 128;
/// A transaction begins no further page of names after it has visited as many as this number of
/// pages have.
const PAGES_MAX: usize = 4;
/// A search gives up when it has found this many things that have to stay.
const STAYED_MAX: usize = 4096;
/// The name of a whole directory while it is emptied. The id of its inode follows.
const EMPTIED_NAME: &str = ".penstock-removing-";

const MODE: ReadMode = ReadMode::Serializable;

/// What one transaction has done to a cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evicted {
    /// The bytes that the cache had before.
    pub(crate) found_bytes: u64,
    /// Whether another transaction may find more to remove.
    pub(crate) has_progress: bool,
    /// The time from which the next search can continue.
    pub(crate) next_ns: u64,
}

/// What the transactions pass on that together make space in a cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Search {
    /// The directory in which the space is needed.
    spared: Option<InodeId>,
    /// The entries of the order of uses that have to stay. They are not tried again.
    stayed: BTreeSet<InodeId>,
    walk: Option<Walk>,
}

impl Search {
    /// A search that does not remove the directory `spared`.
    pub(crate) fn new(spared: Option<InodeId>) -> Self {
        Self {
            spared,
            ..Self::default()
        }
    }
}

/// A walk through a whole directory. It removes the content if the directory has `Removal::Now`,
/// and otherwise checks it.
#[derive(Clone, Debug)]
struct Walk {
    whole: InodeId,
    /// The record of the directory. The walk ends if that changes.
    member: LimitMember,
    /// The entry of the order of uses that has caused the walk: the directory, or a file in it that
    /// is larger than the cache.
    cause: InodeId,
    /// The last use of anything that the walk has found.
    newest_ns: u64,
    /// The directories from `whole` down to the present one.
    levels: Vec<Level>,
}

#[derive(Clone, Debug)]
struct Level {
    directory: InodeId,
    /// The last name in it that was visited.
    after: Vec<u8>,
}

/// Where the names of a directory are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Region {
    /// Not in the cache.
    Outside,
    /// In the cache, and each is removed by itself.
    Single,
    /// In this whole directory, which lies in no other one.
    Whole(InodeId),
}

/// The state of one transaction.
struct Eviction<'a> {
    txn: &'a mut dyn Transaction,
    ctx: &'a Context<'a>,
    id: LimitId,
    search: Search,
    /// The bytes that the cache has now.
    bytes: u64,
    /// `PAGE`, or less on a slow store.
    page: usize,
    visits: usize,
    /// A directory has got a new turn that may be before those of the remaining entries.
    is_reordered: bool,
    regions: BTreeMap<InodeId, Region>,
    /// The directories that `mark_incomplete` has passed.
    marked: BTreeSet<InodeId>,
    /// The name that was removed last, with its directory.
    removed: Option<(InodeId, Vec<u8>)>,
}

/// Removes the oldest things of a cache until at most `kept_bytes` are left, those that are too
/// old, and those with `Removal::Now`. Skips what was last used before `from_ns`. The transaction
/// itself finds out how much has to go, so a retry after a commit with an unknown result removes no
/// more.
pub(crate) async fn evict(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    kept_bytes: u64,
    from_ns: u64,
    search: Search,
) -> Result<(Evicted, Search), MetaError> {
    let Some(limits) = limit::load(txn, id).await? else {
        return Ok((Evicted::default(), search));
    };
    let age_ns = limits.age_seconds.map(|it| it.saturating_mul(SECOND_NS));
    let expired_ns = age_ns.map_or(0, |age| ctx.now_ns.saturating_sub(age));
    let page = txn.batch_size(PAGE);
    let mut entries = limit::oldest(txn, id.top, AT_ONCE_NS..AT_ONCE_NS + 1, page).await?;
    let oldest = limit::oldest(txn, id.top, from_ns.max(AT_ONCE_NS + 1)..u64::MAX, page).await?;
    // A file whose transaction was slow can be behind the start of the search.
    let starts_again = oldest.iter().all(|it| search.stayed.contains(&it.1));
    entries.extend(oldest);
    let mut evicted = Evicted {
        found_bytes: limit::counter(txn, id, Counter::Bytes).await?,
        has_progress: search.walk.is_some() || starts_again && from_ns > 0,
        next_ns: from_ns,
    };
    let mut eviction = Eviction::new(txn, ctx, id, search);
    (eviction.bytes, eviction.page) = (evicted.found_bytes, page);
    eviction.walk().await?;
    eviction.rehearse(&entries, kept_bytes, expired_ns).await?;
    for (turn_ns, inode) in entries {
        let is_busy = eviction.search.walk.is_some() || eviction.visits >= page;
        if is_busy || eviction.is_reordered || batch::is_full(eviction.txn) {
            break;
        }
        if eviction.search.stayed.contains(&inode) {
            continue;
        }
        if turn_ns != AT_ONCE_NS {
            evicted.next_ns = turn_ns;
            if eviction.bytes <= kept_bytes && turn_ns >= expired_ns {
                break;
            }
        }
        eviction.visit(turn_ns, inode).await?;
        evicted.has_progress = eviction.search.stayed.len() < STAYED_MAX;
    }
    if starts_again {
        evicted.next_ns = 0;
    }
    Ok((evicted, eviction.search))
}

impl<'a> Eviction<'a> {
    fn new(
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'a>,
        id: LimitId,
        search: Search,
    ) -> Self {
        Self {
            txn,
            ctx,
            id,
            search,
            bytes: 0,
            page: 0,
            visits: 0,
            is_reordered: false,
            regions: BTreeMap::new(),
            marked: BTreeSet::new(),
            removed: None,
        }
    }

    /// Reads in advance for those entries that will probably be visited.
    async fn rehearse(
        &mut self,
        entries: &[(u64, InodeId)],
        kept_bytes: u64,
        expired_ns: u64,
    ) -> Result<(), MetaError> {
        if !self.txn.is_remote() || self.search.walk.is_some() {
            return Ok(());
        }
        let members = entries.iter().map(|(_, inode)| limit::member_key(*inode));
        self.txn.prefetch(Vec::from_iter(members).into()).await?;
        let (mut bytes, mut count) = (self.bytes, 0);
        for (turn_ns, inode) in entries.iter().take(self.page) {
            if *turn_ns != AT_ONCE_NS && bytes <= kept_bytes && *turn_ns >= expired_ns {
                break;
            }
            bytes = bytes.saturating_sub(limit::load_member(self.txn, *inode).await?.cached);
            count += 1;
        }
        let (fork, id) = (&self.ctx.fork(), self.id);
        kv::rehearse(self.txn, &entries[..count], |txn, (turn_ns, inode)| {
            Box::pin(async move {
                Eviction::new(txn, fork, id, Search::default())
                    .visit(*turn_ns, *inode)
                    .await
            })
        })
        .await;
        Ok(())
    }

    /// Reads in advance for a file that a walk is about to visit.
    async fn rehearse_file(mut self, name: Name<'_>, inode: InodeId) -> Result<(), MetaError> {
        let inode = store::inode::require(self.txn, inode, MODE).await?;
        let member = limit::member(self.txn, &inode).await?;
        self.has_to_stay(&inode, &member).await?;
        self.remove_file(inode, &member, name).await
    }

    /// Handles an entry of the order of uses.
    async fn visit(&mut self, turn_ns: u64, id: InodeId) -> Result<(), MetaError> {
        self.visits += 1;
        let (top, old) = (self.id.top, limit::load_member(self.txn, id).await?);
        let is_current = old.cache == Some(top) && old.turn_ns() == Some(turn_ns);
        let Some((parent, name)) = old.names.first().filter(|_| is_current) else {
            limit::clear_use(self.txn, top, turn_ns, id);
            return Ok(());
        };
        let mut inode = store::inode::require(self.txn, id, MODE).await?;
        let region = if self.has_name(id, Name::new(*parent, name)).await? {
            self.region(*parent).await?
        } else {
            Region::Outside
        };
        match (region, inode.kind() == FileKind::Directory) {
            (Region::Single, true) => self.begin_walk(id, id).await?,
            (Region::Single, false) if self.has_to_stay(&inode, &old).await? => {
                self.stay(id).await?;
            }
            (Region::Single, false) => {
                self.remove_file(inode, &old, Name::new(*parent, name))
                    .await?;
                self.mark_incomplete(*parent).await?;
                self.remove_emptied(*parent).await?;
            }
            (Region::Whole(whole), false) if old.removal == Removal::Now => {
                self.begin_walk(whole, id).await?;
            }
            // The entry of a whole directory stands for its content.
            (Region::Whole(_), _) | (Region::Outside, true) => {
                limit::clear_use(self.txn, top, turn_ns, id);
            }
            (Region::Outside, false) => {
                let mut new = old.clone();
                counting::forget_cached_name(&mut new, &inode, Name::new(*parent, name));
                self.bytes = self.bytes.saturating_sub(old.cached - new.cached);
                counting::save(self.txn, &mut inode, &old, &new).await?;
            }
        }
        Ok(())
    }

    async fn has_name(
        &mut self,
        inode: InodeId,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<bool, MetaError> {
        let dentry = store::dentry::load(self.txn, parent, name, MODE).await?;
        Ok(dentry.is_some_and(|dentry| dentry.inode == inode))
    }

    /// The record of a file does not prove that it is in the cache: after an interrupted count, its
    /// directory may have left.
    async fn region(&mut self, directory: InodeId) -> Result<Region, MetaError> {
        let (mut at, mut passed) = (directory, Vec::new());
        while at != self.id.top && !self.regions.contains_key(&at) {
            let member = limit::load_member(self.txn, at).await?;
            let is_member = member.cache == Some(self.id.top) && passed.len() < DEPTH_MAX;
            let found = store::inode::load(self.txn, at, MODE).await?;
            let data = found
                .filter(|it| is_member && it.nlink > 0)
                .map(|it| it.data);
            let Some(InodeData::Directory { parent, .. }) = data else {
                return Ok(Region::Outside);
            };
            passed.push((at, member.turn_ns().is_some()));
            at = parent;
        }
        let mut region = self.regions.get(&at).copied().unwrap_or(Region::Single);
        for (directory, is_whole) in passed.into_iter().rev() {
            if is_whole && region == Region::Single {
                region = Region::Whole(directory);
            }
            self.regions.insert(directory, region);
        }
        Ok(region)
    }

    /// Whether an inode is in use, is protected by its flags or those of its directory, does not
    /// belong to the cache, or has settings of an operator.
    async fn has_to_stay(
        &mut self,
        inode: &Inode,
        member: &LimitMember,
    ) -> Result<bool, MetaError> {
        let (txn, id) = (&mut *self.txn, inode.id);
        for (parent, _) in &member.names {
            let parent = store::inode::load(txn, *parent, MODE).await?;
            if parent.is_some_and(|parent| parent.is_protected()) {
                return Ok(true);
            }
        }
        if member.cache != Some(self.id.top)
            || inode.is_protected()
            || inode.has_locks() && store::lock::any(txn, id).await?
        {
            return Ok(true);
        }
        Ok(match inode.kind() {
            FileKind::File => {
                store::session::any(txn, id, None).await? || self.ctx.open_elsewhere.is_open(inode)
            }
            FileKind::Directory => self.search.spared == Some(id) || member.has_quota(id),
            FileKind::Symlink | FileKind::Special(_) => false,
        })
    }

    /// Moves an entry that has to stay to the end of the order.
    async fn stay(&mut self, inode: InodeId) -> Result<(), MetaError> {
        self.search.stayed.insert(inode);
        let old = limit::load_member(self.txn, inode).await?;
        if old.removal == Removal::InTurn {
            let mut new = old.clone();
            counting::touch(self.txn, self.ctx, &mut new).await?;
            limit::replace(self.txn, inode, &old, &new);
        }
        Ok(())
    }

    async fn remove_file(
        &mut self,
        inode: Inode,
        member: &LimitMember,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<(), MetaError> {
        store::dentry::clear_unsaved(self.txn, parent, name);
        self.removed = Some((parent, name.to_vec()));
        store::directory_times::raise(self.txn, parent, self.ctx.now_ns);
        unlinking::drop_link(
            self.txn,
            self.ctx,
            inode,
            Name::new(parent, name),
            None,
            Removed::Temporary,
        )
        .await?;
        limit::add(self.txn, self.id, Counter::Removals, 1);
        if member.names.len() <= 1 {
            self.bytes = self.bytes.saturating_sub(member.cached);
        }
        Ok(())
    }

    /// Notes that a directory in `Region::Single` has lost something, and so have those above it. A
    /// program may still be filling them.
    async fn mark_incomplete(&mut self, mut directory: InodeId) -> Result<(), MetaError> {
        while directory != self.id.top && self.marked.insert(directory) {
            let old = limit::load_member(self.txn, directory).await?;
            if !old.is_incomplete {
                let mut new = old.clone();
                new.is_incomplete = true;
                limit::replace(self.txn, directory, &old, &new);
            }
            match store::inode::require(self.txn, directory, MODE).await?.data {
                InodeData::Directory { parent, .. } => directory = parent,
                _ => break,
            }
        }
        Ok(())
    }

    /// Removes a directory of the cache if it is empty. Returns whether it is gone.
    async fn remove_directory(
        &mut self,
        directory: InodeId,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<bool, MetaError> {
        // From the first name, the embedded store would step over all removed ones (protocol GW5).
        if let Some((_, last)) = self
            .removed
            .as_ref()
            .filter(|it| it.0 == directory && !self.txn.is_remote())
            && !store::dentry::list(self.txn, directory, last, 1)
                .await?
                .0
                .is_empty()
        {
            return Ok(false);
        }
        // Without a conflict, because programs may be filling the directory.
        let (names, _more) = store::dentry::list(self.txn, directory, b"", 1).await?;
        if !names.is_empty() || !self.has_name(directory, Name::new(parent, name)).await? {
            return Ok(false);
        }
        let inode = store::inode::require(self.txn, directory, MODE).await?;
        let member = limit::member(self.txn, &inode).await?;
        if self.has_to_stay(&inode, &member).await? {
            return Ok(false);
        }
        unlinking::remove_empty(self.txn, self.ctx, &inode).await?;
        store::dentry::clear_unsaved(self.txn, parent, name);
        self.removed = Some((parent, name.to_vec()));
        store::directory_times::raise(self.txn, parent, self.ctx.now_ns);
        store::subdirectories::count(self.txn, parent, -1);
        Ok(true)
    }

    /// Notes the path of a directory that goes. A program may make it again and go on filling it.
    async fn note_emptied(&mut self, name: Name<'_>) -> Result<(), MetaError> {
        let path = limit::CachedPath::load(self.txn, self.id.top, name).await?;
        path.note_emptied(self.txn, self.ctx.now_ns);
        Ok(())
    }

    /// Removes a directory in `Region::Single` that has lost its last name, and those above it that
    /// become empty.
    async fn remove_emptied(&mut self, mut directory: InodeId) -> Result<(), MetaError> {
        while directory != self.id.top {
            let member = limit::load_member(self.txn, directory).await?;
            let may_go = member.removal == Removal::WhenEmptied;
            let Some((parent, name)) = member.names.first().filter(|_| may_go) else {
                break;
            };
            if !self
                .remove_directory(directory, Name::new(*parent, name))
                .await?
            {
                break;
            }
            self.note_emptied(Name::new(*parent, name)).await?;
            directory = *parent;
        }
        Ok(())
    }

    async fn begin_walk(&mut self, whole: InodeId, cause: InodeId) -> Result<(), MetaError> {
        let member = limit::load_member(self.txn, whole).await?;
        self.search.walk = Some(Walk::new(whole, member, cause));
        self.walk().await
    }

    /// Continues the walk of the search, if there is one, as far as one transaction can.
    async fn walk(&mut self) -> Result<(), MetaError> {
        // Each directory needs round trips of its own.
        let until = self.ctx.env.now() + batch::TIME_MAX;
        while self.visits < self.page * PAGES_MAX
            && self.ctx.env.now() < until
            && let Some(mut walk) = self.search.walk.take()
        {
            if limit::load_member(self.txn, walk.whole).await? != walk.member
                || self.region(walk.whole).await? != Region::Whole(walk.whole)
            {
                break;
            }
            if !self.step(&mut walk).await? {
                self.stay(walk.cause).await?;
            } else if !walk.levels.is_empty() {
                self.search.walk = Some(walk);
            } else {
                self.end_walk(walk).await?;
            }
        }
        Ok(())
    }

    /// Visits the next names of a walk, up to the first directory. Returns false if the whole
    /// directory has to stay.
    async fn step(&mut self, walk: &mut Walk) -> Result<bool, MetaError> {
        let Some(Level { directory, after }) = walk.levels.pop() else {
            return Ok(true);
        };
        self.visits += 1;
        if self.region(directory).await? != Region::Whole(walk.whole) {
            // It was moved or removed since the last transaction.
            return Ok(true);
        }
        let removes = walk.member.removal == Removal::Now;
        let (names, mut more) = store::dentry::list(self.txn, directory, &after, self.page).await?;
        let files = names
            .iter()
            .take_while(|it| it.1.kind != FileKind::Directory);
        let (fork, id) = (&self.ctx.fork(), self.id);
        kv::rehearse(self.txn, files, |txn, (name, dentry)| {
            let eviction = Eviction::new(txn, fork, id, Search::default());
            Box::pin(eviction.rehearse_file(Name::new(directory, name), dentry.inode))
        })
        .await;
        let mut after = after;
        for (name, dentry) in names {
            // A file with another name in a fileset is saved for its snapshots.
            if batch::is_full(self.txn) {
                (self.visits, more) = (self.page * PAGES_MAX, true);
                break;
            }
            self.visits += 1;
            after = name;
            // Every change of the name writes the inode, so this read conflicts with it.
            let inode = store::inode::require(self.txn, dentry.inode, MODE).await?;
            let member = limit::member(self.txn, &inode).await?;
            walk.newest_ns = walk.newest_ns.max(member.used_ns);
            if self.has_to_stay(&inode, &member).await? {
                if !removes {
                    return Ok(false);
                }
            } else if inode.kind() == FileKind::Directory {
                // All paths vanish at once, before the second walk.
                if !removes {
                    self.note_emptied(Name::new(directory, &after)).await?;
                }
                walk.levels.push(Level { directory, after });
                walk.levels.push(Level::first(inode.id));
                return Ok(true);
            } else if removes {
                self.remove_file(inode, &member, Name::new(directory, &after))
                    .await?;
            }
        }
        if more {
            walk.levels.push(Level { directory, after });
        } else if let Some(above) = walk.levels.last().filter(|_| removes) {
            let name = Name::new(above.directory, &above.after);
            self.remove_directory(directory, name).await?;
        }
        Ok(true)
    }

    /// Does what follows when a walk has visited everything.
    async fn end_walk(&mut self, walk: Walk) -> Result<(), MetaError> {
        let (whole, old) = (walk.whole, &walk.member);
        let Some((parent, name)) = old.names.first() else {
            return Ok(());
        };
        if old.removal == Removal::Now {
            return if self
                .remove_directory(whole, Name::new(*parent, name))
                .await?
            {
                self.remove_emptied(*parent).await
            } else {
                self.stay(walk.cause).await
            };
        }
        let mut new = old.clone();
        if walk.newest_ns > old.used_ns && walk.cause == whole {
            (new.used_ns, self.is_reordered) = (walk.newest_ns, true);
            limit::replace(self.txn, whole, old, &new);
            return Ok(());
        }
        let mut inode = store::inode::require(self.txn, whole, MODE).await?;
        let hidden = format!("{EMPTIED_NAME}{whole}").into_bytes();
        let taken = store::dentry::load(self.txn, *parent, &hidden, MODE).await?;
        if taken.is_some_and(|dentry| dentry.inode != whole)
            || !self.has_name(whole, Name::new(*parent, name)).await?
            || self.has_to_stay(&inode, old).await?
        {
            return self.stay(walk.cause).await;
        }
        let dentry = Dentry {
            inode: whole,
            kind: FileKind::Directory,
        };
        naming::hide(self.txn, *parent, name, &hidden, &dentry);
        store::directory_times::raise(self.txn, *parent, self.ctx.now_ns);
        self.note_emptied(Name::new(*parent, name)).await?;
        self.mark_incomplete(*parent).await?;
        inode.times.changed(self.ctx.now_ns);
        store::inode::store(self.txn, &inode);
        (new.names, new.removal) = (vec![(*parent, hidden)], Removal::Now);
        limit::replace(self.txn, whole, old, &new);
        self.search.walk = Some(Walk::new(whole, new, whole));
        Ok(())
    }
}

impl Walk {
    fn new(whole: InodeId, member: LimitMember, cause: InodeId) -> Self {
        Self {
            whole,
            member,
            cause,
            newest_ns: 0,
            levels: vec![Level::first(whole)],
        }
    }
}

impl Level {
    fn first(directory: InodeId) -> Self {
        Self {
            directory,
            after: Vec::new(),
        }
    }
}
