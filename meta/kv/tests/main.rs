//! Runs the conformance suite on all stores, and tests the embedded store's behaviour on disk.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod conformance;
mod crash;
mod directory;
mod durability;
mod failure;
mod fdb;
mod frozen;
mod rounds;
mod stores;
mod support;
