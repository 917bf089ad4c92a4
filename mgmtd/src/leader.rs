//! What only the leading manager has in its memory, and the plans that it makes.

pub(crate) mod client_sessions;
pub(crate) mod events;
pub(crate) mod facts;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod reports;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod top;
pub(crate) mod traffic;
pub(crate) mod view;
