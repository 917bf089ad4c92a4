//! The buffers of a call: sources that the server pulls, destinations that it pushes into, and
//! their names for the peer.

use common::buf::{RegisteredBuf, SharedBuf};
use types::rpc::BulkIndex;

/// The buffers of a call. Messages refer to them by their position (`types::rpc::BulkIndex`).
#[derive(Debug, Default)]
pub struct Bulk {
    /// Payload for the server to pull.
    pub sources: Vec<SharedBuf>,
    /// Buffers that the server writes into. They come back with the reply.
    pub destinations: Vec<RegisteredBuf>,
}

impl Bulk {
    /// A payload for the server.
    pub fn source(payload: SharedBuf) -> Self {
        Self {
            sources: vec![payload],
            destinations: Vec::new(),
        }
    }

    /// A buffer for the server's bytes.
    pub fn destination(buf: RegisteredBuf) -> Self {
        Self {
            sources: Vec::new(),
            destinations: vec![buf],
        }
    }

    /// The longest of the buffers, in bytes. Chooses the connection of a call.
    pub(crate) fn longest(&self) -> usize {
        let sources = self.sources.iter().map(|buf| buf.len());
        let destinations = self.destinations.iter().map(|buf| buf.len());
        sources.chain(destinations).max().unwrap_or(0)
    }
}

/// What a handler does after its pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// It returns without waiting for anything, so they can share a system call with its reply.
    Reply,
    /// Anything else.
    Unknown,
}

/// Bytes that a server puts into a destination of a call.
#[derive(Debug)]
pub struct Push {
    /// Which destination.
    pub destination: BulkIndex,
    /// The position of the first byte in it.
    pub offset: usize,
    /// The bytes.
    pub data: SharedBuf,
}

/// The name of a registered buffer for the peer: an entry in the bulk table of a frame, never part
/// of a body.
///
/// On tcp the key is the buffer's position in the call. With shared memory it is the position in
/// the memory that the client has passed. With RDMA it is the address in the client's process,
/// which needs an access key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteBuf {
    key: u64,
    length: u32,
    access_key: u32,
}

impl RemoteBuf {
    /// Bytes of one entry in a bulk table.
    pub(crate) const ENCODED_LENGTH: usize = 16;

    pub(crate) fn new(key: u64, length: u32) -> Self {
        Self {
            key,
            length,
            access_key: 0,
        }
    }

    pub(crate) fn with_access_key(self, access_key: u32) -> Self {
        Self { access_key, ..self }
    }

    /// Identifies the buffer for the transport of its owner.
    pub fn key(self) -> u64 {
        self.key
    }

    /// Bytes of the buffer.
    pub fn length(self) -> u32 {
        self.length
    }

    /// The key that a network card checks; 0 without RDMA.
    pub(crate) fn access_key(self) -> u32 {
        self.access_key
    }

    pub(crate) fn encode(self) -> [u8; Self::ENCODED_LENGTH] {
        let mut bytes = [0; Self::ENCODED_LENGTH];
        bytes[..8].copy_from_slice(&self.key.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.length.to_le_bytes());
        bytes[12..].copy_from_slice(&self.access_key.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: [u8; Self::ENCODED_LENGTH]) -> Self {
        let [
            k0,
            k1,
            k2,
            k3,
            k4,
            k5,
            k6,
            k7,
            l0,
            l1,
            l2,
            l3,
            access_key @ ..,
        ] = bytes;
        Self {
            key: u64::from_le_bytes([k0, k1, k2, k3, k4, k5, k6, k7]),
            length: u32::from_le_bytes([l0, l1, l2, l3]),
            access_key: u32::from_le_bytes(access_key),
        }
    }
}
