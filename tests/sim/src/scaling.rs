//! Measures how much several metadata servers do on a simulated FoundationDB. Two processors cannot
//! show that in real time.
//!
//! The servers and clients are the real ones. The database has the delays of a healthy cluster, and
//! a key can be used 20,000 times a second. A server needs `SERVICE_TIME` for each request, one at
//! a time.

pub mod large;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use common::env::Env;
use files::{Access, CreateOptions, FileSystem, NewMode};
use futures::future::try_join_all;
use net::Gone;
use types::{
    dentry::Name,
    id::InodeId,
    limit::{LimitKind, Limits},
    rpc::meta::{RenameMode, SetLimitsRequest},
    status::Status,
    user::Identity,
};

use crate::{
    load::Mount,
    metadata::Metadata,
    run::runtime,
    scenario::{Load, Scenario},
    world::World,
};

const SERVICE_TIME: Duration = Duration::from_micros(40);
/// The timers of the runtime have steps of 1 ms. With a clock that is 100 times slower, the steps
/// are 10 us.
const CLOCK_RATE: u32 = 10_000;
/// A round trip that is much longer than all other waits.
const ROUND: Duration = Duration::from_millis(20);
const MODE: NewMode = NewMode {
    mode: 0o755,
    umask: 0,
};

/// What is measured.
#[derive(Clone, Copy, Debug)]
pub struct Trial {
    /// Metadata servers.
    pub servers: u32,
    /// Clients, each of which creates and closes one empty file after the other.
    pub clients: u32,
    /// Otherwise each has its own directory.
    pub share_directory: bool,
    /// How long they work before they are measured.
    pub warm_up: Duration,
    /// And then.
    pub duration: Duration,
    /// One server is killed after the warm-up.
    pub kills: bool,
}

impl Trial {
    /// 256 clients for each server.
    pub fn saturating(servers: u32, share_directory: bool) -> Self {
        // The first changes of a shared directory are slow, until it is busy (protocol UN3).
        let warm_up = Duration::from_millis(if share_directory {
            200 + 125 * u64::from(servers)
        } else {
            300
        });
        Self {
            servers,
            clients: 256 * servers,
            share_directory,
            warm_up,
            duration: Duration::from_millis(150),
            kills: false,
        }
    }
}

/// The result.
#[derive(Clone, Debug)]
pub struct Measured {
    /// Files per simulated second.
    pub creates_per_second: f64,
    /// Commits of the database, with those of closes and of the servers' own work.
    pub commits_per_create: f64,
    /// The longest create of each client, and whether its server was killed.
    pub longest: Vec<(Duration, bool)>,
}

/// Runs a trial.
///
/// # Errors
/// What has failed.
pub fn measure(trial: Trial) -> Result<Measured, String> {
    on_servers(trial.servers, slow_clock, async |world| {
        load(world, trial).await
    })
}

fn slow_clock() -> Env {
    Env::seeded(1).with_drift(CLOCK_RATE)
}

/// Runs `work` in a cluster without faults, whose metadata servers share a healthy FoundationDB.
pub(crate) fn on_servers<T>(
    servers: u32,
    env: impl FnOnce() -> Env,
    work: impl AsyncFnOnce(&mut World) -> Result<T, String>,
) -> Result<T, String> {
    on_chains(1, servers, env, work)
}

/// Like `on_servers`, with this number of chains.
pub(crate) fn on_chains<T>(
    chains: u32,
    servers: u32,
    env: impl FnOnce() -> Env,
    work: impl AsyncFnOnce(&mut World) -> Result<T, String>,
) -> Result<T, String> {
    runtime(1).block_on(async {
        let env = env();
        let mut world = World::start(
            &env,
            Scenario {
                chains,
                ..Scenario::calm(&env, Load::Chunks)
            },
        )
        .await?;
        world.metadata = Metadata::healthy(&world.context, servers, world.directory());
        for server in &mut world.metadata {
            server.start().await?;
            world
                .context
                .network
                .set_service_time(server.name().unwrap_or_default(), SERVICE_TIME);
        }
        world.wait_until_recovered().await?;
        // A client that comes before a server has stored its record stays with another one for a
        // minute.
        env.sleep(Duration::from_secs(1)).await;
        let result = work(&mut world).await;
        world.context.network.remove_all();
        result
    })
}

/// For how many rounds of reads a mount waits when it creates, renames and removes a file, outside
/// of a quota and in one.
///
/// # Errors
/// What has failed.
pub fn rounds() -> Result<Vec<(String, u32)>, String> {
    on_servers(2, slow_clock, async |world| {
        let (mount, client) = Mount::connect(&world.context, 1).await?;
        let database = world.metadata[0]
            .database
            .clone()
            .ok_or("there is no database")?;
        database.change(|it| (it.read, it.commit) = (ROUND, Duration::ZERO));
        count_rounds(&mount.files, &client.meta)
            .await
            .map_err(|status| status.to_string())
    })
}

