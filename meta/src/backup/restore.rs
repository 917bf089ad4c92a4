//! Creates the data directory of a new metadata server from a backup.
//!
//! ```text
//! DATA/restoring/   everything, until it is complete and on stable storage
//! DATA/...          then the files are moved here, VERSION last: no server starts without that file
//! ```

use std::{fs, io, os::unix::fs::DirBuilderExt as _, path::Path, time::Duration};

use common::{data_dir::DataDir, env::Env, shutdown::Shutdown};
use futures::future::BoxFuture;
use kv::{
    Kv,
    embedded::{EmbeddedConfig, EmbeddedKv, SyncPolicy},
};
use types::{chain::ChainTable, routing::RoutingInfo, rpc::meta::Loss, status::Status};

use super::{
    BackupError, Progress, Unfinished,
    held::HeldFiles,
    inspect::{self, Inspected},
    losses::{self, Changes},
    records::{KeyValue, RecordReader},
    rewrite::Rewriter,
    sync_dir,
};
use crate::{error::MetaError, remote::chunks::Chunks, store};

const RESTORING: &str = "restoring";
/// The file that marks a data directory.
const VERSION: &str = "VERSION";
/// The bytes of the backup that are restored in one transaction. The paths of files that lack
/// chunks are added to them.
const TRANSACTION_BYTES: usize = 128 << 10;
/// The sync interval of the store. It can be long, because everything is synced at the end.
const SYNC_DELAY: Duration = Duration::from_secs(10);

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The backup.
    pub backup: Inspected,
    /// The paths of the files that lack chunks or are possibly outdated.
    pub lacking: Vec<(Loss, Vec<u8>)>,
    /// The number of files with another length than in the backup, because they were written or
    /// truncated since.
    pub changed: u64,
    /// The number of files that have chunks but are not in the backup.
    pub newer: u64,
}

/// Restores the namespace in `backup` to `data`, a directory that is missing or empty. The files
/// are compared with what `chunks` hold according to `map`. If the future is dropped before it
/// ends, `data` is left empty.
///
/// # Errors
/// See `BackupError`.
pub fn restore<'a>(
    env: &'a Env,
    chunks: &'a dyn Chunks,
    map: &'a RoutingInfo,
    backup: &'a Path,
    data: &'a Path,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Restored, BackupError>> {
    Box::pin(async move {
        check_empty(data, None)?;
        let (source, watched) = (backup.to_owned(), progress.clone());
        let inspected = env.blocking(move || inspect::inspect(&source, &watched));
        let inspected = inspected.await?;
        check_cluster(map, &inspected)?;
        let changes = compare(chunks, map, &inspected).await;
        let changes = changes.map_err(|status| BackupError::Remote {
            action: "compare the files with their chunks",
            status,
        })?;
        let mut new = fs::DirBuilder::new();
        let made = new.recursive(true).mode(0o700).create(data);
        made.map_err(BackupError::io("create the directory", data))?;
        let unfinished = Unfinished::create(&data.join(RESTORING), "; it must be empty")?;
        // Another restore may have ended since the first check.
        check_empty(data, Some(RESTORING))?;
        let reader = inspect::open(backup, &inspected.manifest)?;
        let newer = changes.newer;
        let mut rewriter = Rewriter::new(changes, inspected.manifest.taken_ns);
        fill(env, &data.join(RESTORING), reader, &mut rewriter, progress).await?;
        publish(data, unfinished)?;
        let (mut lacking, changed) = rewriter.into_lacking();
        lacking.sort_unstable();
        Ok(Restored {
            backup: inspected,
            lacking,
            changed,
            newer,
        })
    })
}

/// Checks that the backup is of this cluster. Compared with the chains of another one, every file
/// would seem to be lost.
fn check_cluster(map: &RoutingInfo, backup: &Inspected) -> Result<(), BackupError> {
    let here = map.cluster.map(|id| id.to_string());
    if let (Some(made), Some(here)) = (&backup.manifest.cluster, here)
        && *made != here
    {
        let made = made.clone();
        return Err(BackupError::OtherCluster { made, here });
    }
    let is_known = |table: &&ChainTable| map.tables.get(&(table.id, table.version)) == Some(*table);
    match backup.tables.iter().find(|table| !is_known(table)) {
        Some(table) => Err(BackupError::OtherChains {
            table: table.id,
            version: table.version,
        }),
        None => Ok(()),
    }
}

