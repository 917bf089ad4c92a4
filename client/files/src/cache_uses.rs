//! Tells the metadata server which files of cache directories are used, in batches and in the background (protocol TR6).

use std::{collections::BTreeMap, time::Duration};

use common::sync::Mutex;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{CacheUse, NoteUses, USES_MAX},
    user::Identity,
};

use crate::FileSystem;

/// How long uses are gathered. A small cache can replace all of its files within seconds.
const GATHER: Duration = Duration::from_millis(50);
/// How long the reports of one round may take. What is left then is lost.
const REPORT_LIMIT: Duration = Duration::from_secs(2);
/// The most inodes that wait for a report. Uses of further ones are not noted.
const WAITING_MAX: usize = 1 << 16;

/// The uses that are not reported yet. `None` if no task reports them.
#[derive(Debug, Default)]
pub(crate) struct CacheUses(Mutex<Option<BTreeMap<InodeId, CacheUse>>>);

impl FileSystem {
    /// Notes the use of a file, so that its cache keeps it longer, or misses in a directory. Opening a file for reading does this by itself.
    /// Does nothing outside of directories with limits. Must be called on the runtime.
    pub fn note_use(&self, inode: &Inode, used: CacheUse) {
        if !inode.is_counted() {
            return;
        }
        let mut uses = self.shared.cache_uses.0.lock();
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
            let background = &self.shared.background;
            background.start(self.env(), "cache-uses", reporting);
        }
    }

    /// Whether each chain of a file has a replica that serves, as far as this client knows. If not, a read waits for up to a minute, which
    /// is longer than it takes to compute a cached value again.
    pub fn is_readable(&self, file: &Inode) -> bool {
        let Some(layout) = file.layout().filter(|_| file.length() > 0) else {
            return true;
        };
        let map = self.shared.client.routing.current();
        let chains = self.chains_of(layout, &(0..file.length()));
        let mut chains = chains.iter().filter_map(|id| map.chains.get(id));
        chains.all(|chain| chain.serving().next().is_some())
    }

    async fn report_cache_uses(self) {
        let own = Identity::of_client();
        loop {
            self.env().sleep(GATHER).await;
            let waiting: Vec<_> = {
                let mut uses = self.shared.cache_uses.0.lock();
                match uses.replace(BTreeMap::new()) {
                    Some(waiting) if !waiting.is_empty() => waiting.into_iter().collect(),
                    _ => return *uses = None,
                }
            };
            let (meta, deadline) = (&self.shared.client.meta, self.env().now() + REPORT_LIMIT);
            for batch in waiting.chunks(USES_MAX).map(<[_]>::to_vec) {
                if let Err(status) = meta.call_until::<NoteUses>(&own, &batch, deadline).await {
                    tracing::debug!(%status, "cannot report which files of caches were used");
                    break;
                }
            }
        }
    }
}
