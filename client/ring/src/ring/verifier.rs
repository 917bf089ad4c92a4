//! Verifies the bytes of large reads that the daemon could not look at (protocol ZC4).
//!
//! If the program can make its memory shorter, a missing page would kill the daemon. So the network
//! puts the bytes there, and the result has the checksum that they should have. Wrong bytes are
//! read again through a second ring, for which the daemon verifies and copies them.

use std::{
    collections::BTreeMap,
    slice,
    sync::{Arc, OnceLock, atomic::Ordering},
};

use crc_fast::CrcAlgorithm;
use mapping::Mapping;
use rustix::io::Errno;

use super::Ring;
use crate::{
    connection::Connection,
    lock::Lock,
    options::RingOptions,
    protocol::layout::{Completion, Request},
};

/// Compares the bytes of large reads with their checksums, and reads wrong ones again.
#[derive(Debug)]
pub(super) struct Verifier {
    options: RingOptions,
    /// The large reads under way, by id.
    reads: Lock<BTreeMap<u32, (Request, Arc<Mapping>)>>,
    /// Opened for the first of them. `None` if that has failed: then the daemon verifies and copies
    /// all bytes.
    second: OnceLock<Option<Box<Ring>>>,
}

impl Verifier {
    pub(super) fn new(options: &RingOptions) -> Self {
        let options = RingOptions {
            entries: 1,
            priority: options.priority,
            flags: options.flags,
            ..RingOptions::new(options.direction)
        };
        Self {
            options,
            reads: Lock::default(),
            second: OnceLock::new(),
        }
    }

    /// Whether wrong bytes can be read again.
    pub(super) fn is_ready(&self, connection: &Arc<Connection>) -> bool {
        let open = || {
            Ring::open(connection, &self.options, None)
                .ok()
                .map(Box::new)
        };
        self.second.get_or_init(open).is_some()
    }

    pub(super) fn expect(&self, request: &Request, memory: Arc<Mapping>) {
        self.reads.lock().insert(request.id, (*request, memory));
    }

    /// Returns the final result of an I/O. `checksum` is what the daemon has sent with it.
    pub(super) fn finish(&self, done: Completion, checksum: Option<u32>) -> i64 {
        let read = self.reads.lock().remove(&done.id);
        let Some(expected) = checksum else {
            return done.result;
        };
        let length = u64::try_from(done.result).unwrap_or(u64::MAX);
        let Some((request, memory)) = read.filter(|(request, _)| length <= request.length) else {
            return failure(Errno::PROTO);
        };
        // Both fit, because `Ring::prepare` has checked the range.
        let (offset, length) = (request.memory_offset as usize, length as usize);
        // SAFETY: the range is inside of the mapping. A program must not change it before it has
        // the result, and if it does, only the checksum changes.
        let bytes = unsafe { slice::from_raw_parts(memory.base().as_ptr().add(offset), length) };
        if crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) == u64::from(expected) {
            return done.result;
        }
        // A damaged disk may have returned bytes of another file.
        memory
            .bytes(offset, length)
            .for_each(|byte| byte.store(0, Ordering::Relaxed));
        self.read_again(request).unwrap_or_else(failure)
    }

    fn read_again(&self, request: Request) -> Result<i64, Errno> {
        let ring = self
            .second
            .get()
            .and_then(Option::as_ref)
            .ok_or(Errno::PROTO)?;
        ring.add(request, None)?;
        let mut done = Vec::new();
        while done.is_empty() {
            match ring.wait(&mut done, 1, 1, None) {
                Ok(()) | Err(Errno::INTR) => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(done[0].result)
    }
}

pub(super) fn failure(errno: Errno) -> i64 {
    -i64::from(errno.raw_os_error())
}
