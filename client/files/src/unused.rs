//! Gives up what this client holds of a file and no longer uses, when the metadata server asks for it before it refuses a request
//! (protocol LE14).

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use discovery::OPERATION_LIMIT;
use tokio::sync::Notify;
use types::{id::InodeId, rpc::meta::Answer, user::Identity};

use crate::{FileSystem, background::Counted, handles::HandleId, open_file::OpenFile};

/// close(2) returns before the kernel says that the last descriptor of a handle is gone. If it has not said so after this time, the handle
/// has other descriptors.
const RELEASE_LIMIT: Duration = Duration::from_millis(50);
/// How often this is checked.
const RELEASE_CHECK: Duration = Duration::from_millis(1);

/// What is still under way in the background for descriptors that programs have closed.
#[derive(Debug, Default)]
pub(crate) struct Closings {
    /// How many tasks each file has.
    counts: Mutex<BTreeMap<InodeId, usize>>,
    ended: Notify,
}

/// One of these tasks. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Closing {
    all: Arc<Closings>,
    inode: InodeId,
    _counted: Counted,
}

impl Drop for Closing {
    fn drop(&mut self) {
        let mut counts = self.all.counts.lock();
        let count = counts.remove(&self.inode).unwrap_or_default();
        counts.extend((count > 1).then(|| (self.inode, count - 1)));
        drop(counts);
        self.all.ended.notify_waiters();
    }
}

impl Closings {
    /// The files that have such tasks.
    pub(crate) fn files(&self) -> Vec<InodeId> {
        self.counts.lock().keys().copied().collect()
    }

    async fn until_ended(&self, inode: InodeId) {
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            if !self.counts.lock().contains_key(&inode) {
                return;
            }
            ended.await;
        }
    }
}

impl FileSystem {
    /// To be called before a part of a close is left to the background. `disconnect` waits for it too.
    pub(crate) fn closing(&self, inode: InodeId) -> Closing {
        let all = self.shared.closings.clone();
        *all.counts.lock().entry(inode).or_default() += 1;
        Closing {
            all,
            inode,
            _counted: self.shared.background.count(),
        }
    }

    /// Runs a part of the close of a file in a task of its own.
    pub(crate) fn start_closing(
        &self,
        inode: InodeId,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let closing = self.closing(inode);
        let _task = self.env().spawn("close", async move {
            work.await;
            drop(closing);
        });
    }

    /// Whether a program has just closed a descriptor of a file, and its handle is still open.
    pub(crate) fn awaits_release(&self, file: &OpenFile) -> bool {
        let flushed = *file.flushed.lock();
        flushed.is_some_and(|flushed| self.may_be_released(flushed))
    }

    fn may_be_released(&self, (handle, at): (u64, Instant)) -> bool {
        self.env().now() < at + RELEASE_LIMIT && self.shared.handles.file(HandleId(handle)).is_ok()
    }

    /// Waits until that handle is closed, or seems to have other descriptors.
    pub(crate) async fn until_released(&self, inode: InodeId) {
        let file = self.shared.files.get(inode);
        let flushed = file.and_then(|file| *file.flushed.lock());
        while flushed.is_some_and(|flushed| self.may_be_released(flushed)) {
            self.env().sleep(RELEASE_CHECK).await;
        }
    }

    /// Returns when the metadata server knows of all closes of a file, and the file has no spare bytes.
    pub(crate) async fn give_up_unused(&self, inode: InodeId) {
        self.until_released(inode).await;
        self.shared.closings.until_ended(inode).await;
        if let Some(file) = self.shared.files.get(inode) {
            self.give_back_spare(&file).await;
        }
    }

    /// Answers the notice `Fact::Unused`. Returns at once.
    pub(crate) fn answer_unused(&self, inode: InodeId, number: u64) {
        let files = self.clone();
        let background = &self.shared.background;
        background.start(self.env(), "answer", async move {
            let answer = async {
                files.give_up_unused(inode).await;
                files.ask::<Answer>(&Identity::of_client(), &number).await
            };
            // The server does not wait for long.
            if let Ok(Err(status)) = files.env().timeout(OPERATION_LIMIT, answer).await {
                tracing::debug!(%inode, %status, "a question of the metadata server was not answered");
            }
        });
    }
}
