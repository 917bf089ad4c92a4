//! The protocol between the Linux kernel and a process that serves a file system (`linux/fuse.h`,
//! fuse(4)).
//!
//! `Session` mounts a file system. Its threads read requests and give them to a `Handler`, which
//! answers each through a `Reply`, at once or later, from any thread. This crate knows the form of
//! requests and replies, and nothing of files.
//!
//! Invariants: each request gets exactly one reply. A request that cannot be read is refused, and
//! nothing that the kernel sends ends the process.

mod capabilities;
mod device;
mod mount;
mod notifier;
mod reply;
mod request;
mod session;
mod write_backs;

/// The structures and constants of `linux/fuse.h`.
pub use fuse_abi::linux as abi;

pub use crate::{
    capabilities::{Limits, Offer},
    mount::{MountOptions, unmount},
    notifier::Notifier,
    reply::{Entries, Entry, Reply},
    request::{Effect, Forgotten, Header, Message, Operation, Refused, Request},
    session::{Handler, Session, Unanswered, Waiter},
};
