//! Finds the disks of a node in the configured directories and opens them.
//!
//! A disk that does not work is reported as failed, and the others are used. Nothing is written
//! into a directory that `admission` refuses.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use common::{buf::BufPool, data_dir::DataDir, env::Env};
use engine::{Engine, disk_dir};
use futures::future::join_all;
use types::id::DiskId;

use super::{
    OpenedDisk,
    admission::{DiskDecision, FoundDirectory, Membership, Verdict, admit},
    mark::{self, Mark, Owner},
};
use crate::config::StorageConfig;

/// A disk whose mark cannot be read within this time hangs.
const LOOK_LIMIT: Duration = Duration::from_secs(30);

/// Why a disk is refused that should have targets, and has none.
const INCOMPLETE: &str = "it should have targets, but its records are missing. If it is being copied, start the node again when that has ended. \
                          If it is lost, empty the directory, and see `penstock admin disk init --help`";

/// Reads the marks of the configured directories. The default disk stays in use while it has
/// targets, also if `disks` was set since.
pub(crate) async fn look_at_all(
    env: &Env,
    config: &StorageConfig,
    membership: &Membership,
) -> Vec<FoundDirectory> {
    let (mut found, default) = (look(env, config.disk_dirs()).await, config.default_disk());
    if !membership.is_new() && found.iter().all(|it| it.dir != default) {
        let id_of = |it: &FoundDirectory| match &it.mark {
            Ok(Some(Mark::Used(owner))) => Some(owner.id),
            _ => None,
        };
        // It may have been copied to one of the others.
        let is_needed =
            |id| membership.opened.contains(&id) && found.iter().all(|it| id_of(it) != Some(id));
        let mut default = look(env, vec![default]).await;
        default.retain(|it| id_of(it).is_some_and(is_needed));
        found.extend(default);
    }
    found
}

/// Reads the marks. Changes nothing.
async fn look(env: &Env, dirs: Vec<PathBuf>) -> Vec<FoundDirectory> {
    let look = async |dir: PathBuf| {
        let read = {
            let dir = dir.clone();
            env.blocking(move || Mark::look(&dir))
        };
        let mark = env.timeout(LOOK_LIMIT, read).await;
        let mark = mark.unwrap_or_else(|_| {
            let seconds = LOOK_LIMIT.as_secs();
            Err(format!("the disk does not answer within {seconds} s"))
        });
        FoundDirectory { dir, mark }
    };
    join_all(dirs.into_iter().map(look)).await
}

/// Opens all disks that may be used, in parallel.
pub(crate) async fn open(
    env: &Env,
    config: &StorageConfig,
    buffers: &BufPool,
    membership: &Membership,
    found: Vec<FoundDirectory>,
) -> Vec<OpenedDisk> {
    let open = |(decision, found)| open_one(env, config, buffers, membership, decision, found);
    let admitted = admit(membership, &found).into_iter().zip(found);
    join_all(admitted.map(open)).await
}

/// Opens one disk, if the decision allows that.
pub(crate) async fn open_one(
    env: &Env,
    config: &StorageConfig,
    buffers: &BufPool,
    membership: &Membership,
    admission: DiskDecision,
    found: FoundDirectory,
) -> OpenedDisk {
    let (index, dir, seen) = (admission.index, found.dir, found.mark.ok().flatten());
    let id = match admission.verdict {
        Verdict::Known(id) => id,
        Verdict::New | Verdict::Unmarked | Verdict::Refused(_) => DiskId(env.random_u128()),
    };
    let owner = Owner {
        id,
        cluster: membership.cluster,
        node: membership.node,
        index,
    };
    let claimed = {
        let dir = dir.clone();
        env.blocking(move || claim(&dir, admission.verdict, seen, owner))
            .await
    };
    let mut engine = match claimed {
        Ok(held) => Engine::open_locked(env, held, config.engine(), buffers.clone())
            .await
            .map_err(|error| error.to_string()),
        Err(reason) => Err(reason),
    };
    // It would be filled anew under its old id. If the missing files arrive later, its targets are
    // old although the map relies on them.
    if let Ok(empty) = &engine
        && membership.opened.contains(&id)
        && empty.targets().is_empty()
    {
        empty.close().await;
        engine = Err(INCOMPLETE.to_owned());
    }
    match &engine {
        Ok(_) => tracing::info!(disk = index.0, dir = %dir.display(), "disk in use"),
        Err(reason) => {
            tracing::error!(disk = index.0, dir = %dir.display(), reason, "disk out of service");
        }
    }
    OpenedDisk {
        index,
        id,
        dir,
        engine,
    }
}

/// Locks the directory of a disk, and gives a new disk its owner. Blocks.
fn claim(
    dir: &Path,
    verdict: Verdict,
    mut seen: Option<Mark>,
    owner: Owner,
) -> Result<DataDir, String> {
    let is_new = match verdict {
        Verdict::Refused(reason) => return Err(reason),
        Verdict::Known(_) => false,
        Verdict::New => true,
        Verdict::Unmarked => {
            mark::make(dir, None).map_err(|error| error.to_string())?;
            seen = Some(Mark::New { replaces: None });
            true
        }
    };
    // The disk may have been unmounted, or another one mounted, since its mark was read. Locking
    // writes files, so it is checked before too.
    let check = |now: Option<Mark>| {
        (now == seen)
            .then_some(())
            .ok_or("its mark has changed while it was being opened")
    };
    check(Mark::look(dir)?)?;
    let held = disk_dir(dir).map_err(|error| error.to_string())?;
    check(Mark::of(&held)?)?;
    if is_new {
        Mark::Used(owner)
            .write(&held)
            .map_err(|error| error.to_string())?;
    }
    Ok(held)
}
