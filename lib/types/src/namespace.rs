//! Files and directories, and what belongs to them.

pub mod acl;
pub mod data_set;
pub mod dentry;
pub mod fileset;
pub mod inode;
pub mod layer;
pub mod lease;
pub mod limit;
pub mod lock;
pub mod ownership;
pub mod session;
pub mod upload;
pub mod user;
