//! Tells the metadata server which files of cache directories are used, in batches and in the
//! background (protocol TR6).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::sync::Mutex;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{CacheUse, CountUse, CountUseRequest, NoteUses, USES_MAX},
    user::Identity,
};

use crate::context::Context;

/// How long uses are gathered. A small cache can replace all of its files within seconds.
const GATHER: Duration = Duration::from_millis(50);
/// How long the reports of one round may take. What is left then is lost.
const REPORT_LIMIT: Duration = Duration::from_secs(2);
/// The most inodes that wait for a report. Uses of further ones are not noted.
const WAITING_MAX: usize = 1 << 16;

/// The uses that are not reported yet. `None` if no task reports them.
#[derive(Debug, Default)]
pub(crate) struct CacheUses(Mutex<Option<BTreeMap<InodeId, CacheUse>>>);

/// Collects the uses of files in cache directories, and reports them in batches.
#[derive(Debug)]
pub(crate) struct Usage {
    ctx: Arc<Context>,
    cache_uses: CacheUses,
}

impl Usage {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            cache_uses: CacheUses::default(),
        })
    }

    /// Reports what programs have read of data sets.
    pub(crate) async fn report_uses(&self) {
        let read = std::mem::take(&mut *self.ctx.uses.read.lock());
        if !read.files.is_empty() {
            let files = read
                .files
                .into_iter()
                .map(|file| (file, CacheUse::default()));
            let (own, files) = (Identity::of_client(), Vec::from_iter(files));
            let deadline = self.ctx.env().now() + REPORT_LIMIT;
            let noted = self
                .ctx
                .client
                .meta
                .call_until::<NoteUses>(&own, &files, deadline);
            if let Err(status) = noted.await {
                tracing::debug!(%status, "cannot report which files of data sets were read");
            }
        }
        for (data_set, added) in read.sets {
            let request = CountUseRequest { data_set, added };
            let deadline = self.ctx.env().now() + REPORT_LIMIT;
            let meta = &self.ctx.client.meta;
            let own = Identity::of_client();
            let counted = meta.call_until::<CountUse>(&own, &request, deadline);
            if let Err(status) = counted.await {
                tracing::debug!(%data_set, %status, "cannot report what was read");
            }
        }
    }

    /// See `FileSystem::note_use`.
    pub(crate) fn note_use(self: &Arc<Self>, inode: &Inode, used: CacheUse) {
        if !inode.is_counted() {
            return;
        }
        let mut uses = self.cache_uses.0.lock();
        let is_reporting = uses.is_some();
        let waiting = uses.get_or_insert_default();
        if waiting.len() < WAITING_MAX {
            let sum = waiting.entry(inode.id).or_default();
            sum.hits = sum.hits.saturating_add(used.hits);
            sum.misses = sum.misses.saturating_add(used.misses);
        }
        drop(uses);
        if !is_reporting {
            let reporting = self.clone().report_cache_uses();
            let background = &self.ctx.background;
            background.start(self.ctx.env(), "cache-uses", reporting);
        }
    }

    async fn report_cache_uses(self: Arc<Self>) {
        let own = Identity::of_client();
        loop {
            self.ctx.env().sleep(GATHER).await;
            let waiting: Vec<_> = {
                let mut uses = self.cache_uses.0.lock();
                match uses.replace(BTreeMap::new()) {
                    Some(waiting) if !waiting.is_empty() => waiting.into_iter().collect(),
                    _ => return *uses = None,
                }
            };
            let (meta, deadline) = (&self.ctx.client.meta, self.ctx.env().now() + REPORT_LIMIT);
            for batch in waiting.chunks(USES_MAX).map(<[_]>::to_vec) {
                if let Err(status) = meta.call_until::<NoteUses>(&own, &batch, deadline).await {
                    tracing::debug!(%status, "cannot report which files of caches were used");
                    break;
                }
            }
        }
    }
}
