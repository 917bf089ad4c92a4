//! Quotas and cache directories (protocol QU1 to QU5, TR6).

mod admissions;
pub mod cache_trimmer;
pub(crate) mod caches;
pub(crate) mod count;
pub(crate) mod counting;
mod eviction;
pub mod limiters;
pub(crate) mod reserve;
pub(crate) mod setting;
