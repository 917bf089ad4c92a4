//! Mounts that keep a file open while its layers change (protocol LY3 to LY9).

use std::{path::Path, time::Duration};

use client::{Client, CloneOptions};
use common::env::{Env, Mistake};
use files::{Access, Freshness, HandleId, LastName, ReadInto, WriteOptions};
use futures::future::try_join;
use types::{
    rpc::meta::{AttrChange, LayoutWish, SetLayout, SetLayoutRequest},
    status::Status,
    user::Identity,
};

use crate::{
    history::{CELL_BYTES, Row, cell_bytes, row_of},
    load::{self, CHUNK_SIZE, Mount},
    scaling::on_chains,
    world::World,
};

/// Longer than a merge and the removal of its old layers take.
const MERGED: Duration = Duration::from_secs(30);

/// Enough for a close and for a clone, and less than the time for which a silent client keeps its
/// leases.
const MOMENT: Duration = Duration::from_millis(500);

/// A mount that has the file open.
struct User {
    mount: Mount,
    handle: HandleId,
}

impl User {
    async fn open(mount: &Mount, name: &str, access: Access) -> Result<Self, Status> {
        let (root, files) = (Identity::root(), &mount.files);
        let handle = match access {
            Access::Read => {
                files
                    .open(
                        &root,
                        files
                            .lookup(&root, files.top(), name.as_bytes())
                            .await?
                            .value
                            .id,
                        access,
                    )
                    .await?
                    .handle
            }
            _ => mount.create(name.as_bytes(), access).await?.0,
        };
        Ok(Self {
            mount: mount.clone(),
            handle,
        })
    }

    async fn write(&self, offset: usize, bytes: &[u8]) -> Result<(), Status> {
        let files = &self.mount.files;
        files
            .write_behind(
                self.handle,
                offset as u64,
                files.buffers().copy_from(bytes),
                false,
            )
            .await?;
        files.sync(self.handle).await
    }

    async fn sees(&self, expected: Row) -> Result<bool, Status> {
        Ok(row_of(&self.mount.read_open(self.handle).await?) == Ok(expected))
    }
}

/// Freezes a file.
async fn clone(mount: &Mount, name: &str, number: u64) -> Result<(), Status> {
    let (source, clone) = (format!("/{name}"), format!("/{name}-{number}"));
    mount
        .files
        .filesets(Identity::root())
        .clone(
            Path::new(&source),
            Path::new(&clone),
            CloneOptions::default(),
            drop,
        )
        .await
}

/// The races in which a read is wrong, with `mistake` planted in the servers and clients.
///
/// # Errors
/// What else has failed.
pub fn wrong_reads(mistake: Option<Mistake>) -> Result<Vec<&'static str>, String> {
    let env = || Env::seeded_with(1, mistake);
    on_chains(2, 1, env, async |world| {
        let connect = |number| Mount::connect(&world.context, number);
        let ((one, client), (other, _)) = try_join(connect(1), connect(2)).await?;
        let (env, (early, _)) = (&world.context.env, Mount::connect(&world.context, 3).await?);
        let all = async {
            let races = [
                ("overwrite", overwrite(&one, &other).await?),
                ("cut", cut(&one).await?),
                ("copy_up", copy_up(env, &one, &other).await?),
                ("merge", merge(env, &one, &other).await?),
                ("forgotten", forgotten(env, &one, &other).await?),
                ("other_chain", other_chain(&client, &one, &other).await?),
                ("lost_reply", lost_reply(world, &one, &other).await?),
                ("late_seal", late_seal(env, &one, &other).await?),
                ("closed_early", closed_early(world, &early, &other).await?),
            ];
            let wrong = races.into_iter().filter(|(_, is_right)| !is_right);
            Ok::<_, Status>(wrong.map(|(name, _)| name).collect())
        };
        all.await.map_err(|status| status.to_string())
    })
}

/// One reader knows the old top, and one knows a stack without a top.
async fn overwrite(one: &Mount, other: &Mount) -> Result<bool, Status> {
    let mut is_right = true;
    for (name, opens_early) in [("early", true), ("late", false)] {
        let writer = User::open(one, name, Access::Write).await?;
        writer.write(0, &cell_bytes(1).repeat(4)).await?;
        if !opens_early {
            clone(one, name, 0).await?;
        }
        let reader = User::open(other, name, Access::Read).await?;
        is_right &= reader.sees([1; 4]).await?;
        clone(one, name, 1).await?;
        writer.write(0, &cell_bytes(2)).await?;
        is_right &= reader.sees([2, 1, 1, 1]).await?;
    }
    Ok(is_right)
}

