//! The file `MAP` in the data directory of a node: the newest map and list of keys (protocol RM1,
//! `docs/internals/format/disk.md`).
//!
//! Invariant: a target uses a map only when that one or a newer one is durable in the file, or
//! while the node reports that it cannot write the file. It continues then, because a full or
//! broken root disk must not stop the chains on the other disks.

use std::{
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use common::{data_dir, env::Env, shutdown::ShutdownSignal};
use role::StoredMap;
use tokio::sync::watch;
use types::{
    id::NodeId, routing::RoutingInfo, rpc::access::PrincipalList, version::RoutingVersion,
};

/// A write that takes longer counts as failed. Chains that have changed wait for it.
const WRITE_LIMIT: Duration = Duration::from_secs(5);
/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(1);

/// Whose file it is, and where.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) node: NodeId,
    pub(crate) dir: PathBuf,
}

/// Reads the file in a data directory. A damaged one counts as missing, because the other nodes
/// have the map too. Blocks.
pub(crate) fn load(dir: &Path) -> StoredMap {
    let path = dir.join(StoredMap::FILE);
    StoredMap::read(&path).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::error!(file = %path.display(), %error, "cannot read the stored map; this node takes that of the managers unchecked");
        }
        StoredMap::default()
    })
}

/// Which map the file has. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct MapFile(watch::Sender<Written>);

#[derive(Debug, Default)]
enum Written {
    /// The node has no data directory, as in the simulation.
    #[default]
    Never,
    UpTo(RoutingVersion),
    Failed(String),
}

impl MapFile {
    /// Waits until targets may use the map with this version.
    pub(crate) async fn until_usable(&self, version: RoutingVersion) {
        let mut written = self.0.subscribe();
        let usable = written.wait_for(|written| match written {
            Written::UpTo(stored) => *stored >= version,
            Written::Never | Written::Failed(_) => true,
        });
        // This cannot fail, because the sender exists as long as `self`.
        let _gone = usable.await.is_err();
    }

    /// Why the file is not current.
    pub(crate) fn failure(&self) -> Option<String> {
        match &*self.0.borrow() {
            Written::Failed(reason) => Some(reason.clone()),
            Written::Never | Written::UpTo(_) => None,
        }
    }

    fn fail(&self, dir: &Path, error: &io::Error) {
        let reason = format!("{}: {error}", dir.join(StoredMap::FILE).display());
        if self.failure().is_none() {
            tracing::error!(
                reason,
                "cannot store the map; this node continues without that"
            );
        }
        self.0.send_replace(Written::Failed(reason));
    }
}

/// Makes the targets wait for the file from now on. The returned task writes each new map and list
/// into it, until shutdown.
pub(crate) fn keep(
    env: Env,
    file: MapFile,
    Owner { node, dir }: Owner,
    mut maps: watch::Receiver<Arc<RoutingInfo>>,
    mut keys: PrincipalList,
    mut lists: watch::Receiver<Arc<PrincipalList>>,
    mut end: ShutdownSignal,
) -> impl Future<Output = ()> + Send {
    file.0.send_replace(Written::UpTo(RoutingVersion(0)));
    let writing = async move {
        loop {
            let (map, list) = (
                maps.borrow_and_update().clone(),
                lists.borrow_and_update().clone(),
            );
            if list.version > keys.version {
                keys = PrincipalList::clone(&list);
            }
            let stored = StoredMap {
                map: RoutingInfo::clone(&map),
                keys: keys.clone(),
                node,
            };
            write(&env, &file, &dir, stored).await;
            tokio::select! {
                Ok(()) = maps.changed() => {}
                Ok(()) = lists.changed() => {}
                () = env.sleep(RETRY), if file.failure().is_some() => {}
                else => return,
            }
        }
    };
    async move {
        tokio::select! {
            () = writing => {}
            () = end.wait() => {}
        }
    }
}

async fn write(env: &Env, file: &MapFile, dir: &Path, stored: StoredMap) {
    let (version, path) = (stored.map.version, dir.to_owned());
    let replace = move || data_dir::write_into(&path, StoredMap::FILE, &stored.to_bytes());
    let mut writing = pin!(env.blocking(replace));
    let written = match env.timeout(WRITE_LIMIT, &mut writing).await {
        Ok(written) => written,
        Err(_) => {
            file.fail(dir, &io::ErrorKind::TimedOut.into());
            writing.await
        }
    };
    match written {
        Ok(()) => drop(file.0.send_replace(Written::UpTo(version))),
        Err(error) => file.fail(dir, &error),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Checks protocol RM1.
    #[test]
    fn a_map_is_usable_when_it_is_stored_or_a_failure_is_reported() {
        let file = MapFile::default();
        file.0.send_replace(Written::UpTo(RoutingVersion(4)));
        let is_usable = |version| {
            file.until_usable(RoutingVersion(version))
                .now_or_never()
                .is_some()
        };
        assert!(is_usable(4) && !is_usable(5));
        file.fail(Path::new("/data"), &io::ErrorKind::StorageFull.into());
        assert!(is_usable(5) && file.failure().unwrap().contains("/data/MAP"));
    }
}
