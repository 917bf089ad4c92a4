//! The work that a metadata server does without a request.

pub(crate) mod epochs;
pub mod gc;
pub mod level;
pub mod orphans;
pub mod prune;
pub mod space_watch;
