//! Keeps the leases of this client, and passes the notices of the metadata server to the open files
//! and the page cache (protocol LE2 to LE5).

use client::Listener;
use common::shutdown::ShutdownSignal;
use futures::{StreamExt, future::BoxFuture, stream};
use types::{
    id::InodeId,
    lease::{Fact, Unit},
    rpc::meta::StillOpen,
    user::Identity,
};

use crate::FileSystem;

/// With more open files, they are not protected when another host removes them after a new term has
/// begun.
const OPEN_FILES_ASKED: usize = 10_000;
/// So many groups of them are asked for at the same time, and so many files of a group whose first
/// file gets no lease.
const PARALLEL: usize = 64;
const PARALLEL_IN_GROUP: usize = 8;

impl FileSystem {
    /// Keeps leases until `shutdown`, so that names and attributes are cached.
    pub fn follow_leases(&self, shutdown: ShutdownSignal) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (meta, listener) = (self.metadata_servers(), Notices(self));
            self.leases().follow(meta, shutdown, &listener).await;
        })
    }

    /// Gets leases on open files. A lease covers a group of neighbouring ids, so one request for
    /// each group is usually enough. It has to be fast, because removals wait for it only for a
    /// moment (protocol LE5).
    async fn protect_all(&self, mut open: Vec<InodeId>, term: u64) {
        // The next term asks by itself.
        let goes_on = || self.leases().last_term() == term;
        open.sort_unstable();
        let groups = open.chunk_by(|one, next| Unit::of_file(*one) == Unit::of_file(*next));
        let groups: Vec<Vec<InodeId>> = groups.map(<[_]>::to_vec).collect();
        let asked = stream::iter(groups).for_each_concurrent(PARALLEL, |group| async move {
            let (first, own) = (group[0], Identity::of_client());
            if !goes_on()
                || self.existing(&own, first).await.is_ok()
                    && self.ctx.cache.valid(first, |_, _| ()).is_some()
            {
                return;
            }
            let each =
                stream::iter(group).for_each_concurrent(PARALLEL_IN_GROUP, |inode| async move {
                    let _removed = goes_on() && self.protect(inode).await.is_err();
                });
            each.await;
        });
        asked.await;
    }
}

struct Notices<'a>(&'a FileSystem);

impl Listener for Notices<'_> {
    fn notified<'a>(&'a self, changes: &'a [Fact]) -> BoxFuture<'a, Vec<StillOpen>> {
        let open = self.0.parts.rights.notified(changes);
        Box::pin(async move {
            if let Some(cache) = &self.0.ctx.page_cache {
                cache.notified(changes).await;
            }
            open
        })
    }

    /// Asks for the attributes of open files again, so that this client has leases on them.
    fn term_began(&self) {
        self.0.parts.rights.term_began();
        let (files, term) = (self.0.clone(), self.0.leases().last_term());
        let open = files.ctx.files.ids(OPEN_FILES_ASKED).unwrap_or_default();
        if open.is_empty() {
            return files.leases().note_asked(term);
        }
        self.0.env().spawn_detached("open-files", async move {
            files.protect_all(open, term).await;
            files.leases().note_asked(term);
        });
    }
}
