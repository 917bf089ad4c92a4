//! Creates a backup.

use std::{collections::BTreeMap, fs, io::Write as _, path::Path};

use common::env::Env;
use futures::future::BoxFuture;
use serde::Serialize;
use types::{
    chain::{Chain, ChainTable},
    node::Node,
    routing::RoutingInfo,
    rpc::backup::{ReadBackupReply, ReadBackupRequest},
    status::Status,
    target::Target,
};

use super::{
    BackupError, Progress, Unfinished,
    check::Checked,
    holes::{self, Holes},
    inspect::{self, Inspected},
    manifest::{self, Manifest},
    records::{RecordWriter, Sum, create_file},
    source::Source,
    sync_dir,
};
use crate::remote::chunks::Chunks;

/// The part of the managers' map that a backup contains, as JSON: it says where the chunks of the
/// files are.
#[derive(Debug, Serialize)]
struct Map<'a> {
    version: u64,
    nodes: Vec<&'a Node>,
    targets: Vec<&'a Target>,
    chains: Vec<&'a Chain>,
    tables: Vec<&'a ChainTable>,
}

/// Creates a backup in `dir`, which must not exist. If the future is dropped before it ends, it
/// removes what it has created.
///
/// # Errors
/// See `BackupError`.
pub fn create<'a>(
    env: &'a Env,
    source: &'a dyn Source,
    chunks: &'a dyn Chunks,
    dir: &'a Path,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Inspected, BackupError>> {
    Box::pin(async move {
        if fs::symlink_metadata(dir).is_ok() {
            let path = dir.to_owned();
            let hint = "; choose a directory that does not exist yet";
            return Err(BackupError::Exists { path, hint });
        }
        let mut name = dir.file_name().unwrap_or_default().to_owned();
        name.push(".partial");
        let partial = inspect::parent(dir).join(name);
        let hint = ": another backup is being created there, or was interrupted; if none is being created, remove the directory";
        let unfinished = Unfinished::create(&partial, hint)?;
        let begun = source.begin().await.map_err(remote("begin a backup"))?;
        let namespace = copy(env, source, &partial, progress).await?;
        // The server drops the snapshot by itself after a while.
        if let Err(status) = source.end().await {
            tracing::info!(%status, "the metadata server keeps the snapshot of this backup for a while");
        }
        let map = source.map();
        let mut files = BTreeMap::from([
            (manifest::NAMESPACE.to_owned(), namespace),
            (manifest::MAP.to_owned(), write_map(&partial, &map)?),
        ]);
        let (written, watched) = (partial.clone(), progress.clone());
        let checked = env.blocking(move || inspect::check(&written, namespace, &watched));
        let checked = checked.await?;
        let holes = find_holes(source, chunks, &map, &checked).await;
        if let Some(holes) = &holes {
            let sum = holes::write(&partial.join(manifest::HOLES), holes)?;
            files.insert(manifest::HOLES.to_owned(), sum);
        }
        let manifest = Manifest {
            format: manifest::FORMAT,
            namespace_format: begun.format,
            cluster: map.cluster.map(|id| id.to_string()),
            taken_ns: begun.taken_ns,
            files,
        };
        manifest.write(&partial)?;
        sync_dir(&partial)?;
        fs::rename(&partial, dir).map_err(BackupError::io("rename", &partial))?;
        unfinished.keep();
        sync_dir(inspect::parent(dir))?;
        if let Err(status) = source.note(manifest.taken_ns).await {
            tracing::warn!(%status, "the backup is complete, but `penstock status` will not show it");
        }
        Ok(Inspected {
            manifest,
            tables: map.tables.into_values().collect(),
            holes,
            checked,
        })
    })
}

/// Returns `None` if a chain does not answer: that must not prevent a backup.
async fn find_holes(
    source: &dyn Source,
    chunks: &dyn Chunks,
    map: &RoutingInfo,
    checked: &Checked,
) -> Option<Holes> {
    if source.is_past() {
        return Some(holes::of_records(checked));
    }
    match holes::find(source, chunks, map, checked).await {
        Ok(holes) => Some(holes),
        Err(status) => {
            tracing::warn!(%status, "cannot ask the chains which files have holes");
            None
        }
    }
}

fn remote(action: &'static str) -> impl FnOnce(Status) -> BackupError {
    move |status| BackupError::Remote { action, status }
}

async fn copy(
    env: &Env,
    source: &dyn Source,
    dir: &Path,
    progress: &Progress,
) -> Result<Sum, BackupError> {
    let mut writer = RecordWriter::create(&dir.join(manifest::NAMESPACE))?;
    let mut request = ReadBackupRequest { after: Vec::new() };
    loop {
        let page = source.read(&request).await;
        let ReadBackupReply { records, more } = page.map_err(remote("read the records"))?;
        if let Some((last, _)) = records.last() {
            request.after.clone_from(last);
        }
        let bytes = records.iter().map(|(key, value)| key.len() + value.len());
        progress.add(records.len(), bytes.sum())?;
        let write = move || {
            for (key, value) in &records {
                writer.write(key, value)?;
            }
            Ok::<_, BackupError>(writer)
        };
        writer = env.blocking(write).await?;
        if !more {
            return env.blocking(move || writer.finish()).await;
        }
    }
}

fn write_map(dir: &Path, map: &RoutingInfo) -> Result<Sum, BackupError> {
    let shown = Map {
        version: map.version.0,
        nodes: map.nodes.values().collect(),
        targets: map.targets.values().collect(),
        chains: map.chains.values().collect(),
        tables: map.tables.values().collect(),
    };
    let path = dir.join(manifest::MAP);
    let mut file = create_file(&path)?;
    let mut write = || {
        let text = serde_json::to_vec_pretty(&shown)?;
        file.write_all(&text)?;
        file.sync_all()?;
        Ok(Sum::of(&text))
    };
    write().map_err(BackupError::io("write", &path))
}
