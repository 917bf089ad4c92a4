//! The mount: the protocol between the Linux kernel and the file layer (`files`).
//!
//! The threads of the session (`fuse_session`) read requests, and `adapter` calls the file layer
//! for each and answers. This crate keeps what only a mount needs: what the kernel caches and how
//! it is made to drop that (`kernel`), and the translation of flags (`flags`), attributes (`attr`)
//! and errors (`errno`). It also connects programs that use rings with `ring_server`
//! (`core/virtual_files`).
//!
//! Invariants: only this crate knows the session and the flags of system calls. After open(2)
//! returns, the kernel uses no content or attributes of the file from before the open.

mod adapter;
mod attr;
mod core;
mod early_mount;
mod errno;
mod file_flags;
mod flags;
mod groups;
mod kernel;
mod kernel_release;
mod metrics;
mod mount;
mod mount_error;
mod mount_point;
mod options;
mod top;
mod unmount;

pub use files::Unwritten;

pub use crate::{
    early_mount::EarlyMount,
    mount::{Mount, remount},
    mount_error::MountError,
    options::{Checker, LockScope, MountOptions, OptionError},
    unmount::{unmount, unmount_by_force, unmount_lazy},
};
