//! What a metadata server needs from the other servers: the chunks on the chains, and the managers.

pub mod chunks;
pub mod cluster;
pub(crate) mod connected;
