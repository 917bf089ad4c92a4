//! `penstock bench access`: measures what keys, grants and encryption cost. An open and a protected
//! cluster run side by side, and their clients alternate in short rounds.

use std::time::Duration;

use anyhow::Context as _;
use client::{Client, ClientOptions};
use common::{env::Env, shutdown::Shutdown};
use discovery::ClusterConfig;
use measure::{
    LARGE_BYTES, SMALL_BYTES,
    load::{Payloads, Random, drive},
    process,
    scratch::Scratch,
    table::median,
};
use net::protection::SecretKey;
use serde::Serialize;
use types::{
    access::{Encryption, Role},
    grant::Grant,
    id::ROOT_INODE,
    rpc::{
        access::AddPrincipalRequest,
        meta::{Create, CreateRequest},
        mgmtd::{AddPrincipal, SetEncryption},
    },
    user::Identity,
};

use super::{
    failure,
    load::{File, Order, Reader, Writer},
    on_servers,
    rows::{LARGE_DEPTH, SMALL_DEPTH},
};
use crate::{
    args::{AccessBenchArgs, Transport},
    cluster::{self, Cluster},
    dev::temporary::Servers,
    out,
};

/// The size of the file, in chunks of 1 MiB.
const CHUNKS: u32 = 256;
/// How long one client reads in one round.
const READ_TIME: Duration = Duration::from_millis(500);
/// How long it reads before that is measured, so that its connections are open.
const WARM_UP: Duration = Duration::from_millis(100);
/// How long the preparations may take.
const PREPARE_LIMIT: Duration = Duration::from_secs(600);

/// How a client is protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Protection {
    Open,
    Key,
    Grant,
    Encrypted,
}

impl Protection {
    fn title(self) -> &'static str {
        match self {
            Self::Open => "open cluster",
            Self::Key => "key",
            Self::Grant => "key with a grant",
            Self::Encrypted => "grant, all encrypted",
        }
    }
}

/// The medians of one load with one kind of protection. The JSON form is described in the help.
#[derive(Debug, Serialize)]
struct Figure {
    transport: &'static str,
    bytes: u32,
    protection: Protection,
    reads_per_second: f64,
    ratio: f64,
    cpu_microseconds: f64,
}

/// A client that reads the file of its cluster.
struct Subject {
    protection: Protection,
    client: Client,
    file: File,
    /// This process and the storage node.
    pids: Vec<u32>,
}

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &AccessBenchArgs) -> anyhow::Result<()> {
    let plan = |is_protected| {
        let scratch = Scratch::new(env, &args.dir);
        let scratch = scratch.with_context(|| format!("cannot write in {}", args.dir.display()))?;
        let dir = scratch.path().join("cluster");
        anyhow::Ok((Servers::plan_with(env, &dir, 1, 1, is_protected)?, scratch))
    };
    let ((open, outer), (protected, inner)) = (plan(false)?, plan(true)?);
    let figures = on_servers(env, outer, open, async |open| {
        on_servers(env, inner, protected, async |protected| {
            measure(env, args, [open, protected]).await
        })
        .await
    });
    let figures = figures.await?;
    if args.json {
        return out::json(&figures);
    }
    let rows = figures.iter().map(|figure| {
        vec![
            figure.transport.to_owned(),
            out::bytes(figure.bytes.into()),
            figure.protection.title().to_owned(),
            format!("{:.0}", figure.reads_per_second),
            format!("{:.3}", figure.ratio),
            format!("{:.1} us", figure.cpu_microseconds),
        ]
    });
    let header = [
        "TRANSPORT",
        "READ",
        "PROTECTION",
        "READS/S",
        "OF OPEN",
        "PROCESSOR TIME",
    ];
    out::table(&header, rows.collect());
    Ok(())
}

async fn measure(
    env: &Env,
    args: &AccessBenchArgs,
    [open, protected]: [&mut Servers; 2],
) -> anyhow::Result<Vec<Figure>> {
    out::progress("starting the servers");
    open.start(env, out::progress).await?;
    protected.start(env, out::progress).await?;
    let operator = Cluster::open(env, &protected.cluster_file())?;
    let (keyless, admin) = (
        cluster::load(&open.cluster_file())?,
        cluster::load(&protected.cluster_file())?,
    );
    let limited = with_grant(&operator, &admin).await?;
    let end = Shutdown::new();
    out::progress("writing the files");
    let plain = write_file(env, &connect(env, &keyless, Transport::Auto, &end).await?).await?;
    let guarded = write_file(env, &connect(env, &admin, Transport::Auto, &end).await?).await?;
    let mut figures = Vec::new();
    for transport in [Transport::Shm, Transport::Tcp] {
        let mut kinds = vec![
            (Protection::Open, &keyless, &plain, &*open),
            (Protection::Key, &admin, &guarded, &*protected),
            (Protection::Grant, &limited, &guarded, &*protected),
        ];
        if transport == Transport::Tcp {
            kinds.push((Protection::Encrypted, &limited, &guarded, &*protected));
        }
        let mut subjects = Vec::new();
        for (protection, config, file, servers) in kinds {
            let client = connect(env, config, transport, &end).await?;
            subjects.push(Subject {
                protection,
                file: File {
                    storage: client.storage.clone(),
                    ..file.clone()
                },
                client,
                pids: [vec![std::process::id()], servers.storage_pids()].concat(),
            });
        }
        for (bytes, depth) in [(SMALL_BYTES, SMALL_DEPTH), (LARGE_BYTES, LARGE_DEPTH)] {
            let compared = compare(
                env,
                &operator,
                &subjects,
                transport,
                bytes,
                depth,
                args.rounds,
            );
            figures.extend(compared.await?);
        }
    }
    end.trigger();
    Ok(figures)
}

