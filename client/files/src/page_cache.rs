//! The interface to a cache above the file layer.

use std::fmt;

use futures::future::BoxFuture;
use types::{id::InodeId, lease::Fact};

/// A cache of file contents above the file layer, such as the kernel's page cache of a mount. Other
/// clients may change the data that it holds.
pub trait PageCache: fmt::Debug + Send + Sync {
    /// Writes back what programs have changed in the cached pages of a file, then drops its pages
    /// and attributes. `user` is the user whose program asks.
    ///
    /// The cache may read and write the file meanwhile and wait for the result. So the file layer
    /// calls this only when it holds no permit and no lock that a read or a write needs.
    fn invalidate(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()>;

    /// Writes back what programs have changed in the cached pages of a file, and may drop the
    /// pages. The conditions of `invalidate` apply.
    fn write_back(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()> {
        self.invalidate(user, inode)
    }

    /// Drops the pages and attributes of a file that are older than a write that has bypassed this
    /// cache. The conditions of `invalidate` apply.
    fn written_past(&self, user: u32, inode: InodeId) -> BoxFuture<'_, ()> {
        self.invalidate(user, inode)
    }

    /// Returns when no program uses any more what other clients are about to change.
    fn notified<'a>(&'a self, _changes: &'a [Fact]) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// The last known path of a file, for messages about it.
    fn path(&self, inode: InodeId) -> Option<String>;
}
