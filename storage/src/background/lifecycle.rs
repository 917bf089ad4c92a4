//! Updates one target whenever the map changes (protocol C5, C6, C8): creates it on its disk,
//! reopens it, commits its pending versions, and publishes its view.
//!
//! Each target has a task of its own, so that one with many pending versions does not delay the
//! others.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::{env::Mistake, shutdown::ShutdownSignal};
use engine::Engine;
use types::{
    chain::Chain,
    chunk::ChunkMeta,
    id::DiskId,
    routing::RoutingInfo,
    rpc::storage::ChannelDone,
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    version::ChainVersion,
};

use super::merge;
use crate::{
    node::Node,
    replica::{
        dedup::DedupTable,
        rank::Rank,
        sync::{Digesting, FIRST_CHUNK, next_page, version_sum},
        update,
    },
    serve::gone,
    target::{
        Target, View,
        local_state::{Step, may_create, step},
    },
};

/// Chunks read from the engine at a time.
const PAGE: usize = 1024;
/// The pause after a failed step.
const RETRY: Duration = Duration::from_millis(200);
/// Follows the maps until shutdown.
pub(crate) async fn run(node: Arc<Node>, target: Arc<Target>, mut end: ShutdownSignal) {
    let (mut maps, mut views) = (node.routing.subscribe(), target.subscribe());
    loop {
        views.mark_unchanged();
        let map = maps.borrow_and_update().clone();
        let applied = tokio::select! {
            applied = apply(&node, &target, &map) => applied,
            () = end.wait() => return,
        };
        if let Err(status) = applied {
            tracing::warn!(target = target.id.0, %status, "cannot follow the map yet");
            node.env.sleep(RETRY).await;
            continue;
        }
        let seen = concerns(&target, &map);
        drop(map);
        tokio::select! {
            changed = maps.wait_for(|map| concerns(&target, map) != seen) => if changed.is_err() { return },
            _ = views.changed() => {}
            () = end.wait() => return,
        }
    }
}

/// What `apply` uses of a map. Most maps change nothing of that.
fn concerns(
    target: &Target,
    map: &RoutingInfo,
) -> Option<(ChainVersion, Option<ChainVersion>, Option<DiskId>)> {
    let (chain, entry) = (map.chains.get(&target.chain)?, map.targets.get(&target.id)?);
    Some((
        chain.version,
        chain.served_by(target.id).ok().flatten(),
        entry.opened_on,
    ))
}

/// Takes all steps that the map requires.
async fn apply(node: &Node, target: &Target, map: &RoutingInfo) -> Result<(), Status> {
    let chain = map.chains.get(&target.chain);
    let Some((chain, entry)) = chain.zip(map.targets.get(&target.id)) else {
        // The target was removed; the node ends its tasks soon.
        return Ok(());
    };
    node.map_file.until_usable(map.version).await;
    let chain = Arc::new(chain.clone());
    let public = chain.state_of(target.id).unwrap_or(PublicState::Offline);
    loop {
        let view = target.view();
        if view.chain.version > chain.version {
            return Ok(());
        }
        let next = |local| View {
            chain: chain.clone(),
            local,
            routing: map.version,
        };
        if target.stays_offline() || is_unlike_others(target, &view, &chain) {
            if publish(node, target, view.local, next(LocalState::Offline)) {
                return Ok(());
            }
            continue;
        }
        let engine = target.disk.engine()?;
        let is_there = engine.targets().contains(&target.id);
        if is_lost(target, entry, public, is_there) || is_there && is_stale(target, engine, &chain)?
        {
            if publish(node, target, view.local, next(LocalState::Offline)) {
                return Ok(());
            }
            continue;
        }
        if !is_there {
            engine.create_target(target.id, target.chain).await?;
            if node.may_log() {
                tracing::info!(target = target.id.0, chain = target.chain.0, "target made");
            }
            // A new target is empty: it has no pending versions, and no channels to read.
            publish(node, target, view.local, next(LocalState::Online));
            continue;
        }
        match next_step(target, &view, &chain) {
            Step::Stay => {
                if (view.local, public) == (LocalState::UpToDate, PublicState::Serving) {
                    engine.store_chain_version(target.id, chain.version).await?;
                }
                if publish(node, target, view.local, next(view.local)) {
                    return Ok(());
                }
            }
            Step::Reopen => {
                publish(node, target, view.local, next(LocalState::Offline));
                reopen(node, target, engine, public).await?;
                merge::with_others(node, target, &chain).await?;
                publish(node, target, LocalState::Offline, next(LocalState::Online));
            }

            Step::Settle => {
                // The old view stays until all pending versions are committed. Until then the
                // target answers no requests.
                engine.store_chain_version(target.id, chain.version).await?;
                settle_all(node, target, engine, chain.version).await?;
                publish(node, target, view.local, next(LocalState::UpToDate));
            }
        }
    }
}

