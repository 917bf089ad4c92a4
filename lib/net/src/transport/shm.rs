//! Bulk data between two processes of one host: the server accesses the buffers of its client
//! directly.
//!
//! The frames are those of tcp, on a Unix socket (`connection/framed/greeting/local_socket.rs`
//! describes how a connection gets there). The client passes the memory of its buffers once, and
//! then names each buffer by its position in it. So no payload passes through a socket: a server
//! copies sources once, and a disk writes to destinations itself (`Incoming::lend`). Buffers that
//! lie elsewhere travel in frames, as on tcp.
//!
//! | file | what |
//! | --- | --- |
//! | `socket` | the Unix socket, and how the descriptor of the memory is passed |
//! | `memory` | a client's memory at its server: checks, reads, writes |
//!
//! Only processes of the same user share memory. A process can block others with the descriptors
//! that it passes, and a server can change all buffers of its clients.
//!
//! - The server copies sources before anything else uses them, and their checksum is compared with
//!   the copy. So a client that changes its memory during a write harms only that write, and
//!   replicas cannot differ.
//! - The server replies only when nothing writes to a destination any more. Until then, the client
//!   uses neither the destinations nor the sources for anything else, even if the caller has
//!   stopped waiting. If the connection ends first, the client never uses this memory again
//!   (`RegisteredBuf::retire`).

mod memory;
mod socket;

use std::sync::Arc;

use common::buf::{RegionHandle, SharedBuf, SharedMemory};

pub(crate) use self::{
    memory::PeerMemories,
    socket::{Listener, LocalSocket, connect, pass_memory},
};
use super::OwnMemory;
use crate::frame::Position;

impl OwnMemory for Arc<SharedMemory> {
    fn transport(&self) -> &'static str {
        "shm"
    }

    fn position(&self, region: &RegionHandle<'_>, offset: usize) -> Option<Position> {
        Some(Position {
            key: region.position_in(self)? + offset as u64,
            access_key: 0,
        })
    }

    fn give_up(&self, buffers: Vec<SharedBuf>) {
        buffers.iter().for_each(SharedBuf::retire);
    }
}
