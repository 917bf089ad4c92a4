//! A cluster of the size of 3FS: how long its managers take for large events, and what these cost
//! them.
//!
//! Managers, storage nodes, engines and clients are the real ones. The times are simulated, so they
//! consist of timeouts, pauses and round trips. The processor time is real. It is that of the tasks
//! of all three managers, without system calls for a network and without TLS.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use client::Client;
use common::{
    env::{Env, Instant},
    shutdown::Shutdown,
};
use net::{Gone, LinkFaults};
use types::{
    id::NodeId,
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{GetManagers, GetOverview},
};

use crate::{
    context::Context,
    host::End,
    manager,
    run::runtime,
    scenario::{Load, Scenario},
    world::World,
};

/// The idle cluster is measured for this long. That is one period of the watches of the map, and
/// two of the sessions.
const IDLE: Duration = Duration::from_secs(20);
/// No event may take longer.
const LIMIT: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const MANAGERS: u32 = 3;

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Storage nodes, in ten racks.
    pub nodes: u32,
    /// The disks of each.
    pub disks: u8,
    /// Clients, which keep a session and follow the map.
    pub clients: u32,
}

/// An event, and what it has cost.
#[derive(Clone, Debug)]
pub struct Cost {
    /// What has happened.
    pub event: &'static str,
    /// Until the cluster has dealt with it, and all clients know that.
    pub time: Duration,
    /// In the bodies of the managers' messages.
    pub sent_bytes: u64,
    /// Of the managers.
    pub processor_time: Duration,
    /// New versions of the map.
    pub maps: u64,
    /// New versions of chains.
    pub chain_changes: u64,
}

struct Trial<'a> {
    world: World,
    clients: Vec<Client>,
    /// When the last event has ended, and the map then.
    last: (Instant, RoutingInfo),
    report: &'a mut dyn FnMut(Cost),
}

/// Creates a cluster with the chains that `penstock admin chain create` makes by default. It loses
/// a node, a rack and its leader, and restarts.
///
/// # Errors
/// What has failed.
pub fn measure(size: Size, report: &mut dyn FnMut(Cost)) -> Result<(), String> {
    runtime(1).block_on(async {
        let env = Env::seeded(1);
        let disks = size.nodes as usize * usize::from(size.disks);
        let scenario = Scenario {
            managers: MANAGERS,
            storage: size.nodes,
            disks: size.disks,
            replicas: 3,
            chains: types::chain::default_count(disks, 3),
            racks: 10,
            disk_latency_max: Duration::ZERO,
            ..Scenario::calm(&env, Load::Chunks)
        };
        let mut context = Context::new(&env, manager::addresses(MANAGERS), &scenario);
        context.meter = Some(Arc::default());
        let delay_max = Duration::from_millis(1);
        context.network.set_faults(LinkFaults {
            delay_max,
            ..LinkFaults::default()
        });
        take_sent(&context);
        let last = (env.now(), RoutingInfo::default());
        let world = World::start_in(context, scenario).await?;
        let (mut trial, shutdown) = (
            Trial {
                world,
                clients: Vec::new(),
                last,
                report,
            },
            Shutdown::new(),
        );
        let result = trial.run(size, &shutdown).await;
        trial.world.context.network.remove_all();
        result
    })
}

fn take_sent(context: &Context) -> u64 {
    (0..MANAGERS)
        .map(|index| context.network.take_sent(&manager::name(index)))
        .sum()
}

fn chain_versions(map: &RoutingInfo) -> u64 {
    map.chains
        .values()
        .map(|chain| u64::from(chain.version.0) - 1)
        .sum()
}