/// Whether the cluster relies on data of the target that is not on its disk.
fn is_lost(
    target: &Target,
    entry: &types::target::Target,
    public: PublicState,
    is_there: bool,
) -> bool {
    // The target was opened on another disk since, so the data here are old.
    let elsewhere = entry.opened_on.is_some() && entry.opened_on != target.disk.id;
    let is_lost = (!is_there || elsewhere) && !may_create(entry.opened_on.is_some(), public);
    if is_lost {
        tracing::error!(
            target = target.id.0,
            disk = target.disk.index.0,
            ?public,
            is_there,
            opened_on = ?entry.opened_on,
            "this target is lost: the cluster relies on its data, which is not on this disk"
        );
    }
    is_lost
}

/// Whether the disk is older than the version in which the target is known to have served (C8).
/// The next heartbeat reports a change.
fn is_stale(target: &Target, engine: &Engine, chain: &Chain) -> Result<bool, Status> {
    let served = chain.served_by(target.id).map_err(|error| {
        Status::new(
            StatusCode::Malformed,
            format!("chain {} in the map is damaged: {error}", chain.id),
        )
    })?;
    let stored = engine.chain_version(target.id);
    let stale = (Some(stored) < served).then_some(stored);
    if std::mem::replace(&mut *target.stale.lock(), stale) != stale {
        target.note_change();
        if let Some(served) = served.filter(|_| stale.is_some()) {
            target.is_offered.store(false, Ordering::SeqCst);
            tracing::error!(
                target = target.id.0,
                disk = target.disk.index.0,
                stored = stored.0,
                served = served.0,
                "this target is stale: its disk is an old copy, and serves only after a resync; see `penstock status`"
            );
        }
    }
    Ok(stale.is_some())
}

/// The step of a target that is on its disk, from its view to this chain.
fn next_step(target: &Target, view: &View, chain: &Chain) -> Step {
    let public = chain.state_of(target.id).unwrap_or(PublicState::Offline);
    let (seen, newest) = (view.chain.version, chain.version);
    // Only a rebuild makes a waiting target up to date, and that counts for one version of its
    // chain (protocol EC8).
    if seen == newest && (view.local, public) == (LocalState::UpToDate, PublicState::Waiting) {
        return Step::Stay;
    }
    // A rebuilt target may miss the map in which it has served last. The shards that it had before
    // may still be pending.
    let is_rebuilt =
        (view.local, view.public(target.id)) == (LocalState::UpToDate, PublicState::Waiting);
    if is_rebuilt && public == PublicState::Serving {
        return Step::Settle;
    }
    // The public state before counts only when no version was missed: in between, the target may
    // have had any state.
    let contiguous = seen == newest || seen.is_followed_by(newest);
    step(
        view.local,
        contiguous.then(|| view.public(target.id)),
        public,
    )
}

/// Whether the managers take a target for equal to others (S6) by a report from before its node
/// restarted, although it may have merged since.
fn is_unlike_others(target: &Target, view: &View, chain: &Chain) -> bool {
    view.public(target.id) == PublicState::LastServing
        && chain.state_of(target.id) == Some(PublicState::Serving)
        && chain.serving().count() > 1
        && target.digest().is_none()
}

/// Publishes a view. Returns false when the local state changed meanwhile, so that the step has to
/// be chosen again.
fn publish(node: &Node, target: &Target, expected: LocalState, next: View) -> bool {
    let published = target.publish(expected, next);
    if published == Some(true) {
        node.report_soon();
    }
    published.is_some()
}

