//! Asks for names and attributes before programs do (protocol LE11).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use client::Reply;
use common::{env::Instant, sync::Mutex};
use types::{
    dentry::Name,
    id::InodeId,
    inode::FileKind,
    lease::Fact,
    rpc::meta::{ROOTS_MAX, ReadDir, ReadDirReply, ReadDirRequest, ReadTree},
    user::Identity,
};

use crate::{
    cache::{LISTED_MAX, Names},
    context::Context,
};

/// How many files are asked for at once.
const AHEAD: u32 = 512;

/// So many names of a listing come with their attributes, if programs look for existing files.
const DESCRIBED: u32 = 256;

/// A program walks through a tree if so many directories were missing in the cache within
/// `WALK_TIME`.
const WALK_LISTINGS: usize = 3;
const WALK_TIME: Duration = Duration::from_secs(1);
/// A directory that is listed again within this time changes often, and belongs to no walk.
const WALK_AGAIN: Duration = Duration::from_secs(10);
/// The next directories of a walk are searched among so many names.
const WALK_NAMES: usize = 4096;

/// Fills the cache with names and attributes that programs will probably ask for.
#[derive(Debug)]
pub(crate) struct Prefetch {
    ctx: Arc<Context>,
    /// When programs have last listed unknown directories in known ones.
    walked: Mutex<VecDeque<Instant>>,
}

impl Prefetch {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            walked: Mutex::default(),
        })
    }

    /// Notes a lookup that needed a server, and may ask for more in the background. If that fails,
    /// programs ask for each name.
    pub(crate) fn prefetch_after(
        self: &Arc<Self>,
        Name { directory, name }: Name<'_>,
        found: Option<FileKind>,
    ) {
        if self.ctx.cache.names.asked(directory) {
            let this = self.clone();
            self.ctx.env().spawn_detached("list-names", async move {
                // Directories beside this one are often those that other machines write to.
                if let Some(all) = this
                    .all_names(directory, found == Some(FileKind::File))
                    .await
                {
                    this.ctx.cache.listed(directory, all);
                }
            });
        }
        if found.is_some() && self.ctx.cache.names.goes_on(Name::new(directory, name)) {
            let (this, after) = (self.clone(), name.to_vec());
            self.ctx.env().spawn_detached("look-ahead", async move {
                let request = ReadDirRequest {
                    inode: directory,
                    after,
                    limit: AHEAD,
                    attributes: true,
                };
                if let Some(page) = this.cacheable_page(&request).await {
                    this.learn_page(directory, &page.value, page.since);
                }
                this.ctx.cache.names.got_ahead(directory);
            });
        }
    }

    /// To be called before a server is asked for a listing. If a program walks through a tree, this
    /// gets the directory and the next ones, and returns true (protocol LE15).
    pub(crate) async fn read_tree(&self, identity: &Identity, directory: InodeId) -> bool {
        let cache = &self.ctx.cache;
        let (user, now) = (self.ctx.acting(identity), self.ctx.env().now());
        let is_due = |id| {
            cache
                .names
                .fetched(id)
                .is_none_or(|it| it + WALK_AGAIN <= now)
        };
        let is_walked = |id| cache.names.was_listed(id);
        let parent = |id| {
            cache
                .valid(id, |it, _| it.parent().filter(|_| it.is_ordinary()))
                .flatten()
        };
        let Some(above) =
            parent(directory).filter(|it| is_due(directory) && is_walked(*it) && self.is_walking())
        else {
            return false;
        };
        let is_lacking =
            |id| is_due(id) && parent(id).is_some() && cache.listing(&user, id, true).is_none();
        let next = cache
            .following(above, directory, is_walked)
            .take(WALK_NAMES);
        let roots = next.filter(|it| *it == directory || is_lacking(*it));
        let roots = Vec::from_iter(roots.take(ROOTS_MAX));
        // After a failure, the ordinary listing returns the error.
        let Reply { value, since } = self.ctx.send::<ReadTree>(identity, &roots).await;
        for whole in value.unwrap_or_default() {
            whole.inodes().for_each(|it| cache.learn(it, since));
            let names = whole
                .entries
                .into_iter()
                .map(|(name, inode)| (name, inode.id))
                .collect();
            cache.listed(whole.directory.id, Names { names, since });
        }
        true
    }

    /// Counts a listing that needs a server.
    fn is_walking(&self) -> bool {
        let (mut walked, now) = (self.walked.lock(), self.ctx.env().now());
        walked.push_back(now);
        walked.len() >= WALK_LISTINGS && walked.pop_front().is_some_and(|it| now < it + WALK_TIME)
    }

    /// `None` if the request fails, or if something is changing.
    async fn cacheable_page(&self, request: &ReadDirRequest) -> Option<Reply<ReadDirReply>> {
        let Reply { value, since } = self
            .ctx
            .send::<ReadDir>(&Identity::of_client(), request)
            .await;
        let left = self.ctx.leases().left(&Fact::Names(request.inode), since);
        let value = value.ok().filter(|_| !left.is_zero())?;
        Some(Reply { value, since })
    }

    /// Stores the entries of a listing that have attributes.
    pub(crate) fn learn_page(&self, directory: InodeId, page: &ReadDirReply, since: client::Since) {
        for entry in &page.entries {
            if let Some(inode) = &entry.inode {
                self.ctx.cache.learn(inode, since);
                self.ctx.cache.names.knows(
                    Name::new(directory, &entry.name),
                    Some(inode.id),
                    since,
                );
            }
        }
    }

    /// `None` also if the directory is too large.
    async fn all_names(&self, directory: InodeId, mut describes: bool) -> Option<Names> {
        let (mut names, mut first): (Vec<(Vec<u8>, InodeId)>, _) = (Vec::new(), None);
        while names.len() <= LISTED_MAX {
            let request = ReadDirRequest {
                inode: directory,
                after: names
                    .last()
                    .map(|(name, _)| name.clone())
                    .unwrap_or_default(),
                limit: if describes {
                    DESCRIBED
                } else {
                    u32::try_from(LISTED_MAX + 1).unwrap_or(u32::MAX)
                },
                attributes: std::mem::take(&mut describes),
            };
            let page = match self.cacheable_page(&request).await {
                // One of the files may be changing.
                None if request.attributes => continue,
                page => page?,
            };
            self.learn_page(directory, &page.value, page.since);
            let since = *first.get_or_insert(page.since);
            let listed = page.value.entries.into_iter();
            names.extend(listed.map(|entry| (entry.name, entry.dentry.inode)));
            if !page.value.more {
                return (names.len() <= LISTED_MAX).then_some(Names { names, since });
            }
        }
        None
    }
}
