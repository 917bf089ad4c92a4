//! The mount point of a development cluster: creates it, and removes mounts that a crash left
//! behind.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail};
use common::{env::Env, private};
use handover::mount_table;

/// A system call on a mount takes milliseconds. If it takes longer than this, it waits for a dead
/// mount process.
const LIMIT: Duration = Duration::from_secs(5);

/// Prepares the directory `point` for a mount. The mount process of this cluster must not be
/// running, so that a mount of Penstock at this directory was left by a crash and can be removed.
pub(crate) async fn prepare(env: &Env, point: &Path) -> anyhow::Result<()> {
    clear_stale(env, point).await?;
    refuse_foreign(point)?;
    private::make_directory(point, 0o755)
        .with_context(|| format!("cannot use the mount point {}", point.display()))?;
    Ok(())
}

/// Returns an error if another file system is mounted at `point`.
pub(crate) fn refuse_foreign(point: &Path) -> anyhow::Result<()> {
    match mount_table::mounted_at(point)? {
        Some(entry) if !entry.is_penstock() => bail!(
            "the mount point {} is in use: a {} file system is mounted there; choose another one with --mount",
            point.display(),
            entry.kind
        ),
        _ => Ok(()),
    }
}

/// Removes mounts of Penstock at `point` whose process has ended. Keeps all other mounts.
pub(crate) async fn clear_stale(env: &Env, point: &Path) -> anyhow::Result<()> {
    // Several mounts may be stacked on the same directory, but never this many.
    for _ in 0..8 {
        match mount_table::mounted_at(point)? {
            Some(entry) if entry.is_penstock() => {}
            _ => return Ok(()),
        }
        let path = point.to_owned();
        env.timeout(LIMIT, env.blocking(move || fuse::unmount_lazy(&path)))
            .await
            .with_context(|| format!("unmount {}", point.display()))??;
    }
    bail!(
        "{} is still mounted; unmount it with `umount -l`",
        point.display()
    )
}
