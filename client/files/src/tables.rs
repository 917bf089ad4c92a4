//! The state that the parts of the file layer share. Nothing here sends a request about names or
//! attributes, or knows one of these parts.

pub(crate) mod background;
pub(crate) mod budget;
pub(crate) mod clone_sources;
pub(crate) mod data_sets;
pub(crate) mod dir_stream;
pub(crate) mod handles;
pub(crate) mod open_file;
pub(crate) mod read_ahead;
pub(crate) mod recent;
pub(crate) mod thread_budgets;
pub(crate) mod under_way;
pub(crate) mod user_limits;
pub(crate) mod write_buffer;
pub(crate) mod write_errors;
pub(crate) mod write_rings;
