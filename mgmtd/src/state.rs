//! The replicated state of the managers, and the entries that change it. All of it is pure.

pub(crate) mod access;
pub(crate) mod action;
pub(crate) mod apply;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod jobs;
pub(crate) mod lineage;
pub(crate) mod placement;
pub(crate) mod recovery;
pub mod transition;
