//! Open files whose write session has ended although they are still open (`sessions`). Usually the
//! program closes the last descriptor a moment later. If it does not, it may write again: a shell
//! keeps the log open into which it lets one command after the other write. Then the file gets a
//! new session soon, because only a session keeps the content if another client removes the file
//! (protocol N6).

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{env::Instant, sync::Mutex};

use crate::{sessions::Sessions, tables::handles::FileHandle};

/// How long after the end of its session a file gets a new one.
const REOPEN_AFTER: Duration = Duration::from_millis(100);

/// The handles that are still open although their write session has ended, and soon get a new one.
#[derive(Debug, Default)]
pub(crate) struct Resting(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The handles, and when they get a new session. In order of time.
    handles: VecDeque<(Instant, Weak<FileHandle>)>,
    /// Whether the task runs that opens the sessions.
    is_watched: bool,
}

impl Sessions {
    /// Notes that the session of an open file has ended.
    pub(crate) fn rest(self: &Arc<Self>, handle: &Arc<FileHandle>) {
        let due = self.ctx.env().now() + REOPEN_AFTER;
        let must_start = {
            let mut queue = self.resting.0.lock();
            queue.handles.push_back((due, Arc::downgrade(handle)));
            !std::mem::replace(&mut queue.is_watched, true)
        };
        if must_start {
            let this = self.clone();
            let _task = self.ctx.env().spawn("resting-files", async move {
                this.wake_resting().await;
            });
        }
    }

    /// Runs while there are such files.
    async fn wake_resting(self: &Arc<Self>) {
        loop {
            let next = {
                let mut queue = self.resting.0.lock();
                let next = queue.handles.pop_front();
                queue.is_watched = next.is_some();
                next
            };
            let Some((due, handle)) = next else {
                return;
            };
            self.ctx.env().sleep_until(due).await;
            // Closed files have usually been dropped by now.
            if let Some(handle) = handle.upgrade() {
                let this = self.clone();
                self.ctx
                    .background
                    .start(self.ctx.env(), "reopen", async move {
                        if let Err(status) = this.reopen(&handle).await {
                            let inode = handle.file.inode.0;
                            tracing::debug!(inode, %status, "the next write opens a session");
                        }
                    });
            }
        }
    }
}
