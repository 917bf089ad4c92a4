//! The work that a metadata server does without a request.

pub mod cache_trimmer;
pub mod gc;
pub mod keeper;
pub mod orphans;
pub mod prune;
pub mod space_watch;
