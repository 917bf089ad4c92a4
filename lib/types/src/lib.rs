//! The data types that all parts of Penstock share. They are plain data: no I/O, no async, no
//! clock.
//!
//! All messages and all stored records consist of them. Their encodings are versioned (`codec`) and
//! checked by tests that compare bytes.

#![warn(missing_docs, clippy::cast_possible_truncation, clippy::cast_sign_loss)]

pub mod access;
pub mod capability;
pub mod checksum;
pub mod chunk;
mod cluster;
mod encoding;
pub mod envelope;
pub mod grant;
pub mod health;
pub mod id;
pub mod id_set;
mod namespace;
pub mod release;
pub mod report;
pub mod rpc;
pub mod status;
pub mod timeouts;
pub mod usage;
pub mod version;

mod key;

pub use self::{
    cluster::{
        chain, claim, code, job, layout, node, routing, routing_delta, served, setting, stopping,
        stored_namespace, target,
    },
    encoding::{codec, extension, rare},
    namespace::{
        acl, data_set, dentry, fileset, inode, layer, lease, limit, lock, ownership, session,
        upload, user,
    },
};