/// Waits for updates under way to end, and reads the table of channels, the sum of versions (DU4)
/// and the digest (S6) from the records again.
///
/// A target that served last keeps its table, because the chain continues with its data. Any other
/// target is resynced, which may undo updates that are in its table. So its table is cleared, and
/// that is durable before a resync can start. When clearing fails, the target stays Offline.
async fn reopen(
    node: &Node,
    target: &Target,
    engine: &Engine,
    public: PublicState,
) -> Result<(), Status> {
    target.is_offered.store(false, Ordering::SeqCst);
    let pause = target.reopen_after.lock().take();
    if let Some(until) = pause {
        node.env.sleep_until(until).await;
    }
    let _alone = if node.env.makes_mistake(Mistake::ReopenEarly) {
        None
    } else {
        Some(target.open_lock.write().await)
    };
    // The target is resynced before it serves, or all others are resynced from it.
    target.unconfirmed.clear();
    if public != PublicState::LastServing {
        engine.clear_channels(target.id).await?;
        *target.dedup.lock() = DedupTable::default();
    }
    target.forgotten.lock().existing.clear();
    let forgotten = gone::follow_horizon(node, target)
        .await?
        .map_or(0, |it| it.sum);
    let (mut from, mut sum, mut digest) = (Some(FIRST_CHUNK), forgotten, Digesting::default());
    while let Some(start) = from {
        let page = engine.list(target.id, start, PAGE)?;
        remember(node, target, &page);
        sum = sum.saturating_add(version_sum(&page));
        digest.add(&page);
        from = next_page(&page, PAGE);
        tokio::task::yield_now().await;
    }
    *target.rank.lock() = Rank::of(sum);
    target.set_digest(digest.finish());
    Ok(())
}

/// Adds the tags of these records to the table of channels.
fn remember(node: &Node, target: &Target, page: &[ChunkMeta]) {
    let now = node.env.now();
    let mut dedup = target.dedup.lock();
    for meta in page {
        // The results are not recorded yet, because a resync may still replace the records.
        // `believe` records them.
        if let Some(tag) = meta.tag {
            dedup.record_pending(tag, meta.id, now);
        }
        if let Some(tag) = meta.pending.as_ref().and_then(|pending| pending.tag) {
            dedup.record_pending(tag, meta.id, now);
        }
    }
}

/// Records the updates that made these committed versions as done. The chain continues with these
/// records.
fn believe(node: &Node, target: &Target, page: &[ChunkMeta]) {
    let now = node.env.now();
    let mut dedup = target.dedup.lock();
    for meta in page {
        if let Some(tag) = meta.tag {
            dedup.record(tag, meta.id, update::done(meta), now);
        }
    }
}

/// Records the updates as done that the disk's table of channels lists.
fn believe_channels(node: &Node, target: &Target, engine: &Engine) -> Result<(), Status> {
    let channels = engine.channels(target.id)?;
    let (forgotten, now) = (engine.forgotten_age(target.id)?, node.env.now());
    let mut dedup = target.dedup.lock();
    if let Some(age) = forgotten {
        dedup.note_forgotten(age, now);
    }
    for ChannelDone { tag, chunk, done } in channels {
        dedup.record(tag, chunk, done, now);
    }
    Ok(())
}

/// Records the updates in all records and channels as done, after a resync made them equal to those
/// of the predecessor.
pub(crate) async fn believe_all(node: &Node, target: &Target) -> Result<(), Status> {
    let engine = target.disk.engine()?;
    let mut from = Some(FIRST_CHUNK);
    while let Some(start) = from {
        let page = engine.list(target.id, start, PAGE)?;
        believe(node, target, &page);
        from = next_page(&page, PAGE);
        tokio::task::yield_now().await;
    }
    believe_channels(node, target, engine)
}

/// Commits every pending version: this target alone decides now what was acknowledged (C6, W6).
async fn settle_all(
    node: &Node,
    target: &Target,
    engine: &Engine,
    version: ChainVersion,
) -> Result<(), Status> {
    let _alone = target.open_lock.write().await;
    target.is_offered.store(false, Ordering::SeqCst);
    target.set_digest(None);
    let (mut from, mut count) = (Some(FIRST_CHUNK), 0_usize);
    while let Some(start) = from {
        let page = engine.list(target.id, start, PAGE)?;
        // The versions that were committed before count from now on, and so do those that are
        // committed next.
        believe(node, target, &page);
        for meta in &page {
            let Some(pending) = &meta.pending else {
                continue;
            };
            let key = target.key(meta.id);
            let meta = engine.commit(key, pending.update_version, version).await?;
            believe(node, target, std::slice::from_ref(&meta));
            count += 1;
        }
        from = next_page(&page, PAGE);
        tokio::task::yield_now().await;
    }
    believe_channels(node, target, engine)?;
    gone::follow_horizon(node, target).await?;
    if count > 0 {
        tracing::info!(target = target.id.0, count, "pending versions committed");
    }
    Ok(())
}
