//! Gives back what this client has got in advance: write leases, and the right to manage the locks
//! of a file (protocol LE9, LE10 and LE13).
//!
//! **A lease is given back only when the metadata server knows of everything that was written under
//! it.** If this client dies, others have to wait for what it still has. So it also gives back what
//! it does not use.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use common::{
    env::Mistake,
    worker::{Next, Worker},
};
use discovery::OPERATION_LIMIT;
use futures::future;
use types::{
    id::{InodeId, SessionId},
    lease::{Fact, IDLE_LIMIT},
    rpc::meta::{Answer, GiveBack, GiveBackRequest, RenewLocks, StillOpen},
    status::Status,
    timeouts::exceeds,
    user::Identity,
};

use crate::{
    context::Context,
    locks::Locks,
    quotas::Quotas,
    tables::{handles::HandleId, open_file::OpenFile},
    write::Writes,
};

/// How often unused rights are looked for.
const INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(exceeds(IDLE_LIMIT, &[INTERVAL]));

/// Gives back write leases and the rights to manage locks, when they are recalled or no longer
/// used.
#[derive(Debug)]
pub(crate) struct Rights {
    ctx: Arc<Context>,
    writes: Arc<Writes>,
    locks: Arc<Locks>,
    quotas: Arc<Quotas>,
}

