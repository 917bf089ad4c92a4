//! The work that a storage node does without a request.

pub(crate) mod deletion;
pub(crate) mod disk_watch;
pub(crate) mod floods;
pub(crate) mod follow_maps;
pub(crate) mod forget;
pub(crate) mod heartbeat;
pub(crate) mod leaving;
pub(crate) mod lifecycle;
mod merge;
pub(crate) mod rebuild;
pub(crate) mod repair;
pub(crate) mod resync;
pub(crate) mod scrub;
pub(crate) mod shards;
