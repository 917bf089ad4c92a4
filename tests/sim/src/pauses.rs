//! Clients that write or close files and then pause, or lose their storage nodes (protocol CL11 and
//! LE12).
//!
//! A host that pauses for long may lose what it has not closed, so these histories need not be
//! linearizable. `checks::synced_writes` has the rules for them. The fault begins in the few
//! milliseconds in which the data is unsent, which random faults would rarely hit.

use std::time::Duration;

use common::env::{Env, Instant};
use files::{Access, HandleId};
use net::Gone;
use types::{
    lease::{SILENCE_LIMIT, TERM},
    status::{Status, StatusCode},
};

use crate::{
    checks::synced_writes::{self, Event, Kind},
    history::{CELL_BYTES, cell_bytes},
    host::End,
    load::{self, Mount},
    world::World,
};

/// The faults of one run. Each has a file of its own.
const ROUNDS: u64 = 3;
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The longest time until a metadata server is started again. Another one takes over in less.
const RESTART_MAX: Duration = Duration::from_secs(5);

/// What is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Away {
    Writer,
    Storage,
    /// The writer first, and the storage nodes until some time after its return.
    Both,
}

fn up_to(env: &Env, longest: Duration) -> Duration {
    Duration::from_micros(env.random_below(longest.as_micros() as u64 + 1))
}

fn pick(env: &Env, count: usize) -> usize {
    usize::try_from(env.random_below(count as u64)).unwrap_or(0)
}

/// Runs the rounds, and reports violations to the context.
///
/// # Errors
/// If an operation fails, or a server does not start again.
pub(crate) async fn run(world: &mut World) -> Result<(), String> {
    let mounts = world.clients.iter().filter_map(|it| it.mount.clone());
    let (mounts, env): (Vec<Mount>, _) = (mounts.collect(), world.context.env.clone());
    for round in 0..ROUNDS {
        let (first, file) = (pick(&env, mounts.len()), format!("paused-{round}"));
        let (writer, other) = (&mounts[first], &mounts[(first + 1) % mounts.len()]);
        let away = [Away::Writer, Away::Writer, Away::Storage, Away::Both][pick(&env, 4)];
        // Half of the pauses end at about the time at which old data begins to be checked.
        let length = PAUSE_MAX - up_to(&env, PAUSE_MAX / [1, 3][pick(&env, 2)]);
        let log = &world.context.log;
        log.add(format_args!("{file}: {away:?} for {length:?}"));
        // After a shorter pause, buffered data is sent unchecked, so it races with later writes.
        let may_be_open = away == Away::Writer && length > SILENCE_LIMIT + TERM;
        let kind = if may_be_open && pick(&env, 2) == 0 {
            Kind::Buffered
        } else {
            Kind::Closed
        };
        let (first, open) = writer.put(&file, kind, 1, Duration::ZERO).await?;
        env.sleep(up_to(&env, Duration::from_millis(8))).await;
        let uses = other.use_file(&file, if open.is_some() { length / 2 } else { length });
        let (faults, used) = tokio::join!(interrupt(world, writer, away, length), uses);
        let mut events = used?;
        faults?;
        events.push(first);
        writer.settle(&file).await?;
        open.inspect(|handle| writer.files.close(*handle));
        for mount in &mounts {
            events.push(mount.get(&file).await?);
        }
        let broken = synced_writes::check(&events).into_iter();
        let context = &world.context;
        context.violated(broken.map(|broken| format!("{file}: {broken}")));
        world.wait_until_recovered().await?;
    }
    Ok(())
}

