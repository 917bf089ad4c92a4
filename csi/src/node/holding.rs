//! The driver as a holder that never serves: it keeps the mount alive while the pod of the mount is
//! away (protocol KU14, KU17).

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use common::env::Env;
use handover::{
    Kept,
    holders::{Holders, abort_mount},
    mount_table::is_bound_elsewhere,
};
use tonic::Status;

use super::{bind, source};

/// How often it looks whether the mount is served.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long it stays in any case when it is asked to end.
const LEAVE_PAUSE: Duration = Duration::from_secs(1);
/// How long it waits at its end for another holder, if it is the only one. Kubernetes waits for
/// 30 s by default.
const LEAVE_LIMIT: Duration = Duration::from_secs(20);

/// Keeps the descriptors of the mount open while the mount's own pod is away.
pub(super) struct Holding {
    env: Env,
    point: PathBuf,
    kept: Kept,
    holders: Holders,
    directory: File,
}

impl Holding {
    pub(super) fn new(env: &Env, directory: &Path, point: PathBuf) -> io::Result<Self> {
        let kept = Kept::default();
        Ok(Self {
            env: env.clone(),
            point,
            holders: Holders::join(env, directory, &kept)?,
            directory: File::open(directory)?,
            kept,
        })
    }

    /// Succeeds if a process serves the mount, and this one has a copy.
    pub(super) fn check(&self) -> Result<(), Status> {
        let is_attached = bind::mounted_at(&self.point).is_ok_and(|it| it.is_some());
        match self.kept.is_served() {
            true if is_attached => Ok(()),
            true => Err(source::not_mounted()),
            false => Err(self.silence()),
        }
    }

    /// Explains why the mount does not answer.
    pub(super) fn silence(&self) -> Status {
        Status::unavailable(if self.kept.is_served() {
            "the mount does not answer in time, and programs wait; see `penstock status`"
        } else {
            "no process serves the mount of this node, and programs wait; see the pod of the mount"
        })
    }

    /// The cause and the remedy, if the mount is fenced (protocol KU27).
    pub(super) fn fence(&self) -> Option<String> {
        let cause = self.holders.fence()?;
        Some(format!(
            "the mount of this node is fenced, so changes and writes fail; delete all pods of the node that can write a volume, and the fence is lifted. The cause: {cause}"
        ))
    }

    /// Keeps the mount from being replaced until the file is closed.
    pub(super) fn begin_publishing(&self) -> Result<File, Status> {
        let lock = self.holders.begin_publishing();
        let lock = lock.map_err(|error| {
            Status::internal(format!("cannot lock the directory of the holders: {error}"))
        })?;
        lock.ok_or_else(|| {
            Status::unavailable(
                "the file system is being mounted anew, for a new version or a new key",
            )
        })
    }

    /// Ends the mount whenever nothing has served it for `limit`. Returns only if no other holder
    /// can reach this one any more.
    pub(super) async fn watch(&self, limit: Duration) -> anyhow::Error {
        let mut served = self.env.now();
        loop {
            if self.directory.metadata().is_ok_and(|it| it.nlink() == 0) {
                return anyhow::anyhow!(
                    "the directory of the holders was removed; the next process makes it again"
                );
            }
            self.env.sleep(LOOK_EVERY).await;
            if self.kept.is_served() || self.kept.is_empty() {
                served = self.env.now();
            } else if self.env.now() >= served + limit {
                // If no pod waits, the data is kept for a version that can write it.
                if self.kept.is_written() || is_bound_elsewhere(&self.point).unwrap_or(true) {
                    self.give_up();
                }
            }
        }
    }

    /// Returns when this process can end.
    pub(super) async fn leave(&self) {
        let until = self.env.now() + LEAVE_LIMIT;
        // If both pods are deleted, the other one leaves first, and this one unmounts.
        self.env.sleep(LEAVE_PAUSE).await;
        while !self.kept.is_empty() && !self.holders.has_leader() {
            if self.env.now() >= until {
                return self.give_up();
            }
            self.env.sleep(LOOK_EVERY).await;
        }
    }

    /// Does nothing while another holder tries to serve, because that may still have data to write.
    fn give_up(&self) {
        if let Ok(Some(_lead)) = self.holders.try_lead() {
            tracing::error!(
                "no process serves the mount, so it ends; pods that use it get errors, and must be deleted"
            );
            if let Err(error) = abort_mount(&self.point) {
                tracing::warn!(%error, "cannot unmount");
            }
            self.kept.clear();
        }
    }
}
