//! What a metadata server does before it serves.

pub(crate) mod fence;
pub(crate) mod settling;
pub(crate) mod store_check;
