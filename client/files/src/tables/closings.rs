//! The closes that are still under way in the background. The metadata server can ask a client to
//! finish them (protocol LE14).

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use common::sync::Mutex;
use tokio::sync::{Notify, watch};
use types::id::InodeId;

use super::background::Counted;

/// What is still under way in the background for descriptors that programs have closed.
#[derive(Debug, Default)]
pub(crate) struct Closings {
    /// How many tasks each file has.
    counts: Mutex<BTreeMap<InodeId, usize>>,
    ended: Notify,
    hurried: watch::Sender<()>,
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
    /// Counts a task of a file.
    pub(crate) fn begin(self: &Arc<Self>, inode: InodeId, counted: Counted) -> Closing {
        *self.counts.lock().entry(inode).or_default() += 1;
        Closing {
            all: self.clone(),
            inode,
            _counted: counted,
        }
    }

    /// The files that have such tasks.
    pub(crate) fn files(&self) -> Vec<InodeId> {
        self.counts.lock().keys().copied().collect()
    }

    /// Completes when `hurry` is called after this call, also if that is before the first poll.
    pub(crate) fn until_hurried(&self) -> impl Future<Output = ()> + use<> {
        let mut hurried = self.hurried.subscribe();
        async move {
            // Without a sender, the file system is being dropped.
            let _gone = hurried.changed().await.is_err();
        }
    }

    /// Makes the closes that wait for other closes go on at once.
    pub(crate) fn hurry(&self) {
        self.hurried.send_replace(());
    }

    /// Does the same if this file is being closed.
    pub(crate) fn hurry_for(&self, inode: InodeId) {
        if self.counts.lock().contains_key(&inode) {
            self.hurry();
        }
    }

    /// Finishes the closes of a file without delay.
    pub(crate) async fn until_ended(&self, inode: InodeId) {
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            if !self.counts.lock().contains_key(&inode) {
                return;
            }
            self.hurry();
            ended.await;
        }
    }
}
