//! The key of a mount with several holders (protocol KU14).
//!
//! Kubernetes replaces the cluster file when its Secret changes. But the id of a client belongs to
//! its key (protocol AU9), so all serving processes of a mount use the key of the first one. The
//! holders keep it as a file in memory.

use std::{
    fs::File,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::FileExt as _,
    },
    path::Path,
};

use discovery::ClusterConfig;
use handover::{
    Kept,
    store::{Channel, Descriptors},
};
use net::protection::SecretKey;
use rustix::fs::{MemfdFlags, memfd_create};

const NAME: &str = "key";

fn read(file: OwnedFd) -> anyhow::Result<SecretKey> {
    let file = File::from(file);
    let mut text = vec![0; usize::try_from(file.metadata()?.len())?];
    file.read_exact_at(&mut text, 0)?;
    Ok(str::from_utf8(&text)?.parse()?)
}

/// Puts the key of the first process into `config`. Returns whether that had another one.
pub(super) fn use_first(
    holder: &Channel,
    left: &mut Descriptors,
    config: &mut ClusterConfig,
) -> anyhow::Result<bool> {
    if let Some(file) = left.remove(NAME).and_then(|mut set| set.pop()) {
        let first = Some(read(file)?);
        return Ok(std::mem::replace(&mut config.key.0, first.clone()) != first);
    }
    if let Some(key) = &config.key.0 {
        let file = File::from(memfd_create("penstock-key", MemfdFlags::CLOEXEC)?);
        file.write_all_at(key.to_secret_text().as_bytes(), 0)?;
        holder.keep(NAME, &[file.as_fd()])?;
    }
    Ok(false)
}

/// Whether the cluster file has another key than the mount.
pub(super) fn is_outdated(kept: &Kept, cluster: &Path) -> bool {
    let own = kept
        .copies(NAME)
        .ok()
        .and_then(|mut set| read(set.pop()?).ok());
    own.is_some() && ClusterConfig::load(cluster).is_ok_and(|config| config.key.0 != own)
}
