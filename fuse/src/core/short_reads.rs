//! Reads for the page cache that find a file shorter than the kernel knows it (protocol L5).
//!
//! The kernel fills the rest of the pages with zeros, and takes the new length from the short reply. But it ignores that length if anything
//! else has changed the attributes since its request: the notification of the truncate, or the reply to another read. **Programs would then get
//! the zeros.** So such a read fails once. The kernel ignores errors of read-ahead, and asks again for the one page that a program needs.
//!
//! It also ignores that length while a program of this host truncates the file. So such a read waits for the end of that.

use std::{ops::Range, time::Duration};

use common::{env::Instant, sync::Mutex};
use files::HandleId;
use types::id::InodeId;

use super::Core;

const PAGE: u64 = 4096;
/// For how long reads within a range that has failed count as repeated.
const REPEAT_LIMIT: Duration = Duration::from_secs(5);
/// The most ranges that are remembered. Further reads do not fail.
const RANGES_MAX: usize = 4096;
/// The time for the kernel to take the answer to a truncate. It does not say when it has.
const ANSWER_TIME: Duration = Duration::from_millis(20);
/// How often and how long a read pauses for that. The truncate may wait for the page that is being read.
const PAUSES_MAX: u32 = 200;
const PAUSE: Duration = Duration::from_millis(5);

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct ShortReads {
    /// The ranges whose reads have failed, and when.
    failed: Mutex<Vec<(InodeId, Range<u64>, Instant)>>,
    /// The truncates of this host that have just ended, and when.
    truncates: Mutex<Vec<(InodeId, Instant)>>,
}

/// What to do with a read that has found fewer bytes than the kernel wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Answer,
    Fail,
    /// It has failed before. Now a program would get the error.
    Repeated,
}

impl ShortReads {
    /// Notes that a truncate is about to be answered.
    pub(super) fn truncated(&self, inode: InodeId, now: Instant) {
        let mut truncates = self.truncates.lock();
        truncates.retain(|(_, at)| now < *at + ANSWER_TIME);
        truncates.push((inode, now));
    }

    fn was_truncated(&self, inode: InodeId, now: Instant) -> bool {
        let truncates = self.truncates.lock();
        truncates
            .iter()
            .any(|(file, at)| *file == inode && now < *at + ANSWER_TIME)
    }

    fn judge(&self, inode: InodeId, range: Range<u64>, may_fail: bool, now: Instant) -> Verdict {
        let mut failed = self.failed.lock();
        failed.retain(|(.., at)| now < *at + REPEAT_LIMIT);
        let is_repeated = failed.iter().any(|(file, earlier, _)| {
            *file == inode && earlier.start <= range.start && range.end <= earlier.end
        });
        if is_repeated {
            return Verdict::Repeated;
        }
        if !may_fail || failed.len() >= RANGES_MAX {
            return Verdict::Answer;
        }
        failed.push((inode, range, now));
        Verdict::Fail
    }
}

impl Core {
    /// Whether the kernel may get the reply to a read of this range that lacks its last `missing` bytes. `before` is what
    /// `FileSystem::known_length` has returned before the read.
    pub(crate) async fn may_read_short(
        &self,
        (handle, inode): (HandleId, InodeId),
        range: Range<u64>,
        missing: u64,
        before: Option<u64>,
    ) -> bool {
        let (env, reads, inodes) = (self.env(), &self.short_reads, &self.cache.inodes);
        let has_shrunk = self.files.known_length(handle) < before;
        // The kernel asks for no page that lies behind the end that it knows.
        let is_cut = has_shrunk || missing >= PAGE;
        // A write or a failed read can leave a page incomplete. The kernel reads it without read-ahead, so the program would get the error.
        let may_fail = match range.end - range.start > PAGE {
            true => is_cut,
            false => has_shrunk && !self.files.was_written(handle),
        };
        match reads.judge(inode, range, may_fail, env.now()) {
            Verdict::Fail => return false,
            // A program that reads after its own truncate must not wait.
            Verdict::Answer if !is_cut && !inodes.is_changing(inode) => return true,
            Verdict::Answer | Verdict::Repeated => {}
        }
        for _ in 0..PAUSES_MAX {
            if !inodes.is_changing(inode) && !reads.was_truncated(inode, env.now()) {
                break;
            }
            env.sleep(PAUSE).await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_behind_a_new_end_fails_once() {
        let (env, reads) = (Env::seeded(1), ShortReads::default());
        let judge = |range, may_fail| reads.judge(InodeId(5), range, may_fail, env.now());
        assert_eq!(judge(0..8192, false), Verdict::Answer);
        assert_eq!(judge(0..8192, true), Verdict::Fail);
        assert_eq!(judge(8192..16_384, true), Verdict::Fail);
        for may_fail in [false, true] {
            assert_eq!(judge(4096..8192, may_fail), Verdict::Repeated);
        }
        env.sleep(REPEAT_LIMIT).await;
        assert_eq!(judge(0..8192, true), Verdict::Fail);
    }
}
