//! Injects faults. The seed determines which faults occur and when. Each fault ends by itself after
//! a while.

mod disks;
mod lost_writes;
mod servers;

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use engine::device::faulty::Faults as DiskFaults;
use net::{Gone, LinkFaults, LinkLimits};
use types::{id::ChainId, target::PublicState::Serving, version::ChainVersion};

use self::disks::Trouble;
use crate::{
    host::{End, Host, Stall},
    load, manager,
    scenario::Load,
    world::World,
};

/// The longest time for which a host is away or a link is cut.
const AWAY_MAX: Duration = Duration::from_secs(9);

/// Before a disk is replaced, this is how long to wait for the managers to confirm that no other
/// replica is missing.
const CERTAIN_LIMIT: Duration = Duration::from_secs(1);

/// What will be repaired.
enum Repair {
    Host(usize),
    /// The disk of a host. If necessary, the host is restarted.
    Disk(usize, Trouble),
    Manager(usize),
    Links,
    /// A stall of a disk ends by itself.
    Stall,
    Metadata(usize),
}

/// What a link does to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Silent,
    Refused,
    Calls,
    LargePackets,
    Slow,
}

/// The faults of one run.
pub(crate) struct Faults {
    due: Vec<(Instant, Repair)>,
    /// For a disk that was replaced by an empty one: the versions of its chains at that time.
    replaced_at: BTreeMap<ChainId, ChainVersion>,
    /// The number of faults so far.
    pub(crate) count: u32,
}

impl Faults {
    pub(crate) fn new() -> Self {
        Self {
            due: Vec::new(),
            replaced_at: BTreeMap::new(),
            count: 0,
        }
    }

    /// Injects faults for the duration that the scenario defines.
    ///
    /// # Errors
    /// If a process does not start again.
    pub(crate) async fn run(&mut self, world: &mut World) -> Result<(), String> {
        let end = world.context.env.now() + world.scenario.trouble;
        world.context.network.set_faults(world.scenario.links);
        let mut next = world.context.env.now() + self.pause(world);
        while world.context.env.now() < end {
            let due = self.due.iter().map(|(at, _)| *at).min();
            let at = due.unwrap_or(end).min(next).min(end);
            world.context.env.sleep_until(at).await;
            self.repair_due(world).await?;
            if world.context.env.now() >= next {
                self.one(world).await?;
                next = world.context.env.now() + self.pause(world);
            }
        }
        Ok(())
    }

    /// Ends all faults.
    ///
    /// # Errors
    /// If a process does not start again.
    pub(crate) async fn heal(&mut self, world: &mut World) -> Result<(), String> {
        world.context.log.add(format_args!("all faults end"));
        world.context.network.set_faults(LinkFaults::default());
        world.context.network.join();
        for (at, repair) in std::mem::take(&mut self.due) {
            if matches!(repair, Repair::Stall) {
                world.context.env.sleep_until(at).await;
            }
            if matches!(repair, Repair::Disk(..)) {
                self.repair(world, &repair).await?;
            }
        }
        for index in 0..world.managers.len() {
            self.repair(world, &Repair::Manager(index)).await?;
        }
        for index in 0..world.hosts.len() {
            self.repair(world, &Repair::Host(index)).await?;
        }
        for index in 0..world.metadata.len() {
            self.repair(world, &Repair::Metadata(index)).await?;
        }
        Ok(())
    }

    fn pause(&self, world: &World) -> Duration {
        let mean = world.scenario.trouble_every.as_micros() as u64;
        Duration::from_micros(world.context.env.random_below(2 * mean))
    }

    fn away(&self, world: &World) -> Instant {
        // Short absences, which end before any lease expires, are as frequent as long ones.
        let longest = if world.context.env.random_below(2) == 0 {
            AWAY_MAX
        } else {
            AWAY_MAX / 10
        };
        let micros = longest.as_micros() as u64;
        world.context.env.now() + Duration::from_micros(world.context.env.random_below(micros))
    }

