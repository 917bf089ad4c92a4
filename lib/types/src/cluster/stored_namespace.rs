//! Where the namespace is, if it is stored on the chains (protocol NL1).

use serde::{Deserialize, Serialize};

use super::layout::Layout;
use crate::{id::InodeId, version::RoutingVersion};

/// The files of the namespace have ids from here on. The ids of other files are far below it.
pub const FIRST_ID: InodeId = InodeId(1 << 62);

/// The size of the chunks of a log. An append to such a chunk is cheap, and so is its resync. Each
/// has a slot of this size, so the value is a part of the format of disks.
pub const LOG_CHUNK_SIZE: u32 = 256 << 10;

/// Whether these chunks belong to an image or a log of the namespace.
pub fn owns(inode: InodeId) -> bool {
    inode >= FIRST_ID
}

/// The id of the log for which a server has taken this version of the map.
pub fn log_id(version: RoutingVersion) -> InodeId {
    InodeId(FIRST_ID.0 | version.0 << 1)
}

/// The id of the image for which a server has taken this version of the map.
pub fn image_id(version: RoutingVersion) -> InodeId {
    InodeId(log_id(version).0 | 1)
}

/// Whether these chunks belong to a log.
pub fn is_log(inode: InodeId) -> bool {
    owns(inode) && inode.0 & 1 == 0
}

/// An image or a log. It has no name and no inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceFile {
    /// The id of its chunks. A newer file has a greater one.
    pub id: InodeId,
    /// Where they are.
    pub layout: Layout,
}

/// The files that hold the namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredNamespace {
    /// All records at one position in `log`.
    pub image: NamespaceFile,
    /// The length of the image.
    pub image_bytes: u64,
    /// The changes since then.
    pub log: NamespaceFile,
    /// The log in which they continue, until there is a newer image (protocol NL5).
    pub next_log: Option<NamespaceFile>,
}

impl StoredNamespace {
    /// The image and the logs.
    pub fn files(&self) -> impl Iterator<Item = &NamespaceFile> {
        [&self.image, &self.log].into_iter().chain(&self.next_log)
    }

    /// The log with this id.
    pub fn log_with(&self, id: InodeId) -> Option<&NamespaceFile> {
        self.files().skip(1).find(|log| log.id == id)
    }

    /// The greatest id. It rises with each change, so it identifies this record.
    pub fn newest(&self) -> InodeId {
        self.files()
            .fold(FIRST_ID, |newest, file| newest.max(file.id))
    }

    /// Whether an image or a log can never be in a record again.
    pub fn has_replaced(&self, id: InodeId) -> bool {
        id < self.newest() && self.files().all(|file| file.id != id)
    }
}
