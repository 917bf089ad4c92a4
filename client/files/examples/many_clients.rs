//! Measures what many clients cost the metadata server: each of them lists the same directory, with
//! attributes, and has leases on all of it. Then one client creates a file in this directory, and
//! all others are told first (protocol LE2).
//!
//! `cargo run --release -p penstock-files --example many_clients -- cluster.toml [CLIENTS] [FILES]`
//!
//! The clients are independent of each other, but run in this process. Compare the memory of the
//! metadata server (`ps -o rss`) before and after. Remove the directory `many-clients` afterwards
//! with `penstock admin file remove-tree`.
#![allow(clippy::print_stdout, reason = "this is what the program is for")]

use std::{env::args, error::Error, path::Path, time::Duration};

use client::{Client, ClientOptions, Listener};
use common::{env::Env, shutdown::Shutdown};
use discovery::ClusterConfig;
use files::{FileSystem, ListContent, NewMode};
use futures::{StreamExt as _, future::BoxFuture, stream};
use types::{
    id::{InodeId, ROOT_INODE},
    lease::Fact,
    rpc::meta::StillOpen,
    user::Identity,
};

const DIRECTORY: &[u8] = b"many-clients";
/// Requests of all clients together that run at a time.
const PARALLEL: usize = 32;
const CREATED: u32 = 20;

/// Confirms each notice at once, as a client does that uses nothing of what it names.
struct Confirms;

impl Listener for Confirms {
    fn notified<'a>(&'a self, _changes: &'a [Fact]) -> BoxFuture<'a, Vec<StillOpen>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn term_began(&self) {}
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = args().skip(1);
    let cluster = arguments
        .next()
        .ok_or("give the path of the cluster's cluster.toml")?;
    let config = ClusterConfig::load(Path::new(&cluster))?;
    let number = |text: Option<String>, usual| text.map_or(Ok(usual), |text| text.parse::<usize>());
    let (clients, files) = (
        number(arguments.next(), 1000)?,
        number(arguments.next(), 100_000)?,
    );
    let (env, user, shutdown) = (Env::real(), Identity::root(), Shutdown::new());
    let mode = NewMode {
        mode: 0o755,
        umask: 0,
    };

    let first = connect(&env, &config, &shutdown).await?;
    let directory = first
        .mkdir(&user, ROOT_INODE, DIRECTORY, mode)
        .await?
        .inode
        .id;
    let names = (0..files).map(|number| format!("file-{number:06}").into_bytes());
    let created = stream::iter(names).map(|name| {
        let (first, user) = (&first, &user);
        async move {
            first
                .create_closed(user, directory, &name, mode)
                .await
                .map(|_| ())
        }
    });
    let created: Vec<_> = created.buffer_unordered(PARALLEL).collect().await;
    created.into_iter().collect::<Result<(), _>>()?;
    println!("{files} files");

    let begun = env.now();
    let mut others = Vec::with_capacity(clients);
    for _ in 0..clients {
        others.push(connect(&env, &config, &shutdown).await?);
    }
    println!("{clients} clients connected in {:.1?}", env.now() - begun);
    let begun = env.now();
    let listed = stream::iter(&others).map(|client| list(client, directory));
    let listed: Vec<_> = listed.buffer_unordered(PARALLEL).collect().await;
    let entries = listed.into_iter().sum::<Result<usize, _>>()?;
    println!("{entries} entries listed in {:.1?}", env.now() - begun);

    for number in 0..CREATED {
        let (name, begun) = (format!("new-{number}"), env.now());
        first
            .create_closed(&user, directory, name.as_bytes(), mode)
            .await?;
        println!("a file created in {:.1?}", env.now() - begun);
    }
    shutdown.trigger();
    first.disconnect().await;
    Ok(())
}

async fn connect(
    env: &Env,
    config: &ClusterConfig,
    shutdown: &Shutdown,
) -> Result<FileSystem, Box<dyn Error>> {
    let options = ClientOptions::default();
    let client = Client::connect(env, config.clone(), options, shutdown.signal()).await?;
    let (leases, meta, signal) = (
        client.leases.clone(),
        client.meta.clone(),
        shutdown.signal(),
    );
    env.spawn_detached("leases", async move {
        leases.follow(meta, signal, &Confirms).await;
    });
    let files = FileSystem::new(client, PARALLEL);
    // Without a term, the client gets no leases.
    while !files.leases().are_granted() {
        env.sleep(Duration::from_millis(1)).await;
    }
    Ok(files)
}

async fn list(client: &FileSystem, directory: InodeId) -> Result<usize, types::status::Status> {
    let handle = client.open_dir(&Identity::root(), directory);
    let (mut number, mut entries) = (0, 0);
    loop {
        let listing = client
            .readdir(handle, number, ListContent::Attributes)
            .await?;
        let Some(last) = listing.entries.last() else {
            break;
        };
        number = last.next;
        entries += listing.entries.len();
    }
    client.close_dir(handle);
    Ok(entries)
}
