//! Peers for the tests of servers and clients: hostile ones, which send malformed messages
//! (`hostile`), and storage nodes in memory, which fail on purpose (`nodes`).

mod hostile;
pub mod nodes;

pub use crate::hostile::{
    Case, Change, Hostile, Method, Relay, Tally, Victim, assault, peak_memory,
};
