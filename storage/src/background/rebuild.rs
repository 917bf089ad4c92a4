//! Gives a member of a group the shards that it lacks (protocol EC8, EC9).
//!
//! | the target | what it does |
//! | --- | --- |
//! | waits in a chain without a head | decodes all shards and reports `UpToDate`, so that the manager lets it serve |
//! | is the head | the same for single shards, with each scrub. It also compares some stripes with their parity |
//!
//! A pass counts for one version of the chain, because the old target may get new shards when it
//! returns. Shards that are there are skipped, so another pass is short.

use std::{sync::Arc, time::Duration};

use common::{buf::SharedBuf, shutdown::ShutdownSignal};
use engine::{Change, Hashed};
use futures::{StreamExt as _, stream};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta},
    code::Group,
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    user::Sharer,
    version::ChunkVersion,
};

use super::{repair, shards::GroupMember};
use crate::{
    forwards::Arrived,
    metrics,
    node::{Damage, Node},
    replica::{role::Standing, sync::FIRST_CHUNK, version::size_class},
    serve::{change, forwarder::NewVersion},
    target::{
        Target, View,
        progress::{Amount, Progress},
    },
};

/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// The stripes that are decoded at the same time, as far as the pace of the disk allows.
const STRIPES_AT_ONCE: usize = 4;

/// How long storing a shard may take.
const STORE_LIMIT: Duration = Duration::from_secs(10);

/// A member that begins to serve compares itself with its group after this time, because it may
/// have lost power.
const FIRST_SCRUB: Duration = Duration::from_secs(60);

/// The first shard of one in so many stripes is compared with all other shards.
const VERIFIED_EVERY: u64 = 100;

