//! Pure decisions: permissions, grants, lengths, and the choice of chains.

pub mod chain_picker;
pub mod combining;
pub(crate) mod free_space;
pub mod grant;
pub mod length;
pub mod merging;
pub mod permission;
pub mod schedule;
