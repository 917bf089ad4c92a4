//! `FTAB` + fileset -> `Record`: the table to which its files are converted, and how far they are
//! (protocol EC11).
//!
//! It is apart from the record of the fileset, so that no operation of a program conflicts with the
//! counting.

use serde::{Deserialize, Serialize};
use types::{
    codec::Versioned,
    fileset::{Converted, Destination, FilesetId},
};

use crate::store::table::Table;

/// The table to which the files of a fileset are converted, and the progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The settings.
    pub destination: Destination,
    /// The result of the last sweep.
    pub counted: Converted,
    /// When that has ended, in nanoseconds since 1970. 0: never
    pub counted_ns: u64,
    /// What the present sweep has found so far.
    pub counting: Converted,
    /// When it has begun.
    pub began_ns: u64,
}

impl Versioned for Record {
    const VERSION: u16 = 1;
}

/// The records of all filesets that have a table.
pub const CONVERSIONS: Table<FilesetId, Record> = Table::new(*b"FTAB");
