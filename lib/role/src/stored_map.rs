//! The content of the file `MAP`, which storage nodes write, and from which managers can be
//! recovered (protocol RM1, RM3).

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    codec::{self, Versioned},
    id::NodeId,
    routing::RoutingInfo,
    rpc::access::PrincipalList,
};

/// What a storage node stores of the managers' state, so that lost managers can be recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMap {
    /// The newest map.
    pub map: RoutingInfo,
    /// The newest list of keys.
    pub keys: PrincipalList,
    /// The node that has written the file.
    pub node: NodeId,
}

impl Versioned for StoredMap {
    const VERSION: u16 = 6;
}

impl StoredMap {
    /// The name of the file in the data directory of a node.
    pub const FILE: &str = "MAP";

    /// The content of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        bytes.extend(Checksum::of(&bytes).0.to_le_bytes());
        bytes
    }

    fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        match bytes.split_last_chunk() {
            Some((body, sum)) if Checksum::of(body).0 == u32::from_le_bytes(*sum) => {
                codec::decode(body).map_err(io::Error::other)
            }
            _ => Err(io::Error::other("it does not match its checksum")),
        }
    }

    /// Reads a file. Blocks.
    ///
    /// # Errors
    /// When it cannot be read, or is damaged.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::from_bytes(&fs::read(path)?)
    }
}

#[cfg(test)]
mod tests {
    use types::{id::ClusterId, version::RoutingVersion};

    use super::*;

    #[test]
    fn the_encoding_does_not_change_and_each_damage_is_found() {
        let mut stored = StoredMap::default();
        (stored.map.version, stored.map.cluster) = (RoutingVersion(5), Some(ClusterId(6)));
        stored.keys.version = RoutingVersion(4);
        let bytes = stored.to_bytes();
        assert_eq!(
            bytes[..bytes.len() - 4],
            [6, 0, 5, 1, 6, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]
        );
        assert_eq!(StoredMap::from_bytes(&bytes).unwrap(), stored);
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert!(StoredMap::from_bytes(&damaged).is_err());
            assert!(StoredMap::from_bytes(&bytes[..index]).is_err());
        }
    }
}
