//! The methods and messages of movers, which fetch the chunks of data sets from buckets (protocol DS5 to DS9).

use serde::{Deserialize, Serialize};

use crate::{
    capability::Capability,
    checksum::Checksum,
    id::InodeId,
    rpc::{
        BulkIndex,
        callers::{CLIENTS, META},
        methods,
    },
};

methods! { Mover:
    /// Fetches a part of a chunk that does not exist on its chain. The mover also stores the whole chunk if there is space.
    Fetch = 1, "mover.fetch", FetchRequest => FetchReply, by META.and(CLIENTS);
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
    /// The number of bytes. The range lies inside the file. 0: the mover only stores the chunk, and answers when that is done.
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
