//! Starts and ends the tasks of a node as the map requires: one task for repairs, and several for
//! each target.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::{shutdown::ShutdownSignal, text::some_of};
use types::{routing::RoutingInfo, target::LocalState, version::ChainVersion};

use super::{lifecycle, rebuild, repair, resync};
use crate::{
    disk::Disk,
    node::{Node, ROUTINE_PERIOD},
    serve::confirm,
    target::{Target, View},
};

/// How long the watch may take to bring a map that a reply to a heartbeat has announced.
const WATCH_PATIENCE: Duration = Duration::from_millis(200);
/// How long the managers may take to send it then.
const FETCH_LIMIT: Duration = Duration::from_millis(500);

impl Node {
    /// Follows the map until shutdown. Each target of this node gets three tasks: one follows its
    /// public state, one resyncs its successor, and one confirms versions with the head. A member
    /// of a group has another one that decodes the shards that it lacks.
    pub(crate) async fn follow_maps(self: Arc<Self>, mut end: ShutdownSignal) {
        if let Some(damages) = self.damages.lock().take() {
            let run = repair::run(self.clone(), damages, end.clone());
            drop(self.env.spawn("repair", run));
        }
        let for_targets = end.clone();
        tokio::select! {
            biased;
            () = end.wait() => {}
            () = self.keep_targets(&for_targets) => {}
            () = self.note_applied_maps() => {}
            () = self.fetch_announced_maps() => {}
        }
    }

    async fn keep_targets(self: &Arc<Self>, end: &ShutdownSignal) {
        let (mut maps, mut seen) = (self.routing.subscribe(), None);
        let mut summarised = self.env.now();
        loop {
            let map = maps.borrow_and_update().clone();
            if self.leave_replaced_disks() | (seen.replace(map.version) != Some(map.version)) {
                self.retire(&map);
                self.adopt(&map, end);
            }
            self.show_readiness(&map);
            if self.env.now() >= summarised + ROUTINE_PERIOD {
                summarised = self.env.now();
                self.summarise_log();
            }
            tokio::select! {
                changed = maps.changed() => if changed.is_err() { return },
                () = self.env.sleep(Duration::from_millis(500)) => {}
            }
        }
    }

    /// Finds out which map heartbeats may name. A node that returns gets its lease only when all of
    /// its targets use the new one.
    async fn note_applied_maps(&self) {
        let (mut maps, mut stored) = (self.routing.subscribe(), None);
        loop {
            let map = maps.borrow_and_update().clone();
            self.map_file.until_usable(map.version).await;
            for target in self.targets() {
                let Some(chain) = map.chains.get(&target.chain) else {
                    continue;
                };
                let (mut views, mut retired) = (target.subscribe(), target.retired());
                // A target that has not seen any map does not serve.
                let is_current = |view: &Arc<View>| {
                    view.chain.version >= chain.version || view.chain.version.0 == 0
                };
                tokio::select! {
                    biased;
                    _ = views.wait_for(is_current) => {}
                    () = retired.wait() => {}
                }
            }
            self.applied.store(map.version.0, Ordering::SeqCst);
            // A metadata server waits until all nodes have stored new files of the namespace (NL5).
            let before = std::mem::replace(&mut stored, map.stored.clone());
            if before != stored || !self.lease.is_valid(self.env.now()) {
                self.report_soon();
            }
            if maps.changed().await.is_err() {
                return;
            }
        }
    }

    /// Gets a map that the watch does not bring, because it waits for a manager that is gone.
    async fn fetch_announced_maps(&self) {
        let mut announced = self.announced.subscribe();
        while announced.changed().await.is_ok() {
            let newest = *announced.borrow_and_update();
            self.env.sleep(WATCH_PATIENCE).await;
            let known = self.routing.current().version;
            if known < newest {
                self.routing
                    .refresh(known, self.env.now() + FETCH_LIMIT)
                    .await;
            }
        }
    }

