//! The operations of all clients and their results, in the order in which they happened.
//!
//! A chunk is a row of cells, and each cell contains one number. Every number is written only once,
//! so a read shows exactly which writes it has seen. The bytes of a cell are derived from its
//! number, so a torn cell is detected.

use std::sync::Arc;

use common::sync::Mutex;

/// The number of cells in a chunk.
pub const CELLS: usize = 4;
/// This is not a multiple of a block, so that writes change parts of blocks. Writes of whole chunks
/// are large updates, which use slots; all others use the log.
pub const CELL_BYTES: usize = 17_000;
/// The number of bytes of a chunk that are used.
pub const ROW_BYTES: usize = CELLS * CELL_BYTES;

/// The numbers in the cells of a chunk; 0 for a cell that was never written.
pub type Row = [u64; CELLS];

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes the same number into adjacent cells.
    Write {
        first: usize,
        count: usize,
        value: u64,
    },
    /// Removes everything from this cell on.
    Truncate {
        cells: usize,
    },
    /// Removes the chunk.
    Remove,
    Read,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Saw(Row),
    /// It did not run and never will.
    Refused,
    /// It may have run, or may still run later.
    Unknown,
}

/// One operation of a client.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub client: u32,
    pub chunk: u32,
    pub action: Action,
    pub outcome: Outcome,
    /// Its position among all beginnings and ends.
    pub begun: u64,
    /// `None` if it may end at any later time.
    pub ended: Option<u64>,
}

impl Operation {
    /// What the operation means for one cell, which becomes the first and only one. `None` if it
    /// does not concern the cell.
    pub(crate) fn in_cell(mut self, cell: usize) -> Option<Self> {
        self.action = match self.action {
            Action::Write {
                first,
                count,
                value,
            } if (first..first + count).contains(&cell) => Action::Write {
                first: 0,
                count: 1,
                value,
            },
            Action::Truncate { cells } if cells <= cell => Action::Remove,
            Action::Write { .. } | Action::Truncate { .. } => return None,
            action @ (Action::Remove | Action::Read) => action,
        };
        if let Outcome::Saw(row) = self.outcome {
            let mut seen = [0; CELLS];
            seen[0] = row[cell];
            self.outcome = Outcome::Saw(seen);
        }
        Some(self)
    }
}

/// The operations of all clients. Clones refer to the same history.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    clock: u64,
    next_value: u64,
    operations: Vec<Operation>,
}

/// An operation that is in progress.
#[derive(Debug)]
pub struct Begun(usize);

impl History {
    /// A number that was never written before.
    pub fn new_value(&self) -> u64 {
        let mut inner = self.0.lock();
        inner.next_value += 1;
        inner.next_value
    }

    pub fn begin(&self, client: u32, chunk: u32, action: Action) -> Begun {
        let mut inner = self.0.lock();
        inner.clock += 1;
        let begun = inner.clock;
        inner.operations.push(Operation {
            client,
            chunk,
            action,
            outcome: Outcome::Unknown,
            begun,
            ended: None,
        });
        Begun(inner.operations.len() - 1)
    }

    pub fn end(&self, begun: &Begun, outcome: Outcome) {
        let mut inner = self.0.lock();
        inner.clock += 1;
        let clock = inner.clock;
        let operation = &mut inner.operations[begun.0];
        operation.outcome = outcome;
        operation.ended = (outcome != Outcome::Unknown).then_some(clock);
    }

    /// Changes the outcome of an operation that has ended.
    pub fn amend(&self, begun: &Begun, outcome: Outcome) {
        self.0.lock().operations[begun.0].outcome = outcome;
    }

    /// The operations on one chunk, except refused ones and reads without a result.
    pub fn of_chunk(&self, chunk: u32) -> Vec<Operation> {
        let inner = self.0.lock();
        let of_chunk = inner.operations.iter().filter(|operation| {
            let blind = operation.action == Action::Read && operation.outcome == Outcome::Unknown;
            operation.chunk == chunk && !blind && operation.outcome != Outcome::Refused
        });
        of_chunk.copied().collect()
    }

    /// The number of all operations, and of the successful ones.
    pub fn counts(&self) -> (usize, usize) {
        let inner = self.0.lock();
        let well = inner
            .operations
            .iter()
            .filter(|operation| matches!(operation.outcome, Outcome::Done | Outcome::Saw(_)));
        (inner.operations.len(), well.count())
    }
}

/// The bytes of a cell with this number.
pub fn cell_bytes(value: u64) -> Vec<u8> {
    let mut state = value;
    let mut bytes = Vec::with_capacity(CELL_BYTES + 8);
    while bytes.len() < CELL_BYTES {
        bytes.extend(state.to_le_bytes());
        if value != 0 {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        }
    }
    bytes.truncate(CELL_BYTES);
    bytes
}

/// The numbers in the cells at the beginning of a chunk.
///
/// # Errors
/// Which cell contains data that no write has written.
pub fn row_of(bytes: &[u8]) -> Result<Row, String> {
    let mut row = [0; CELLS];
    for (index, (cell, value)) in bytes.chunks(CELL_BYTES).zip(&mut row).enumerate() {
        let mut first = [0; 8];
        first.copy_from_slice(&cell[..8]);
        *value = u64::from_le_bytes(first);
        let expected = cell_bytes(*value);
        // Comparing slices is much faster than looking for the first difference.
        if !expected.starts_with(cell) {
            let at = cell
                .iter()
                .zip(&expected)
                .take_while(|(a, b)| a == b)
                .count();
            return Err(format!(
                "cell {index} begins with {value} but differs at byte {at}"
            ));
        }
    }
    Ok(row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_read_back_and_a_torn_cell_is_seen() {
        let mut bytes: Vec<u8> = [7, 0, 9, 1].into_iter().flat_map(cell_bytes).collect();
        assert_eq!(row_of(&bytes), Ok([7, 0, 9, 1]));
        bytes[2 * CELL_BYTES + 4000] ^= 1;
        assert!(row_of(&bytes).is_err());
    }
}