async fn count_rounds(
    files: &FileSystem,
    meta: &client::MetaClient,
) -> Result<Vec<(String, u32)>, Status> {
    let (env, root, mut found) = (files.env(), Identity::root(), Vec::new());
    for place in ["plain", "quota"] {
        let top = files
            .mkdir(&root, files.top(), place.as_bytes(), MODE)
            .await?
            .inode
            .id;
        if place == "quota" {
            let limits = Limits {
                bytes: Some(1 << 40),
                files: Some(1 << 30),
                age_seconds: None,
                path: String::new(),
                ..Limits::default()
            };
            client::set_limits(
                meta,
                &root,
                LimitKind::Quota,
                SetLimitsRequest {
                    top,
                    limits: Some(limits),
                    includes_content: true,
                },
                drop,
            )
            .await?;
        }
        // The first file needs a block of ids and marks.
        create(files, top, "first").await?;
        for operation in ["create", "rename", "unlink"] {
            env.sleep(10 * ROUND).await;
            let begun = env.now();
            match operation {
                "create" => create(files, top, "a").await?,
                "rename" => drop(
                    files
                        .rename(
                            &root,
                            Name::new(top, b"a"),
                            Name::new(top, b"b"),
                            RenameMode::Replace,
                        )
                        .await?,
                ),
                _ => drop(files.unlink(&root, top, b"b").await?),
            }
            // One round trip is for the read version.
            found.push((
                format!("{operation}, {place}"),
                (env.now() - begun).div_duration_f32(ROUND) as u32 - 1,
            ));
        }
    }
    Ok(found)
}

async fn load(world: &mut World, trial: Trial) -> Result<Measured, String> {
    let (context, root) = (world.context.clone(), Identity::root());
    let env = &context.env;
    let mounts =
        try_join_all((1..=trial.clients).map(|number| Mount::connect(&context, number))).await?;
    let directories = mounts
        .iter()
        .take(if trial.share_directory { 1 } else { usize::MAX })
        .map(async |(mount, _)| {
            let name = format!("directory-{}", mount.number);
            mount
                .files
                .mkdir(&root, mount.files.top(), name.as_bytes(), MODE)
                .await
                .map(|made| made.inode.id)
        });
    let directories = try_join_all(directories)
        .await
        .map_err(|status| status.to_string())?;
    let killed = format!("mem://{}", world.metadata[0].name().unwrap_or_default());
    let (begin, created) = (env.now() + trial.warm_up, Arc::new(AtomicU64::new(0)));
    let clients =
        mounts
            .iter()
            .zip(directories.iter().cycle())
            .map(|((mount, client), directory)| {
                let (mount, directory, created) = (mount.clone(), *directory, created.clone());
                let is_hit = trial.kills && client.meta.server().as_deref() == Some(&*killed);
                env.spawn("sim-client", async move {
                    let longest = create_many(&mount, directory, begin, trial, &created).await?;
                    Ok::<_, Status>((longest, is_hit))
                })
            });
    let clients: Vec<_> = clients.collect();
    env.sleep_until(begin).await;
    let database = world.metadata[0]
        .database
        .clone()
        .ok_or("there is no database")?;
    let before = database.counts().commits;
    if trial.kills {
        world.metadata[0].end(Gone::Silent);
    }
    env.sleep(trial.duration).await;
    let (commits, mut longest) = (database.counts().commits - before, Vec::new());
    for client in clients {
        longest.push(
            client
                .join()
                .await
                .ok_or("a client has panicked")?
                .map_err(|status| status.to_string())?,
        );
    }
    let created = created.load(Relaxed) as f64;
    Ok(Measured {
        creates_per_second: created / trial.duration.as_secs_f64(),
        commits_per_create: commits as f64 / created,
        longest,
    })
}

async fn create(files: &FileSystem, directory: InodeId, name: &str) -> Result<(), Status> {
    let (root, options) = (
        Identity::root(),
        CreateOptions {
            access: Access::Write,
            is_exclusive: true,
            truncates: false,
        },
    );
    let created = files
        .create(&root, directory, name.as_bytes(), MODE, options)
        .await?;
    files.close(created.handle);
    Ok(())
}

/// Counts the files that are created from `begin` on. Returns the longest time for one of them.
async fn create_many(
    mount: &Mount,
    directory: InodeId,
    begin: common::env::Instant,
    trial: Trial,
    created: &AtomicU64,
) -> Result<Duration, Status> {
    let clock = mount.files.env();
    let (mut longest, mut asked) = (Duration::ZERO, clock.now());
    for number in (0..).take_while(|_| clock.now() < begin + trial.duration) {
        create(
            &mount.files,
            directory,
            &format!("{}-{number}", mount.number),
        )
        .await?;
        let took = clock.now() - std::mem::replace(&mut asked, clock.now());
        if asked > begin {
            longest = longest.max(took);
            created.fetch_add(u64::from(asked <= begin + trial.duration), Relaxed);
        }
    }
    Ok(longest)
}
