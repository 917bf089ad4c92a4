//! What a file may contain after the mount through which it was written has died.
//!
//! Bytes that were synced or closed must be there. Each byte that was written later is there or
//! not, but must never be mixed with anything else.

use std::{collections::BTreeSet, ops::Range};

/// The writes to one file, in order. They overwrite bytes or continue at the end, and leave no
/// holes. They contain no zeros, so that missing bytes can be recognized.
#[derive(Debug, Default)]
pub struct History {
    durable: Vec<u8>,
    /// The writes since the last sync.
    later: Vec<Write>,
}

#[derive(Debug)]
struct Write {
    offset: usize,
    bytes: Vec<u8>,
}

impl Write {
    fn end(&self) -> usize {
        self.offset + self.bytes.len()
    }

    /// What this write stored in `range`, if it covers the whole range.
    fn part(&self, range: &Range<usize>) -> Option<&[u8]> {
        let start = range.start.checked_sub(self.offset)?;
        self.bytes.get(start..range.end - self.offset)
    }
}

impl History {
    /// The length of the file for its writer.
    pub fn length(&self) -> usize {
        let ends = self.later.iter().map(Write::end);
        ends.fold(self.durable.len(), usize::max)
    }

    /// Call this before the write, because the write can fail and still take effect.
    pub fn writes(&mut self, offset: usize, bytes: Vec<u8>) {
        assert!(offset <= self.length(), "a write leaves a hole");
        self.later.push(Write { offset, bytes });
    }

    /// Call this after a successful fsync or close: now all writes must survive.
    pub fn synced(&mut self) {
        self.durable.resize(self.length(), 0);
        for write in self.later.drain(..) {
            self.durable[write.offset..write.offset + write.bytes.len()]
                .copy_from_slice(&write.bytes);
        }
    }

    /// Compares the history with the content that the file has now.
    ///
    /// The client sends the chunks of a file in parallel, so a later chunk can be there without an
    /// earlier one. Then the missing bytes read as zeros. Within a chunk, appended bytes arrive in
    /// their order.
    ///
    /// # Errors
    /// The first difference that the death of the mount does not explain.
    pub fn check(&self, found: &[u8], chunk_size: usize) -> Result<(), String> {
        let (length, durable) = (found.len(), self.durable.len());
        if length < durable || length > self.length() {
            let written = self.length();
            return Err(format!(
                "the length is {length}; {durable} bytes were synced, {written} were written"
            ));
        }
        // The chunk in which appended bytes are missing.
        let mut incomplete = None;
        for range in self.ranges(length, chunk_size) {
            let (bytes, chunk) = (&found[range.clone()], range.start / chunk_size);
            let mut versions = self.later.iter().filter_map(|write| write.part(&range));
            if range.start >= durable && bytes.iter().all(|byte| *byte == 0) {
                incomplete = Some(chunk);
            } else if versions.any(|version| version == bytes) {
                if incomplete == Some(chunk) {
                    return Err(format!("bytes before {range:?} are missing in its chunk"));
                }
            } else if self.durable.get(range.clone()) != Some(bytes) {
                return Err(format!(
                    "{range:?} of {length} was never written like this; {durable} bytes were synced, {} writes came later",
                    self.later.len()
                ));
            }
        }
        Ok(())
    }

    /// Splits the file so that each write covers a part completely or not at all, and each part
    /// lies in one chunk.
    fn ranges(&self, length: usize, chunk_size: usize) -> Vec<Range<usize>> {
        let writes = self
            .later
            .iter()
            .flat_map(|write| [write.offset, write.end()]);
        let cuts: BTreeSet<usize> = writes
            .chain((0..length).step_by(chunk_size))
            .chain([self.durable.len(), length])
            .filter(|cut| *cut <= length)
            .collect();
        let starts = cuts.iter().copied();
        let ends = cuts.iter().copied().skip(1);
        starts.zip(ends).map(|(start, end)| start..end).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: usize = 8;

    /// Six synced bytes, then three writes that append to them, and one that overwrites two of
    /// them.
    fn history() -> History {
        let mut history = History::default();
        history.writes(0, b"aaaaaa".to_vec());
        history.synced();
        history.writes(6, b"b".to_vec());
        history.writes(7, b"cccc".to_vec());
        history.writes(11, b"dd".to_vec());
        history.writes(2, b"ee".to_vec());
        history
    }

    #[test]
    fn later_writes_are_there_or_not() {
        let allowed: [&[u8]; 6] = [
            b"aaaaaa",
            b"aaeeaa",
            b"aaaaaab",
            b"aaeeaabccccdd",
            b"aaaaaa\0\0cccdd",
            b"aaaaaabc\0\0\0\0\0",
        ];
        for found in allowed {
            assert_eq!(history().check(found, CHUNK), Ok(()), "{found:?}");
        }
    }

    #[test]
    fn lost_and_wrong_bytes_are_found() {
        let wrong: [(&[u8], &str); 7] = [
            (b"aaaaa", "length"),
            (b"aaaaaabccccddd", "length"),
            (b"\0aaaaa", "0..2"),
            (b"aaeaaa", "2..4"),
            (b"aaaaaaxccccdd", "6..7"),
            (b"aaaaaa\0ccccdd", "7..8"),
            (b"aaaaaabc\0\0\0dd", "11..13"),
        ];
        for (found, reason) in wrong {
            let error = history().check(found, CHUNK).unwrap_err();
            assert!(error.contains(reason), "{found:?}: {error}");
        }
    }

    #[test]
    fn a_synced_history_allows_one_content() {
        let mut history = history();
        history.synced();
        assert_eq!(history.check(b"aaeeaabccccdd", CHUNK), Ok(()));
        assert!(history.check(b"aaaaaabccccdd", CHUNK).is_err());
    }
}
