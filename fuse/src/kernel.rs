//! What the kernel was sent and may still use, and the notifications that make it drop this.

pub(crate) mod cache;
pub(crate) mod directories;
pub(crate) mod inodes;
pub(crate) mod length;
pub(crate) mod names;
pub(crate) mod page_images;
pub(crate) mod refreshes;
pub(crate) mod threads;