async fn cut(mount: &Mount) -> Result<bool, Status> {
    let (root, user) = (
        Identity::root(),
        User::open(mount, "cut", Access::ReadWrite).await?,
    );
    user.write(0, &cell_bytes(1).repeat(4)).await?;
    clone(mount, "cut", 0).await?;
    user.write(0, &cell_bytes(2)).await?;
    let inode = mount
        .files
        .lookup(&root, mount.files.top(), b"cut")
        .await?
        .value
        .id;
    for length in [0, 4 * CELL_BYTES as u64] {
        let change = AttrChange {
            length: Some(length),
            ..AttrChange::default()
        };
        mount
            .files
            .set_attributes(&root, inode, change, Some(user.handle))
            .await?;
    }
    user.sees([0; 4]).await
}

/// Both copy the same chunk, with more and more time between them.
async fn copy_up(env: &Env, one: &Mount, other: &Mount) -> Result<bool, Status> {
    let (first, second) = (
        User::open(one, "both", Access::ReadWrite).await?,
        User::open(other, "both", Access::ReadWrite).await?,
    );
    first.write(0, &cell_bytes(1).repeat(4)).await?;
    let mut is_right = true;
    for value in 2..60 {
        clone(one, "both", value).await?;
        let bytes = cell_bytes(value);
        let late = async {
            env.sleep(Duration::from_millis(value % 20)).await;
            second.write(CELL_BYTES, &bytes).await
        };
        try_join(first.write(0, &bytes), late).await?;
        is_right &= first.sees([value, value, 1, 1]).await?;
    }
    Ok(is_right)
}

/// The lowest layer is merged and removed, while a reader knows the top above it.
async fn merge(env: &Env, one: &Mount, other: &Mount) -> Result<bool, Status> {
    let writer = User::open(one, "merged", Access::Write).await?;
    writer.write(0, &cell_bytes(1).repeat(4)).await?;
    for number in 0..9 {
        clone(one, "merged", number).await?;
        one.files
            .unlink(
                &Identity::root(),
                one.files.top(),
                format!("merged-{number}").as_bytes(),
            )
            .await?;
        writer
            .write(
                CHUNK_SIZE as usize * (1 + usize::try_from(number).unwrap_or(0)),
                &cell_bytes(2).repeat(5),
            )
            .await?;
    }
    let reader = User::open(other, "merged", Access::Read).await?;
    env.sleep(MERGED).await;
    reader.sees([1; 4]).await
}

/// The top that a writer knows is replaced, removed and forgotten while it is idle (protocol GW1).
async fn forgotten(env: &Env, one: &Mount, other: &Mount) -> Result<bool, Status> {
    let (root, top) = (Identity::root(), one.files.top());
    let idle = User::open(other, "idle", Access::Write).await?;
    let busy = User::open(one, "idle", Access::ReadWrite).await?;
    idle.write(0, &cell_bytes(1).repeat(4)).await?;
    clone(one, "idle", 0).await?;
    let inode = one.files.lookup(&root, top, b"idle").await?.value.id;
    let change = AttrChange {
        length: Some(0),
        ..AttrChange::default()
    };
    one.files
        .set_attributes(&root, inode, change, Some(busy.handle))
        .await?;
    busy.write(0, &cell_bytes(2).repeat(4)).await?;
    one.files.unlink(&root, top, b"idle-0").await?;
    env.sleep(2 * MERGED).await;
    idle.write(0, &cell_bytes(3)).await?;
    busy.sees([3, 2, 2, 2]).await
}

/// A writer goes on to the next chain after a clone.
async fn other_chain(client: &Client, one: &Mount, other: &Mount) -> Result<bool, Status> {
    let layout = Some(LayoutWish {
        stripe_size: Some(2),
        ..LayoutWish::default()
    });
    let (request, deadline) = (
        SetLayoutRequest {
            inode: one.files.top(),
            layout,
        },
        one.files.env().now() + MERGED,
    );
    client
        .meta
        .call_until::<SetLayout>(&Identity::root(), &request, deadline)
        .await?;
    let (writer, reader) = (
        User::open(one, "wide", Access::Write).await?,
        User::open(other, "wide", Access::ReadWrite).await?,
    );
    writer.write(0, &cell_bytes(1)).await?;
    clone(other, "wide", 0).await?;
    writer.write(CHUNK_SIZE as usize, &cell_bytes(2)).await?;
    let files::Read { bytes: read, .. } = other
        .files
        .read(
            reader.handle,
            CHUNK_SIZE.into(),
            ReadInto::Buffer(CHUNK_SIZE, Freshness::UpToEnd),
        )
        .await?;
    Ok(read.is_some_and(|read| read[..] == cell_bytes(2)[..]))
}

