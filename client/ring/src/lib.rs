//! Reads and writes the files of a Penstock mount without system calls for each I/O.
//!
//! A program prepares I/Os in a [`Ring`], and the process of the mount (the daemon) performs them.
//! Data travels through shared [`Memory`]. [`Session`] connects a program to a mount. A [`File`] is
//! an open descriptor that is registered with the daemon.
//!
//! ```no_run
//! use std::{fs, os::fd::AsFd, path::Path};
//!
//! use ring::{Direction, Io, RingOptions, Session};
//!
//! let mount = Path::new("/mnt/penstock");
//! let session = Session::at(mount)?;
//! let memory = session.allocate(1 << 20, None)?;
//! let options = RingOptions {
//!     entries: 64,
//!     ..RingOptions::new(Direction::Read)
//! };
//! let ring = session.ring(&options)?;
//! let descriptor = fs::File::open(mount.join("data"))?;
//! let file = session.register(descriptor.as_fd())?;
//! ring.prepare(&Io {
//!     memory: &memory,
//!     memory_offset: 0,
//!     file: &file,
//!     file_offset: 0,
//!     length: memory.size() as u64,
//! })?;
//! ring.submit()?;
//! let mut done = Vec::new();
//! ring.wait(&mut done, 1, 1, None)?;
//! let mut start = [0; 10];
//! memory.read(0, &mut start)?;
//! println!("read {} bytes: {start:?} ...", done[0].result);
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Errors
//! All errors are [`Errno`]. If the daemon ends, unfinished I/Os complete with `-ENOTCONN`, and
//! later calls return [`Errno::NOTCONN`]. Nothing waits longer than until its process has ended.
//!
//! # Processes
//! All objects belong to the process that made them. After `fork`, the child opens a session of its
//! own with the same functions. It can use inherited [`Memory`] in its own rings, but the first use
//! there needs the id of the memory: the parent must still have the memory, and must not have
//! called [`Memory::forget_id`]. Rings and files cannot be used by two processes.
//!
//! The daemon does not trust the program, and the program does not trust the daemon: nothing that
//! another process writes can make this crate panic or access memory outside of its mappings.
#![warn(missing_docs)]

pub mod mount_points;
pub mod protocol;

mod connection;
mod file;
mod free_ids;
mod lock;
mod memory;
mod options;
mod per_process;
mod registry;
mod ring;
mod session;

pub use rustix::io::Errno;

pub use crate::{
    file::File,
    memory::Memory,
    options::{Direction, FORBID_HOLES, RingOptions},
    protocol::layout::Completion,
    ring::{Io, Ring},
    session::Session,
};
