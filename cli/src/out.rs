//! Prints output: results to standard output; warnings and errors to standard error, with the name
//! of the program. A closed standard output (`penstock status | head`) is not an error.

use std::io::Write as _;

pub(crate) use common::text::{bytes, duration};
use serde::Serialize;

/// Prints one line of a result or of progress.
pub(crate) fn say(line: &str) {
    let mut stdout = std::io::stdout().lock();
    // Ignore a closed standard output.
    let _closed = writeln!(stdout, "{line}")
        .and_then(|()| stdout.flush())
        .is_err();
}

/// Prints one line of progress to standard error, for commands whose standard output contains only
/// the result.
pub(crate) fn progress(line: &str) {
    // Ignore a closed standard error.
    let _closed = writeln!(std::io::stderr().lock(), "{line}").is_err();
}

/// Prints one line to standard error.
pub(crate) fn warn(line: &str) {
    // Ignore a closed standard error.
    let _closed = writeln!(std::io::stderr().lock(), "penstock: {line}").is_err();
}

/// Prints a value as JSON.
///
/// # Errors
/// When the value cannot be encoded as JSON, which would be a bug.
pub(crate) fn json<T: Serialize + ?Sized>(value: &T) -> anyhow::Result<()> {
    say(&serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Prints a table without a frame, so that the usual tools can process it.
pub(crate) fn table(header: &[&str], rows: Vec<Vec<String>>) {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_content_arrangement(comfy_table::ContentArrangement::Disabled);
    table.set_header(header);
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    for line in table.lines() {
        say(line.trim_end());
    }
}
