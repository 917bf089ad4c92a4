//! Version 1 of the record of a data set. Listings and other work that were under way are forgotten.

use serde::Deserialize;

use super::{DataSet, DataSetOptions, DataSetState, Listing, PREFETCH_USUAL};
use crate::{
    chunk::ChunkId,
    codec::{self, DecodeError},
    id::{ChainTableId, InodeId},
};

#[derive(Deserialize)]
enum State {
    Listing,
    Ready,
    Refreshing { _applies: bool, _force: bool },
    Pruning,
    Removing,
}

#[derive(Deserialize)]
struct Old {
    directory: InodeId,
    parent: InodeId,
    path: String,
    source: String,
    owner_and_sizes: [u32; 4],
    table: Option<ChainTableId>,
    limit_bytes: Option<u64>,
    refresh_s: Option<u64>,
    keep: bool,
    state: State,
    is_named: bool,
    files: u64,
    bytes: u64,
    _up_to: String,
    listing: Listing,
    _work: Option<Work>,
    failure: Option<String>,
}

type Work = (u8, String, String, Option<ChunkId>, u64, u64);

pub(super) fn decode(body: &[u8]) -> Result<DataSet, DecodeError> {
    let old: Old = codec::decode_body(body)?;
    let [uid, gid, mode, chunk_size] = old.owner_and_sizes;
    Ok(DataSet {
        directory: old.directory,
        parent: old.parent,
        path: old.path,
        source: old.source,
        options: DataSetOptions {
            uid,
            gid,
            mode,
            chunk_size,
            table: old.table,
            limit_bytes: old.limit_bytes,
            refresh_s: old.refresh_s,
            keep: old.keep,
            prefetch: PREFETCH_USUAL,
            uploads: false,
        },
        state: match old.state {
            State::Listing => DataSetState::Listing,
            State::Ready | State::Refreshing { .. } | State::Pruning => DataSetState::Ready,
            State::Removing => DataSetState::Removing,
        },
        is_named: old.is_named,
        files: old.files,
        bytes: old.bytes,
        listing: old.listing,
        eviction: None,
        failure: old.failure,
        fetch_failure: None,
        fingerprint: None,
    })
}