    async fn repair_due(&mut self, world: &mut World) -> Result<(), String> {
        let now = world.context.env.now();
        let (due, later) = std::mem::take(&mut self.due)
            .into_iter()
            .partition(|(at, _)| *at <= now);
        self.due = later;
        let due: Vec<(Instant, Repair)> = due;
        for (_, repair) in due {
            self.repair(world, &repair).await?;
        }
        Ok(())
    }

    async fn repair(&mut self, world: &mut World, repair: &Repair) -> Result<(), String> {
        match *repair {
            Repair::Host(index) => {
                if !world.hosts[index].is_running() {
                    world
                        .context
                        .log
                        .add(format_args!("storage {} starts", index + 1));
                    world.hosts[index].start().await?;
                }
            }
            Repair::Disk(index, trouble) => {
                world
                    .context
                    .log
                    .add(format_args!("disk {} is repaired: {trouble:?}", index + 1));
                let host = &mut world.hosts[index];
                host.set_disk_faults(DiskFaults::default());
                if trouble.needs_restart() && host.is_running() {
                    host.end(End::PowerLost, Gone::Reset);
                    host.start().await?;
                }
            }
            Repair::Manager(index) => {
                if !world.managers[index].is_running() {
                    world
                        .context
                        .log
                        .add(format_args!("manager {index} starts"));
                    world.managers[index].start().await?;
                }
            }
            Repair::Metadata(index) => {
                if !world.metadata[index].is_running() {
                    let log = &world.context.log;
                    log.add(format_args!("metadata server {index} starts"));
                    world.metadata[index].start().await?;
                }
            }
            Repair::Stall => {}
            Repair::Links => {
                world.context.log.add(format_args!("links are repaired"));
                world.context.network.join();
            }
        }
        Ok(())
    }

    /// Injects one more fault.
    async fn one(&mut self, world: &mut World) -> Result<(), String> {
        if world.scenario.is_calm() {
            return Ok(());
        }
        self.count += 1;
        let is_only = world.scenario.has_short_faults || world.scenario.load == Load::Servers;
        let on_chains = world.scenario.load == Load::Chains;
        if !world.metadata.is_empty()
            && (is_only || pick(world, 4) < 1 + 2 * usize::from(on_chains))
        {
            if world.scenario.load == Load::Servers && pick(world, 8) == 0 {
                servers::keep_apart(world).await;
            } else if world.metadata.len() > 1 && pick(world, 4) > usize::from(on_chains) {
                // Long enough for a takeover and two images.
                let until =
                    self.away(world) + AWAY_MAX * u32::from(on_chains && pick(world, 2) == 0);
                servers::trouble(world, until);
                self.due.push((until, Repair::Links));
            } else {
                self.end_metadata(world).await;
            }
            return Ok(());
        }
        match world.context.env.random_below(17) {
            0..6 => {
                let index = pick(world, world.hosts.len());
                if pick(world, 4) == 0 {
                    world
                        .context
                        .log
                        .add(format_args!("storage {} leaves", index + 1));
                    world.hosts[index].leave().await;
                }
                self.end_host(world, index);
            }
            6 => {
                for index in 0..world.hosts.len() {
                    self.end_host(world, index);
                }
            }
            7 | 8 => {
                let index = pick(world, world.managers.len());
                world.context.log.add(format_args!("manager {index} ends"));
                let gone = gone(world);
                world.managers[index].end(gone).await;
                self.due.push((self.away(world), Repair::Manager(index)));
            }
            9 => self.leave_behind(world),
            10 | 11 => self.cut(world),
            12 => self.replace_disk(world).await?,
            13 if self.due.is_empty() => lost_writes::inject(world).await?,
            16 => self.stall_disk(world),
            _ => self.trouble_disk(world),
        }
        Ok(())
    }

