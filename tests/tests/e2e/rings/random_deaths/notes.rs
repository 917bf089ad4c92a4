//! What a program notes about its file, in a local file that survives the program.
//!
//! For each block, the notes tell which write started last, and which one was completed last. If
//! these differ, the result of the last write is unknown: the program or the mount has died, and
//! the write has changed the block or not. It may even change the block later (protocol W14), so
//! the program never writes such a block again. Then each block has one of two contents.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::Path,
};

/// The size of a block. A write changes each block completely or not at all.
pub(super) const BLOCK: usize = 4096;
/// The number of blocks in a file. It has two chunks.
pub(super) const BLOCKS: usize = 512;
/// Each part of a block has 16 bytes.
const PARTS: u32 = 256;

// The positions of the notes. Before these, there are two numbers for each block: first for all
// blocks the round of the write that started last, and then for all blocks the round of the write
// that was completed last.
const FILE: usize = 2 * BLOCKS;
const IS_CONNECTED: usize = FILE + 1;
const ROUND: usize = IS_CONNECTED + 1;
const COUNT: usize = ROUND + 1;

/// For each block of a file, the last write that has started and the last one that was completed.
pub(super) struct Notes {
    file: File,
    values: Vec<u32>,
}

/// The content of blocks that were written in a round. Each part of a block tells where and when it
/// was written.
pub(super) fn content(file: u32, blocks: Range<usize>, round: u32) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(blocks.len() * BLOCK);
    for block in blocks {
        for part in 0..PARTS {
            for value in [file, block as u32, round, part] {
                bytes.extend_from_slice(&value.to_le_bytes());
            }
        }
    }
    bytes
}

fn decode(bytes: &[u8]) -> Vec<u32> {
    let (values, _) = bytes.as_chunks::<4>();
    let values = values.iter().copied();
    values.map(u32::from_le_bytes).collect()
}

impl Notes {
    /// Makes the notes about the file with this number. All its blocks were written in round 0.
    pub(super) fn create(path: &Path, file: u32) {
        let mut values = [0; COUNT];
        values[FILE] = file;
        let bytes = values.map(u32::to_le_bytes);
        fs::write(path, bytes.as_flattened()).expect("notes can be written");
    }

    /// Reads the notes, also while the program changes them.
    pub(super) fn load(path: &Path) -> Self {
        let file = File::options().read(true).write(true).open(path);
        let file = file.expect("the notes are there");
        let mut bytes = vec![0; COUNT * 4];
        let read = file.read_exact_at(&mut bytes, 0);
        read.expect("notes have a fixed length");
        Self {
            values: decode(&bytes),
            file,
        }
    }

    fn set(&mut self, range: Range<usize>, value: u32) {
        let bytes = value.to_le_bytes().repeat(range.len());
        let written = self.file.write_all_at(&bytes, range.start as u64 * 4);
        written.expect("notes can be written");
        self.values[range].fill(value);
    }

    /// The number of the file.
    pub(super) fn file(&self) -> u32 {
        self.values[FILE]
    }

    /// Call this before the write begins.
    pub(super) fn write_starts(&mut self, blocks: &Range<usize>, round: u32) {
        self.set(blocks.clone(), round);
    }

    /// Call this when the write has succeeded.
    pub(super) fn write_is_complete(&mut self, blocks: &Range<usize>, round: u32) {
        self.set(BLOCKS + blocks.start..BLOCKS + blocks.end, round);
    }

    /// Whether the results of all writes to these blocks are known.
    pub(super) fn are_known(&self, blocks: &Range<usize>) -> bool {
        let completed = BLOCKS + blocks.start..BLOCKS + blocks.end;
        self.values[blocks.clone()] == self.values[completed]
    }

    /// Whether the program uses a mount. It notes this before its first I/O, and again after it has
    /// seen that the mount has ended.
    pub(super) fn is_connected(&self) -> bool {
        self.values[IS_CONNECTED] != 0
    }

    pub(super) fn set_connected(&mut self, is_connected: bool) {
        self.set(IS_CONNECTED..ROUND, is_connected.into());
    }

    /// The last round whose I/Os have all succeeded.
    pub(super) fn round(&self) -> u32 {
        self.values[ROUND]
    }

    pub(super) fn round_is_complete(&mut self, round: u32) {
        self.set(ROUND..COUNT, round);
    }

    /// Panics unless the blocks from `first` on can have this content. It was read through
    /// `reader`.
    pub(super) fn check(&self, reader: &str, first: usize, bytes: &[u8]) {
        let file = self.file();
        for (block, found) in (first..).zip(bytes.chunks(BLOCK)) {
            let rounds = [self.values[BLOCKS + block], self.values[block]];
            let is_from = |round: &u32| found == content(file, block..block + 1, *round);
            if !rounds.iter().any(is_from) {
                let values = decode(found);
                let parts: BTreeSet<&[u32]> = values.chunks(4).map(|part| &part[..3]).collect();
                panic!(
                    "block {block} of file {file} was written in round {rounds:?}; {reader} returns parts with \
                     [file, block, round] {parts:?}"
                );
            }
        }
    }

    /// Panics unless the whole file can have this content.
    pub(super) fn check_all(&self, reader: &str, bytes: &[u8]) {
        assert_eq!(
            bytes.len(),
            BLOCKS * BLOCK,
            "file {} through {reader}",
            self.file()
        );
        self.check(reader, 0, bytes);
    }
}
