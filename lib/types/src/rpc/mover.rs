//! The methods and messages of movers, which fetch the chunks of data sets from buckets
//! (protocol DS5 to DS9).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{
    capability::Capability,
    checksum::Checksum,
    data_set::Listing,
    id::InodeId,
    layer::Layer,
    rpc::{
        BulkIndex,
        callers::{CLIENTS, META},
        methods,
    },
};

methods! { Mover:
    /// Fetches a part of a chunk that does not exist on its chain. The mover also stores the whole
    /// chunk if there is space.
    Fetch = 1, "mover.fetch", FetchRequest => FetchReply, by META.and(CLIENTS);
    /// Begins a task, unless the same request has begun it, and waits a moment for its end. The
    /// client repeats this until it is done.
    RunTask = 2, "mover.run_task", TaskRequest => TaskState, by CLIENTS;
    /// Reads layers, and stores some stripes of the coded layer that will stand for them
    /// (protocol EC11). It can be repeated.
    Encode = 3, "mover.encode", EncodeRequest => (), by META;
}

/// See `Encode`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodeRequest {
    /// The lowest layers of a file, the upper one first. Together they have no holes.
    pub sources: Vec<Layer>,
    /// The coded layer.
    pub layer: Layer,
    /// Which of its stripes.
    pub stripes: Range<u32>,
}

/// Asks for work on a file or directory of a data set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskRequest {
    /// The file or directory.
    pub inode: InodeId,
    /// What to do.
    pub task: Task,
}

/// See `TaskRequest`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Task {
    /// List its part of the bucket again (protocol DS13).
    Refresh {
        /// A random number, which distinguishes this refresh from others.
        id: u128,
        /// Apply the changes, and do not only count them.
        applies: bool,
        /// Also remove files if many objects have vanished.
        force: bool,
    },
    /// Look for a name that is missing in the directory (protocol DS21).
    LookUp(String),
    /// Replace the file by a copy that programs can change (protocol DS24).
    Copy,
}

/// How far a task is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskState {
    /// What it has found in the bucket.
    pub listing: Listing,
    /// It has ended.
    pub is_done: bool,
}

/// Asks for bytes of one chunk of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRequest {
    /// The file, which belongs to a data set.
    pub inode: InodeId,
    /// The chunk.
    pub index: u32,
    /// The first byte inside the chunk.
    pub offset: u32,
    /// The number of bytes. The range lies inside the file. 0: the mover only stores the chunk, and
    /// answers when that is done.
    pub length: u32,
    /// The buffer for the bytes.
    pub destination: BulkIndex,
    /// The capability for the file. Only a client with a grant needs one (protocol AU14).
    pub capability: Option<Capability>,
}

/// All bytes have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReply {
    /// The checksum of the bytes.
    pub checksum: Checksum,
    /// Whether the chunk is stored now, if that was asked for.
    pub is_stored: bool,
}
