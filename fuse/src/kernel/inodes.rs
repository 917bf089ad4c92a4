//! Which inodes the kernel remembers, and how old its attributes and pages may be.
//!
//! The kernel counts every answer that names an inode as one lookup, and reports later how many
//! lookups it forgets. When none is left it caches nothing of the inode, and the entry is removed
//! here. Until then, the inode is pinned in the cache of the file layer, which has its attributes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use client::Since;
use common::{
    env::Instant,
    sync::{Mutex, Sharded},
};
use files::shrink_sparse;
use files::{Cache, ContentStamp};
use rustc_hash::FxHashMap;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
};

use super::{directories::KnownDirectory, length::KernelLength};

/// Directories that were moved while their names were read could form a circle.
const DEPTH_MAX: usize = 1000;

/// How long the kernel may take to process an answer.
const ANSWERED_MAX: Duration = Duration::from_secs(1);

/// The inodes that the kernel remembers, each with its count of lookups.
#[derive(Debug)]
pub(crate) struct InodeTable {
    /// The top directory of the mount.
    top: InodeId,
    inodes: Sharded<Mutex<FxHashMap<InodeId, Remembered>>>,
    cache: Arc<Cache>,
    /// The kernel also remembers inodes of which the previous process has told it. They are not in
    /// the table until the kernel asks about them.
    is_resumed: AtomicBool,
}

#[derive(Clone, Debug, Default)]
struct Remembered {
    lookups: u64,
    /// When the kernel was last sent the inode with a name.
    found: Option<Instant>,
    /// Which attributes it was sent since it last dropped them.
    sent: Sent,
    /// Which length it may have.
    length: KernelLength,
    /// How often it was sent attributes.
    answers: u64,
    /// Its pages are at least as new as this content.
    pages: Option<ContentStamp>,
    /// Set for a directory.
    directory: Option<KnownDirectory>,
    /// The last known name, and the directory in which it is.
    name: Option<(InodeId, Box<[u8]>)>,
}

/// The version of the file's content to which the attributes belong that the kernel was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Sent {
    #[default]
    Nothing,
    Of(ContentStamp),
    /// Several versions. Which one the kernel uses depends on the order in which the answers
    /// reached it.
    Several,
}

impl Remembered {
    /// Notes that the kernel is sent these attributes.
    fn sent(&mut self, inode: &Inode) {
        let content = ContentStamp::of(inode);
        self.sent = match self.sent {
            Sent::Nothing => Sent::Of(content),
            Sent::Of(before) if before == content => self.sent,
            Sent::Of(_) | Sent::Several => Sent::Several,
        };
        self.answers += 1;
    }

    /// An inode of which the previous process of the mount may have told the kernel.
    fn resumed() -> Self {
        Self {
            sent: Sent::Several,
            length: KernelLength::unknown(),
            ..Self::default()
        }
    }
}

impl InodeTable {
    pub(crate) fn new(cache: &Arc<Cache>, top: InodeId) -> Self {
        // The kernel remembers the root without a lookup, until the end of the mount.
        let root = Remembered {
            lookups: 1,
            ..Remembered::default()
        };
        let inodes = Sharded::<Mutex<FxHashMap<_, _>>>::default();
        inodes.of(top.0).lock().insert(top, root);
        Self {
            inodes,
            top,
            cache: cache.clone(),
            is_resumed: AtomicBool::new(false),
        }
    }

    /// Notes that the kernel has got answers from a previous process.
    pub(crate) fn resume(&self) {
        self.is_resumed.store(true, Ordering::Relaxed);
    }

    /// Notes that the kernel asks about an inode, so that it remembers it.
    pub(crate) fn asked_about(&self, inode: InodeId) {
        if self.is_resumed.load(Ordering::Relaxed) {
            let mut table = self.inodes.of(inode.0).lock();
            table.entry(inode).or_insert_with(|| Remembered {
                lookups: 1,
                ..Remembered::resumed()
            });
        }
    }

    /// Counts a lookup by the kernel, which is sent these attributes.
    pub(crate) fn remember(&self, inode: &Inode, since: Since) {
        let (mut table, is_resumed) = (
            self.inodes.of(inode.id.0).lock(),
            self.is_resumed.load(Ordering::Relaxed),
        );
        let remembered = table.entry(inode.id).or_insert_with(|| {
            if is_resumed {
                Remembered::resumed()
            } else {
                // The kernel has no pages of an inode that it does not know.
                Remembered {
                    pages: Some(ContentStamp::of(inode)),
                    ..Remembered::default()
                }
            }
        });
        let now = self.cache.leases().now();
        remembered.lookups += 1;
        remembered.found = Some(now);
        remembered.sent(inode);
        self.cache.pin(inode);
        if inode.kind() == FileKind::Directory {
            remembered
                .directory
                .get_or_insert(KnownDirectory::new(since.asked))
                .found(since.asked);
        }
    }

