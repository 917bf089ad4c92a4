//! RDMA: transfers between the memory of two hosts by their network cards, without the kernel and
//! without copies.
//!
//! This crate is the only one that calls libibverbs. It wraps the functions that the transport of
//! Penstock needs, for reliable connections over InfiniBand and RoCE. The library is loaded at run
//! time, so the same program runs on hosts without it, where `devices` returns an error that says
//! what is missing. `docs/internals/format/wire-transports.md` explains why.
//!
//! # Objects
//! ```text
//! Context                       an open device, with its ports
//!   CompletionQueue             where the device reports finished requests
//!   ProtectionDomain            what belongs together
//!     MemoryRegion, MemoryWindow    memory that the device and peers can access
//!     QueuePair                 one end of a connection; uses two completion queues
//! ```
//! Each object holds a reference to the objects that it needs, so they can be dropped in any order.
//! All objects can be used by several threads at the same time. Functions that make, change or
//! destroy objects wait for the kernel. Posting, polling and taking notifications never wait.
//!
//! # Connecting
//! Both sides do the following, and exchange messages over another connection, for example TCP:
//!
//! 1. Open a device with `Context::open`, and choose a port and one of its GIDs.
//! 2. Make a `ProtectionDomain`, a `CompletionQueue` and a `QueuePair`.
//! 3. Register memory and post RECVs.
//! 4. Exchange the `Endpoint`s and the MTUs.
//! 5. Call `QueuePair::connect`, and tell the other side. When both sides have done this, they can
//!    send.
//!
//! `examples/loopback.rs` does this within one process.
//!
//! # Memory safety
//! A device accesses memory while the program runs. The type system cannot check this, so
//! `MemoryRegion::register`, `QueuePair::post_send` and `QueuePair::post_receive` are `unsafe`.
//! Their requirements in short:
//!
//! - **Allocated:** a region owns whatever keeps its memory allocated, and releases it after the
//!   device has given up the memory. So the device never accesses memory that was freed, whatever
//!   else goes wrong.
//! - **Not referenced while written:** from the posting of a request until its completion was
//!   polled, the program does not access memory that the device writes, and does not change memory
//!   that the device reads. The usual way is a table of requests that owns their buffers until they
//!   complete, with the index as `id`. Cancelling a request is not possible. If a task does not
//!   wait for it any more, the table must still keep the buffers.
//! - **Remote keys:** a peer with the key of a region can access the memory at any time.
//!   `MemoryWindow` limits this to the time of one request.
//!
//! Everything else is safe to call. Wrong arguments lead to errors, also when they came from a
//! peer.
#![warn(missing_docs)]

mod completion;
mod device;
mod error;
mod ffi;
mod memory;
mod port;
mod queue_pair;
mod request;

pub use completion::{Completion, CompletionQueue, Done, RequestError};
pub use device::{Context, Device, Limits, devices};
pub use error::Error;
pub use memory::{
    Access, Binding, MemoryRegion, MemoryWindow, ProtectionDomain, RemoteMemory, Segment,
};
pub use port::{Gid, GidKind, LinkLayer, Mtu, Port, PortState};
pub use queue_pair::{Connection, Endpoint, QueuePair, QueuePairOptions};
pub use request::{Data, Operation, PostError, ReceiveRequest, SendRequest};
