//! `penstock bench meta`: measures operations on the namespace per second, without a mount.
//!
//! Clients in this process use the metadata servers over TCP on the loopback interface. Each
//! client has its own connection and performs one operation at a time, like a process on another
//! machine.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use client::{Client, ClientOptions, MetaClient};
use common::{collect::CollectTree as _, env::Env, shutdown::Shutdown};
use futures::future::{join_all, try_join_all};
use measure::{
    Failure,
    load::{Done, Random, Work, drive},
    process,
    scratch::Scratch,
    table::{self, Goal, Row, Unit},
};
use net::Transports;
use serde_json::json;
use types::{
    id::{InodeId, ROOT_INODE},
    rpc::meta::{
        Create, CreateRequest, Lookup, Mkdir, MkdirRequest, NameRequest, ReadDir, ReadDirRequest,
        Unlink, UnlinkRequest,
    },
    user::Identity,
};

use super::{failure, on_servers};
use crate::{
    args::{BenchStore, MetaArgs},
    cluster,
    dev::temporary::Servers,
    out,
};

/// The goals apply to this number of clients.
const GOAL_CLIENTS: u32 = 16;
const CREATE_GOAL: f64 = 8_000.0;
const STAT_GOAL: f64 = 20_000.0;
/// A time limit that creating, listing and removing files never reach.
const LIMIT: Duration = Duration::from_secs(24 * 3600);
/// The number of entries per page of a directory listing.
const PAGE: u32 = 1000;
const BYTES_IN_MEGABYTE: f64 = 1e6;

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &MetaArgs) -> anyhow::Result<()> {
    if args.store == BenchStore::Fdb {
        crate::serve::foundationdb_program().context("--store fdb")?;
    } else if args.servers > 1 {
        anyhow::bail!(crate::error::Usage(
            "--servers: only with --store fdb do several metadata servers serve".to_owned()
        ));
    }
    let scratch = Scratch::new(env, &args.dir)
        .with_context(|| format!("cannot write in {}", args.dir.display()))?;
    let servers = Servers::plan_store(env, &scratch.path().join("cluster"), args)?;
    let work = async |servers: &mut Servers| measure(env, args, servers).await;
    let rows = on_servers(env, scratch, servers, work).await?;
    if args.json {
        return out::json(&json!({
            "files": args.files,
            "directories": args.directories,
            "seconds": args.seconds,
            "rounds": args.rounds,
            "figures": table::json("penstock", &rows),
        }));
    }
    out::say(&table::text("penstock", &rows));
    out::say(&format!(
        "{} files; the median of {} rounds. Each client has one request in flight.",
        args.files, args.rounds
    ));
    Ok(())
}

async fn measure(env: &Env, args: &MetaArgs, servers: &mut Servers) -> anyhow::Result<Vec<Row>> {
    out::progress("starting the servers");
    servers.start(env, out::progress).await?;
    let mut rows = Vec::new();
    let counts: BTreeSet<u32> = args.clients.iter().copied().collect_tree();
    for count in counts {
        let end = Shutdown::new();
        let connected = (0..count).map(|_| connect(env, servers, &end));
        let clients = try_join_all(connected).await?;
        let measured = rounds(env, args, &clients, servers).await;
        join_all(clients.iter().map(Client::end_session)).await;
        end.trigger();
        rows.extend(measured?);
    }
    let mut memory = Row::new("memory", "memory of the metadata server", Unit::Megabytes);
    for pid in servers.meta_pids() {
        let bytes = process::resident_bytes(pid).map_err(failure)?;
        memory.add(bytes as f64 / BYTES_IN_MEGABYTE, None);
    }
    rows.push(memory);
    Ok(rows)
}

async fn connect(env: &Env, servers: &Servers, end: &Shutdown) -> anyhow::Result<Client> {
    let config = cluster::load(&servers.cluster_file())?;
    let options = ClientOptions {
        description: format!("bench meta, process {}", std::process::id()),
        transports: Transports::tcp(),
        ..ClientOptions::default()
    };
    Client::connect(env, config, options, end.signal())
        .await
        .context("connect to the cluster")
}

/// Performs all measurements with these clients.
async fn rounds(
    env: &Env,
    args: &MetaArgs,
    clients: &[Client],
    servers: &mut Servers,
) -> anyhow::Result<Vec<Row>> {
    let mut load = Row::new(
        "load",
        "start of the server with an empty directory",
        Unit::Seconds,
    );
    let loads = args.store == BenchStore::Chains
        && args.clients.iter().max().map(|it| *it as usize) == Some(clients.len());
    let count = u32::try_from(clients.len())?;
    let mut rows = Action::ALL.map(|action| action.row(count));
    for round in 1..=args.rounds {
        out::progress(&format!("{}, round {round}", named(count)));
        let top = format!("clients-{count}-round-{round}");
        let directories = args.directories.unwrap_or(count);
        let files = Arc::new(
            Files::new(&clients[0].meta, &top, directories, args.files)
                .await
                .map_err(failure)?,
        );
        for (action, row) in Action::ALL.into_iter().zip(&mut rows) {
            row.add(
                action
                    .measure(env, args, clients, &files)
                    .await
                    .map_err(failure)?,
                None,
            );
            if loads && action == Action::Create {
                load.add(servers.replace_meta(env).await?.as_secs_f64(), None);
            }
        }
    }
    Ok(rows.into_iter().chain(loads.then_some(load)).collect())
}