    /// Notes a name under which the kernel knows an inode.
    pub(crate) fn named(&self, inode: InodeId, directory: InodeId, name: &[u8]) {
        if matches!(name, b"" | b"." | b"..") {
            return;
        }
        if let Some(remembered) = self.inodes.of(inode.0).lock().get_mut(&inode)
            && (remembered.name.as_ref()).is_none_or(|it| it.0 != directory || *it.1 != *name)
        {
            remembered.name = Some((directory, name.into()));
        }
    }

    /// The last known name of an inode that may lie in a fileset, and its directory.
    pub(crate) fn name_in_fileset(&self, inode: InodeId) -> Option<(InodeId, Box<[u8]>)> {
        if self.cache.last_known(inode, |it, _| it.has_filesets()) == Some(false) {
            return None;
        }
        self.inodes.of(inode.0).lock().get(&inode)?.name.clone()
    }

    /// Notes that a name was changed, if it is that of this inode.
    pub(crate) fn renamed(&self, inode: InodeId, from: Name<'_>, to: Name<'_>) {
        let mut table = self.inodes.of(inode.0).lock();
        let name = table.get_mut(&inode).and_then(|inode| inode.name.as_mut());
        if let Some(name) = name.filter(|(directory, name)| Name::new(*directory, name) == from) {
            *name = (to.directory, to.name.into());
        }
    }

    /// Notes that a name of an inode was removed.
    pub(crate) fn unnamed(&self, inode: InodeId, removed: Name<'_>) {
        if let Some(remembered) = self.inodes.of(inode.0).lock().get_mut(&inode) {
            let is_removed =
                |name: &mut (InodeId, Box<[u8]>)| Name::new(name.0, &name.1) == removed;
            remembered.name.take_if(is_removed);
        }
    }

    /// The last known attributes of the inode that the kernel has last found under a name. This
    /// searches the whole table, because only lookups that have failed need it.
    pub(crate) fn last_named(&self, parent: InodeId, name: &[u8]) -> Option<Box<(Inode, Since)>> {
        let newest = self.inodes.all().filter_map(|shard| {
            let table = shard.lock();
            let named = table.iter().filter(|(_, remembered)| {
                let last = remembered.name.as_ref();
                last.is_some_and(|last| last.0 == parent && *last.1 == *name)
            });
            named.map(|(inode, it)| (it.found, *inode)).max()
        });
        let (_, inode) = newest.max()?;
        let now = self.cache.leases().asks();
        self.cache.last_known(inode, |known, since| {
            Box::new((known.clone(), since.unwrap_or(now)))
        })
    }

    /// Whether the kernel may have inodes and names that are not in this table.
    pub(crate) fn is_resumed(&self) -> bool {
        self.is_resumed.load(Ordering::Relaxed)
    }

    /// Whether the kernel may have attributes or pages of an inode.
    pub(crate) fn is_remembered(&self, inode: InodeId) -> bool {
        self.is_resumed.load(Ordering::Relaxed)
            || self.inodes.of(inode.0).lock().contains_key(&inode)
    }

    /// Whether the kernel was sent an inode a moment ago, so that it may not have processed the
    /// answer yet.
    pub(crate) fn is_new(&self, inode: InodeId) -> bool {
        let found = self
            .inodes
            .of(inode.0)
            .lock()
            .get(&inode)
            .and_then(|inode| inode.found);
        found.is_some_and(|found| {
            self.cache.leases().now().saturating_duration_since(found) < ANSWERED_MAX
        })
    }

    /// The last known path of an inode, from the top of the mount.
    pub(crate) fn path(&self, inode: InodeId) -> Option<String> {
        let (mut names, mut at) = (Vec::new(), inode);
        while at != self.top {
            let table = self.inodes.of(at.0).lock();
            let (directory, name) = table.get(&at)?.name.as_ref()?;
            names.push(String::from_utf8_lossy(name).into_owned());
            at = *directory;
            if names.len() > DEPTH_MAX {
                return None;
            }
        }
        names.reverse();
        Some(names.join("/"))
    }

    /// The attributes of a directory that was removed, while the kernel remembers it.
    pub(crate) fn removed_directory(&self, inode: InodeId) -> Option<Inode> {
        self.inodes.of(inode.0).lock().get(&inode)?.directory?;
        self.cache.last_known(inode, |known, _| Inode {
            nlink: 0,
            ..known.clone()
        })
    }

