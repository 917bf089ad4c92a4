//! RDMA: the network cards of two hosts transfer payload between the buffers of a client and of a
//! server. No processor copies it.
//!
//! Each connection has a reliable queue pair (`connection/framed/greeting.rs` describes how it gets
//! one). The frames are those of tcp, as a stream of bytes in messages (SEND and RECV). Payload is
//! not in frames: the bulk table of a request has the address of each buffer and a key for it. The
//! server READs the sources before it runs the request, and WRITEs to the destinations. Only the
//! server issues READs and WRITEs.
//!
//! | file | what |
//! | --- | --- |
//! | `card` | one open card, and the memory that is registered with it |
//! | `cards` | the cards of this host, and which address a connection uses |
//! | `selection` | which cards an operator has selected |
//! | `attempts` | when a client tries RDMA again after it has failed |
//! | `setup` | making and connecting queue pairs |
//! | `queues` | the requests of a queue pair, and the memory that they use |
//! | `seal` | keyed hashes for messages, in a protected cluster |
//! | `socket` | the stream of bytes, and transfers between the buffers of both sides |
//!
//! **A late WRITE must not change memory that is used for something else.** So buffers that the
//! server may access are used again only after its reply, or after the queue pair of the client was
//! destroyed. `connection/framed/calls.rs` and `queues` ensure this.
//!
//! Memory is registered with a card in whole slabs of `BufPool`, and a slab stays registered until
//! it is freed. So a server can access all buffers of its clients, as with shared memory. A client
//! cannot access the memory of a server.
//!
//! The TCP connection over which both sides have exchanged their addresses stays open without
//! traffic. Its end tells each side that the other one is gone, which a queue pair notices only
//! when it sends something.

mod attempts;
mod card;
mod cards;
mod queues;
mod seal;
mod selection;
mod setup;
mod socket;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use self::cards::{CardAddress, Rdma};
pub(crate) use self::{
    card::Side,
    cards::{Candidate, Path},
    seal::Seal,
    setup::Prepared,
    socket::RdmaSocket,
};

/// Why a connection with RDMA cannot be made, or has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RdmaError {
    #[error("the peer closed the connection")]
    PeerClosed,
    #[error("the connection is closed")]
    Closed,
    #[error("a message over RDMA has a wrong hash: another process may have sent it")]
    Forged,
    #[error("{0}")]
    Request(#[from] rdma::RequestError),
    /// The message of the card, its driver or the kernel.
    #[error("{0}")]
    Card(Arc<str>),
    /// This host has no card, or may not use it. That is not a failure.
    #[error("{0}")]
    Unused(Arc<str>),
}

impl From<rdma::Error> for RdmaError {
    fn from(error: rdma::Error) -> Self {
        Self::Card(error.to_string().into())
    }
}

impl From<rdma::PostError> for RdmaError {
    fn from(error: rdma::PostError) -> Self {
        Self::Card(error.to_string().into())
    }
}
