//! Checks D2, L7 and W11: reads and writes of a chunk are linearizable. This includes the reads
//! after the end of the faults, so no acknowledged write is lost.

use std::ops::Range;

use crate::{
    history::{Action, CELLS, History, Operation, Outcome},
    linearize::{Verdict, judge},
    load::is_locked,
};

/// Also returns the number of chunks for which the search was too long.
pub fn check(history: &History, chunks: Range<u32>) -> (Vec<String>, u32) {
    let histories = chunks.map(|chunk| (format!("chunk {chunk}"), history.of_chunk(chunk)));
    judge_all(histories)
}

/// Checks files. Reads and writes of several cells are not atomic there, so each cell has a history
/// of its own.
pub(crate) fn check_files(
    history: &History,
    files: impl Iterator<Item = u32>,
) -> (Vec<String>, u32) {
    let cells = files.flat_map(|file| (0..CELLS).map(move |cell| (file, cell)));
    let histories = cells.map(|(file, cell)| {
        let mut operations = history.of_chunk(file);
        if !is_locked(file) {
            add_early_writes(&mut operations, cell);
        }
        let operations = operations.into_iter();
        let operations = operations.filter_map(|operation| operation.in_cell(cell));
        (format!("file {file}, cell {cell}"), operations.collect())
    });
    judge_all(histories)
}

/// A write that runs while another client truncates the file may be seen, be cut, and be seen
/// again, until it returns (protocol L5). So it may take effect once more, before the last of these
/// truncates has ended and before it returns.
fn add_early_writes(operations: &mut Vec<Operation>, cell: usize) {
    let end = |operation: &Operation| operation.ended.unwrap_or(u64::MAX);
    let cuts: Vec<Operation> = operations
        .iter()
        .filter(|cut| matches!(cut.action, Action::Truncate { cells } if cells <= cell))
        .copied()
        .collect();
    let early = |write: &Operation| {
        let is_write = matches!(write.action, Action::Write { .. });
        let returned = write.ended.filter(|_| is_write)?;
        let during = cuts.iter().filter(|cut| {
            cut.client != write.client && cut.begun < returned && write.begun < end(cut)
        });
        Some(Operation {
            outcome: Outcome::Unknown,
            ended: Some(during.map(end).max()?.min(returned)),
            ..*write
        })
    };
    let early: Vec<Operation> = operations.iter().filter_map(early).collect();
    operations.extend(early);
}

fn judge_all(histories: impl Iterator<Item = (String, Vec<Operation>)>) -> (Vec<String>, u32) {
    let (mut violations, mut undecided) = (Vec::new(), 0);
    for (place, operations) in histories {
        match judge(&operations) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided += 1,
            Verdict::Violated(order) => {
                let mut text = format!(
                    "{place}: no order explains its {} operations; the longest explains {}:",
                    operations.len(),
                    order.len()
                );
                for (index, operation) in operations.iter().enumerate() {
                    let position = order.iter().position(|placed| *placed == index);
                    let Operation {
                        client,
                        action,
                        outcome,
                        begun,
                        ended,
                        ..
                    } = operation;
                    text.push_str(&format!(
                        "\n    place {position:?}, client {client}, {begun} to {ended:?}: {action:?} -> {outcome:?}"
                    ));
                }
                violations.push(text);
            }
        }
    }
    (violations, undecided)
}