    /// Notes that a directory still existed for a request that was sent at `asked`.
    pub(crate) fn saw_directory(&self, inode: InodeId, asked: Instant) {
        let mut table = self.inodes.of(inode.0).lock();
        let remembered = table.get_mut(&inode);
        if let Some(directory) = remembered.and_then(|inode| inode.directory.as_mut()) {
            directory.saw(asked);
        }
    }

    /// See `KnownDirectory::was_reached`. False for a directory that the kernel does not remember,
    /// and for one in a snapshot.
    pub(crate) fn was_reached(&self, inode: InodeId, at: Instant) -> bool {
        if self.cache.last_known(inode, |it, _| it.is_in_snapshot()) == Some(true) {
            return false;
        }
        if let Some(Some(since)) = self.cache.last_known(inode, |_, since| since) {
            self.saw_directory(inode, since.asked);
        }
        let directory = self
            .inodes
            .of(inode.0)
            .lock()
            .get(&inode)
            .and_then(|it| it.directory);
        directory.is_some_and(|directory| directory.was_reached(at))
    }

    /// Notes that the kernel gets attributes of an inode that it may know from the previous
    /// process, or without a lookup.
    pub(crate) fn learn(&self, inode: &Inode, since: Since) {
        if let Some(remembered) = self.inodes.of(inode.id.0).lock().get_mut(&inode.id) {
            remembered.sent(inode);
            self.cache.pin(inode);
            if inode.kind() == FileKind::Directory {
                remembered
                    .directory
                    .get_or_insert(KnownDirectory::new(since.asked));
            }
        }
    }

    /// Notes that the kernel gets attributes that are noted already, or that are not current any
    /// more.
    pub(crate) fn sent(&self, inode: &Inode) {
        if let Some(remembered) = self.inodes.of(inode.id.0).lock().get_mut(&inode.id) {
            remembered.sent(inode);
        }
    }

    /// For `KernelCache::with_length`.
    pub(crate) fn with_length<T>(
        &self,
        inode: InodeId,
        event: impl FnOnce(&mut KernelLength, Instant) -> T,
    ) -> Option<T> {
        let mut table = self.inodes.of(inode.0).lock();
        Some(event(
            &mut table.get_mut(&inode)?.length,
            self.cache.leases().now(),
        ))
    }

    /// The kernel has forgotten `count` lookups. Returns whether it still remembers the inode.
    pub(crate) fn forget(&self, inode: InodeId, count: u64) -> bool {
        let mut table = self.inodes.of(inode.0).lock();
        let Some(remembered) = table.get_mut(&inode) else {
            return false;
        };
        remembered.lookups = remembered.lookups.saturating_sub(count);
        if remembered.lookups == 0 {
            table.remove(&inode);
            shrink_sparse(&mut table);
            self.cache.unpin(inode);
            return false;
        }
        true
    }

    /// Returns a number if the kernel may have attributes of a file that do not belong to this
    /// content. Then the caller makes the kernel drop them, and passes the number to
    /// `dropped_attributes`.
    pub(crate) fn outdated_answers(&self, inode: InodeId, now: ContentStamp) -> Option<u64> {
        let table = self.inodes.of(inode.0).lock();
        let remembered = table.get(&inode)?;
        match remembered.sent {
            Sent::Of(content) if content == now => None,
            // Even with `Nothing`, the answer to an earlier request may be on its way. The kernel
            // ignores it after a notification.
            Sent::Nothing | Sent::Of(_) | Sent::Several => Some(remembered.answers),
        }
    }

    /// The kernel has dropped the attributes of an inode. It may have kept attributes that it got
    /// at the same time.
    pub(crate) fn dropped_attributes(&self, inode: InodeId, answers: u64) {
        if let Some(remembered) = self.inodes.of(inode.0).lock().get_mut(&inode) {
            remembered.sent = if remembered.answers == answers {
                Sent::Nothing
            } else {
                Sent::Several
            };
        }
    }

    /// Whether all pages that the kernel has of a file are at least as new as this content.
    pub(crate) fn has_pages_of(&self, inode: InodeId, now: ContentStamp) -> bool {
        let table = self.inodes.of(inode.0).lock();
        table.get(&inode).and_then(|inode| inode.pages) == Some(now)
    }

    /// The kernel has dropped all pages of a file after it was opened with this content.
    pub(crate) fn dropped_pages(&self, inode: InodeId, content: ContentStamp) {
        if let Some(remembered) = self.inodes.of(inode.0).lock().get_mut(&inode) {
            remembered.pages = Some(content);
        }
    }

