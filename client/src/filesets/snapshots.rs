//! Snapshots and clones.

use std::{
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use types::rpc::Rpc as _;
use types::{
    codec,
    fileset::{SNAPSHOTS, SnapshotInfo},
    id::InodeId,
    rpc::meta::{
        BeginClone, CloneKind, CloneProgress, CloneRequest, ContinueClone, CreateSnapshot,
        DiffRequest, DiffSnapshots, Difference, FilesetChange, ListSnapshots, RemoveSnapshot,
    },
    status::{Status, StatusCode},
};

use super::{FilesetRequest, Filesets, Pages, joined, split};

/// How to clone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneOptions {
    /// Fills all directories before the clone gets its name, and keeps hard links together.
    pub is_full: bool,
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
        self.provide(top).await?;
        self.ask::<CreateSnapshot>(top, &name.to_vec()).await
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
    /// that lead from there to the path.
    async fn find_snapshot<'a>(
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
        while !self
            .snapshots(top)
            .await
            .map_err(|_| missing())?
            .iter()
            .any(|it| it.name == name)
        {
            let (parent, last) = split(top).map_err(|_| missing())?;
            names.insert(0, last);
            top = parent;
        }
        Ok((top, names))
    }

    /// Calls `found` for each name below a directory that differs between the snapshot `from` and
    /// the snapshot `to` or the present. It gets the path from that directory, and whether it is a
    /// directory.
    ///
    /// # Errors
    /// `NotFound`; `AccessDenied` for a directory that the caller may not list.
    pub async fn diff(
        &self,
        path: &Path,
        from: &[u8],
        to: Option<&[u8]>,
        mut found: impl FnMut(PathBuf, Difference, bool) + Send,
    ) -> Result<(), Status> {
        let (top, start) = self.find_snapshot(path, from).await?;
        let mut pages = Pages::new(start);
        while let Some(at) = pages.next() {
            let request = DiffRequest {
                from: from.to_vec(),
                to: to.map(<[u8]>::to_vec),
                path: at.path.clone(),
                after: at.after.clone(),
            };
            let (page, mut directories) =
                (self.ask::<DiffSnapshots>(top, &request).await?, Vec::new());
            for entry in page.entries {
                entry
                    .difference
                    .inspect(|it| found(pages.path_of(&at, &entry.name), *it, entry.is_directory));
                directories.extend(entry.is_directory.then_some(entry.name));
            }
            pages.follow(at, directories, page.next);
        }
        Ok(())
    }

    /// Makes `destination` a clone of a file or a directory, which can be in a snapshot. A
    /// directory outside of snapshots becomes a fileset. `progress` gets the number of names that a
    /// full clone has so far.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`; `NotPermitted` unless the caller owns a directory that
    /// is cloned.
    pub async fn clone(
        &self,
        source: &Path,
        destination: &Path,
        options: CloneOptions,
        progress: impl FnMut(u64) + Send,
    ) -> Result<(), Status> {
        let (parent, name) = split(destination)?;
        let kind = if options.is_full {
            CloneKind::Full
        } else {
            CloneKind::Lazy
        };
        let request = CloneRequest {
            name,
            source: InodeId(0),
            source_name: Vec::new(),
            kind,
            owner: options.owner,
        };
        self.run_clone(source, parent, request, progress).await
    }

    /// Gives a file or directory the content that it has in a snapshot. Returns the snapshot that
    /// it takes before, with the directory that has both.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` if there is a fileset, quota, tree, cache or data set below the
    /// path.
    pub async fn restore(
        &self,
        path: &Path,
        snapshot: &[u8],
        progress: impl FnMut(u64) + Send,
    ) -> Result<(PathBuf, SnapshotInfo), Status> {
        let (top, names) = self.find_snapshot(path, snapshot).await?;
        let source = top.join(joined(
            &[&[SNAPSHOTS.to_vec(), snapshot.to_vec()], &names[..]].concat(),
        ));
        let (parent, name) = if self.existing(path).await?.1.is_empty() {
            (path, Vec::new())
        } else {
            split(path)?
        };
        let now =
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(self.env.wall().0));
        let before = self
            .create_snapshot(top, format!("before-restore-{now}").as_bytes())
            .await?;
        let request = CloneRequest {
            name,
            source: InodeId(0),
            source_name: Vec::new(),
            kind: CloneKind::Restore,
            owner: None,
        };
        let restored = self.run_clone(&source, parent, request, progress).await;
        if matches!(&restored, Err(status) if matches!(status.code, StatusCode::NotFound | StatusCode::NotPermitted | StatusCode::NotDirectory))
        {
            // These are found before anything changes.
            let _is_removed = self.remove_snapshot(top, &before.name).await.is_ok();
        }
        restored.map(|()| (top.to_owned(), before))
    }

    async fn run_clone(
        &self,
        source: &Path,
        parent: &Path,
        mut request: CloneRequest,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<(), Status> {
        let (directory, mut names) = self.existing(source).await?;
        request.source_name = names.pop().unwrap_or_default();
        if !names.is_empty() {
            return Err(Status::new(
                StatusCode::NotFound,
                format!("{} does not exist", source.display()),
            ));
        }
        if request.source_name.is_empty() {
            match self.provide(directory).await {
                // It is in a snapshot.
                Err(status) if status.code == StatusCode::ReadOnly => {}
                provided => provided?,
            }
        }
        let naming = FilesetRequest {
            method: FilesetRequest::NAME_SOURCE,
            body: Vec::new(),
            source: 0,
        };
        let source = self.send(directory, naming).await?;
        let request = FilesetRequest {
            method: BeginClone::METHOD,
            body: codec::encode_body(&request),
            source,
        };
        let mut state: CloneProgress = self.send(parent, request).await?;
        while !state.is_done {
            progress(state.names);
            state = self.ask::<ContinueClone>(parent, &state.id).await?;
        }
        Ok(())
    }
}
