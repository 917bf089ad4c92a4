//! The clients of metadata servers and storage nodes.
//!
//! [`Client`] is one connected process with its session. Its parts: [`MetaClient`] (names and
//! attributes) and [`StorageClient`] (bytes: striping, replicas, exactly-once). Programs use the
//! crate `files` instead, which has files, directories and locks.
#![warn(missing_docs)]

mod client;
mod data_sets;
mod eviction;
mod filesets;
mod granted;
mod key_watch;
mod leases;
mod limits;
mod meta;
mod metrics;
mod origin;
mod request_ids;
mod requester;
mod storage;
mod stripe;
mod tree;
mod usage;
mod waits;

pub use crate::{
    client::{Client, ClientOptions, user_of_process},
    data_sets::{Arrived, Loaded, RefreshMode},
    filesets::{
        ChangeLists, CheckName, CloneOptions, FilesetRequest, FilesetTransport, Filesets,
        KernelChecks, Sending, SnapshotRestored, TrashOptions, TrashRun,
    },
    granted::Granted,
    leases::{Listener, MaySend, MetaLeases, Reply, Since},
    limits::set_limits,
    meta::MetaClient,
    origin::{Appended, Origin, Origins, unique_id},
    requester::{Departure, Departures, Requester},
    storage::{
        AppendRecord, BegunUpdate, Content, Found, Layers, RangeRead, RangeWritten, ReadRange,
        ReadTarget, Reads, ReplicaChoice, StorageClient, StorageOptions, WriteRange, Writes,
        is_outdated, join,
    },
    stripe::check_end,
    tree::{FileBelow, files_below},
    usage::{Asker, Usage},
};
