//! Operations on open files.

pub mod close;
mod edits;
pub mod get_writers;
pub mod layers;
pub mod open;
pub mod set_unfinished;
pub mod sync;
