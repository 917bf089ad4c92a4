//! The trash (protocol TS3).

use std::path::{Path, PathBuf};

use serde::Serialize;
use types::{
    fileset::Trashed,
    inode::FileKind,
    rpc::meta::{
        AtDirectory, EmptyTrash, ListTrash, RestoreTrash, RestoreTrashRequest, Restored, TrashPage,
        TrashRequest,
    },
    status::{Status, StatusCode},
};

use super::{Filesets, joined, with};

/// `rm -rf` removes a directory after its content. What was removed this long before it comes back with it.
const TOGETHER_NS: u64 = 3600 * 1_000_000_000;

/// What a restore has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TrashRestored {
    /// The names that are back.
    pub restored: u64,
    /// Those that stay in the trash, because they are taken or the caller lacks a right.
    pub skipped: u64,
}

impl Filesets {
    /// Calls `found` for the last removal of each name at or below a path, with its path from there. The content of removed directories
    /// is left out, unless the path leads into one.
    ///
    /// # Errors
    /// `NotFound`; `AccessDenied` if the caller may not list the directory. Those below it are skipped in that case.
    pub async fn list_trash(
        &self,
        path: &Path,
        found: impl FnMut(PathBuf, Trashed) + Send,
    ) -> Result<(), Status> {
        self.walk_trash::<ListTrash>(path, found).await
    }

    /// Removes everything below a path from the trash for good, also the earlier removals of each name. `found` is called as for
    /// `list_trash`.
    ///
    /// # Errors
    /// As `list_trash`. Entries that the caller could not have removed stay.
    pub async fn empty_trash(
        &self,
        path: &Path,
        found: impl FnMut(PathBuf, Trashed) + Send,
    ) -> Result<(), Status> {
        self.walk_trash::<EmptyTrash>(path, found).await
    }

    async fn walk_trash<M>(
        &self,
        path: &Path,
        mut found: impl FnMut(PathBuf, Trashed) + Send,
    ) -> Result<(), Status>
    where
        M: AtDirectory<What = TrashRequest, Response = TrashPage>,
    {
        let (directory, start) = self.existing(path).await?;
        let (depth, mut left) = (start.len(), vec![start]);
        while let Some(path) = left.pop() {
            let (mut request, mut below) = (
                TrashRequest {
                    path,
                    after: Vec::new(),
                },
                Vec::new(),
            );
            loop {
                let page = match self.ask::<M>(directory, &request).await {
                    Err(status) if request.path.len() > depth && is_skipped(&status) => break,
                    page => page?,
                };
                for entry in page.entries {
                    found(joined(&with(&request.path, &entry.name)[depth..]), entry);
                }
                below.extend(
                    page.directories
                        .iter()
                        .map(|name| with(&request.path, name)),
                );
                let Some(next) = page.next else { break };
                request.after = next;
            }
            left.extend(below.into_iter().rev());
        }
        Ok(())
    }

    /// Brings a path back from the trash, with the directories above it, and with all below it that was removed since `since_ns`. By
    /// default that is an hour before its own removal, or before now if it still exists. No name is replaced. `progress` is called
    /// after each request.
    ///
    /// # Errors
    /// `NotFound` if the trash does not have the path; `Exists` if another file has its name; `AccessDenied`; `QuotaExceeded`.
    pub async fn restore_trash(
        &self,
        path: &Path,
        since_ns: Option<u64>,
        mut progress: impl FnMut(TrashRestored) + Send,
    ) -> Result<TrashRestored, Status> {
        let (directory, names) = self.existing(path).await?;
        let (mut done, mut removed_ns, mut is_directory) =
            (TrashRestored::default(), self.env.wall().0, true);
        for (depth, name) in names.iter().enumerate() {
            let page = TrashRequest {
                path: names[..depth].to_vec(),
                after: Vec::new(),
            };
            let request = RestoreTrashRequest {
                page,
                name: Some(name.clone()),
                since_ns: 0,
            };
            for entry in self
                .ask::<RestoreTrash>(directory, &request)
                .await?
                .page
                .entries
            {
                (removed_ns, is_directory) = (entry.removed_ns, entry.kind == FileKind::Directory);
                done.restored += 1;
            }
        }
        let since_ns = since_ns.unwrap_or(removed_ns.saturating_sub(TOGETHER_NS));
        let (depth, mut left) = (names.len(), Vec::from_iter(is_directory.then_some(names)));
        while let Some(path) = left.pop() {
            let mut request = RestoreTrashRequest {
                page: TrashRequest {
                    path,
                    after: Vec::new(),
                },
                name: None,
                since_ns,
            };
            loop {
                let Restored { page, skipped } = match self
                    .ask::<RestoreTrash>(directory, &request)
                    .await
                {
                    Err(status) if request.page.path.len() > depth && is_skipped(&status) => break,
                    restored => restored?,
                };
                done.restored += page.entries.len() as u64;
                done.skipped += u64::from(skipped);
                progress(done);
                left.extend(
                    page.directories
                        .iter()
                        .map(|name| with(&request.page.path, name)),
                );
                let Some(next) = page.next else { break };
                request.page.after = next;
            }
        }
        Ok(done)
    }
}

/// Whether a directory is closed to the caller, or was removed during the walk.
fn is_skipped(status: &Status) -> bool {
    matches!(status.code, StatusCode::AccessDenied | StatusCode::NotFound)
}
