//! Operations on the names in directories.

pub mod create;
pub mod link;
pub mod lookup;
pub mod make_node;
pub mod mkdir;
pub mod publish;
pub mod read_dir;
pub mod read_tree;
pub mod rename;
pub mod rmdir;
pub mod symlink;
pub mod unlink;
