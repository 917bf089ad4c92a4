//! `penstock admin file orphans`: counts files with chunks but without an inode.

use std::collections::BTreeSet;

use anyhow::Context as _;
use client::Client;
use common::collect::CollectTree as _;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use types::rpc::meta::IsLayerUsed;
use types::{
    chunk::ChunkId,
    id::{ChainId, InodeId},
    rpc::meta::{GetAttr, InodeRequest},
    status::{Status, StatusCode},
};

use super::ask;
use crate::out;

/// The maximum number of concurrent requests.
const CONCURRENCY: usize = 64;

/// The files that the chains have chunks of. A file is counted once on each chain. The JSON form is
/// a stable interface.
#[derive(Debug, Default, Serialize)]
struct StoredFiles {
    chains: usize,
    files: u64,
    /// Files that were unlinked but are still open.
    unlinked: u64,
    /// Files without an inode: they were removed a moment ago, or the metadata server does not know
    /// them.
    unknown: u64,
    /// The unknown files, each listed once. Only with `--list`.
    #[serde(skip_serializing_if = "Option::is_none")]
    inodes: Option<BTreeSet<InodeId>>,
}

/// Counts the files.
pub(super) async fn run(client: &Client, list: bool, json: bool) -> anyhow::Result<()> {
    let map = client.routing.current();
    let chains = map.tables.values().flat_map(|table| &table.chains);
    let chains: BTreeSet<ChainId> = chains.copied().collect_tree();
    let mut held = StoredFiles {
        inodes: list.then(BTreeSet::new),
        ..StoredFiles::default()
    };
    for chain in &chains {
        let counted = count(client, *chain, &mut held).await;
        counted.with_context(|| format!("count the files of chain {chain}"))?;
        held.chains += 1;
    }
    if json {
        return out::json(&held);
    }
    out::say(&format!(
        "{} chains have chunks of {} files, counted once on each chain; {} of these are unlinked and still open, {} have no inode",
        held.chains, held.files, held.unlinked, held.unknown
    ));
    for inode in held.inodes.iter().flatten() {
        out::say(&inode.to_string());
    }
    Ok(())
}

async fn count(client: &Client, chain: ChainId, held: &mut StoredFiles) -> Result<(), Status> {
    let mut from = Some(ChunkId {
        inode: InodeId(0),
        index: 0,
    });
    while let Some(start) = from {
        let page = client.storage.files_on(chain, start).await?;
        let states =
            stream::iter(
                page.files
                    .into_iter()
                    .filter(|inode| !types::stored_namespace::owns(*inode)),
            )
            .map(|inode| async move {
                Ok::<_, Status>((inode, file_state(client, chain, inode).await?))
            })
            .buffer_unordered(CONCURRENCY);
        let states: Vec<(InodeId, FileState)> = states.try_collect().await?;
        let with = |file_state| states.iter().filter(move |(_, other)| *other == file_state);
        let count = |file_state| with(file_state).count() as u64;
        held.files += states.len() as u64 - count(FileState::Removed);
        held.unlinked += count(FileState::Unlinked);
        held.unknown += count(FileState::Unknown);
        if let Some(inodes) = &mut held.inodes {
            inodes.extend(with(FileState::Unknown).map(|(inode, _)| *inode));
        }
        from = page.next;
    }
    Ok(())
}

/// The state of a file that a chain has chunks of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    Named,
    Unlinked,
    Unknown,
    /// The file and its chunks were removed during the count.
    Removed,
}

async fn file_state(client: &Client, chain: ChainId, inode: InodeId) -> Result<FileState, Status> {
    let request = InodeRequest { inode };
    match ask::<GetAttr>(client, &request).await {
        Ok(inode) if inode.nlink == 0 => Ok(FileState::Unlinked),
        Ok(_) => Ok(FileState::Named),
        Err(status) if status.code == StatusCode::Stale => {
            if ask::<IsLayerUsed>(client, &request).await? {
                return Ok(FileState::Named);
            }
            // The chunks of a removed file are deleted shortly after its inode.
            if client.storage.has_chunks_on(chain, inode).await? {
                Ok(FileState::Unknown)
            } else {
                Ok(FileState::Removed)
            }
        }
        Err(status) => Err(status),
    }
}