    async fn end_metadata(&mut self, world: &mut World) {
        let (gone, index) = (gone(world), pick(world, world.metadata.len()));
        let how = [End::Killed, End::PowerLost][pick(world, 2)];
        if pick(world, 4) == 0 {
            world
                .context
                .log
                .add(format_args!("metadata server {index} leaves"));
            world.metadata[index].leave().await;
        }
        match how {
            End::PowerLost => world.metadata[index].lose_power(gone).await,
            _ => world.metadata[index].end(gone),
        }
        let log = &world.context.log;
        log.add(format_args!(
            "metadata server {index} ends: {how:?}, {gone:?}"
        ));
        self.due.push((self.away(world), Repair::Metadata(index)));
    }

    /// Often for so long that the disk is set aside.
    fn stall_disk(&mut self, world: &World) {
        let (index, until) = (
            pick(world, world.hosts.len()),
            self.away(world) + AWAY_MAX / 2,
        );
        let stall = Stall {
            until,
            is_single: pick(world, 2) == 0,
        };
        if world.hosts[index].is_running() {
            world
                .context
                .log
                .add(format_args!("disk {} stalls", index + 1));
            *world.hosts[index].stall.lock() = Some(stall);
            self.due.push((until, Repair::Stall));
        }
    }

    fn trouble_disk(&mut self, world: &World) {
        let trouble = Trouble::ALL[pick(world, Trouble::ALL.len())];
        if trouble == Trouble::Full && world.scenario.load.has_files() {
            // Programs learn of data that did not fit only with fsync or close, which the history
            // does not show.
            return;
        }
        let index = pick(world, world.hosts.len());
        world
            .context
            .log
            .add(format_args!("disk {}: {trouble:?}", index + 1));
        world.hosts[index].set_disk_faults(trouble.faults());
        self.due
            .push((self.away(world), Repair::Disk(index, trouble)));
    }

    /// Restarts a node at once with an empty disk.
    ///
    /// This must not destroy the last replica of acknowledged data. So it is done only if every
    /// target of the node's chains serves, and each chain has changed since its last such loss. The
    /// managers learn about recent events with a delay. Therefore no other node may be away,
    /// disconnected or not ready: the managers may still believe that only this node has all data.
    async fn replace_disk(&mut self, world: &mut World) -> Result<(), String> {
        if world.scenario.has_operator() && world.scenario.replicas < 3 {
            // Another target may just be stepping down.
            return Ok(());
        }
        let index = pick(world, world.hosts.len());
        let Some(map) = world.fresh_map(CERTAIN_LIMIT).await else {
            return Ok(());
        };
        let node = world.hosts[index].id();
        let mine = |chain: &types::chain::Chain| {
            let nodes = chain
                .targets
                .iter()
                .filter_map(|target| map.targets.get(&target.id));
            nodes.map(|target| target.node.0).any(|id| id == node)
        };
        // Each member of a group needs the others.
        let chains = map
            .chains
            .values()
            .filter(|chain| mine(chain) || chain.group().is_some());
        let replaceable = chains.clone().all(|chain| {
            // Without an operator, the managers wait for minutes until they rebuild a member.
            let others = chain
                .group()
                .map_or(chain.targets.len() > 1, |_| world.scenario.has_operator());
            let whole = chain.targets.iter().all(|target| target.state == Serving);
            let before = self.replaced_at.get(&chain.id);
            others && whole && before.is_none_or(|before| chain.version > *before)
        });
        let others_away = self
            .due
            .iter()
            .any(|(_, repair)| matches!(repair, Repair::Host(_) | Repair::Links | Repair::Stall));
        let all_ready = world.hosts.iter().all(|host| host.obstacle().is_none());
        if !replaceable || others_away || !all_ready {
            return Ok(());
        }
        let versions = chains
            .filter(|chain| mine(chain))
            .map(|chain| (chain.id, chain.version));
        self.replaced_at.extend(versions);
        world
            .context
            .log
            .add(format_args!("disk {} is replaced", index + 1));
        let gone = gone(world);
        world.hosts[index].end(End::DiskLost, gone);
        world.hosts[index].start().await
    }

