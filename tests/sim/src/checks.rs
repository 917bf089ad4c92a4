//! The rules that every run must obey, one file for each.

pub(crate) mod archive;
pub mod chain_invariants;
pub mod linearizable;
pub(crate) mod quotas;
pub mod replicas_equal;
pub(crate) mod synced_writes;
