//! How a storage node serves the requests of clients and of its neighbours in a chain.

pub(crate) mod change;
pub(crate) mod confirm;
pub(crate) mod file_chunks;
pub(crate) mod forwarder;
pub(crate) mod gone;
pub(crate) mod horizon;
pub(crate) mod neighbours;
pub(crate) mod parts;
pub(crate) mod removal;
mod scatter;
pub(crate) mod seal;
pub(crate) mod serve_forwarded;
pub(crate) mod serve_read;
pub(crate) mod serve_write;