/// Follows the state of the target until shutdown.
pub(crate) async fn run(
    node: Arc<Node>,
    target: Arc<Target>,
    group: Group,
    mut end: ShutdownSignal,
) {
    let mut views = target.subscribe();
    let member = GroupMember {
        node: &node,
        group,
        chain: target.chain,
    };
    let work = async {
        loop {
            let view = views.borrow_and_update().clone();
            let pass = Pass {
                member,
                target: &target,
                view: &view,
            };
            let is_waiting =
                view.public(target.id) == PublicState::Waiting && view.chain.head().is_none();
            if is_waiting && view.local == LocalState::Online {
                pass.rebuild().await;
            }
            let mut pause = node
                .scrub_interval
                .map(|_| FIRST_SCRUB)
                .filter(|_| pass.is_head());
            loop {
                tokio::select! {
                    _ = views.changed() => break,
                    () = node.env.sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                }
                pause = match pass.all().await {
                    0 => node.scrub_interval,
                    _ => node.scrub_interval.map(|it| it.min(60 * FIRST_SCRUB)),
                };
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = end.wait() => {}
    }
}

/// The work for one view of the target.
struct Pass<'a> {
    member: GroupMember<'a>,
    target: &'a Target,
    view: &'a View,
}

impl Pass<'_> {
    fn is_head(&self) -> bool {
        self.view.chain.head() == Some(self.target.id) && self.view.local == LocalState::UpToDate
    }

    fn is_current(&self) -> bool {
        let now = self.target.view();
        (now.chain.version, now.local) == (self.view.chain.version, self.view.local)
    }

    async fn rebuild(&self) {
        let (node, target) = (self.member.node, self.target);
        let mut left = 0;
        while self.is_current() {
            *target.rebuild.lock() = Some(Progress::new(target.id));
            self.note(|progress| progress.leave(left));
            target.note_change();
            left = self.all().await;
            if left == 0 && target.finish_sync(self.view.chain.version, PublicState::Waiting) {
                if node.may_log() {
                    tracing::info!(
                        target = target.id.0,
                        chain = target.chain.0,
                        "shards rebuilt"
                    );
                }
                node.report_soon();
                break;
            }
            self.note(|progress| progress.leave(left));
            node.env.sleep(RETRY).await;
        }
        *target.rebuild.lock() = None;
    }

    fn note(&self, change: impl FnOnce(&mut Progress)) {
        if let Some(progress) = &mut *self.target.rebuild.lock() {
            change(progress);
        }
    }

    /// Looks at all stripes of the group. Returns how many have failed, and at least 1 if the view
    /// has changed.
    async fn all(&self) -> usize {
        let (env, mut from, mut left) = (&self.member.node.env, Some(FIRST_CHUNK), 0);
        while let Some(start) = from {
            if !self.is_current() {
                return left + 1;
            }
            let began = env.now();
            let stripes;
            (stripes, from) = match self.member.list(start).await {
                Ok(page) => page,
                Err(status) => {
                    tracing::debug!(target = self.target.id.0, %status, "the group cannot be listed");
                    env.sleep(RETRY).await;
                    continue;
                }
            };
            if self.is_head() {
                // Nothing waits for a scrub.
                env.sleep(10 * (env.now() - began)).await;
            }
            let mut results = stream::iter(stripes)
                .map(|(stripe, length)| async move { (stripe, self.stripe(stripe, length).await) })
                .buffer_unordered(STRIPES_AT_ONCE);
            while let Some((stripe, result)) = results.next().await {
                if let Err(status) = result {
                    if left == 0 && self.is_current() && self.member.node.may_log() {
                        tracing::warn!(target = self.target.id.0, %stripe, %status, "a shard cannot be decoded yet");
                    }
                    left += 1;
                }
            }
        }
        left
    }

    /// `length` is that of the longest other shard.
    async fn stripe(&self, stripe: ChunkId, length: u32) -> Result<(), Status> {
        let (node, target) = (self.member.node, self.target);
        if !self.is_current() {
            return Ok(());
        }
        match target.disk.engine()?.get(target.key(stripe))? {
            Some(meta) if self.is_head() && meta.exists => return self.verify(&meta, length).await,
            Some(meta) if meta.exists || meta.pending.is_some() || meta.commit_version.0 > 0 => {
                return Ok(());
            }
            _ if target.marker(stripe.inode)?.is_some() => return Ok(()),
            _ => {}
        }
        let permit = target.disk.pace.begin(&node.env, length.into()).await;
        if let Some(shard) = self.member.decode(stripe, length, 1).await? {
            let bytes = shard.len() as u64;
            self.store(stripe, shard).await?;
            metrics::shard_rebuilt(bytes);
            self.note(|progress| {
                progress.equal_before(Amount { chunks: 1, bytes });
                progress.sent(bytes);
            });
        }
        permit.end().await;
        Ok(())
    }

    async fn store(&self, chunk: ChunkId, shard: SharedBuf) -> Result<(), Status> {
        let (node, target, version) = (self.member.node, self.target, ChunkVersion(1));
        let deadline = node.env.now() + STORE_LIMIT;
        let _locked = target.lock_chunk(&node.env, chunk, deadline).await?;
        let found = target.disk.engine()?.get(target.key(chunk))?;
        if !self.is_current()
            || found.is_some_and(|it| it.pending.is_some() || it.commit_version.0 > 0)
        {
            return Ok(());
        }
        let (length, checksum) = (
            u32::try_from(shard.len()).unwrap_or(u32::MAX),
            Checksum::of(&shard),
        );
        if !self.is_head() {
            return repair::put(target, self.view, chunk, version, None, shard).await;
        }
        node.check(target, self.view, |standing: &Standing<'_>| {
            standing.check_head(self.view.chain.version)
        })?;
        // A target to which the member is moving needs it too.
        let new = NewVersion {
            sharer: Sharer::Background,
            arrival: Arrived::InBatch,
            chunk,
            chunk_size: size_class(length),
            change: Change::Replace { length },
            update_version: version,
            tag: None,
            payload: Some(Hashed::new(shard)),
            checksum,
        };
        change::make(node, target, &new, false, deadline)
            .await
            .map(drop)
    }

    /// Compares a sample of the stripes with their parity. Checksums cannot show that a shard was
    /// computed wrongly.
    async fn verify(&self, meta: &ChunkMeta, length: u32) -> Result<(), Status> {
        let (member, target) = (self.member, self.target);
        if member.group.shard_on(meta.id, member.chain) > 0
            || member.node.env.random_below(VERIFIED_EVERY) > 0
        {
            return Ok(());
        }
        let permit = target
            .disk
            .pace
            .begin(&member.node.env, length.into())
            .await;
        let reproduced = member
            .reproduce(
                meta,
                length.max(meta.length),
                member.group.code.parity.into(),
            )
            .await;
        permit.end().await;
        if let Some(status) = reproduced
            .as_ref()
            .err()
            .filter(|it| it.code == StatusCode::DataLost)
        {
            tracing::error!(target = target.id.0, stripe = %meta.id, %status, "a stripe has a wrong shard");
            member.node.note_unrepaired(Damage {
                target: target.id,
                chunk: meta.id,
            });
        }
        reproduced.map(drop)
    }
}
