//! Finds damage in the journals of a fjall database before fjall opens it (protocol DU6).
//!
//! fjall takes an unreadable entry for the end of a journal and cuts the file there, and its
//! checksums do not cover the sequence numbers of batches. Both would lose synced changes without
//! an error. So each batch ends with a version (`versions`), a file beside the journals has the
//! last synced one, and `check` reads the journals first (`batches`).
//!
//! The namespace and the records of each disk are such databases.

mod batches;
mod check;
mod versions;

pub use check::{Checked, JournalError, check};
pub use versions::{VERSION_KEY, Versions};
