//! Notices disks that come and go while the node runs (protocol OP11), by their marks.
//!
//! | disk in the directory | mark | what happens |
//! | --- | --- | --- |
//! | works | is gone, or is another one | it is taken out of service: what it writes would not be found again |
//! | is out of service | | its engine is closed, so that it can be unmounted |
//! | none, or a closed one | has changed | `admission` decides as at the start |
//!
//! A disk that this process has opened before is never opened again (E10).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{env::Task, shutdown::ShutdownSignal, worker::Workers};
use tokio::sync::watch;
use types::id::DiskId;

use crate::{
    config::StorageConfig,
    disk::{
        Disk,
        admission::{FoundDirectory, Membership, admit},
        mark::{Mark, Owner},
        open::open_one,
    },
    node::Node,
    scrub::Scrubber,
};

/// The time between two looks at a directory.
const INTERVAL: Duration = Duration::from_secs(1);

type Looked = Result<Option<Mark>, String>;

/// See the module documentation.
pub(crate) struct DiskWatch {
    node: Arc<Node>,
    /// The settings at the start, which apply to all disks.
    config: StorageConfig,
    /// The present settings, of which `disks` and the limits of resyncs count.
    present: watch::Receiver<StorageConfig>,
    workers: Workers,
    /// The looks in progress. That of a disk that hangs does not end.
    looks: BTreeMap<PathBuf, Task<Looked>>,
    /// The marks on which a decision was made.
    decided: BTreeMap<PathBuf, Looked>,
    opened: BTreeSet<DiskId>,
    closing: BTreeSet<DiskId>,
}

impl DiskWatch {
    /// `found` is what the directories had before the disks of the node were opened.
    pub(crate) fn new(
        node: &Arc<Node>,
        present: watch::Receiver<StorageConfig>,
        workers: &Workers,
        found: Vec<FoundDirectory>,
    ) -> Self {
        let config = present.borrow().clone();
        Self {
            node: node.clone(),
            config,
            present,
            workers: workers.clone(),
            looks: BTreeMap::new(),
            decided: found.into_iter().map(|it| (it.dir, it.mark)).collect(),
            opened: node.disks().iter().filter_map(|disk| disk.id).collect(),
            closing: BTreeSet::new(),
        }
    }

    /// Runs until shutdown. A disk that is being opened then is completed first, so that it is closed with the others.
    pub(crate) async fn run(mut self, mut end: ShutdownSignal) {
        let env = self.node.env.clone();
        while env.timeout(INTERVAL, end.wait()).await.is_err() {
            self.close_failed();
            let listed = self.present.borrow().disk_dirs();
            let disks = self.node.disks();
            let dirs: BTreeSet<&PathBuf> = listed
                .iter()
                .chain(disks.iter().map(|disk| &disk.dir))
                .collect();
            for dir in dirs {
                // The result is a second old, so `penstock admin disk init` has released its lock.
                let Some(mark) = self.look(dir).await else {
                    continue;
                };
                match disks
                    .iter()
                    .find(|disk| disk.dir == *dir && !disk.is_closed())
                {
                    Some(disk) => check_mark(disk, &mark),
                    None if listed.contains(dir) => self.decide(dir, mark, &end).await,
                    None => {}
                }
            }
        }
    }

    fn close_failed(&mut self) {
        for disk in self
            .node
            .disks()
            .iter()
            .filter(|disk| disk.failure().is_some())
        {
            if disk.id.is_some_and(|id| self.closing.insert(id)) {
                let disk = disk.clone();
                self.node
                    .env
                    .spawn_detached("close-disk", async move { disk.close().await });
            }
        }
    }

    /// Returns the result of the last look if it has ended, and then begins the next one.
    async fn look(&mut self, dir: &Path) -> Option<Looked> {
        if self.looks.get(dir).is_some_and(|look| !look.is_finished()) {
            return None;
        }
        let (env, path) = (self.node.env.clone(), dir.to_owned());
        let next = self.node.env.spawn("look-at-disk", async move {
            env.blocking(move || Mark::look(&path)).await
        });
        self.looks.insert(dir.to_owned(), next)?.join().await
    }

    async fn decide(&mut self, dir: &Path, mark: Looked, end: &ShutdownSignal) {
        let node = self.node.clone();
        let is_candidate = match &mark {
            Ok(Some(Mark::Used(owner))) => !self.opened.contains(&owner.id),
            Ok(Some(Mark::New { .. })) => true,
            Ok(None) | Err(_) => false,
        };
        let (disks, membership) = (
            node.disks(),
            Membership::of(&node.routing.current(), node.id),
        );
        // A disk that has failed may still be closing, and the new one may be meant for its place.
        let is_closing = |disk: &Arc<Disk>| {
            disk.failure().is_some() && !disk.is_closed() && is_meant_for(&mark, disk)
        };
        let Some(membership) = membership.filter(|_| !disks.iter().any(is_closing)) else {
            return;
        };
        if self.decided.insert(dir.to_owned(), mark.clone()).as_ref() == Some(&mark)
            || !is_candidate
        {
            return;
        }
        let in_use = disks
            .iter()
            .filter(|disk| !disk.is_closed())
            .filter_map(|disk| {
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
            mark,
        };
        let found: Vec<FoundDirectory> = in_use.chain([new.clone()]).collect();
        let is_free = |index| {
            disks
                .iter()
                .all(|disk| disk.index != index || disk.is_closed())
        };
        // A disk that is in use keeps its index, whatever `admission` would do at a start.
        let Some(decision) = admit(&membership, &found)
            .pop()
            .filter(|it| is_free(it.index))
        else {
            tracing::error!(dir = %dir.display(), "this disk is not used, because another one has its number");
            return;
        };
        let opened = open_one(
            &node.env,
            &self.config,
            node.endpoint.buffers(),
            &membership,
            (decision, new),
        )
        .await;
        // The look in progress is from before the mark was completed.
        self.looks.remove(dir);
        self.add(Disk::new(opened, self.config.resync_limits()), end);
    }

    fn add(&mut self, new: Disk, end: &ShutdownSignal) {
        let (node, new) = (&self.node, Arc::new(new));
        self.opened.extend(new.id);
        let disks = node.disks();
        let others = disks
            .iter()
            .filter(|disk| disk.index != new.index && disk.dir != new.dir);
        node.set_disks(others.chain([&new]).cloned().collect());
        new.pace.change(self.present.borrow().resync_limits());
        if let Some(interval) = self.config.scrub_interval() {
            let scrubber = Scrubber::new(node.clone(), new, interval);
            drop(self.workers.start(&node.env, end.clone(), scrubber));
        }
        node.report_soon();
    }
}

fn is_meant_for(mark: &Looked, disk: &Disk) -> bool {
    match mark {
        Ok(Some(Mark::New { replaces })) => *replaces == Some(disk.index),
        Ok(Some(Mark::Used(owner))) => owner.index == disk.index,
        Ok(None) | Err(_) => false,
    }
}

/// Takes a working disk out of service if its directory has lost its mark.
fn check_mark(disk: &Disk, mark: &Looked) {
    let is_lost = match mark {
        Ok(Some(Mark::Used(owner))) => Some(owner.id) != disk.id,
        Ok(_) => true,
        // The process may only lack a descriptor. A broken disk fails with its next write.
        Err(_) => false,
    };
    if let Some(engine) = disk.engine().ok().filter(|_| is_lost) {
        engine.fail("its mark is gone: it was unmounted, or its files were removed");
    }
}
