//! The regular work on locks: asks whether they still exist after an interruption (protocol HM4),
//! and gives back the right to manage those of a file when programs do not use it (LE13). Otherwise
//! others would have to wait for it if this client died.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use common::{
    env::Mistake,
    worker::{Next, Worker},
};
use types::{
    lease::IDLE_LIMIT, rpc::meta::RenewLocks, status::Status, timeouts::exceeds, user::Identity,
};

use super::Locks;

/// How often unused rights are looked for.
const INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(exceeds(IDLE_LIMIT, &[INTERVAL]));

impl Locks {
    /// Gives back the rights that programs have not used for a while. Returns for how many files.
    pub(crate) fn give_back_unused(self: &Arc<Self>) -> usize {
        let (now, mut files) = (self.ctx.env().now(), self.ctx.files.all());
        files.retain(|file| {
            *file.locked_at.lock() + IDLE_LIMIT <= now
                && !file.is_dirty()
                && self.table.is_unused(file.inode)
        });
        for file in &files {
            self.return_locks(file.inode);
        }
        files.len()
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
        let relied_on = || self.table.relied_on(ctx.losses(), has_data);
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
}

/// The background worker that gives back unused rights. It waits for no server, so it is never
/// late.
pub(crate) struct UnusedRights {
    /// Weak, so that the file system ends when the program has dropped it.
    locks: Weak<Locks>,
    count: usize,
}

impl UnusedRights {
    pub(crate) fn new(locks: Weak<Locks>) -> Self {
        Self { locks, count: 0 }
    }
}

impl Worker for UnusedRights {
    fn name(&self) -> &'static str {
        "unused-rights"
    }

    async fn step(&mut self) -> Next {
        let Some(locks) = self.locks.upgrade() else {
            return Next::Done;
        };
        if let Err(status) = locks.renew_locks().await {
            tracing::debug!(%status, "the locks are still in doubt");
        }
        self.count = locks.give_back_unused();
        Next::Wait(INTERVAL)
    }

    fn status(&self) -> String {
        format!("{} files given back in the last round", self.count)
    }
}
