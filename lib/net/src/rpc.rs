//! Requests and replies on top of the transports: dispatch to handlers, deadlines, panics.

pub(crate) mod probe;
pub(crate) mod router;
pub(crate) mod server;

/// The version of the messages of all methods in this release. Each request carries it, so that a
/// later release knows which fields to expect.
pub(crate) const METHOD_VERSION: u16 = 1;
