//! What is known of a directory that the kernel remembers. A program that has it open or as its
//! current directory when it is removed still finds an empty directory.
//!
//! The kernel may also reach a removed directory by a name that it still caches, although another
//! client has put a new directory in its place. An empty listing would be wrong then, and would
//! make `rsync --delete` remove files. The kernel has to get an error and look the path up again.

use std::time::Duration;

use common::env::Instant;

/// How long an answer may take to reach the kernel, which counts the validity of a name from there.
const ON_THE_WAY: Duration = Duration::from_millis(100);

/// What the mount needs to answer for a directory after its removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownDirectory {
    /// When the last request was sent for which a metadata server still knew the directory.
    seen: Instant,
    /// When the last request was sent that found the directory under a name.
    named: Instant,
}

impl KnownDirectory {
    /// A directory that was found under a name, by a request that was sent at `asked`.
    pub(crate) fn new(asked: Instant) -> Self {
        Self {
            seen: asked,
            named: asked,
        }
    }

    /// Notes that a request that was sent at `asked` found the directory under a name.
    pub(crate) fn found(&mut self, asked: Instant) {
        // The answer may be an earlier one that is still valid.
        self.saw(asked);
        self.named = self.named.max(asked);
    }

    /// Notes that the directory still existed for a request that was sent at `asked`.
    pub(crate) fn saw(&mut self, asked: Instant) {
        self.seen = self.seen.max(asked);
    }

    /// Whether a program that used a path to the directory at `at` reached this one, although a new
    /// one may have the same name. This is certain if the directory still existed after `at`, or if
    /// the kernel had no valid name for it then.
    pub(crate) fn was_reached(self, at: Instant) -> bool {
        self.seen > at || at.saturating_duration_since(self.named) > ON_THE_WAY
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn programs_that_had_a_removed_directory_before_still_reach_it() {
        let start = Env::real().now();
        let mut known = KnownDirectory::new(start);
        // The name may lead to another directory by now.
        assert!(!known.was_reached(start) && !known.was_reached(start + ON_THE_WAY));
        assert!(known.was_reached(start + SECOND));
        known.saw(start + ON_THE_WAY);
        assert!(known.was_reached(start) && !known.was_reached(start + ON_THE_WAY));
    }
}
