//! The files that were closed at the metadata server a moment ago.
//!
//! A close ends in the background, and may change the length or the used space. The answer to a
//! request that was sent before this end can have the old values, although the program has closed
//! the file long ago.

use std::collections::VecDeque;

use common::sync::Mutex;
use types::id::InodeId;

/// The number of closes that are remembered. If there were more since a request was sent, its
/// answer counts as outdated.
const REMEMBERED: usize = 1024;

/// The files whose close has just ended, so that older answers about them are not trusted.
#[derive(Debug, Default)]
pub(crate) struct RecentInodes(Mutex<Recent>);

#[derive(Debug, Default)]
struct Recent {
    /// The number of closes so far.
    count: u64,
    /// The last of them.
    inodes: VecDeque<InodeId>,
}

impl RecentInodes {
    /// The number of closes so far.
    pub(crate) fn count(&self) -> u64 {
        self.0.lock().count
    }

    pub(crate) fn add(&self, inode: InodeId) {
        let mut recent = self.0.lock();
        recent.count += 1;
        recent.inodes.push_back(inode);
        if recent.inodes.len() > REMEMBERED {
            recent.inodes.pop_front();
        }
    }

    /// Whether a file may have been closed since `count` returned this number.
    pub(crate) fn includes(&self, inode: InodeId, since: u64) -> bool {
        let recent = self.0.lock();
        let newer = usize::try_from(recent.count - since).unwrap_or(usize::MAX);
        newer > recent.inodes.len()
            || recent
                .inodes
                .iter()
                .rev()
                .take(newer)
                .any(|it| *it == inode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closes_count_for_requests_that_were_sent_before_them() {
        let (closes, file) = (RecentInodes::default(), InodeId(5));
        let first = closes.count();
        closes.add(file);
        let second = closes.count();
        assert!(closes.includes(file, first) && !closes.includes(file, second));
        assert!(!closes.includes(InodeId(6), first));
        for inode in 0..REMEMBERED as u64 {
            closes.add(InodeId(100 + inode));
        }
        assert!(closes.includes(file, first) && !closes.includes(file, second));
        assert!(closes.includes(InodeId(6), first));
    }
}