    /// Ends the targets that were removed. Target ids are never used again, so a target that is
    /// missing in the map does not return. Its data stays until the manager asks for its deletion.
    fn retire(&self, map: &RoutingInfo) {
        if map.version.0 == 0 {
            return;
        }
        let is_gone = |target: &Target| !map.targets.contains_key(&target.id);
        for target in self.targets.write().retire(is_gone) {
            tracing::info!(
                target = target.id.0,
                chain = target.chain.0,
                disk = target.disk.index.0,
                "target removed from its chain; its data stays until the manager asks for its deletion"
            );
        }
    }

    /// Ends the targets of disks that are out of service, and in whose place another disk was
    /// opened. They begin again on that disk, as they would after a restart of the node. Returns
    /// whether there were any.
    fn leave_replaced_disks(&self) -> bool {
        let disks = self.disks();
        let is_replaced = |target: &Target| {
            let mut others = disks.iter().filter(|disk| !Arc::ptr_eq(disk, &target.disk));
            others.any(|disk| disk.index == target.disk.index)
        };
        !self.targets.write().retire(is_replaced).is_empty()
    }

    /// Starts the targets of this node that are new in the map.
    fn adopt(self: &Arc<Self>, map: &RoutingInfo, end: &ShutdownSignal) {
        for entry in map.targets.values().filter(|t| t.node == self.id) {
            let Some(chain) = map.chains.get(&entry.chain) else {
                continue;
            };
            if self.targets.read().all.contains_key(&entry.id) {
                continue;
            }
            let disk = self.all_disks().remove(&entry.disk);
            let disk = disk.unwrap_or_else(|| Arc::new(Disk::missing(entry.disk)));
            // A target counts as Offline until the map says so too (C5). Its chain starts at
            // version 0, so that the first step uses this map.
            let mut unseen = chain.clone();
            unseen.version = ChainVersion(0);
            let view = View {
                chain: Arc::new(unseen),
                local: LocalState::Offline,
                routing: map.version,
            };
            let target = Arc::new(Target::new(entry.id, disk, view, self.changes.clone()));
            self.targets.write().add(&target);
            let drive = lifecycle::run(self.clone(), target.clone(), end.clone());
            self.spawn_for(&target, "target", drive);
            let fill = resync::fill_successors(self.clone(), target.clone(), end.clone());
            self.spawn_for(&target, "resync", fill);
            let confirm = confirm::run(self.clone(), target.clone(), end.clone());
            self.spawn_for(&target, "confirm", confirm);
            let forget = super::forget::run(self.clone(), target.clone(), end.clone());
            self.spawn_for(&target, "forget", forget);

            if let Some(group) = chain.group() {
                let rebuild = rebuild::run(self.clone(), target.clone(), group, end.clone());
                self.spawn_for(&target, "rebuild", rebuild);
            }
        }
    }

    /// Starts a task that ends with its target at the latest.
    fn spawn_for(
        &self,
        target: &Target,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut retired = target.retired();
        let until_retired = async move {
            tokio::select! {
                () = task => {}
                () = retired.wait() => {}
            }
        };
        drop(self.env.spawn(name, until_retired));
    }

    fn show_readiness(&self, map: &RoutingInfo) {
        let disks = self.all_disks().into_values();
        let failed =
            disks.filter_map(|disk| Some(format!("disk {}: {}", disk.index, disk.failure()?)));
        let failed: Vec<String> = failed.collect();
        if failed.is_empty() {
            self.readiness.ready("disks");
        } else {
            self.readiness.not_ready("disks", failed.join("; "));
        }
        if map.version.0 == 0 {
            self.readiness
                .not_ready("targets", "no routing map from the manager yet");
            return;
        }
        let closed: Vec<String> = self
            .targets()
            .iter()
            .filter(|target| !target.view().local.is_alive())
            .map(|target| format!("{} ({:?})", target.id, target.view().public(target.id)))
            .collect();
        if closed.is_empty() {
            self.readiness.ready("targets");
        } else {
            let list = some_of(closed.into_iter());
            self.readiness
                .not_ready("targets", format!("waiting to come back: {list}"));
        }
    }
}