    /// Whether the kernel is told of changes by other clients, so that it needs no notification
    /// when a file is opened.
    pub(crate) fn are_leased(&self) -> bool {
        self.cache.leases().are_granted()
    }

    /// How many inodes the kernel remembers besides the root.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.inodes.all().map(|it| it.lock().len()).sum::<usize>() - 1
    }
}

#[cfg(test)]
mod tests {
    use client::MetaLeases;
    use common::env::Env;
    use types::{
        acl::Acls,
        id::ROOT_INODE,
        inode::{InodeData, InodeFlags, Times},
        rare::Rare,
    };

    use super::*;

    const FILE: InodeId = InodeId(5);

    fn stamp(ctime_ns: u64) -> ContentStamp {
        let mut changed = inode();
        changed.times.ctime_ns = ctime_ns;
        ContentStamp::of(&changed)
    }

    fn inode() -> Inode {
        Inode {
            id: FILE,
            uid: 0,
            gid: 0,
            mode: 0o644,
            nlink: 1,
            times: Times::default(),
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data: InodeData::Symlink { target: Vec::new() },
            tree: None,
            rare: Rare::NONE,
        }
    }

    /// A table without leases, and something that was just asked for.
    fn remembered(times: usize) -> (InodeTable, Since) {
        let leases = MetaLeases::new(&Env::real());
        let (table, now) = (
            InodeTable::new(&Cache::new(&leases), ROOT_INODE),
            leases.asks(),
        );
        for _ in 0..times {
            table.remember(&inode(), now);
        }
        (table, now)
    }

    #[test]
    fn the_path_of_a_file_follows_its_names() {
        let (table, now) = remembered(1);
        let directory = InodeId(6);
        table.remember(
            &Inode {
                id: directory,
                ..inode()
            },
            now,
        );
        assert_eq!(table.path(FILE), None);
        table.named(FILE, directory, b"new");
        table.named(directory, ROOT_INODE, b"models");
        table.renamed(
            FILE,
            Name::new(ROOT_INODE, b"new"),
            Name::new(ROOT_INODE, b"wrong"),
        );
        assert_eq!(table.path(FILE), Some(String::from("models/new")));
        table.renamed(
            FILE,
            Name::new(directory, b"new"),
            Name::new(directory, b"last"),
        );
        assert_eq!(table.path(FILE), Some(String::from("models/last")));
        // Two directories that were moved into each other while this was noted.
        table.named(directory, directory, b"circle");
        assert_eq!(table.path(FILE), None);
    }

    #[test]
    fn an_inode_is_kept_until_every_lookup_is_forgotten() {
        let (table, _) = remembered(3);
        table.forget(FILE, 2);
        assert_eq!(table.len(), 1);
        table.forget(FILE, 1);
        assert_eq!(table.len(), 0);
        table.forget(FILE, 1);
        assert_eq!(table.len(), 0);
    }

    #[test]
    fn pages_are_as_new_as_the_content_after_which_they_were_dropped() {
        let (table, now) = remembered(1);
        assert!(!table.has_pages_of(FILE, stamp(1)));
        table.dropped_pages(FILE, stamp(1));
        assert!(table.has_pages_of(FILE, stamp(1)));
        assert!(!table.has_pages_of(FILE, stamp(2)));
        // The kernel has no pages of an inode that it has forgotten.
        table.forget(FILE, 1);
        table.dropped_pages(FILE, stamp(1));
        table.remember(&inode(), now);
        assert!(!table.has_pages_of(FILE, stamp(1)));
    }

    #[test]
    fn attributes_are_dropped_unless_all_are_current() {
        let (table, now) = remembered(2);
        let (old, new) = (ContentStamp::of(&inode()), stamp(1));
        assert_eq!(table.outdated_answers(FILE, old), None);
        let answers = table.outdated_answers(FILE, new).unwrap();
        // Until they are dropped, every open has to have them dropped.
        assert_eq!(table.outdated_answers(FILE, new), Some(answers));
        table.dropped_attributes(FILE, answers);
        // An answer may still be on its way to the kernel.
        assert!(table.outdated_answers(FILE, new).is_some());
        // This answer was on its way while the attributes were dropped.
        table.learn(&inode(), now);
        let answers = table.outdated_answers(FILE, new).unwrap();
        table.learn(&inode(), now);
        table.dropped_attributes(FILE, answers);
        assert!(table.outdated_answers(FILE, new).is_some());
        assert!(table.outdated_answers(FILE, old).is_some());
        assert_eq!(table.outdated_answers(InodeId(6), new), None);
    }
}
