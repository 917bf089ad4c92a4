//! Mounts that keep a file open while its layers change (protocol LY3, LY7 to LY9).

use std::{path::Path, time::Duration};

use client::CloneOptions;
use common::env::Env;
use files::{Access, HandleId};
use futures::future::try_join;
use types::{rpc::meta::AttrChange, status::Status, user::Identity};

use crate::{
    history::{CELL_BYTES, Row, cell_bytes, row_of},
    load::{CHUNK_SIZE, Mount},
    scaling::on_servers,
};

/// Longer than a merge and the removal of its old layers take.
const MERGED: Duration = Duration::from_secs(30);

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
        files.sync_data(self.handle).await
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

/// Whether all reads are right, with `mistake` planted in the servers and clients.
///
/// # Errors
/// What else has failed.
pub fn reads_are_right(mistake: Option<&'static str>) -> Result<bool, String> {
    let env = || Env::seeded_with(1, mistake);
    on_servers(1, env, async |world| {
        let connect = |number| Mount::connect(&world.context, number, false);
        let ((one, _), (other, _)) = try_join(connect(1), connect(2)).await?;
        let env = &world.context.env;
        let all = async {
            Ok::<_, Status>(
                overwrite(&one, &other).await?
                    & cut(&one).await?
                    & copy_up(env, &one, &other).await?
                    & merge(env, &one, &other).await?,
            )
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
