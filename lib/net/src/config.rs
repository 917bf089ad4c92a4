//! The limits of the network layer (protocol T3), each with the reason for its default.

use std::time::Duration;

use common::config::Config;
use serde::{Deserialize, Serialize};

/// Limits of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetConfig {
    /// The largest body of a request or reply. Batches and pieces of Raft snapshots are much smaller.
    pub body_bytes_max: u32,
    /// The most payload of one request or push: the largest chunk (64 MiB), twice.
    pub payload_bytes_max: u32,
    /// The memory of a server for the payload of requests under way. Each key can use as much again for small requests.
    pub server_payload_bytes_max: u32,
    /// The memory of a server for the payload of replies until their callers have read it.
    pub server_reply_bytes_max: u32,
    /// The most buffers of one request: twice the largest batch.
    pub buffers_max: u16,
    /// The most requests under way on one connection.
    pub outstanding_max: u32,
    /// The most connections of a server.
    pub connections_max: u32,
    /// The most frames that wait to be written on one connection.
    pub queue_frames_max: u32,
    /// The most payload that waits to be written on one connection.
    pub queue_bytes_max: u32,
    /// Calls with a longer buffer than this use the bulk connections, so that they do not delay small calls. A call
    /// with many small buffers does not: on a bulk connection each of them would cost a system call.
    pub bulk_threshold_bytes: u32,
    /// The number of bulk connections to one peer. With 0, one connection is used for everything.
    pub bulk_connections: u8,
    /// How long connecting to a peer may take, and then its Hello.
    pub connect_ms_max: u64,
    /// The longest pause between attempts to connect to a dead peer. Calls during a pause fail at once.
    pub reconnect_ms_max: u64,
    /// How long a client may take to send its Hello to a server.
    pub handshake_ms_max: u64,
    /// How long a peer may make no progress in the middle of a frame.
    pub stall_ms_max: u64,
    /// How long a request waits for memory under `server_payload_bytes_max` before it is answered Overloaded.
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
            connections_max: 4096,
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
    pub(crate) fn stall(&self) -> Duration {
        Duration::from_millis(self.stall_ms_max)
    }
}

impl Config for NetConfig {
    fn docs() -> &'static [(&'static str, &'static str)] {
        &[
            ("body_bytes_max", "largest body of a request or reply"),
            (
                "payload_bytes_max",
                "largest payload of one request or push",
            ),
            (
                "server_payload_bytes_max",
                "memory of a server for the payload of requests under way",
            ),
            (
                "server_reply_bytes_max",
                "memory of a server for the payload of replies until it is read",
            ),
            ("buffers_max", "most buffers of one request"),
            (
                "outstanding_max",
                "most requests under way on one connection",
            ),
            ("connections_max", "most connections of a server"),
            (
                "queue_frames_max",
                "most frames that wait to be written on one connection",
            ),
            (
                "queue_bytes_max",
                "most payload that waits to be written on one connection",
            ),
            (
                "bulk_threshold_bytes",
                "calls with a longer buffer than this use the bulk connections",
            ),
            (
                "bulk_connections",
                "bulk connections to one peer; 0 uses one connection for everything",
            ),
            (
                "connect_ms_max",
                "how long connecting to a peer may take, and then its Hello",
            ),
            (
                "reconnect_ms_max",
                "longest pause between attempts to connect to a dead peer",
            ),
            (
                "handshake_ms_max",
                "how long a client may take to send its Hello to a server",
            ),
            (
                "stall_ms_max",
                "how long a peer may make no progress in the middle of a frame",
            ),
            (
                "admission_ms_max",
                "how long a request waits for payload memory before it is answered Overloaded",
            ),
            (
                "drain_ms_max",
                "how long a server that stops waits for requests under way",
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_documented() {
        assert!(common::config::undocumented_keys::<NetConfig>().is_empty());
    }
}
