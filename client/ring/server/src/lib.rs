//! The daemon's side of rings (`ring`): performs the I/Os that programs ask for in shared memory,
//! through `FileSystem`.
//!
//! [`RingServer`] belongs to a mount. It has a socket at which programs connect (`session`). A
//! session has registered files (`open_file`), shared memory (`memory`) and rings, and all of it
//! ends with the program. Each ring is a task (`ring_task`) that takes requests out of the memory
//! of the ring (`queue`) and performs them (`io`). `links` has the memory that programs register
//! with symbolic links.
//!
//! Invariants: programs are not trusted. Whatever a program writes to its memory and sockets, it
//! reaches only files that it has registered with open descriptors and memory of its user. The
//! daemon pauses a user whose memory blocks its threads (`stalls`), touches memory for data only if
//! it is sealed (`common::buf::ProgramMemory`), and bounds what each user can make it keep
//! (`quota`) and do at a time (`Budget`, `FileSystem::admit`).
//!
//! # The path of a small read
//!
//! If the program waits for each I/O, a read needs five wake-ups of threads: of the daemon by the
//! program, of the storage node by the request and by the disk, of the daemon by the reply, and of
//! the program. `docs/internals/format/ring.md` lists the system calls. If many I/Os are under way,
//! they share the wake-ups and the requests to the storage nodes.

mod batching;
mod failure;
mod io;
mod links;
mod listener;
mod memory;
mod metrics;
mod open_file;
mod process;
mod queue;
mod quota;
mod records;
mod ring_task;
mod running;
mod server;
mod session;
mod shared;
mod stalls;
mod tables;

pub use crate::{
    links::{Link, Links, Program},
    listener::Users,
    records::LeftRings,
    server::RingServer,
};
