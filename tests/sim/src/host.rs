//! A storage node with its disks, which can be started, killed, and lose power.
//!
//! After each start it listens under a new name, like a process that has moved to another address.
//! So all messages of the previous process can be blocked permanently.

mod slow_device;

pub(crate) use self::slow_device::Stall;

use std::{sync::Arc, time::Duration};

use common::{buf::BufPool, env::Env, shutdown::Shutdown, sync::Mutex};
use engine::{
    Engine, EngineConfig, ScrubBudget,
    device::{
        faulty::{Faults, FaultyDevice},
        mem::{MemDevice, PowerSwitch},
    },
    meta_store::mem::MemStore,
};
use net::Gone;
use storage::{OpenedDisk, StorageConfig};
use types::id::{ChainId, DirectoryLockId, DiskId, DiskIndex, TargetId};

use self::slow_device::SlowDevice;
use crate::{context::Context, scenario::Scenario};

/// Each disk has this target, which no map names. That happens if the managers are started from an
/// old copy, so it must stay (OP4).
pub(crate) const UNLISTED: TargetId = TargetId(1 << 40);

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// `kill -9`: everything that was written to the disk stays, synced or not.
    Killed,
    /// Writes that were not synced are lost, torn or reordered.
    PowerLost,
    /// All data on the disk is lost.
    DiskLost,
}

pub(crate) struct Host {
    context: Context,
    id: u32,
    starts: u32,
    /// It changes when the machine starts again.
    lock: DirectoryLockId,
    power: Arc<PowerSwitch>,
    /// That of the first disk. Faults and checks concern only that one.
    disk: DiskId,
    disks: Vec<(MemDevice, MemStore)>,
    disk_latency_max: Duration,
    pub(crate) stall: Arc<Mutex<Option<Stall>>>,
    capacity_bytes: u64,
    tags: Vec<String>,
    /// The disk has not been opened yet.
    is_empty: bool,
    running: Option<Running>,
    /// It has ended for good.
    pub(crate) is_gone: bool,
}

struct Running {
    name: String,
    engine: Engine,
    disk: Arc<FaultyDevice>,
    shutdown: Shutdown,
    node: storage::Running,
}

impl Host {
    pub(crate) fn new(context: Context, id: u32, scenario: &Scenario) -> Self {
        let power = PowerSwitch::lasting();
        Self {
            id,
            starts: 0,
            lock: DirectoryLockId(0),
            disk: DiskId(u128::from(id) << 32),
            disks: (0..scenario.disks)
                .map(|_| empty_disk(&context.env, &power))
                .collect(),
            power,
            disk_latency_max: scenario.disk_latency_max,
            capacity_bytes: scenario.disk_bytes,
            tags: id
                .checked_rem(scenario.racks)
                .map(|rack| format!("rack={rack}"))
                .into_iter()
                .collect(),
            is_empty: true,
            stall: Arc::default(),
            running: None,
            is_gone: false,
            context,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The name at which it listens; `None` if it is not running.
    pub(crate) fn name(&self) -> Option<&str> {
        self.running.as_ref().map(|running| running.name.as_str())
    }

    /// The reason why it is not ready.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let Some(running) = &self.running else {
            return Some(format!("storage {} does not run", self.id));
        };
        let reasons = running.node.readiness().reasons();
        (!reasons.is_empty()).then(|| format!("{}: {reasons:?}", running.name))
    }

    pub(crate) fn id(&self) -> u32 {
        self.id
    }

    /// These faults last until the node is started again.
    pub(crate) fn set_disk_faults(&self, faults: Faults) {
        if let Some(running) = &self.running {
            running.disk.set(faults);
        }
    }

    /// The engine of its disk.
    pub(crate) fn engine(&self) -> Option<&Engine> {
        self.running.as_ref().map(|running| &running.engine)
    }

    /// Opens the disk and starts the node.
    ///
    /// # Errors
    /// If the disk does not open. It must open, whatever happened to it.
    pub(crate) async fn start(&mut self) -> Result<(), String> {
        self.starts += 1;
        let name = format!("storage-{}-{}", self.id, self.starts);
        let endpoint = self
            .context
            .endpoint_of(&format!("storage-{}", self.id), &name);
        let mut opened = Vec::new();
        for disk in &self.disks {
            opened.push(self.open(&name, disk, endpoint.buffers().clone()).await?);
        }
        let (engine, disk) = opened[0].clone();
        if std::mem::take(&mut self.is_empty) {
            let made = engine.create_target(UNLISTED, ChainId(u32::MAX)).await;
            made.map_err(|error| format!("the new disk of {name}: {error}"))?;
        }
        let config = StorageConfig {
            tags: self.tags.clone(),
            node_id: self.id,
            listen: format!("mem://{name}"),
            mgmtd: self.context.managers.clone(),
            forget_seconds: 1,
            ..StorageConfig::default()
        };
        let opened = (0..).zip(opened).map(|(index, (engine, _))| OpenedDisk {
            index: DiskIndex(index),
            id: DiskId(self.disk.0 + (u128::from(index) << 16)),
            dir: name.clone().into(),
            engine: Ok(engine),
        });
        let (env, shutdown) = (self.context.env.clone(), Shutdown::new());
        let served = storage::serve_on(
            config,
            env,
            endpoint,
            opened.collect(),
            self.lock,
            shutdown.clone(),
        );
        let node = served
            .await
            .map_err(|error| format!("{name} does not start: {error}"))?;
        self.running = Some(Running {
            name,
            engine,
            disk,
            shutdown,
            node,
        });
        Ok(())
    }