/// Takes the writer or the storage nodes away for this long. In half of the cases, a metadata
/// server dies meanwhile.
async fn interrupt(
    world: &mut World,
    writer: &Mount,
    away: Away,
    length: Duration,
) -> Result<(), String> {
    let (env, network) = (world.context.env.clone(), world.context.network.clone());
    let (name, end) = (load::name(writer.number), env.now() + length);
    if away != Away::Storage {
        network.remove(&name, Gone::Silent);
    }
    for host in world.hosts.iter_mut().filter(|_| away != Away::Writer) {
        host.end(End::Killed, Gone::Reset);
    }
    let returns = async {
        env.sleep_until(end).await;
        network.bring_back(&name);
    };
    let ((), restarted) = tokio::join!(returns, restart_metadata(world, length));
    restarted?;
    if away == Away::Both {
        env.sleep(up_to(&env, PAUSE_MAX / 3)).await;
    }
    for host in world.hosts.iter_mut().filter(|host| !host.is_running()) {
        host.start().await?;
    }
    Ok(())
}

async fn restart_metadata(world: &mut World, within: Duration) -> Result<(), String> {
    let env = world.context.env.clone();
    if pick(&env, 2) == 0 {
        return Ok(());
    }
    env.sleep(up_to(&env, within)).await;
    let (index, log) = (pick(&env, world.metadata.len()), &world.context.log);
    log.add(format_args!("metadata server {index} ends"));
    world.metadata[index].end(Gone::Reset);
    env.sleep(up_to(&env, RESTART_MAX)).await;
    world.metadata[index].start().await
}

impl Mount {
    /// Uses the file of another client at some time during a fault of this length.
    async fn use_file(&self, file: &str, length: Duration) -> Result<Vec<Event>, String> {
        let (env, mut events) = (self.files.env(), Vec::new());
        env.sleep(up_to(env, length)).await;
        if pick(env, 2) == 0 {
            events.push(self.get(file).await?);
            // Operations can take no simulated time, and the history would not show that the write
            // is later.
            env.sleep(Duration::from_millis(1)).await;
        }
        let idle = up_to(env, length / 3) * u32::from(pick(env, 2) == 0);
        events.push(self.put(file, Kind::Synced, 2, idle).await?.0);
        Ok(events)
    }

    /// Opens a file, waits for the time `idle`, and writes a value. Returns the handle if the file
    /// stays open.
    async fn put(
        &self,
        file: &str,
        kind: Kind,
        value: u64,
        idle: Duration,
    ) -> Result<(Event, Option<HandleId>), String> {
        let (files, env) = (&self.files, self.files.env());
        let written = async {
            let (handle, _) = self.create(file.as_bytes(), Access::Write).await?;
            env.sleep(idle).await;
            let (begun, data) = (env.now(), files.buffers().copy_from(&cell_bytes(value)));
            files.write_behind(handle, 0, data, false).await?;
            match kind {
                Kind::Buffered => return Ok((begun, Some(handle))),
                Kind::Synced => files.sync(handle).await?,
                Kind::Closed | Kind::Read => {}
            }
            self.close(handle).await.map(|()| (begun, None))
        };
        let (begun, open) = written.await.map_err(|it| self.failed(file, &it))?;
        Ok((self.event(kind, value, begun), open))
    }

    async fn get(&self, file: &str) -> Result<Event, String> {
        let begun = self.files.env().now();
        let bytes = self.read(file.as_bytes()).await;
        let bytes = bytes.map_err(|status| self.failed(file, &status))?;
        let is_found = |value: &u64| bytes[..CELL_BYTES] == cell_bytes(*value)[..];
        let value = (1..=2).find(is_found).unwrap_or(0);
        Ok(self.event(Kind::Read, value, begun))
    }

    /// Waits until this client has sent or discarded its data of a file.
    async fn settle(&self, file: &str) -> Result<(), String> {
        let settled = async {
            let (handle, _) = self.create(file.as_bytes(), Access::Read).await?;
            self.files.settle(handle).await?;
            self.close(handle).await
        };
        match settled.await {
            Err(status) if status.code != StatusCode::DataLost => Err(self.failed(file, &status)),
            _ => Ok(()),
        }
    }

    fn event(&self, kind: Kind, value: u64, begun: Instant) -> Event {
        Event {
            client: self.number,
            kind,
            value,
            time: begun..self.files.env().now(),
        }
    }

    fn failed(&self, file: &str, status: &Status) -> String {
        format!("client {} cannot use {file}: {status}", self.number)
    }
}
