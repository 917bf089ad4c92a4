//! A mount turns to another metadata server while other mounts remove the files that it has open (protocol LE5 and MS1).

use std::time::Duration;

use common::env::Env;
use files::{Access, HandleId};
use futures::future::try_join_all;
use net::Gone;
use types::{status::Status, user::Identity};

use crate::{load::Mount, scaling::on_servers, world::World};

/// So many mounts remove files, so that each server has some of them.
const REMOVERS: u32 = 8;
/// The files of one move, and the time between two removals. Together they last longer than the move.
const FILES: u32 = 160;
const REMOVE_EVERY: Duration = Duration::from_millis(40);
/// From the new start of a server until shortly before its clients return.
const AWAY: Duration = Duration::from_secs(58);
/// After this time, the chunks of removed files are gone.
const COLLECTED: Duration = Duration::from_secs(10);

/// How many open files a mount loses when its server dies, and when it returns to that server. `mistake` is planted in the servers.
///
/// # Errors
/// What else has failed.
pub fn lost(mistake: Option<&'static str>) -> Result<[usize; 2], String> {
    let env = || Env::seeded_with(1, mistake);
    on_servers(3, env, async |world| {
        let (context, text) = (world.context.clone(), |status: Status| status.to_string());
        let (reader, client) = Mount::connect(&context, 0, false).await?;
        let removers = (1..=REMOVERS).map(|number| Mount::connect(&context, number, false));
        let removers = try_join_all(removers).await?;
        let removers: Vec<Mount> = removers.into_iter().map(|(mount, _)| mount).collect();
        let first = open(&reader, &removers, 0).await.map_err(text)?;
        let second = open(&reader, &removers, FILES).await.map_err(text)?;
        let own = |world: &World| {
            let is_own = |name| client.meta.server().as_deref() == Some(&format!("mem://{name}"));
            let mut servers = world.metadata.iter();
            servers.position(|server| server.name().is_some_and(is_own))
        };
        let server = own(world).ok_or("the reader has no server")?;
        world.metadata[server].end(Gone::Silent);
        let after_death = remove(&reader, &removers, &first).await.map_err(text)?;
        world.metadata[server].start().await?;
        context.env.sleep(AWAY).await;
        let before = own(world);
        let after_return = remove(&reader, &removers, &second).await.map_err(text)?;
        match before != Some(server) && own(world) == Some(server) {
            true => Ok([after_death, after_return]),
            false => Err("the reader has not returned while the files were removed".to_owned()),
        }
    })
}

fn name(number: u32) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Makes files that contain their names, and opens them for reading. All servers get marks for them.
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
