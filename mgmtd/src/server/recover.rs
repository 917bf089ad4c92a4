//! Makes the data directory of a new manager when all managers are lost (protocol RM3 to RM7). It
//! uses no network.

use std::{
    io,
    path::{Path, PathBuf},
};

use common::{
    data_dir::{DataDir, DataDirError},
    env::Env,
    text::some_of,
};
use role::{Role as _, StoredMap};
use types::{access::PublicKey, id::NodeId, version::RoutingVersion};

use crate::{
    config::MgmtdConfig,
    raft::offline,
    state::{cluster::Cluster, recovery},
};

/// What to recover from, and to.
#[derive(Debug)]
pub struct Recovery<'a> {
    /// Files `MAP`, or directories of storage nodes and of stopped managers.
    pub from: &'a [PathBuf],
    /// The new data directory.
    pub data: &'a Path,
    /// The address of the new manager, without a key.
    pub address: &'a str,
    /// The keys of the new manager and of its operator.
    pub keys: [PublicKey; 2],
    /// Whether to continue although acknowledged writes may be lost.
    pub accepts_loss: bool,
}

/// What was recovered.
#[derive(Debug)]
pub struct Recovered {
    /// The id of the new manager.
    pub manager: NodeId,
    /// Its address, with its key unless the cluster is open.
    pub address: String,
    /// The version of the new map.
    pub version: RoutingVersion,
    /// The number of chains.
    pub chains: usize,
    /// Those of them that may have lost writes.
    pub uncertain: usize,
    /// Whether jobs and the numbers of replicas were kept.
    pub has_jobs: bool,
    /// Whether settings were kept.
    pub has_settings: bool,
}

/// Why nothing was recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The sources cannot be used.
    #[error("{0}")]
    Sources(String),
    /// The new directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Its files cannot be written.
    #[error("cannot write the log of the new manager: {0}")]
    Io(#[from] io::Error),
}

/// Recovers the managers' state. `warn` gets a sentence about each source that cannot be read, and
/// therefore counts as missing.
///
/// # Errors
/// See `RecoverError`.
pub async fn recover(
    env: &Env,
    request: Recovery<'_>,
    mut warn: impl FnMut(String),
) -> Result<Recovered, RecoverError> {
    let (mut files, mut managers) = (Vec::new(), Vec::new());
    for path in request.from {
        let below = path.join("data");
        let path = if below.is_dir() { &below } else { path };
        let read = match (path.is_dir(), path.join("raft.log").exists()) {
            (true, true) => read_manager(env, path)
                .await
                .map(|state| managers.push(state)),
            (true, false) => {
                StoredMap::read(&path.join(StoredMap::FILE)).map(|file| files.push(file))
            }
            (false, _) => StoredMap::read(path).map(|file| files.push(file)),
        };
        if let Err(error) = read {
            warn(format!("{} counts as missing: {error}", path.display()));
        }
    }
    let rebuilt =
        recovery::rebuild(&files, &managers, request.keys).map_err(RecoverError::Sources)?;
    let (cluster, uncertain) = (&rebuilt.cluster, rebuilt.uncertain);
    if uncertain > 0 && !request.accepts_loss {
        return Err(RecoverError::Sources(format!(
            "{uncertain} chains may have newer data on nodes whose files MAP are missing: {}. Add these files. If the nodes are lost for ever, \
             --accept-loss continues without them, and writes that only they have are lost",
            some_of(rebuilt.missing.iter().map(NodeId::to_string))
        )));
    }
    let address = if cluster.access.principals.is_empty() {
        request.address.to_owned()
    } else {
        format!("{}#{}", request.address, request.keys[0])
    };
    let data = role::open_data_dir::<MgmtdConfig>(env, request.data).await?;
    offline::write(env, data.path(), rebuilt.manager, &address, cluster).await?;
    cluster
        .routing
        .cluster
        .map(|id| data.join_cluster(id))
        .transpose()?;
    Ok(Recovered {
        manager: rebuilt.manager,
        address,
        version: cluster.routing.version,
        chains: cluster.routing.chains.len(),
        uncertain,
        has_jobs: rebuilt.has_jobs,
        has_settings: !managers.is_empty(),
    })
}

async fn read_manager(env: &Env, dir: &Path) -> io::Result<Cluster> {
    let _locked = DataDir::open_existing(dir, MgmtdConfig::NAME, MgmtdConfig::FORMAT)
        .map_err(io::Error::other)?;
    offline::read(env, dir).await
}