async fn compare(
    chunks: &dyn Chunks,
    map: &RoutingInfo,
    backup: &Inspected,
) -> Result<Changes, Status> {
    let mut held = HeldFiles::begin(chunks, map).await?;
    losses::compare(&backup.checked, backup.holes.as_ref(), &mut held).await
}

/// Checks that the directory is missing or has only the entry `own`: existing data is never
/// overwritten.
fn check_empty(data: &Path, own: Option<&str>) -> Result<(), BackupError> {
    let path = data.to_owned();
    let is_own = |entry: &fs::DirEntry| own.is_some_and(|own| entry.file_name() == own);
    let first = match fs::read_dir(data) {
        Ok(mut entries) => entries.find(|entry| !entry.as_ref().is_ok_and(is_own)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(BackupError::io("list", data)(error)),
    };
    match first {
        None => Ok(()),
        Some(Ok(entry)) if entry.file_name() == RESTORING => {
            let hint = " and contains an unfinished restore; if no restore is running, remove it";
            Err(BackupError::Exists { path, hint })
        }
        Some(_) => {
            let hint =
                " and is not empty; choose an empty directory, or move the files elsewhere first";
            Err(BackupError::Exists { path, hint })
        }
    }
}

/// Creates a data directory with these records.
async fn fill(
    env: &Env,
    path: &Path,
    reader: RecordReader,
    rewriter: &mut Rewriter,
    progress: &Progress,
) -> Result<(), BackupError> {
    let dir = DataDir::open(path, "meta", store::server::format::FORMAT)?;
    let config = EmbeddedConfig {
        // The store is filled like a cache, without a sync for each commit.
        sync: SyncPolicy::Chains,
        cache_sync_delay: SYNC_DELAY,
        short_lived: store::short_lived(),
        ..EmbeddedConfig::default()
    };
    // This must live as long as the store: a signal without its sender counts as triggered.
    let shutdown = Shutdown::new();
    let kv = EmbeddedKv::open(env, &path.join("kv"), config, shutdown.signal())?;
    let copied = copy(env, &*kv, reader, rewriter, progress).await;
    let closed = kv.close().await;
    copied?;
    closed.map_err(MetaError::from)?;
    drop(dir);
    Ok(())
}

async fn copy(
    env: &Env,
    kv: &dyn Kv,
    mut reader: RecordReader,
    rewriter: &mut Rewriter,
    progress: &Progress,
) -> Result<(), BackupError> {
    loop {
        let (records, rest) = env.blocking(move || next_records(reader)).await?;
        reader = rest;
        // A cache leaves this check to its owner.
        if kv.is_full() {
            return Err(MetaError::from(kv::KvError::Full).into());
        }
        if records.is_empty() {
            let mut txn = kv.begin();
            rewriter.finish(&mut *txn);
            txn.commit().await.map_err(MetaError::from)?;
            kv.sync().await.map_err(MetaError::from)?;
            return Ok(());
        }
        let mut txn = kv.begin();
        for (key, value) in &records {
            rewriter.write(&mut *txn, key, value);
        }
        txn.commit().await.map_err(MetaError::from)?;
        let bytes = records.iter().map(|(key, value)| key.len() + value.len());
        progress.add(records.len(), bytes.sum())?;
    }
}

/// Reads the records of one transaction; none at the end.
fn next_records(mut reader: RecordReader) -> Result<(Vec<KeyValue>, RecordReader), BackupError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    while bytes < TRANSACTION_BYTES
        && let Some((key, value)) = reader.read_next()?
    {
        bytes += key.len() + value.len();
        records.push((key, value));
    }
    Ok((records, reader))
}

/// Moves everything to the data directory. After a crash in the middle, the directory has no
/// VERSION file and is refused.
fn publish(data: &Path, unfinished: Unfinished) -> Result<(), BackupError> {
    let made = data.join(RESTORING);
    sync_dir(&made)?;
    let entries = fs::read_dir(&made).map_err(BackupError::io("list", &made))?;
    for entry in entries {
        let name = entry.map_err(BackupError::io("list", &made))?.file_name();
        if name != VERSION {
            place(&made, data, name.as_ref())?;
        }
    }
    sync_dir(data)?;
    place(&made, data, VERSION.as_ref())?;
    // Removes the directory, which is empty now.
    drop(unfinished);
    sync_dir(data)
}

fn place(from: &Path, to: &Path, name: &Path) -> Result<(), BackupError> {
    let from = from.join(name);
    let moved = fs::rename(&from, to.join(name));
    moved.map_err(BackupError::io("move", &from))
}