    fn end_host(&mut self, world: &mut World, index: usize) {
        if !world.hosts[index].is_running() {
            return;
        }
        let how = if world.context.env.random_below(3) == 0 {
            End::Killed
        } else {
            End::PowerLost
        };
        let gone = gone(world);
        world.context.log.add(format_args!(
            "storage {} ends: {how:?}, {gone:?}",
            index + 1
        ));
        world.hosts[index].end(how, gone);
        self.due.push((self.away(world), Repair::Host(index)));
    }

    /// One storage node and one client lose their connections to the managers, and the node also to
    /// the other nodes. The two can still reach each other. Only the expired lease prevents the
    /// node from answering the client, which has the same old map.
    fn leave_behind(&mut self, world: &World) {
        let client = load::name(1 + pick(world, world.clients.len()) as u32);
        let hosts: Vec<&str> = world.hosts.iter().filter_map(Host::name).collect();
        if hosts.is_empty() {
            return;
        }
        let node = hosts[pick(world, hosts.len())];
        world
            .context
            .log
            .add(format_args!("{node} and {client} lose the managers"));
        let managers = (0..world.scenario.managers).map(manager::name);
        let managers: Vec<String> = managers.collect();
        let managers = managers.iter().map(String::as_str);
        let neighbours = hosts.iter().copied().filter(|host| *host != node);
        let links = managers.clone().map(|manager| (client.as_str(), manager));
        for (one, other) in managers
            .chain(neighbours)
            .map(|other| (node, other))
            .chain(links)
        {
            world.context.network.cut(one, other);
            world.context.network.cut(other, one);
        }
        // Long enough for the other nodes to continue without this one.
        let more = AWAY_MAX.as_micros() as u64 / 2;
        let more = Duration::from_micros(world.context.env.random_below(more));
        let repaired = world.context.env.now() + AWAY_MAX / 2 + more;
        self.due.push((repaired, Repair::Links));
    }

    /// Cuts one direction between two processes, or everything from or to one process.
    fn cut(&mut self, world: &World) {
        let names = world.names();
        let one = &names[pick(world, names.len())];
        let way = world.context.env.random_below(4);
        let how = [
            Cut::Silent,
            Cut::Refused,
            Cut::Calls,
            Cut::LargePackets,
            Cut::Slow,
        ][pick(world, 5)];
        let (network, now) = (&world.context.network, world.context.env.now());
        let limits = LinkLimits {
            bytes_per_second: (how == Cut::Slow).then_some(32 << 10),
            packet_bytes_max: (how == Cut::LargePackets).then_some(1400),
        };
        let cut = |from: &str, to: &str| match how {
            Cut::Silent => network.cut(from, to),
            Cut::Refused => network.refuse(from, to),
            Cut::Calls => network.block_calls(from, to),
            Cut::LargePackets | Cut::Slow => network.limit(from, to, limits, now),
        };
        for other in &names {
            let chosen = world.context.env.random_below(names.len() as u64) == 0;
            if other == one || (way >= 2 && !chosen) {
                continue;
            }
            world.context.log.add(format_args!(
                "cut between {one} and {other}, way {way}, {how:?}"
            ));
            if way != 1 {
                cut(one, other);
            }
            if way != 0 {
                cut(other, one);
            }
        }
        self.due.push((self.away(world), Repair::Links));
    }
}

fn pick(world: &World, count: usize) -> usize {
    usize::try_from(world.context.env.random_below(count as u64)).unwrap_or(0)
}

fn gone(world: &World) -> Gone {
    if world.context.env.random_below(2) == 0 {
        Gone::Silent
    } else {
        Gone::Reset
    }
}