    async fn open(
        &self,
        name: &str,
        disk: &(MemDevice, MemStore),
        buffers: BufPool,
    ) -> Result<(Engine, Arc<FaultyDevice>), String> {
        let config = EngineConfig {
            preallocate_bytes: 1 << 20,
            log_bytes: 1 << 20,
            small_update_bytes: 8 << 10,
            reserve_bytes: 0,
            capacity_bytes: self.capacity_bytes,
            group_bytes_max: 0,
            sums_cache_bytes: 4096,
            ..EngineConfig::default()
        };
        let (env, power) = (&self.context.env, self.power.clone());
        let device = SlowDevice::new(
            env,
            disk.0.clone(),
            power,
            self.disk_latency_max,
            self.stall.clone(),
        );
        let device = FaultyDevice::new(Arc::new(device));
        let opened = Engine::open_on(
            env,
            device.clone(),
            Arc::new(disk.1.clone()),
            config,
            buffers,
        )
        .await;
        let engine =
            opened.map_err(|error| format!("the disk of {name} does not open: {error}"))?;
        let checked = check_content(&engine).await;
        checked.map_err(|error| format!("the disk of {name} after opening: {error}"))?;
        Ok((engine, device))
    }

    /// The present content of its disk.
    pub(crate) fn snapshot(&self) -> (MemDevice, MemStore) {
        (self.disks[0].0.snapshot(), self.disks[0].1.snapshot())
    }

    /// Makes the disk of a node that does not run lose everything that was written after a
    /// snapshot.
    pub(crate) fn revert(&mut self, device: MemDevice, store: MemStore) {
        let (env, power) = (&self.context.env, &self.power);
        self.disks[0] = (device.kill(power.clone()), store.kill(env, power.clone()));
    }

    /// Does what a node does after SIGTERM, before it ends.
    pub(crate) async fn leave(&mut self) {
        if let Some(running) = &mut self.running {
            running.node.leave().await;
        }
    }

    /// Ends the process. Its operations in progress have no effect any more.
    pub(crate) fn end(&mut self, how: End, gone: Gone) {
        let Some(running) = self.running.take() else {
            return;
        };
        self.context.network.remove(&running.name, gone);
        running.shutdown.trigger();
        self.lock.0 += u128::from(how == End::PowerLost);
        self.power.cut();
        self.stall = Arc::default();
        self.power = PowerSwitch::lasting();
        let env = &self.context.env;
        let power = &self.power;
        if how == End::DiskLost {
            self.disk.0 += 1;
            self.is_empty = true;
        }
        for disk in &mut self.disks {
            let (device, store) = &*disk;
            *disk = match how {
                End::Killed => (device.kill(power.clone()), store.kill(env, power.clone())),
                End::PowerLost => (
                    device.crash(env, power.clone()),
                    store.crash(env, power.clone()),
                ),
                End::DiskLost => empty_disk(env, power),
            };
        }
    }
}

fn empty_disk(env: &Env, power: &Arc<PowerSwitch>) -> (MemDevice, MemStore) {
    (
        MemDevice::new(env, power.clone()),
        MemStore::new(power.clone()),
    )
}

/// Checks that records, slots and every stored byte of a disk are as they were written (E6).
async fn check_content(engine: &Engine) -> Result<(), String> {
    engine.check().map_err(|broken| format!("{broken:?}"))?;
    let everything = ScrubBudget {
        slot_bytes: u64::MAX,
        chunks: u64::MAX,
    };
    let mut after = None;
    loop {
        let scrubbed = engine.scrub(after, everything).await;
        let scrubbed = scrubbed.map_err(|error| error.to_string())?;
        if !scrubbed.damages.is_empty() {
            return Err(format!("{:?}", scrubbed.damages));
        }
        after = scrubbed.next;
        if after.is_none() {
            return Ok(());
        }
    }
}
