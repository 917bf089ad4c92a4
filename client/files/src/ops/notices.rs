//! Keeps the leases of this client, and passes the notices of the metadata server to the open files and the page cache (protocol LE2 to LE5).

use client::Listener;
use common::shutdown::ShutdownSignal;
use futures::{StreamExt, future::BoxFuture, stream};
use types::{lease::Fact, rpc::meta::StillOpen};

use crate::FileSystem;

/// With more open files, they are not protected when another host removes them after a new term has begun.
const OPEN_FILES_ASKED: usize = 10_000;
/// So many are asked for at the same time.
const PARALLEL: usize = 64;

impl FileSystem {
    /// Keeps leases until `shutdown`, so that names and attributes are cached.
    pub fn follow_leases(&self, shutdown: ShutdownSignal) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (meta, listener) = (self.metadata_servers(), Notices(self));
            self.leases().follow(meta, shutdown, &listener).await;
        })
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
            let files = &files;
            let asked = stream::iter(open).for_each_concurrent(PARALLEL, |inode| async move {
                // The next term asks by itself. If the request fails, the file was removed.
                let _removed =
                    files.leases().last_term() == term && files.protect(inode).await.is_err();
            });
            asked.await;
            files.leases().note_asked(term);
        });
    }
}
