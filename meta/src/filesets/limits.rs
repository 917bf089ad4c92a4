//! Quotas and cache directories (protocol QU1 to QU5, TR6).

pub(crate) mod caches;
pub(crate) mod count;
pub(crate) mod counting;
pub(crate) mod reserve;
pub(crate) mod setting;
