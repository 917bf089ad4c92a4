//! A file that a program has registered.

use std::sync::{Arc, OnceLock};

use files::{Duplicate, FileSystem, WriteRings};
use handover::HandoverRecord;
use tokio::runtime::Handle;

use crate::quota::Share;

/// A file that a program has registered for its rings. The file is closed when this is dropped.
#[derive(Debug)]
pub(crate) struct OpenFile {
    files: FileSystem,
    pub(crate) open: Duplicate,
    /// Whether a write is complete only when the length of the file is durable too.
    pub(crate) is_synchronous: bool,
    _share: Share,
    /// Set once the file has a number.
    pub(crate) kept: OnceLock<HandoverRecord>,
}

impl OpenFile {
    pub(crate) fn new(
        files: &FileSystem,
        rings: &Arc<WriteRings>,
        open: Duplicate,
        is_synchronous: bool,
        share: Share,
    ) -> Self {
        if open.can_write {
            files.add_write_rings(open.inode, rings);
        }
        Self {
            files: files.clone(),
            open,
            is_synchronous,
            _share: share,
            kept: OnceLock::new(),
        }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // When the runtime ends, the whole client ends, and its files are closed with its session.
        if Handle::try_current().is_ok() {
            self.files.close(self.open.handle);
        }
    }
}
