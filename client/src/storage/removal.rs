//! Has the heads of chains remove the chunks of removed files (protocol GW2). Only metadata servers
//! and operators may do this.

use std::collections::BTreeMap;

use futures::future::join_all;
use types::{
    id::{ChainId, InodeId, TargetId},
    routing::RoutingInfo,
    rpc::{
        Rpc as _,
        storage::{REMOVALS_MAX, Removal, RemoveFiles, Removed},
    },
    status::{Status, StatusCode},
    timeouts::UPDATE_ATTEMPT_LIMIT,
    version::ChainVersion,
};

use super::StorageClient;
use crate::stripe;

/// A removal, its index in the call, and where it goes.
struct Part {
    index: usize,
    removal: Removal,
    version: ChainVersion,
    head: TargetId,
}

impl StorageClient {
    /// Makes one attempt for each removal, with one request for each node.
    pub async fn remove_files(&self, removals: &[Removal]) -> Vec<Result<Removed, Status>> {
        let (map, mut by_node, mut results) = (
            self.shared.routing.current(),
            BTreeMap::<_, Vec<_>>::new(),
            Vec::new(),
        );
        for (index, &removal) in removals.iter().enumerate() {
            results.push(stripe::chain(&map, removal.chain).and_then(|chain| {
                let (version, head) = (chain.version, stripe::head(chain)?);
                by_node
                    .entry(stripe::address_of(&map, head)?)
                    .or_default()
                    .push(Part {
                        index,
                        removal,
                        version,
                        head,
                    });
                Ok(Removed::default())
            }));
        }
        let requests = Vec::from_iter(
            by_node
                .iter()
                .flat_map(|(address, parts)| parts.chunks(REMOVALS_MAX).map(|it| (*address, it))),
        );
        let replies = Vec::from_iter(
            requests
                .iter()
                .map(|(address, parts)| self.remove_at(address, parts)),
        );
        for (reply, (_, parts)) in join_all(replies).await.into_iter().zip(&requests) {
            for (at, part) in parts.iter().enumerate() {
                results[part.index] = reply
                    .as_ref()
                    .map_err(Status::clone)
                    .and_then(|it| it[at].clone());
            }
        }
        results
    }

    async fn remove_at(
        &self,
        address: &str,
        parts: &[Part],
    ) -> Result<Vec<Result<Removed, Status>>, Status> {
        let (shared, request) = (
            &self.shared,
            Vec::from_iter(parts.iter().map(|it| (it.removal, it.version))),
        );
        let (caller, until) = (shared.caller(), shared.env.now() + UPDATE_ATTEMPT_LIMIT);
        let asked = shared
            .endpoint
            .ask::<RemoveFiles>(address, &caller, &request, until);
        let has_head = |map: &RoutingInfo| {
            parts
                .iter()
                .any(|it| stripe::is_head(map, it.removal.chain, it.head))
        };
        let reply = Some(shared.while_it_holds(has_head, asked).await?)
            .filter(|it| it.len() == parts.len());
        reply.ok_or_else(|| {
            Status::new(
                StatusCode::Malformed,
                "a node has not answered for each removed file",
            )
        })
    }

    /// Removes all that a chain has of a removed file, and returns the number of chunks.
    ///
    /// # Errors
    /// When the chain makes no progress before the deadline.
    pub async fn remove_file(&self, chain: ChainId, inode: InodeId) -> Result<u64, Status> {
        let begin = || self.shared.retries(RemoveFiles::NAME, self.deadline());
        let (mut retries, mut count) = (begin(), 0);
        loop {
            let map = self.shared.routing.current().version;
            match self
                .remove_files(&[Removal {
                    chain,
                    inode,
                    is_layer: false,
                }])
                .await
                .remove(0)
            {
                Ok(Removed {
                    chunks,
                    is_done: true,
                }) => return Ok(count + chunks),
                Ok(Removed { chunks, .. }) => (retries, count) = (begin(), count + chunks),
                Err(status) => retries.wait(status, map).await?,
            }
        }
    }
}
