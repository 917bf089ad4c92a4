//! FoundationDB as the database of `kv::remote`, through the crate `foundationdb`.
//!
//! A program that links this crate does not start without FoundationDB's client library. So only
//! `penstock-meta-fdb` does. All keys have a prefix, so that several file systems can share a
//! cluster.

#[cfg(feature = "client")]
mod client;
#[cfg(not(feature = "client"))]
mod without_client;

#[cfg(feature = "client")]
pub use client::Fdb;
#[cfg(not(feature = "client"))]
pub use without_client::Fdb;
