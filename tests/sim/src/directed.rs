//! Faults of metadata servers at moments that random faults rarely hit, with clusters that are
//! healthy otherwise (protocol LE5, MS7 and MS9).

pub mod coded;
pub mod delegations;
pub mod jobs;
pub mod layers;
pub mod moves;
pub mod outages;
pub mod partial;

use std::time::Duration;

use client::Client;
use common::env::{Env, Mistake};
use files::{Access, HandleId};
use futures::future::try_join_all;
use net::Gone;
use types::{
    rpc::meta::{GetAttr, InodeRequest},
    status::Status,
    user::Identity,
};

use crate::{
    load::{self, Mount},
    scaling::on_servers,
    world::World,
};

/// So many mounts remove files, so that each server has some of them.
const REMOVERS: u32 = 8;
/// The files of one move, and the time between two removals. Together they last longer than the
/// move.
const FILES: u32 = 160;
const REMOVE_EVERY: Duration = Duration::from_millis(40);
/// From the new start of a server until shortly before its clients return.
const AWAY: Duration = Duration::from_secs(58);
/// After this time, the chunks of removed files are gone.
const COLLECTED: Duration = Duration::from_secs(10);
/// Longer than an operation may take, and than clients need to return to their first server.
const PARTITION: Duration = Duration::from_secs(90);

/// How many open files a mount loses when its server dies, when it returns to that server, and when
/// it is cut off from it. `mistake` is planted in the servers.
///
/// # Errors
/// What else has failed.
pub fn lost_open_files(seed: u64, mistake: Option<Mistake>) -> Result<[usize; 3], String> {
    let env = || Env::seeded_with(seed, mistake);
    on_servers(3, env, async |world| {
        let (context, text) = (world.context.clone(), |status: Status| status.to_string());
        let (reader, client) = Mount::connect(&context, 0).await?;
        let removers = (1..=REMOVERS).map(|number| Mount::connect(&context, number));
        let removers = try_join_all(removers).await?;
        let removers: Vec<Mount> = removers.into_iter().map(|(mount, _)| mount).collect();
        let first = open(&reader, &removers, 0).await.map_err(text)?;
        let second = open(&reader, &removers, FILES).await.map_err(text)?;
        let third = open(&reader, &removers, 2 * FILES).await.map_err(text)?;
        let own = |world: &World| server_of(world, &client);
        let server = own(world).ok_or("the reader has no server")?;
        world.metadata[server].end(Gone::Silent);
        let after_death = remove(&reader, &removers, &first).await.map_err(text)?;
        world.metadata[server].start().await?;
        context.env.sleep(AWAY).await;
        let before = own(world);
        let after_return = remove(&reader, &removers, &second).await.map_err(text)?;
        if before == Some(server) || own(world) != Some(server) {
            return Err("the reader has not returned while the files were removed".to_owned());
        }
        let name = world.metadata[server].name().unwrap_or_default();
        context.network.cut(&load::name(reader.number), name);
        let after_cut = remove(&reader, &removers, &third).await.map_err(text)?;
        Ok([after_death, after_return, after_cut])
    })
}

/// The longest time for which a mount waits in a directory that all use, while two of three servers
/// cannot reach each other for `PARTITION`.
///
/// # Errors
/// What has failed.
pub fn pause_in_a_partition() -> Result<Duration, String> {
    on_servers(
        3,
        || Env::seeded(1),
        async |world| {
            let (context, root) = (&world.context, Identity::root());
            let mounts = (0..2 * world.metadata.len()).map(|index| mount_at(world, index / 2));
            let (mounts, env) = (try_join_all(mounts).await?, &context.env);
            let [one, other] = [0, 1].map(|index| world.metadata[index].name().unwrap_or_default());
            context.network.cut(one, other);
            let end = env.now() + PARTITION;
            let pauses = mounts.iter().zip(0..).map(async |(mount, number)| {
                let (files, name, mut longest) = (&mount.files, name(number), Duration::ZERO);
                while env.now() < end {
                    let begun = env.now();
                    files.stat(&root, files.top()).await?;
                    mount.write(&name, 0, &name).await?;
                    files.unlink(&root, files.top(), &name).await?;
                    longest = longest.max(env.now() - begun);
                    env.sleep(10 * REMOVE_EVERY).await;
                }
                Ok::<_, Status>(longest)
            });
            let pauses = try_join_all(pauses).await.map_err(|it| it.to_string())?;
            Ok(pauses.into_iter().max().unwrap_or_default())
        },
    )
}

/// A new mount that has its term with this server.
async fn mount_at(world: &World, server: usize) -> Result<Mount, String> {
    loop {
        let (mount, client) = Mount::connect(&world.context, 1).await?;
        if server_of(world, &client) == Some(server) {
            while mount.files.leases().term().is_none() {
                let (root, inode) = (Identity::root(), mount.files.top());
                // A request lets simulated time pass.
                let request = InodeRequest { inode };
                let asked = client.meta.call::<GetAttr>(&root, &request);
                asked.await.map_err(|it| it.to_string())?;
            }
            return Ok(mount);
        }
    }
}

fn server_of(world: &World, client: &Client) -> Option<usize> {
    let address = client.meta.server()?;
    let name = address.strip_prefix("mem://");
    world.metadata.iter().position(|it| it.name() == name)
}

fn name(number: u32) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Makes files that contain their names, and opens them for reading. All servers get marks for
/// them.
async fn open(
    reader: &Mount,
    others: &[Mount],
    first: u32,
) -> Result<Vec<(u32, HandleId)>, Status> {
    let (files, root, mut open) = (&reader.files, Identity::root(), Vec::new());
    for number in first..first + FILES {
        let name = name(number);
        others[0].write(&name, 0, &name).await?;
        let inode = files.lookup(&root, files.top(), &name).await?.value.id;
        open.push((number, files.open(&root, inode, Access::Read).await?.handle));
        try_join_all(others.iter().map(|it| it.files.stat(&root, inode))).await?;
    }
    Ok(open)
}

/// Removes the files. Returns how many of them cannot be read after that.
async fn remove(
    reader: &Mount,
    others: &[Mount],
    open: &[(u32, HandleId)],
) -> Result<usize, Status> {
    let (env, root) = (reader.files.env(), Identity::root());
    let removals = open.iter().map(async |(number, _)| {
        let files = &others[*number as usize % others.len()].files;
        env.sleep(REMOVE_EVERY * (number % FILES)).await;
        files.unlink(&root, files.top(), &name(*number)).await
    });
    try_join_all(removals).await?;
    env.sleep(COLLECTED).await;
    let mut lost = 0;
    for (number, handle) in open {
        let read = reader.read_open(*handle).await;
        lost += usize::from(!read.is_ok_and(|bytes| bytes.starts_with(&name(*number))));
    }
    Ok(lost)
}
