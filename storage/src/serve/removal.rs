//! Removes the chunks of removed files at the heads of their chains (protocol GW2).

use std::time::Duration;

use common::env::Instant;
use futures::{FutureExt as _, StreamExt as _, future::join_all, stream};
use types::{
    chunk::ChunkId,
    rpc::storage::{Marker, REMOVALS_MAX, Removal, Removed, SealRequest},
    status::{Status, StatusCode},
    version::ChainVersion,
};

use super::{file_chunks::as_head, gone, seal, serve_write};
use crate::{
    node::Node,
    replica::sync::{following, next_page},
};

/// No further round begins after this time, so that the collector can bring new files.
const WORK_TIME: Duration = Duration::from_secs(1);
const FILES_AT_ONCE: usize = 64;
/// The chunks that each file loses in one round.
const CHUNKS_AT_ONCE: usize = 16;
/// Records read from the engine at a time.
const PAGE: usize = 256;

struct Work {
    removal: Removal,
    version: ChainVersion,
    from: ChunkId,
    result: Result<Removed, Status>,
}

/// Works in rounds, so that small files do not wait for large ones.
///
/// # Errors
/// When there are too many files.
pub(crate) async fn remove(
    node: &Node,
    files: Vec<(Removal, ChainVersion)>,
    deadline: Instant,
) -> Result<Vec<Result<Removed, Status>>, Status> {
    if files.len() > REMOVALS_MAX {
        let why = format!(
            "{} files in one request; at most {REMOVALS_MAX}",
            files.len()
        );
        return Err(Status::new(StatusCode::InvalidArgument, why).refused());
    }
    let mut all = Vec::from_iter(files.into_iter().map(|(removal, version)| Work {
        removal,
        version,
        from: ChunkId {
            inode: removal.inode,
            index: 0,
        },
        result: Ok(Removed::default()),
    }));
    let until = node.env.now() + WORK_TIME;
    while all.iter().any(Work::is_open) && node.env.now() < until {
        let round = Vec::from_iter(all.iter_mut().filter(|it| it.is_open()).map(|work| {
            async move {
                if let Err(status) = work.step(node, deadline).await {
                    work.result = Err(status);
                }
            }
            .boxed()
        }));
        stream::iter(round)
            .buffer_unordered(FILES_AT_ONCE)
            .count()
            .await;
    }
    Ok(all.into_iter().map(|it| it.result).collect())
}

impl Work {
    fn is_open(&self) -> bool {
        self.result.as_ref().is_ok_and(|it| !it.is_done)
    }

    async fn step(&mut self, node: &Node, deadline: Instant) -> Result<(), Status> {
        let Removal {
            chain,
            inode,
            is_layer,
        } = self.removal;
        let target = &*as_head(node, chain, self.version, deadline).await?;
        let (engine, marker) = (target.disk.engine()?, ChunkId::marker(inode));
        let mut page = engine.list_of_file(target.id, self.from, PAGE)?;
        // Each request begins at the first chunk, and may have time for only one round.
        while page.iter().all(|it| !it.exists && it.pending.is_none())
            && let Some(next) = next_page(&page, PAGE).filter(|it| it.inode == inode)
        {
            self.from = next;
            tokio::task::coop::consume_budget().await;
            page = engine.list_of_file(target.id, next, PAGE)?;
        }
        let left = page
            .iter()
            .filter(|it| it.id != marker && (it.exists || it.pending.is_some()));
        let chunks = Vec::from_iter(left.take(CHUNKS_AT_ONCE).map(|it| it.id));

        // A server may have sealed an ordinary file, and died before it stored that.
        let found = engine.get(target.key(marker))?;
        if !chunks.is_empty() && (is_layer || found.is_some())
            || found.is_some_and(|it| it.pending.is_some())
        {
            let request = SealRequest {
                chain,
                chain_version: self.version,
                layers: vec![inode],
                marker: Marker::Retired,
            };
            Box::pin(seal::seal(node, &request, deadline)).await?;
        }
        let removals = chunks
            .iter()
            .map(|chunk| serve_write::remove(node, target, *chunk, self.version, deadline));
        join_all(Vec::from_iter(removals))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;

        let next = chunks
            .get(CHUNKS_AT_ONCE - 1)
            .map_or(next_page(&page, PAGE), |last| following(*last))
            .filter(|it| it.inode == inode);
        match next {
            Some(next) => self.from = next,
            None if page.is_empty() && self.from.index == 0 => {}
            None => gone::enqueue(node, target, inode),
        }
        if let Ok(removed) = &mut self.result {
            (removed.chunks, removed.is_done) =
                (removed.chunks + chunks.len() as u64, next.is_none());
        }
        Ok(())
    }
}