impl Trial<'_> {
    async fn run(&mut self, size: Size, shutdown: &Shutdown) -> Result<(), String> {
        let context = self.world.context.clone();
        let is_open = |trial: &Self| {
            trial
                .world
                .routing
                .current()
                .targets
                .values()
                .all(|it| it.opened_on.is_some())
        };
        self.until("all targets are opened", is_open).await?;
        self.ended("created").await?;
        let names: Vec<String> = (1..=size.clients).map(crate::load::name).collect();
        let clients = names
            .iter()
            .map(|name| context.connect(name, shutdown.signal()));
        self.clients = futures::future::try_join_all(clients)
            .await
            .map_err(|status| status.to_string())?;
        self.ended("the clients connect").await?;
        context.env.sleep(IDLE).await;
        self.ended("idle").await?;
        self.lose(|id| id == 1).await?;
        self.ended("a node is lost").await?;
        self.start_all().await?;
        self.ended("it returns").await?;
        self.lose(|id| id % 10 == 2).await?;
        self.ended("a rack is lost").await?;
        self.start_all().await?;
        self.ended("it returns").await?;
        self.lose_leader().await?;
        self.ended("the leader is lost").await?;
        for manager in &mut self.world.managers {
            manager.end(Gone::Reset).await;
        }
        for host in &mut self.world.hosts {
            host.end(End::PowerLost, Gone::Reset);
        }
        self.start_all().await?;
        self.ended("all servers restart").await
    }

    async fn map(&self) -> Result<RoutingInfo, String> {
        let map = self.world.fresh_map(LIMIT).await;
        map.ok_or_else(|| "the managers tell no map".to_owned())
    }

    async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), String> {
        let env = &self.world.context.env;
        let waiting = async {
            while !holds(self) {
                env.sleep(LOOK_EVERY).await;
            }
        };
        env.timeout(LIMIT, waiting)
            .await
            .map_err(|_| format!("timed out: {what}"))
    }

    /// Waits until all clients have the present map, and reports what has happened since the
    /// previous call.
    async fn ended(&mut self, event: &'static str) -> Result<(), String> {
        let (context, map) = (self.world.context.clone(), self.map().await?);
        let is_known = |trial: &Self| {
            trial
                .clients
                .iter()
                .all(|it| it.routing.current().version >= map.version)
        };
        self.until("the clients get the map", is_known).await?;
        let running = self.world.hosts.iter().filter(|host| host.is_running());
        if let Some(host) = running
            .into_iter()
            .find(|it| map.nodes[&NodeId(it.id())].status == NodeStatus::Failed)
        {
            return Err(format!(
                "{event}: node {} runs, and was declared failed",
                host.id()
            ));
        }
        let (began, before) = &self.last;
        (self.report)(Cost {
            event,
            time: context.env.now() - *began,
            sent_bytes: take_sent(&context),
            processor_time: Duration::from_nanos(
                context.meter.as_ref().map_or(0, |it| it.swap(0, Relaxed)),
            ),
            maps: map.version.0 - before.version.0,
            chain_changes: chain_versions(&map) - chain_versions(before),
        });
        self.last = (context.env.now(), map);
        Ok(())
    }

    /// Switches nodes off, and waits until their chains continue without them.
    async fn lose(&mut self, is_hit: fn(u32) -> bool) -> Result<(), String> {
        for host in self.world.hosts.iter_mut().filter(|host| is_hit(host.id())) {
            host.end(End::PowerLost, Gone::Silent);
        }
        self.until("the chains continue", |trial| {
            let map = trial.world.routing.current();
            let mut serving = map.chains.values().flat_map(|chain| chain.serving());
            !serving.any(|id| is_hit(map.targets[&id].node.0))
        })
        .await
    }

    /// Waits until the next leader has heard from all nodes.
    async fn lose_leader(&mut self) -> Result<(), String> {
        let (env, mgmtd) = (self.world.context.env.clone(), self.world.mgmtd.clone());
        let (deadline, map) = (env.now() + LIMIT, self.map().await?);
        let leader = mgmtd
            .call::<GetManagers>(&(), deadline)
            .await
            .map_err(|it| it.to_string())?
            .leader;
        let mut managers = map
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Mgmtd);
        let index = managers
            .position(|node| Some(node.id) == leader)
            .ok_or("there is no leader")?;
        self.world.managers[index].end(Gone::Silent).await;
        loop {
            let overview = mgmtd
                .call::<GetOverview>(&(), deadline)
                .await
                .map_err(|it| it.to_string())?;
            if overview.checks.iter().any(|check| check.id == "node-away") {
                return self.world.wait_until_recovered().await;
            }
            env.sleep(5 * LOOK_EVERY).await;
        }
    }

    async fn start_all(&mut self) -> Result<(), String> {
        for manager in self.world.managers.iter_mut().filter(|it| !it.is_running()) {
            manager.start().await?;
        }
        for host in self.world.hosts.iter_mut().filter(|it| !it.is_running()) {
            host.start().await?;
        }
        self.world.wait_until_recovered().await
    }
}
