//! Files that are replaced between their lookup and their use (protocol DU8).
//!
//! The use fails with ESTALE then, and the kernel repeats the system call from the lookup on, but
//! only once. If the name is replaced all the time, the program would get the error. So the files
//! that the same thread looks up next count as open until it has used them, which keeps them.
//! No time limit counts a wait for a server, so this also holds if calls queue for a long time.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use client::Since;
use common::{
    env::{Env, Instant},
    sync::Skippable,
};
use files::HeldOpen;
use types::{
    dentry::Name,
    id::InodeId,
    inode::Inode,
    status::{Status, StatusCode},
    user::Identity,
};

use super::Core;
use crate::errno;

/// When a failure is forgotten. The repeated lookup can wait in the kernel behind all other calls
/// in its directory, so this only limits the effect on a later thread with the same number.
const FAILURE_LIMIT: Duration = Duration::from_secs(3600);
/// How long the kernel may take from one request of a system call to the next one.
const PAUSE_LIMIT: Duration = Duration::from_secs(2);
/// The most threads with failures. At this number, the older half is forgotten.
const THREADS_MAX: usize = 16_384;
/// How many lookups keep their files after a failure. The kernel looks a name up twice if it leads
/// to another inode than before, and a call can have two paths.
const FILES_KEPT: u32 = 4;

/// The system calls that the kernel repeats. All threads in PID namespaces that this process does
/// not see have the number 0.
#[derive(Debug, Default)]
pub(crate) struct Repeating {
    failed: Skippable<BTreeMap<u32, Failed>>,
    kept: Skippable<BTreeMap<(u32, InodeId), Weak<HeldOpen>>>,
}

/// What is known of a thread after its failure.
#[derive(Debug)]
struct Failed {
    until: Instant,
    /// How many more lookups keep their files.
    lookups: u32,
    /// The directory and the name of the last such lookup, and its result.
    last: Option<(InodeId, Vec<u8>, InodeId)>,
}

/// Keeps a file until the next request of the same system call can have arrived.
#[derive(Debug)]
pub(crate) struct KeptFile(Env, Arc<HeldOpen>);

impl Drop for KeptFile {
    fn drop(&mut self) {
        // A mount that ends drops its requests outside of the runtime.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (env, file) = (self.0.clone(), self.1.clone());
        self.0.spawn_detached("repeated-call", async move {
            env.sleep(PAUSE_LIMIT).await;
            drop(file);
        });
    }
}

impl Repeating {
    fn add(&self, thread: u32, now: Instant) {
        let mut threads = self.failed.lock();
        if threads.len() >= THREADS_MAX {
            let mut ends = Vec::from_iter(threads.values().map(|it| it.until));
            let (_, middle, _) = ends.select_nth_unstable(THREADS_MAX / 2);
            threads.retain(|_, it| it.until > *middle);
        }
        let left = threads.get(&thread).map_or(0, |it| it.lookups);
        let failed = Failed {
            until: now + FAILURE_LIMIT,
            lookups: left.saturating_add(FILES_KEPT),
            last: None,
        };
        threads.insert(thread, failed);
    }

    /// Whether the next lookup of a thread may belong to a repeated system call.
    pub(crate) fn has(&self, thread: u32, now: Instant) -> bool {
        let threads = self.failed.lock_unless_idle();
        threads.is_some_and(|all| all.get(&thread).is_some_and(|it| it.until > now))
    }

    /// The kernel looks a name up again and again while other threads find other files under it. So
    /// a lookup does not count if the name was replaced since the previous one.
    fn count_lookup(&self, thread: u32, name: Name<'_>, found: InodeId) {
        let mut threads = self.failed.lock();
        let Some(failed) = threads.get_mut(&thread) else {
            return;
        };
        let last = (failed.last).replace((name.directory, name.name.to_vec(), found));
        let is_replaced = last.is_some_and(|(directory, last, inode)| {
            Name::new(directory, &last) == name && inode != found
        });
        failed.lookups -= u32::from(!is_replaced);
        if failed.lookups == 0 {
            threads.remove(&thread);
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

    /// Keeps a file during a request, if a repeated system call of the thread has found it.
    pub(crate) fn still_kept(&self, thread: u32, inode: InodeId) -> Option<KeptFile> {
        let file = self
            .repeating
            .kept
            .lock_unless_idle()?
            .get(&(thread, inode))?
            .upgrade()?;
        Some(KeptFile(self.env().clone(), file))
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
            self.repeating.count_lookup(thread, name, inode.id);
            let kept = KeptFile(self.env().clone(), Arc::new(kept));
            let mut all = self.repeating.kept.lock();
            all.retain(|_, it| it.strong_count() > 0);
            all.insert((thread, inode.id), Arc::downgrade(&kept.1));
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
    use super::*;

    #[test]
    fn a_failure_keeps_a_few_files_of_its_thread_also_after_a_long_wait() {
        let (repeating, now) = (Repeating::default(), Env::real().now());
        repeating.add(7, now);
        assert!(!repeating.has(8, now) && !repeating.has(7, now + FAILURE_LIMIT));
        for _ in 0..FILES_KEPT {
            assert!(repeating.has(7, now + FAILURE_LIMIT / 2));
            repeating.count_lookup(7, Name::new(InodeId(1), b"latest"), InodeId(2));
        }
        assert!(!repeating.has(7, now));
    }

    #[test]
    fn files_are_kept_for_as_long_as_each_lookup_finds_another_one() {
        let (repeating, now) = (Repeating::default(), Env::real().now());
        repeating.add(7, now);
        for inode in 2..100 {
            repeating.count_lookup(7, Name::new(InodeId(1), b"latest"), InodeId(inode));
        }
        assert!(repeating.has(7, now));
    }
}