/// The reply to an append is lost, and the file is frozen before the append is repeated.
async fn lost_reply(world: &World, one: &Mount, other: &Mount) -> Result<bool, Status> {
    let (writer, reader) = (
        User::open(one, "log", Access::Write).await?,
        User::open(other, "log", Access::ReadWrite).await?,
    );
    let append = |value| {
        let (data, options) = (
            one.files.buffers().copy_from(&cell_bytes(value)).freeze(),
            WriteOptions {
                appends: true,
                is_durable: true,
            },
        );
        one.files.write(writer.handle, 0, data, options)
    };
    append(1).await?;
    let (env, network, storage) = (
        &world.context.env,
        &world.context.network,
        world.hosts[0].name().unwrap_or_default(),
    );
    let mut is_right = true;
    for value in 2..12 {
        let disturb = async {
            env.sleep(Duration::from_millis(100 * value - 150)).await;
            network.cut(storage, &load::name(one.number));
            let cloned = clone(other, "log", value).await;
            network.join();
            cloned
        };
        // So the time of the cut chooses the request whose reply is lost.
        network.set_service_time(storage, Duration::from_millis(100));
        try_join(append(value), disturb).await?;
        one.files.sync(writer.handle).await?;
        network.set_service_time(storage, Duration::ZERO);
        let files::Read { bytes: read, .. } = other
            .files
            .read(
                reader.handle,
                0,
                ReadInto::Buffer(16 * CHUNK_SIZE, Freshness::UpToEnd),
            )
            .await?;
        is_right &= read
            .is_some_and(|read| read[..] == (1..=value).flat_map(cell_bytes).collect::<Vec<_>>());
    }
    Ok(is_right)
}

async fn snapshot(mount: &Mount, name: &str) -> Result<(), Status> {
    mount
        .files
        .filesets(Identity::root())
        .create_snapshot(Path::new("/"), name.as_bytes())
        .await
        .map(drop)
}

/// A reader knows a top that a snapshot has frozen without a seal.
async fn late_seal(env: &Env, one: &Mount, other: &Mount) -> Result<bool, Status> {
    one.write(b"closed", 0, &cell_bytes(1).repeat(4)).await?;
    let reader = User::open(other, "closed", Access::Read).await?;
    env.sleep(MOMENT).await;
    snapshot(one, "late").await?;
    one.write(b"closed", 0, &cell_bytes(2)).await?;
    reader.sees([2, 1, 1, 1]).await
}

/// A writer is cut off for a moment, and `close` may return before its data is sent. The second
/// time, the file has no top.
async fn closed_early(world: &World, early: &Mount, other: &Mount) -> Result<bool, Status> {
    let (env, network, root, mut is_right) = (
        &world.context.env,
        &world.context.network,
        Identity::root(),
        true,
    );
    for value in [1, 2] {
        // Only a mount that has just learned of the free space buffers its writes.
        early.write(b"other", 0, &cell_bytes(value)).await?;
        env.sleep(MOMENT / 5).await;
        let writer = User::open(early, "unsent", Access::Write).await?;
        for server in [world.hosts[0].name(), world.metadata[0].name()]
            .into_iter()
            .flatten()
        {
            network.cut(&load::name(early.number), server);
        }
        let work = async {
            let data = early
                .files
                .buffers()
                .copy_from(&cell_bytes(value).repeat(4));
            early
                .files
                .write_behind(writer.handle, 0, data, false)
                .await?;
            early.close(writer.handle).await?;
            snapshot(other, &value.to_string()).await
        };
        let heal = async {
            env.sleep(MOMENT).await;
            network.join();
            Ok(())
        };
        try_join(work, heal).await?;
        let path = format!("/.snapshots/{value}/unsent");
        let Some(file) = other
            .files
            .locate(&root, path.as_bytes(), LastName::Followed)
            .await?
            .inode
        else {
            return Ok(false);
        };
        let handle = other.files.open(&root, file.id, Access::Read).await?.handle;
        is_right &= User {
            mount: other.clone(),
            handle,
        }
        .sees([value; 4])
        .await?;
        env.sleep(MERGED).await;
    }
    Ok(is_right)
}
