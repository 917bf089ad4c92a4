//! Copies of keys and values that share one allocation, because a transaction has many short ones.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

/// Enough for the records of a new file. A buffer lives as long as any of its copies, so a larger
/// one would waste memory in memtables.
const BUFFER_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Arena(BytesMut);

impl Clone for Arena {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Arena {
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        self.join(bytes, &[], BUFFER_BYTES)
    }

    fn join(&mut self, first: &[u8], second: &[u8], buffer_bytes: usize) -> Bytes {
        let length = first.len() + second.len();
        if self.0.capacity() < length {
            self.0 = BytesMut::with_capacity(length.max(buffer_bytes));
        }
        self.0.extend_from_slice(first);
        self.0.extend_from_slice(second);
        self.0.split().freeze()
    }
}

thread_local! {
    static BRIEF: RefCell<Arena> = RefCell::default();
    static NUMBERS: RefCell<Arena> = RefCell::default();
}

/// Both parts as one value that is not kept for long: a result of a read, or a border of a range.
pub(crate) fn brief(first: &[u8], second: &[u8]) -> Bytes {
    BRIEF.with_borrow_mut(|arena| arena.join(first, second, 8 * BUFFER_BYTES))
}

/// The value of a counter, which stays in the memtable.
pub(crate) fn number(value: u64) -> Bytes {
    NUMBERS.with_borrow_mut(|arena| arena.copy(&value.to_le_bytes()))
}
