//! Snapshots and clones.

use std::{path::Path, sync::atomic::Ordering};

use types::{
    codec,
    fileset::SnapshotInfo,
    id::InodeId,
    rpc::{
        Rpc as _,
        meta::{
            BeginClone, CloneProgress, CloneRequest, ContinueClone, CreateSnapshot, FilesetChange,
            ListSnapshots, RemoveSnapshot,
        },
    },
    status::{Status, StatusCode},
};

use super::{FilesetRequest, Filesets, split};

/// How to clone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneOptions {
    /// Returns at once, and fills each directory at its first use. Then each hard link becomes a
    /// file of its own, and quotas count the entries only from that use on.
    pub is_lazy: bool,
    /// The user and the group that get all files. Only root can set them.
    pub owner: Option<(u32, u32)>,
}

impl Filesets {
    /// Takes a snapshot of a directory, which becomes a fileset if it is none. The first one waits
    /// until all files below belong to it.
    ///
    /// # Errors
    /// `Exists`, `NotPermitted`, `QuotaExceeded`; `ChainAway` when a chain of a file that is being
    /// written does not serve.
    pub async fn create_snapshot(&self, top: &Path, name: &[u8]) -> Result<SnapshotInfo, Status> {
        loop {
            self.provide(top).await?;
            match self.ask::<CreateSnapshot>(top, &name.to_vec()).await {
                // A rename has ended the fileset, which had no snapshot yet.
                Err(status)
                    if status.code == StatusCode::InvalidArgument
                        && self.get(top).await?.is_none() => {}
                taken => return taken,
            }
        }
    }

    async fn provide(&self, top: &Path) -> Result<(), Status> {
        if self.get(top).await?.is_none() {
            self.set(top, FilesetChange::default()).await?;
        }
        Ok(())
    }

    /// Removes a snapshot. Its clones stay.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` unless the caller has taken it or is root.
    pub async fn remove_snapshot(&self, top: &Path, name: &[u8]) -> Result<(), Status> {
        self.ask::<RemoveSnapshot>(top, &name.to_vec()).await
    }

    /// The snapshots of a directory, the oldest one first.
    ///
    /// # Errors
    /// When the path leads to no directory.
    pub async fn snapshots(&self, top: &Path) -> Result<Vec<SnapshotInfo>, Status> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let page = self.ask::<ListSnapshots>(top, &after).await?;
            all.extend(page.snapshots);
            if !page.more {
                all.sort_by_key(|snapshot| snapshot.number);
                return Ok(all);
            }
        }
    }

    /// The nearest directory at or above a path that has a snapshot with this name, and the names
    /// that lead from there to the path. Snapshots of root and of the caller take precedence,
    /// because a job could otherwise hide them with one of its own.
    pub(super) async fn find_snapshot<'a>(
        &self,
        path: &'a Path,
        name: &[u8],
    ) -> Result<(&'a Path, Vec<Vec<u8>>), Status> {
        let (mut top, mut names) = self.existing(path).await?;
        let missing = || {
            let message = format!(
                "neither {} nor a directory above it has the snapshot `{}`",
                path.display(),
                name.escape_ascii()
            );
            Status::new(StatusCode::NotFound, message)
        };
        let mut nearest = None;
        loop {
            let all = match self.snapshots(top).await {
                // Above the mount, or closed to the caller.
                Err(status)
                    if matches!(
                        status.code,
                        StatusCode::Unsupported | StatusCode::AccessDenied
                    ) =>
                {
                    break;
                }
                all => all?,
            };
            match all.iter().find(|it| it.name == name) {
                Some(it) if [0, self.transport.user()].contains(&it.creator) => {
                    return Ok((top, names));
                }
                Some(_) => _ = nearest.get_or_insert((top, names.clone())),
                None => {}
            }
            let Ok((parent, last)) = split(top) else {
                break;
            };
            names.insert(0, last);
            top = parent;
        }
        nearest.ok_or_else(missing)
    }

    /// Makes `destination` a clone of a file or a directory, which can be in a snapshot. A
    /// directory outside of snapshots becomes a fileset. `progress` gets the number of files that
    /// the clone has so far, unless it is a lazy one.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`; `NotPermitted` unless the caller owns a directory that
    /// is cloned.
    pub async fn clone(
        &self,
        source: &Path,
        destination: &Path,
        options: CloneOptions,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<(), Status> {
        let (parent, name) = split(destination)?;
        let request = CloneRequest {
            name,
            source: InodeId(0),
            is_full: !options.is_lazy,
            owner: options.owner,
        };
        let provided = self.provide(source).await;
        let naming = FilesetRequest {
            method: FilesetRequest::NAME_SOURCE,
            body: Vec::new(),
            source: 0,
        };
        let source = self.send(source, naming).await?;
        let request = FilesetRequest {
            method: BeginClone::METHOD,
            body: codec::encode_body(&request),
            source,
        };
        let mut state: CloneProgress = match (self.send(parent, request).await, provided) {
            // Only the server knows whether the source has to be a fileset.
            (Err(status), Err(cause))
                if status.code == StatusCode::InvalidArgument
                    && cause.code != StatusCode::NotDirectory =>
            {
                return Err(cause);
            }
            (begun, _) => begun?,
        };
        while !state.is_done {
            progress(state.names);
            let next = if self.is_interrupted.load(Ordering::Relaxed) {
                Err(Status::new(StatusCode::Cancelled, "it was interrupted"))
            } else {
                self.ask::<ContinueClone>(parent, &(state.id, false)).await
            };
            if next.is_err() {
                // Otherwise it would fill its quota until a server gives it up.
                let _is_removed = self
                    .ask::<ContinueClone>(parent, &(state.id, true))
                    .await
                    .is_ok();
            }
            state = next?;
        }
        Ok(())
    }

    /// Makes clones remove what they have made and fail with `Cancelled`, unless they are complete.
    pub fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
    }
}
