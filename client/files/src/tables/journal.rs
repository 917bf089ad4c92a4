//! The files with edits that the metadata server may not have, oldest first (protocol JN4, JN6).
//! The edits themselves are in the state of each file, and `reports::journal` sends them.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use tokio::sync::{Notify, watch};
use types::id::InodeId;

use super::open_file::OpenFile;
use crate::cache::edits::Edits;

/// While an edit is older, no others are added. This bounds what the death of a host can lose.
const AGE_MAX: Duration = Duration::from_secs(1);

/// Lets operations wait for the edits on which they depend.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    files: Mutex<VecDeque<Edited>>,
    /// Sends the next batch at once.
    pub(crate) hurry: Notify,
}

#[derive(Debug)]
struct Edited {
    file: Weak<OpenFile>,
    since: Instant,
    task: watch::Sender<()>,
}

impl Journal {
    /// Adds a file after its first edit. The result changes when an operation waits, and has to be
    /// dropped when the edits are committed or lost.
    pub(crate) fn add(&self, file: &Arc<OpenFile>, since: Instant) -> watch::Receiver<()> {
        let (file, (task, awaited)) = (Arc::downgrade(file), watch::channel(()));
        self.files.lock().push_back(Edited { file, since, task });
        awaited
    }

    /// Whether the servers do not keep up, so that programs have to wait for them.
    pub(crate) fn is_behind(&self, now: Instant) -> bool {
        self.unfinished()
            .front()
            .is_some_and(|it| it.since + AGE_MAX < now)
    }

    fn unfinished(&self) -> common::sync::MutexGuard<'_, VecDeque<Edited>> {
        let mut files = self.files.lock();
        while files.front().is_some_and(|it| it.task.is_closed()) {
            files.pop_front();
        }
        files
    }

    /// Has the edits of some files sent at once. Each result is closed when that is done.
    pub(crate) fn request(
        &self,
        is_needed: impl Fn(InodeId, &Edits) -> bool,
    ) -> Vec<watch::Sender<()>> {
        let has_needed = |file: Arc<OpenFile>| {
            file.state
                .get(|it| it.edits().is_some_and(|it| is_needed(file.inode, it)))
        };
        let files = self.unfinished();
        let needed = files
            .iter()
            .filter(|it| it.file.upgrade().is_some_and(has_needed));
        needed
            .filter(|it| it.task.send(()).is_ok())
            .map(|it| it.task.clone())
            .collect()
    }
}
