//! The bytes of a read, which may lie in two buffers.

use std::iter;

use common::buf::{BufPool, RegisteredBuf};

/// Bytes in one buffer or in two. Whole chunks are read ahead, but the kernel's requests begin
/// anywhere, and it accepts an answer in parts.
#[derive(Debug)]
pub struct ReadParts(RegisteredBuf, Option<RegisteredBuf>);

impl From<RegisteredBuf> for ReadParts {
    fn from(buf: RegisteredBuf) -> Self {
        Self(buf, None)
    }
}

impl ReadParts {
    /// Copies only if there are more than two `parts`, which have `length` bytes together.
    pub(crate) fn of(parts: Vec<RegisteredBuf>, length: usize, pool: &BufPool) -> Self {
        match <[_; 2]>::try_from(parts) {
            Ok([first, second]) => Self(first, Some(second)),
            Err(parts) => client::join(parts.into_iter(), length, pool).into(),
        }
    }

    /// The bytes, in order. The second slice may be empty.
    pub fn slices(&self) -> [&[u8]; 2] {
        [&self.0, self.1.as_deref().unwrap_or_default()]
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len() + self.1.as_ref().map_or(0, |it| it.len())
    }

    /// The first `length` bytes. `None` if there are none.
    pub(crate) fn within(mut self, length: usize) -> Option<Self> {
        self.0.truncate(length);
        if let Some(second) = &mut self.1 {
            second.truncate(length - self.0.len());
        }
        (self.len() > 0).then_some(self)
    }

    /// All bytes in one buffer, which may need a copy.
    pub(crate) fn joined(self, pool: &BufPool) -> RegisteredBuf {
        let length = self.len();
        match self.1 {
            None => self.0,
            second => client::join(iter::once(self.0).chain(second), length, pool),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_can_be_cut_anywhere() {
        let (pool, all) = (BufPool::new(0), b"abcdef");
        for (part_length, length) in (1..=6).flat_map(|it| iter::repeat(it).zip(0..8)) {
            let part = |bytes: &[u8]| {
                let mut buf = pool.allocate(bytes.len());
                buf.copy_from_slice(bytes);
                buf
            };
            let read = ReadParts::of(all.chunks(part_length).map(part).collect(), 6, &pool);
            let (cut, expected) = (read.within(length), &all[..length.min(6)]);
            assert_eq!(cut.is_none(), length == 0);
            if let Some(cut) = cut {
                assert_eq!(cut.slices().concat(), expected);
                assert_eq!(*cut.joined(&pool), *expected);
            }
        }
    }
}
