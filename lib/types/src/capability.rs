//! Capabilities: a metadata server's statement that a client may read or write the chunks of one
//! file (protocol AU12 to AU14).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::version::RoutingVersion;

/// A way to use the chunks of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Find out which chunks exist, and how long they are. Readers and writers may do this.
    Query,
    /// Read them.
    Read,
    /// Change them.
    Write,
}

/// The most capabilities in one reply. They take less than 4 KiB.
pub const ATTACHED_MAX: usize = 120;

/// What a capability allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// Reading.
    pub read: bool,
    /// Writing.
    pub write: bool,
}

impl Rights {
    /// Whether they include this right.
    pub fn include(self, right: Right) -> bool {
        match right {
            Right::Query => self.read || self.write,
            Right::Read => self.read,
            Right::Write => self.write,
        }
    }
}

/// The proof that a client may read or write the chunks of one file. It contains neither the file
/// nor the client: the server knows both from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capability {
    /// `Secret::id` of the secret with which it was made.
    pub secret: [u8; 4],
    /// What it allows.
    pub rights: Rights,
    /// A keyed hash of the file, the rights, and the name and the grant of the client.
    pub tag: [u8; 16],
}

/// The secret with which servers make and check capabilities. The leading manager replaces it
/// regularly. It is never stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Chosen at random. It is not secret.
    pub id: [u8; 4],
    /// The key of the hash.
    pub key: [u8; 32],
    /// The version of the list in which rights were last taken away when it was made. It ends the
    /// secrets with a lower one.
    pub generation: RoutingVersion,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Secret").field(&self.id).finish()
    }
}
