//! Files that are replaced between their lookup and their use (protocol DU8).
//!
//! The use fails with ESTALE then, and the kernel repeats the system call from the lookup on, but
//! only once. If the name is replaced all the time, the program would get the error. So the files
//! that the same thread looks up next count as open for a moment, which keeps them.

use std::{collections::BTreeMap, time::Duration};

use client::Since;
use common::{env::Instant, sync::Mutex};
use types::{
    dentry::Name,
    id::InodeId,
    inode::Inode,
    status::{Status, StatusCode},
    user::Identity,
};

use super::Core;
use crate::errno;

/// How long the kernel may take from a failure to the lookup, and from the lookup to the use of the
/// file.
const REPEAT_LIMIT: Duration = Duration::from_secs(2);
/// How many files are kept after a failure. The kernel looks a name up twice if it leads to another
/// inode than before, and a call can have two paths.
const FILES_KEPT: u32 = 4;

/// The threads whose system calls the kernel repeats: until when, and how many files are still kept
/// for each. All threads in PID namespaces that this process does not see have the number 0.
#[derive(Debug, Default)]
pub(crate) struct Repeating(Mutex<BTreeMap<u32, (Instant, u32)>>);

impl Repeating {
    fn add(&self, thread: u32, now: Instant) {
        let mut threads = self.0.lock();
        threads.retain(|_, (until, _)| *until > now);
        let (until, files) = threads.entry(thread).or_insert((now, 0));
        (*until, *files) = (now + REPEAT_LIMIT, files.saturating_add(FILES_KEPT));
    }

    /// Whether the next lookup of a thread may belong to a repeated system call.
    pub(crate) fn has(&self, thread: u32, now: Instant) -> bool {
        let threads = self.0.lock();
        let found = threads.get(&thread);
        found.is_some_and(|(until, files)| *until > now && *files > 0)
    }

    fn kept(&self, thread: u32) {
        if let Some((_, files)) = self.0.lock().get_mut(&thread) {
            *files = files.saturating_sub(1);
        }
    }
}

impl Core {
    /// The errno for a failed use of an inode that this thread may have just looked up.
    pub(crate) fn failed_use(&self, thread: u32, operation: &'static str, status: &Status) -> i32 {
        if status.code == StatusCode::Stale {
            self.repeating.add(thread, self.env().now());
        }
        errno::of(operation, status)
    }

    /// Does the same as `lookup`, and keeps a file for a moment.
    pub(crate) async fn lookup_and_keep(
        &self,
        identity: &Identity,
        thread: u32,
        name: Name<'_>,
    ) -> Result<(Inode, Since), Status> {
        // The time limit of the operation ends this.
        loop {
            let (inode, since) = self.lookup(identity, name).await?;
            let Some(kept) = self.files.keep(&inode) else {
                return Ok((inode, since));
            };
            match self.confirm(inode.id).await {
                Err(status) if status.code == StatusCode::Stale => continue,
                confirmed => confirmed?,
            }
            self.repeating.kept(thread);
            let env = self.env().clone();
            self.env().spawn_detached("repeated-call", async move {
                env.sleep(REPEAT_LIMIT).await;
                drop(kept);
            });
            return Ok((inode, since));
        }
    }

    /// Makes sure that a file which counts as open still exists, and that it will be kept.
    async fn confirm(&self, inode: InodeId) -> Result<(), Status> {
        self.files.until_removals_end(inode).await?;
        self.files.existing(&Identity::of_client(), inode).await?;
        self.files.protect(inode).await
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    #[test]
    fn a_failure_keeps_a_few_files_of_its_thread_for_a_moment() {
        let (repeating, now) = (Repeating::default(), Env::real().now());
        repeating.add(7, now);
        assert!(!repeating.has(8, now) && !repeating.has(7, now + REPEAT_LIMIT));
        for _ in 0..FILES_KEPT {
            assert!(repeating.has(7, now));
            repeating.kept(7);
        }
        assert!(!repeating.has(7, now));
    }
}
