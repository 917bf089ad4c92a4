//! How values become bytes, and how their formats can grow.

pub mod codec;
pub mod extension;
pub mod rare;
