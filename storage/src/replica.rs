//! The decisions of a replica, without I/O, clock or locks. The drivers (`serve_write`,
//! `serve_forwarded`, `serve_read`, `change`, `forwarder`, `resync`) tell these modules what
//! happened, and do what they answer.
//!
//! | question | asked by | answered in |
//! | --- | --- | --- |
//! | may this target do that now? | every handler | `role` |
//! | has this update been seen before? | head | `dedup` |
//! | what does an update do that holds the chunk lock? | head | `update` |
//! | what to do with a predecessor's change? | successor | `follow` |
//! | which step follows for a version that is being made? | every replica | `version` |
//! | what to send to the successor, and what does its answer mean? | predecessor | `forward` |
//! | which version may be read? | the target that a client reads from | `read` |
//! | what does a syncing successor lack? | predecessor | `sync` |
//! | which target continues after all have died? | a target that has served last | `rank` |

pub(crate) mod dedup;
pub(crate) mod follow;
pub(crate) mod forward;
pub(crate) mod horizon;
pub(crate) mod rank;
pub(crate) mod read;
pub(crate) mod role;
pub(crate) mod sync;
pub(crate) mod update;
pub(crate) mod version;