impl Rights {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        writes: &Arc<Writes>,
        locks: &Arc<Locks>,
        quotas: &Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            writes: writes.clone(),
            locks: locks.clone(),
            quotas: quotas.clone(),
        })
    }

    /// Gives back the write lease that this client has got with these sessions. Returns at once.
    pub(crate) fn give_back(self: &Arc<Self>, inode: InodeId, sessions: Vec<SessionId>) {
        let file = self.ctx.files.get(inode);
        if let Some(file) = &file {
            file.state.apply(|it| it.end_lease(&sessions));
        }
        // Another client cannot run the file before its session has ended.
        self.ctx.closings.hurry_for(inode);
        let this = self.clone();
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "give-back", async move {
            if let Some(file) = file {
                this.report_all(&file).await;
            }
            for session in sessions {
                // The server does not ask again in this term.
                let request = GiveBackRequest { inode, session };
                if let Err(status) = this.ctx.until_answered::<GiveBack>(&request).await {
                    tracing::debug!(%inode, %status, "a write lease was not given back");
                }
            }
        });
    }

    /// To be called when a term has begun (`client::Listener::term_began`). The server may be a new
    /// one, which does not know the write leases of this client. Returns at once.
    pub(crate) fn term_began(self: &Arc<Self>) {
        let (this, term) = (self.clone(), self.ctx.leases().last_term());
        let open = self.ctx.files.all();
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "new-term", async move {
            let reports = future::join_all(open.iter().map(|file| this.report_all(file)));
            let reported = async {
                reports.await;
                // Otherwise the data may not be on the chains.
                if this.ctx.check_connected().is_ok() {
                    this.ctx.leases().note_reported(term);
                }
            };
            let pages = async {
                for file in &open {
                    this.writes.write_old_pages(file).await;
                }
            };
            future::join(reported, pages).await;
            if this.ctx.check_connected().is_ok() {
                this.ctx.leases().note_settled(term);
            }
        });
    }

    /// Returns when other clients can see everything that was written to a file.
    async fn report_all(&self, file: &Arc<OpenFile>) {
        // The previous process may have left data.
        drop(file.resuming.read().await);
        if file.is_dirty() {
            // In a box, because there can be many files.
            Box::pin(self.writes.until_visible(file)).await;
        }
    }

    /// Whether a handle may be kept only by a mapping. Its end is no `close` that would wait for
    /// the data without the lease.
    fn may_be_only_mapped(&self, file: &OpenFile) -> bool {
        let flushed = *file.flushed.lock();
        let handle = flushed.and_then(|(handle, _)| self.ctx.handles.file(HandleId(handle)).ok());
        handle.is_some_and(|handle| handle.can_read && handle.can_write)
    }

    /// Gives back the rights that programs have not used for a while. Returns for how many files.
    pub(crate) fn give_back_unused(self: &Arc<Self>) -> usize {
        let (now, mut count) = (self.ctx.env().now(), 0);
        for file in self.ctx.files.all() {
            if *file.used.lock() + IDLE_LIMIT > now || file.is_dirty() {
                continue;
            }
            let sessions = if self.may_be_only_mapped(&file) {
                Vec::new()
            } else {
                file.state.get(|it| it.leased_sessions().to_vec())
            };
            let has_right = self.ctx.lock_table.is_unused(file.inode);
            count += usize::from(has_right || !sessions.is_empty());
            if !sessions.is_empty() {
                self.give_back(file.inode, sessions);
            }
            if has_right {
                self.locks.return_locks(file.inode);
            }
        }
        count
    }

    /// After the session has ended, asks whether the locks still exist. One that is gone is never
    /// taken again (protocol HM4).
    async fn renew_locks(&self) -> Result<(), Status> {
        let (ctx, env, session) = (&self.ctx, self.ctx.env(), self.ctx.client.mgmtd.session());
        let Some(doubt) = session.doubt(env.now_with_suspends()) else {
            return Ok(());
        };
        let has_data = |inode| {
            ctx.files
                .get(inode)
                .is_some_and(|it| !it.buffer.lock().is_empty())
        };
        let relied_on = || ctx.lock_table.relied_on(ctx.losses(), has_data);
        let (own, mut gone) = (Identity::of_client(), Vec::new());
        for some in relied_on().chunks(256) {
            gone.extend(
                ctx.client
                    .meta
                    .call::<RenewLocks>(&own, &some.to_vec())
                    .await?,
            );
        }
        if !gone.is_empty() {
            // This client may just have released them itself.
            env.sleep(INTERVAL).await;
        }
        let lost = relied_on().into_iter().find(|it| gone.contains(it));
        if let Some((inode, _)) = lost {
            tracing::error!(
                file = ctx.describe(inode),
                "this client was cut off for so long that its locks have ended"
            );
        }
        session.resolve(
            doubt,
            lost.is_some() && !env.makes_mistake(Mistake::TrustOldLocks),
        );
        Ok(())
    }

    /// Answers the notice `Fact::Unused`. Returns at once.
    pub(crate) fn answer_unused(self: &Arc<Self>, inode: InodeId, number: u64) {
        let this = self.clone();
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "answer", async move {
            let answer = async {
                this.quotas.give_up_unused(inode).await;
                this.ctx.ask::<Answer>(&Identity::of_client(), &number).await
            };
            // The server does not wait for long.
            if let Ok(Err(status)) = this.ctx.env().timeout(OPERATION_LIMIT, answer).await {
                tracing::debug!(%inode, %status, "a question of the metadata server was not answered");
            }
        });
    }

    /// Another client has changed a file that only this one seemed to use.
    pub(crate) fn end_write_lease(&self, inode: InodeId) {
        if let Some(file) = self.ctx.files.get(inode) {
            file.state.apply(|it| it.end_lease(&[]));
        }
    }

    /// Takes notices of what other clients change (`client::Listener::notified`). Returns those of
    /// the files that are open here.
    pub(crate) fn notified(self: &Arc<Self>, changes: &[Fact]) -> Vec<StillOpen> {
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
                    // First, so that a program that opens the file from now on asks the server.
                    self.end_write_lease(*inode);
                    open.extend(
                        self.keep_open(*inode)
                            .map(|session| (*inode, Some(session))),
                    );
                }
                Fact::Inodes(_) => {
                    let first = self.ctx.files.first_open(fact.inodes());
                    open.extend(first.map(|inode| (inode, None)));
                }
                Fact::Locks(inode) => self.locks.return_locks(*inode),
                Fact::Written(inode, session) => self.give_back(*inode, vec![*session]),
                Fact::Unused(inode, number) => self.answer_unused(*inode, *number),
                Fact::Inode(inode) => self.end_write_lease(*inode),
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
}

/// The background worker that gives back unused rights. It waits for no server, so it is never
/// late.
pub(crate) struct UnusedRights {
    /// Weak, so that the file system ends when the program has dropped it.
    rights: Weak<Rights>,
    count: usize,
}

impl UnusedRights {
    pub(crate) fn new(rights: Weak<Rights>) -> Self {
        Self { rights, count: 0 }
    }
}

impl Worker for UnusedRights {
    fn name(&self) -> &'static str {
        "unused-rights"
    }

    async fn step(&mut self) -> Next {
        let Some(rights) = self.rights.upgrade() else {
            return Next::Done;
        };
        if let Err(status) = rights.renew_locks().await {
            tracing::debug!(%status, "the locks are still in doubt");
        }
        self.count = rights.give_back_unused();
        Next::Wait(INTERVAL)
    }

    fn status(&self) -> String {
        format!("{} files given back in the last round", self.count)
    }
}
