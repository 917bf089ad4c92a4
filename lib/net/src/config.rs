//! The limits of the network layer (protocol T3), each with the reason for its default.

use std::time::Duration;

use common::config::Config;
use documented::DocumentedFields;
use serde::{Deserialize, Serialize};

/// Limits of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct NetConfig {
    /// Largest body of a request or reply.
    pub body_bytes_max: u32,
    /// Largest payload of one request or push.
    pub payload_bytes_max: u32,
    /// Memory of a server for the payload of requests under way.
    pub server_payload_bytes_max: u32,
    /// Memory of a server for the payload of replies until it is read.
    pub server_reply_bytes_max: u32,
    /// Most buffers of one request.
    pub buffers_max: u16,
    /// Most requests under way on one connection.
    pub outstanding_max: u32,
    /// Most connections of a server.
    pub connections_max: u32,
    /// Most frames that wait to be written on one connection.
    pub queue_frames_max: u32,
    /// Most payload that waits to be written on one connection.
    pub queue_bytes_max: u32,
    /// Calls with a longer buffer than this use the bulk connections.
    pub bulk_threshold_bytes: u32,
    /// Bulk connections to one peer; 0 uses one connection for everything.
    pub bulk_connections: u8,
    /// How long connecting to a peer may take, and then its Hello.
    pub connect_ms_max: u64,
    /// Longest pause between attempts to connect to a dead peer.
    pub reconnect_ms_max: u64,
    /// How long a client may take to send its Hello to a server.
    pub handshake_ms_max: u64,
    /// How long a peer may make no progress in the middle of a frame.
    pub stall_ms_max: u64,
    /// How long a request waits for payload memory before it is answered Overloaded.
    pub admission_ms_max: u64,
    /// How long a server that stops waits for requests under way.
    pub drain_ms_max: u64,
}

impl Default for NetConfig {
    fn default() -> Self {
        Self {
            body_bytes_max: 16 << 20,
            payload_bytes_max: 128 << 20,
            server_payload_bytes_max: 256 << 20,
            server_reply_bytes_max: 256 << 20,
            buffers_max: 512,
            outstanding_max: 1024,
            connections_max: 16384,
            queue_frames_max: 256,
            queue_bytes_max: 64 << 20,
            bulk_threshold_bytes: 64 << 10,
            bulk_connections: 2,
            connect_ms_max: 1000,
            reconnect_ms_max: 200,
            handshake_ms_max: 5000,
            stall_ms_max: types::timeouts::STALL_MAX.as_secs() * 1000,
            admission_ms_max: 200,
            drain_ms_max: 2000,
        }
    }
}

impl NetConfig {
    /// The defaults, with more connections for bulk data on a large host. One task reads each of
    /// them, so one carries only a few GB/s (protocol HS8).
    pub fn for_this_host() -> Self {
        let (defaults, size) = (Self::default(), common::host::size());
        Self {
            bulk_connections: defaults.bulk_connections.max(size.try_into().unwrap_or(0)),
            ..defaults
        }
    }

    pub(crate) fn stall(&self) -> Duration {
        Duration::from_millis(self.stall_ms_max)
    }
}

impl Config for NetConfig {}

#[cfg(test)]
mod tests {}
