//! Operations on backups, and on files that lack chunks.

pub mod accept_loss;
pub mod list_lacking;
pub mod note_backup;
pub mod repair;