/// The cluster file of a new key with the default grant.
async fn with_grant(operator: &Cluster, admin: &ClusterConfig) -> anyhow::Result<ClusterConfig> {
    let key = SecretKey::generate()?;
    let request = AddPrincipalRequest {
        key: key.public()?,
        name: "bench".to_owned(),
        role: Role::Client,
        node: None,
        invited: false,
        grant: Some(Grant::default()),
    };
    operator.ask::<AddPrincipal>(&request).await?;
    Ok(ClusterConfig {
        key: Some(key).into(),
        ..admin.clone()
    })
}

async fn connect(
    env: &Env,
    config: &ClusterConfig,
    transport: Transport,
    end: &Shutdown,
) -> anyhow::Result<Client> {
    let options = ClientOptions {
        description: format!("bench access, process {}", std::process::id()),
        transports: transport.transports(env).await?,
        ..ClientOptions::default()
    };
    let client = Client::connect(env, config.clone(), options, end.signal());
    client.await.context("connect to the cluster")
}

async fn write_file(env: &Env, client: &Client) -> anyhow::Result<File> {
    let request = CreateRequest {
        parent: ROOT_INODE,
        name: b"bench".to_vec(),
        mode: 0o644,
        umask: 0,
        exclusive: true,
        session: None,
        layout: None,
    };
    let created = client
        .meta
        .call::<Create>(&Identity::root(), &request)
        .await?
        .inode;
    let file = File {
        storage: client.storage.clone(),
        inode: created.id,
        layout: created
            .layout()
            .context("the new file has no layout")?
            .clone(),
        chunks: CHUNKS,
    };
    let (payloads, order) = (
        Payloads::new(env, client.endpoint.buffers()),
        Order::forward(CHUNKS),
    );
    let writers = (0..LARGE_DEPTH).map(|_| Writer {
        file: file.clone(),
        payloads: payloads.clone(),
        length: LARGE_BYTES,
        order: order.clone(),
        random: Random::new(env),
    });
    drive(env, writers, PREPARE_LIMIT).await.map_err(failure)?;
    Ok(file)
}

/// Measures one load. The first subject is that of the open cluster.
async fn compare(
    env: &Env,
    operator: &Cluster,
    subjects: &[Subject],
    transport: Transport,
    bytes: u32,
    depth: u32,
    rounds: u32,
) -> anyhow::Result<Vec<Figure>> {
    let count = subjects.len();
    out::progress(&format!(
        "reads of {} over {}",
        out::bytes(bytes.into()),
        transport.word()
    ));
    let mut results = vec![Vec::new(); count];
    for round in 0..rounds as usize {
        // Each round begins with another one.
        for index in (0..count).map(|step| (round + step) % count) {
            let subject = &subjects[index];
            let encryption = match subject.protection {
                Protection::Encrypted => Encryption::All,
                Protection::Open | Protection::Key | Protection::Grant => Encryption::Names,
            };
            operator
                .change::<SetEncryption>(&encryption, PREPARE_LIMIT)
                .await?;
            subject.read(env, bytes, depth, WARM_UP).await?;
            results[index].push(subject.read(env, bytes, depth, READ_TIME).await?);
        }
    }
    let middle = |values: Vec<f64>| median(&values).unwrap_or_default();
    let figures = subjects.iter().zip(&results).map(|(subject, own)| Figure {
        transport: transport.word(),
        bytes,
        protection: subject.protection,
        reads_per_second: middle(own.iter().map(|(rate, _)| *rate).collect()),
        ratio: middle(
            own.iter()
                .zip(&results[0])
                .map(|(own, open)| own.0 / open.0)
                .collect(),
        ),
        cpu_microseconds: middle(own.iter().map(|(_, cpu)| *cpu).collect()),
    });
    Ok(figures.collect())
}

impl Subject {
    /// Reads for a while. Returns the reads per second, and the microseconds of processor time for
    /// each.
    async fn read(
        &self,
        env: &Env,
        bytes: u32,
        depth: u32,
        limit: Duration,
    ) -> anyhow::Result<(f64, f64)> {
        let used = || {
            let times = self.pids.iter().map(|pid| process::cpu_time(*pid));
            times.sum::<Result<Duration, _>>().map_err(failure)
        };
        let buffers = self.client.endpoint.buffers();
        let readers = (0..depth).map(|_| Reader::new(&self.file, buffers, bytes, Random::new(env)));
        let before = used()?;
        let done = drive(env, readers, limit).await.map_err(failure)?;
        let cpu = used()?.saturating_sub(before).as_secs_f64() * 1e6;
        Ok((done.per_second(), cpu / done.operations as f64))
    }
}
