//! Notices disks that come and go while the node runs (protocol OP11).
//!
//! | disk in the directory | what is seen | what happens |
//! | --- | --- | --- |
//! | works | its mark is gone, or another directory has taken its place | it is taken out of service: what it writes would not be found again |
//! | works | how much space its file system has left | its capacity follows (E8) |
//! | is out of service | | its engine is closed and dropped, so that it can be unmounted |
//! | none | the mark of `penstock admin disk init` | `admission` decides as at the start |
//!
//! **A disk that was used before is only opened at the start of the node.** Its mark does not show
//! whether the rest of it is there: an operator may still be copying it into place.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{env::Task, shutdown::ShutdownSignal, worker::Workers};
use tokio::sync::watch;
use types::id::DiskId;

use super::scrub::Scrubber;
use crate::{
    config::StorageConfig,
    disk::{
        Disk,
        admission::{FoundDirectory, Membership, admit},
        mark,
        mark::{Mark, Owner},
        open::open_one,
    },
    node::Node,
};

/// The time between two looks at a directory.
const INTERVAL: Duration = Duration::from_secs(1);

/// The worker that takes vanished disks out of service, and opens new ones.
pub(crate) struct DiskWatch {
    node: Arc<Node>,
    /// The settings at the start, which apply to all disks.
    config: StorageConfig,
    /// The present settings, of which `disks` and the limits of resyncs count.
    present: watch::Receiver<StorageConfig>,
    workers: Workers,
    /// The looks in progress, which return the mark of a new disk. That of a disk that hangs does
    /// not end.
    looks: BTreeMap<PathBuf, Task<Option<Mark>>>,
    /// The marks on which a decision was made.
    decided: BTreeMap<PathBuf, Option<Mark>>,
    closing: BTreeSet<DiskId>,
}

impl DiskWatch {
    pub(crate) fn new(
        node: &Arc<Node>,
        present: watch::Receiver<StorageConfig>,
        workers: &Workers,
    ) -> Self {
        let config = present.borrow().clone();
        Self {
            node: node.clone(),
            config,
            present,
            workers: workers.clone(),
            looks: BTreeMap::new(),
            decided: BTreeMap::new(),
            closing: BTreeSet::new(),
        }
    }

    /// Runs until shutdown. A disk that is being opened then is completed first, so that it is
    /// closed with the others.
    pub(crate) async fn run(mut self, mut end: ShutdownSignal) {
        let env = self.node.env.clone();
        while env.timeout(INTERVAL, end.wait()).await.is_err() {
            self.release_failed();
            let listed = self.present.borrow().disk_dirs();
            let in_use = self
                .node
                .disks()
                .iter()
                .map(|disk| disk.dir.clone())
                .collect::<Vec<_>>();
            for dir in listed.iter().chain(&in_use).collect::<BTreeSet<_>>() {
                // The result is a second old, so `penstock admin disk init` has released its lock.
                if let Some(mark) = self.look(dir).await.filter(|_| listed.contains(dir)) {
                    self.decide(dir, mark, &end).await;
                }
            }
        }
    }

    /// Closes the disks that have failed, and puts disks without an engine in the place of those
    /// that are closed.
    fn release_failed(&mut self) {
        let disks = self.node.disks();
        for disk in disks.iter().filter(|disk| disk.failure().is_some()) {
            if disk.id.is_some_and(|id| self.closing.insert(id)) {
                // A replacement for it may have been refused while it still worked.
                self.decided.clear();
                let disk = disk.clone();
                self.node
                    .env
                    .spawn_detached("close-disk", async move { disk.close().await });
            }
        }
        let released = disks
            .iter()
            .map(|disk| disk.released().map_or_else(|| disk.clone(), Arc::new));
        self.node.set_disks(released.collect());
    }

    /// Returns the result of the last look if it has ended, and then begins the next one.
    async fn look(&mut self, dir: &Path) -> Option<Option<Mark>> {
        if self.looks.get(dir).is_some_and(|look| !look.is_finished()) {
            return None;
        }
        let disks = self.node.disks();
        let engine = disks
            .iter()
            .filter(|disk| disk.dir == dir)
            .find_map(|disk| disk.engine().ok().cloned());
        let (env, path) = (self.node.env.clone(), dir.to_owned());
        let working = engine.clone().filter(|engine| engine.failure().is_none());
        let look = move || {
            let Some(engine) = engine else {
                return Mark::of_new_disk(&path);
            };
            if engine.failure().is_none() && mark::is_lost(&path) {
                engine.fail(
                    "its mark is gone, or its file LOCK: it was unmounted or covered, or its files were removed",
                );
            }
            None
        };
        let next = self.node.env.spawn("look-at-disk", async move {
            let mark = env.blocking(look).await;
            if let Some(engine) = working {
                engine.measure_space().await;
            }
            mark
        });
        self.looks.insert(dir.to_owned(), next)?.join().await
    }

    async fn decide(&mut self, dir: &Path, mark: Option<Mark>, end: &ShutdownSignal) {
        // What follows looks at all targets of the cluster.
        if self.decided.get(dir) == Some(&mark) {
            return;
        }
        let (node, disks) = (self.node.clone(), self.node.disks());
        let open = || disks.iter().filter(|disk| disk.engine().is_ok());
        // The disk that this one replaces may still be closing.
        let is_closing = |disk: &Arc<Disk>| {
            disk.failure().is_some()
                && mark
                    == Some(Mark::New {
                        replaces: Some(disk.index),
                    })
        };
        let membership = Membership::of(&node.routing.current(), node.id);
        let Some(membership) = membership.filter(|_| !open().any(is_closing)) else {
            return;
        };
        self.decided.insert(dir.to_owned(), mark);
        if mark.is_none() {
            return;
        }
        let in_use = open().filter_map(|disk| {
            let owner = Owner {
                id: disk.id?,
                cluster: membership.cluster,
                node: node.id,
                index: disk.index,
            };
            Some(FoundDirectory {
                dir: disk.dir.clone(),
                mark: Ok(Some(Mark::Used(owner))),
            })
        });
        let new = FoundDirectory {
            dir: dir.to_owned(),
            mark: Ok(mark),
        };
        let found: Vec<FoundDirectory> = in_use.chain([new.clone()]).collect();
        // If all numbers are in use, a refused directory is reported under one of them.
        let is_free = |index| open().all(|disk| disk.index != index);
        let Some(decision) = admit(&membership, &found)
            .pop()
            .filter(|it| is_free(it.index))
        else {
            return;
        };
        let opened = open_one(
            &node.env,
            &self.config,
            node.endpoint.buffers(),
            &membership,
            decision,
            new,
        )
        .await;
        // The look in progress is from before the mark was completed.
        self.looks.remove(dir);
        self.add(Disk::new(opened, self.config.resync_limits()), end);
    }

    fn add(&self, new: Disk, end: &ShutdownSignal) {
        let (node, new) = (&self.node, Arc::new(new));
        let disks = node.disks();
        let others = disks
            .iter()
            .filter(|disk| disk.index != new.index && disk.dir != new.dir);
        node.set_disks(others.chain([&new]).cloned().collect());
        new.pace.change(self.present.borrow().resync_limits());
        if let Some(interval) = self.config.scrub_interval() {
            let scrubber = Scrubber::new(node.clone(), &new, interval);
            drop(self.workers.start(&node.env, end.clone(), scrubber));
        }
        node.report_soon();
    }
}