fn named(clients: u32) -> String {
    let noun = if clients == 1 { "client" } else { "clients" };
    format!("{clients} {noun}")
}

/// The operation that the clients perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    List,
    Stat,
    Remove,
}

impl Action {
    /// In the order in which they run.
    const ALL: [Self; 4] = [Self::Create, Self::List, Self::Stat, Self::Remove];

    fn row(self, clients: u32) -> Row {
        let (key, title, goal) = match self {
            Self::Create => ("create", "files created", Some(CREATE_GOAL)),
            Self::List => ("list", "names listed", None),
            Self::Stat => ("stat", "names looked up", Some(STAT_GOAL)),
            Self::Remove => ("remove", "files removed", None),
        };
        let title = format!("{title}, {}", named(clients));
        let row = Row::new(&format!("{key}_{clients}"), &title, Unit::Operations);
        match goal {
            Some(goal) if clients == GOAL_CLIENTS => row.goal(Goal::AtLeast(goal)),
            _ => row,
        }
    }

    /// The number of operations per second.
    async fn measure(
        self,
        env: &Env,
        args: &MetaArgs,
        clients: &[Client],
        files: &Arc<Files>,
    ) -> Result<f64, Failure> {
        files.next.store(0, Ordering::Relaxed);
        let workers = clients.iter().map(|client| Worker {
            meta: client.meta.clone(),
            identity: Identity::root(),
            files: files.clone(),
            action: self,
            random: Random::new(env),
        });
        let limit = match self {
            Self::Stat => Duration::from_secs(args.seconds),
            Self::Create | Self::List | Self::Remove => LIMIT,
        };
        let done: Done = drive(env, workers, limit).await?;
        if self != Self::List {
            return Ok(done.per_second());
        }
        let listed = files.listed.load(Ordering::Relaxed);
        if listed != files.count {
            return Err(format!(
                "{} files were created, but {listed} are listed",
                files.count
            )
            .into());
        }
        Ok(f64::from(listed) / done.elapsed.as_secs_f64())
    }
}

/// The files of one round, by number.
struct Files {
    directories: Vec<InodeId>,
    count: u32,
    /// The next file or directory to process.
    next: AtomicU32,
    listed: AtomicU32,
}

impl Files {
    /// Creates the directories below a new one with the name `top`.
    async fn new(
        meta: &MetaClient,
        top: &str,
        directories: u32,
        count: u32,
    ) -> Result<Self, Failure> {
        let make = async |parent, name: String| {
            let request = MkdirRequest {
                parent,
                name: name.into_bytes(),
                mode: 0o755,
                umask: 0,
            };
            let made = meta.call::<Mkdir>(&Identity::root(), &request).await?;
            Ok::<_, Failure>(made.inode.id)
        };
        let top = make(ROOT_INODE, top.to_owned()).await?;
        let mut made = Vec::new();
        for number in 0..directories {
            made.push(make(top, format!("directory-{number}")).await?);
        }
        Ok(Self {
            directories: made,
            count,
            next: AtomicU32::new(0),
            listed: AtomicU32::new(0),
        })
    }

    /// The next number to process, if it is below `end`.
    fn take(&self, end: usize) -> Option<u32> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        ((number as usize) < end).then_some(number)
    }

    /// The directory and the name of a file.
    fn path_of(&self, number: u32) -> (InodeId, Vec<u8>) {
        let directory = self.directories[number as usize % self.directories.len()];
        (directory, format!("file-{number:08}").into_bytes())
    }
}

/// One client.
struct Worker {
    meta: MetaClient,
    identity: Identity,
    files: Arc<Files>,
    action: Action,
    random: Random,
}

impl Worker {
    async fn list(&self, inode: InodeId) -> Result<(), Failure> {
        let mut after = Vec::new();
        loop {
            let request = ReadDirRequest {
                inode,
                after,
                limit: PAGE,
                attributes: false,
            };
            let page = self.meta.call::<ReadDir>(&self.identity, &request).await?;
            let found = u32::try_from(page.entries.len())?;
            self.files.listed.fetch_add(found, Ordering::Relaxed);
            match page.entries.into_iter().next_back() {
                Some(last) if page.more => after = last.name,
                _ => return Ok(()),
            }
        }
    }
}

impl Work for Worker {
    async fn step(&mut self) -> Result<bool, Failure> {
        let count = self.files.count;
        let number = match self.action {
            Action::Stat => Some(self.random.below(count)),
            Action::List => self.files.take(self.files.directories.len()),
            Action::Create | Action::Remove => self.files.take(count as usize),
        };
        let Some(number) = number else {
            return Ok(false);
        };
        if self.action == Action::List {
            self.list(self.files.directories[number as usize]).await?;
            return Ok(true);
        }
        let (parent, name) = self.files.path_of(number);
        match self.action {
            Action::Create => {
                let request = CreateRequest {
                    parent,
                    name,
                    mode: 0o644,
                    umask: 0,
                    exclusive: true,
                    session: None,
                    layout: None,
                };
                drop(self.meta.call::<Create>(&self.identity, &request).await?);
            }
            Action::Remove => {
                let request = UnlinkRequest {
                    parent,
                    name,
                    hold: None,
                    is_temporary: false,
                };
                self.meta.call::<Unlink>(&self.identity, &request).await?;
            }
            Action::Stat | Action::List => {
                let request = NameRequest { parent, name };
                drop(self.meta.call::<Lookup>(&self.identity, &request).await?);
            }
        }
        Ok(true)
    }
}
