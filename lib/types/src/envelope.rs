//! What requests and replies carry besides the types of their method.
//!
//! Most requests of a mount set one of these fields, so they are not `Rare`: the usual values need
//! no allocation.

use serde::{Deserialize, Serialize};

use crate::{capability::Capability, codec, extension::Extensions, id::InodeId, lease::Fact};

/// The end of each `Caller`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct RequestFields {
    /// For a metadata server: the client's term. Only in this term does it get leases
    /// (protocol UN4).
    pub term: Option<u64>,
    /// For a metadata server: an earlier attempt of the request may still be under way
    /// (protocol N2).
    pub is_repeated: bool,
    /// For a metadata server: the client wants no write lease. Clients always set it, because a
    /// server of 0.3.0 would grant one (protocol CL17).
    pub declines_write_lease: bool,
    /// In a read of chunks: the client compares the bytes with their checksum, and reads them again
    /// without this flag if they differ. So the storage node need not look at them (protocol ZC4).
    pub client_verifies: bool,
    /// In a read of chunks: a bit for each range whose layer is frozen (protocol LY9).
    pub frozen: Option<Box<[u64; 4]>>,
    /// The seconds since the first attempt that may have run (protocol HM3). In updates of chunks
    /// they are rounded up, and 0 says that no attempt can take effect twice (protocol W15).
    pub age_s: u32,
    /// For a metadata server: the program has ended. The request must not run any more, and only
    /// asks whether it has run (protocol HM6).
    pub is_cancelled: bool,
    /// The fields of later releases.
    pub extensions: Extensions,
}

/// The lease that comes with a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyLease {
    /// The client may cache what the response says (protocol LE3).
    Cacheable,
    /// It also has the write lease of the file that it has opened. Only servers of 0.3.0 send this
    /// (protocol CL17).
    Write,
}

/// What a metadata server adds to a response. Each reply ends with an `Option` of this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyFields {
    /// `None` if the client must not cache the response.
    pub lease: Option<ReplyLease>,
    /// Facts about directories that the lease does not cover (protocol UN4).
    pub except: Vec<Fact>,
    /// For a client with a grant: capabilities for the files in the response (protocol AU12).
    pub capabilities: Vec<(InodeId, Capability)>,
    /// For a `Follow`: when the request has arrived, in nanoseconds since 1970 on the clock of the
    /// server (protocol LE12).
    pub heard_ns: Option<u64>,
    /// The fields of later releases.
    pub extensions: Extensions,
}

/// Encodes the body of a reply: a response or a `Status`, and the fields of its envelope.
pub fn encode_reply<T: Serialize>(value: &T, fields: Option<&ReplyFields>) -> Vec<u8> {
    encode_reply_with(value, fields, 0)
}

/// Like `encode_reply`, and reserves memory for `more` bytes than most replies have.
pub fn encode_reply_with<T: Serialize>(
    value: &T,
    fields: Option<&ReplyFields>,
    more: usize,
) -> Vec<u8> {
    codec::encode_body_with(&(value, fields), more)
}
