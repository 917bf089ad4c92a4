//! Reads for the page cache, which must not end before the length that the kernel has (protocol L5,
//! `KernelLength`).

use std::time::Duration;

use files::ReadParts;
use types::{
    id::InodeId,
    status::{Status, StatusCode},
    user::Identity,
};

use super::Core;
use crate::{
    core::Descriptor,
    errno,
    kernel::{
        cache::Shortening,
        length::{KernelLength, ShortRead, Verdict},
        threads,
    },
};

/// How often a read is tried, and the pause before the third and later attempts. A truncate may
/// wait for the page that is being read.
const ATTEMPTS_MAX: u32 = 200;
const PAUSE: Duration = Duration::from_millis(5);

impl Core {
    /// Like `read`, for the pages of a program's thread. The kernel may take a shorter length from
    /// the result.
    ///
    /// # Errors
    /// An errno. It is EINTR if the kernel could show zeros after the reply. Most programs repeat
    /// their system call then, which begins by asking for the length.
    pub(crate) async fn read_pages(
        &self,
        file: Descriptor,
        offset: u64,
        size: u32,
        flags: i32,
        thread: u32,
    ) -> Result<(Option<ReadParts>, Option<Shortening<'_>>), i32> {
        let (range, received) = (offset..offset.saturating_add(size.into()), self.env().now());
        // Such a write can wait for the chains as long as any operation. No other one begins while
        // this read has the pages.
        while self.cache.has_pending_write(file.inode, &range) {
            if self.env().now() >= received + self.files.time_limit() {
                let message = "a write of the same bytes still waits for its chains";
                let status = Status::new(StatusCode::DeadlineExceeded, message);
                return Err(errno::of("read", &status));
            }
            self.env().sleep(PAUSE).await;
        }
        let mut has_writer_run = false;
        for attempt in 0..ATTEMPTS_MAX {
            let buf = self.read(file, offset, size, flags).await;
            let buf = buf.map_err(|status| errno::of("read", &status))?;
            let content = buf.as_ref().map(ReadParts::slices).unwrap_or_default();
            let mut read = ShortRead {
                range: range.clone(),
                end: offset.saturating_add((content[0].len() + content[1].len()) as u64),
                thread,
                received,
                blocked_writes: Vec::new(),
            };
            if let Some((suspects, last)) = self.cache.suspected_writers(file.inode, &read) {
                // The failure of the previous read may have woken it. Then it blocks again when it
                // has run.
                if let Some(writer) = last.filter(|it| *it != thread)
                    && !std::mem::replace(&mut has_writer_run, true)
                {
                    threads::until_it_has_run(self.env(), writer).await;
                    continue;
                }
                read.blocked_writes =
                    threads::blocked_writes(self.env(), thread, suspects, file.inode).await;
            }
            let verdict = if read.end < range.end {
                self.judge(file.inode, &read)
            } else {
                Verdict::Answer
            };
            match verdict {
                Verdict::Answer | Verdict::Shorten => {
                    let shortens = verdict == Verdict::Shorten;
                    let shortening = shortens.then(|| self.cache.shortening(file.inode, &read));
                    self.cache.fills_pages(file.inode, offset, size, &content);
                    return Ok((buf, shortening));
                }
                Verdict::Wait | Verdict::Notify if attempt == 0 => {}
                Verdict::WaitFor(other) => {
                    let since = self.env().now();
                    threads::until_it_has_run(self.env(), other).await;
                    (self.cache).with_length(file.inode, |length, _| length.end_wait(since));
                }
                Verdict::Notify => {
                    self.cache.cancel_answers(file.inode).await;
                    self.refresh_length(file.inode).await?;
                }
                Verdict::Wait => {
                    self.env().sleep(PAUSE).await;
                    self.refresh_length(file.inode).await?;
                }
                Verdict::Fail => break,
            }
        }
        Err(libc::EINTR)
    }

    /// Reads end at the length that the file layer knows.
    async fn refresh_length(&self, inode: InodeId) -> Result<(), i32> {
        let found = self.files.stat(&Identity::of_client(), inode).await;
        found.map(drop).map_err(|status| errno::of("read", &status))
    }

    fn judge(&self, inode: InodeId, read: &ShortRead) -> Verdict {
        let judge = |length: &mut KernelLength, now| length.judge(read, now);
        let verdict = self.cache.with_length(inode, judge);
        verdict.unwrap_or(Verdict::Answer)
    }
}
