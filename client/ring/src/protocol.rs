//! What programs and the daemon exchange: the memory of a ring, the messages on the sockets, and
//! the control requests on files of the mount. `docs/internals/format/ring.md` describes all of it.
//!
//! Only the daemon needs this module. Programs use the types at the top of the crate.

pub mod control;
pub mod layout;
pub mod message;
pub mod socket;
