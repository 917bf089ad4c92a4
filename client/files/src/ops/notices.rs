//! Keeps the leases of this client, and passes the notices of the metadata server to the open files
//! and the page cache (protocol LE2 to LE5).

use std::sync::atomic::Ordering;

use client::Listener;
use common::shutdown::ShutdownSignal;
use discovery::OPERATION_LIMIT;
use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream,
};
use types::{
    id::{InodeId, SessionId},
    lease::{Fact, Unit},
    rpc::meta::{Answer, StillOpen},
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
            let (files, mut end) = (self.clone(), shutdown.clone());
            // A task of its own, because it computes checksums.
            self.env().spawn_detached("write-back", async move {
                tokio::select! {
                    biased;
                    () = end.wait() => {}
                    _ = future::join(files.parts.sender.run(), files.protect_forgotten()) => {}
                }
            });
            self.leases().follow(meta, shutdown, &listener).await;
        })
    }

    /// Gets leases on open files whenever an epoch ends whose delegations have protected them.
    async fn protect_forgotten(&self) {
        loop {
            self.ctx.delegations.until_forgotten().await;
            let open = self.ctx.files.ids(OPEN_FILES_ASKED).unwrap_or_default();
            self.protect_all(open, self.leases().last_term()).await;
        }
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

    /// Takes notices of what other clients change (`client::Listener::notified`). Returns those of
    /// the files that are open here.
    fn take_notices(&self, changes: &[Fact]) -> Vec<StillOpen> {
        let mut open = Vec::new();
        for fact in changes {
            match fact {
                // The server asks again and again, and stores no session.
                Fact::File(top) if top.snapshot_top().is_some() => open.extend(
                    self.ctx
                        .files
                        .has_open_in(*top)
                        .then(|| (*top, Some(self.ctx.new_session()))),
                ),
                Fact::Inodes(_) if fact.snapshot_top().is_some() => open.extend(
                    fact.snapshot_top()
                        .filter(|top| self.ctx.files.has_open_in(*top))
                        .map(|top| (top, None)),
                ),
                Fact::File(inode) => {
                    open.extend(
                        self.keep_open(*inode)
                            .map(|session| (*inode, Some(session))),
                    );
                }
                Fact::Inodes(_) => {
                    let first = self.ctx.files.first_open(fact.inodes());
                    open.extend(first.map(|inode| (inode, None)));
                }
                Fact::Locks(inode) => self.parts.locks.return_locks(*inode),
                Fact::Delegation(unit) => self.ctx.delegations.recall(*unit),
                Fact::Written(inode, session) => {
                    self.parts.closes.give_back_later(*inode, *session)
                }
                Fact::Unused(inode, number) => self.answer_unused(*inode, *number),
                _ => {}
            }
        }
        open
    }

    /// A session that keeps a file which another client is about to remove, if it is open here. It
    /// ends when the file is closed.
    fn keep_open(&self, inode: InodeId) -> Option<SessionId> {
        let files = &self.ctx.files;
        let file = files.get(inode).filter(|file| file.is_open())?;
        file.has_offered_hold.store(true, Ordering::Relaxed);
        // A cache asks again and again about a file that stays open.
        if let Some(session) = file.hold() {
            return Some(session);
        }
        let session = self.ctx.new_session();
        let held = files.hold(inode, self.ctx.keep_session(inode, session));
        held.is_ok().then_some(session)
    }

    /// Answers the notice `Fact::Unused`. Returns at once.
    fn answer_unused(&self, inode: InodeId, number: u64) {
        let (ctx, quotas) = (self.ctx.clone(), self.parts.quotas.clone());
        self.ctx.background.start(self.env(), "answer", async move {
            let answer = async {
                quotas.give_up_unused(inode).await;
                ctx.ask::<Answer>(&Identity::of_client(), &number).await
            };
            // The server does not wait for long.
            if let Ok(Err(status)) = ctx.env().timeout(OPERATION_LIMIT, answer).await {
                tracing::debug!(%inode, %status, "a question of the metadata server was not answered");
            }
        });
    }

    /// Sends or discards all that programs have written before the present term (protocol LE12).
    /// Returns at once.
    fn send_old_data(&self) {
        let (ctx, writes) = (self.ctx.clone(), self.parts.writes.clone());
        let (term, open) = (ctx.leases().last_term(), ctx.files.all());
        self.ctx
            .background
            .start(self.env(), "new-term", async move {
                let reported = async {
                    future::join_all(open.iter().map(|file| writes.until_all_visible(file))).await;
                    // Otherwise the data may not be on the chains.
                    if ctx.check_connected().is_ok() {
                        ctx.leases().note_reported(term);
                    }
                };
                let pages = async {
                    for file in &open {
                        writes.write_old_pages(file).await;
                    }
                };
                future::join(reported, pages).await;
                if ctx.check_connected().is_ok() {
                    ctx.leases().note_settled(term);
                }
            });
    }
}

struct Notices<'a>(&'a FileSystem);

impl Listener for Notices<'_> {
    fn notified<'a>(&'a self, changes: &'a [Fact]) -> BoxFuture<'a, Vec<StillOpen>> {
        let open = self.0.take_notices(changes);
        Box::pin(async move {
            if let Some(cache) = &self.0.ctx.page_cache {
                cache.notified(changes).await;
            }
            open
        })
    }

    /// Asks for the attributes of open files again, so that this client has leases on them.
    fn term_began(&self) {
        self.0.send_old_data();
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
