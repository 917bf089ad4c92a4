//! The chunk engine: keeps the chunks of one disk, safely through crashes and loss of power.
//!
//! Chunks lie in slots of preallocated group files. One record per chunk describes where its bytes
//! lie, its versions and its length. Committed bytes are never overwritten: an update writes its
//! data elsewhere, makes it durable, and then writes one record. Invariant: the engine stores a
//! chain version but knows no chain, peer or socket.

#![warn(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
#![cfg_attr(
    test,
    allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "tests compute test data byte by byte"
    )
)]

mod allocator;
mod blocks;
mod channels;
pub mod check;
mod checkpoint;
mod chunk_meta;
mod committer;
mod config;
pub mod device;
mod engine;
mod error;
mod group;
mod health;
mod log;
pub mod meta_store;
mod metrics;
mod open;
mod slots;
mod state;
mod stored;

pub use common::buf::{BufPool, RegisteredBuf, SharedBuf};
pub use config::{DeviceKind, EngineConfig};
pub use engine::{
    BatchRead, Change, CheckReport, ChunkKey, Engine, Held, PlannedRead, ReadOut, ReadVersion,
    ScrubBudget, ScrubDamage, Scrubbed, Space, UpdateRequest, Updated, Verify, disk_dir,
    existing_disk_dir,
};
pub use error::{EngineError, OpenError};
pub use group::{BLOCK_BYTES, GroupId, Position, SizeClass, SlotIndex};

pub use self::blocks::checksums::Hashed;
