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

use super::{Filesets, Pages};

/// `rm -rf` removes a directory after its content. What was removed this long before it comes back
/// with it.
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
    /// Calls `found` for the last removal of each name at or below a path, with its path from
    /// there. The content of removed directories is left out, unless the path leads into one.
    ///
    /// # Errors
    /// `NotFound`; `AccessDenied` if the caller may not list the directory. Those below it are
    /// skipped in that case.
    pub async fn list_trash(
        &self,
        path: &Path,
        found: impl FnMut(PathBuf, Trashed) + Send,
    ) -> Result<(), Status> {
        self.walk_trash::<ListTrash>(path, found).await
    }

    /// Removes everything below a path from the trash for good, also the earlier removals of each
    /// name. `found` is called as for `list_trash`.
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
        let mut pages = Pages::new(start);
        while let Some(request) = pages.next() {
            let page = unless_skipped(self.ask::<M>(directory, &request).await, &pages, &request)?;
            for entry in page.entries {
                found(pages.path_of(&request, &entry.name), entry);
            }
            pages.follow(request, page.directories, page.next);
        }
        Ok(())
    }

    /// Brings a path back from the trash, with the directories above it, and with all below it that
    /// was removed since `since_ns`. By default that is an hour before its own removal, or before
    /// now if it still exists. No name is replaced. `progress` is called after each request.
    ///
    /// # Errors
    /// `NotFound` if the trash does not have the path; `Exists` if another file has its name;
    /// `AccessDenied`; `QuotaExceeded`.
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
        let mut pages = Pages::new(names);
        while let Some(page) = pages.next().filter(|_| is_directory) {
            let request = RestoreTrashRequest {
                page,
                name: None,
                since_ns,
            };
            let answer = self.ask::<RestoreTrash>(directory, &request).await;
            let Restored { page, skipped } = unless_skipped(answer, &pages, &request.page)?;
            done.restored += page.entries.len() as u64;
            done.skipped += u64::from(skipped);
            progress(done);
            pages.follow(request.page, page.directories, page.next);
        }
        Ok(done)
    }
}

/// A directory below the top counts as empty if it is closed to the caller, or was removed during
/// the walk.
fn unless_skipped<T: Default>(
    answer: Result<T, Status>,
    pages: &Pages,
    page: &TrashRequest,
) -> Result<T, Status> {
    match answer {
        Err(status)
            if page.path.len() > pages.depth
                && matches!(status.code, StatusCode::AccessDenied | StatusCode::NotFound) =>
        {
            Ok(T::default())
        }
        answer => answer,
    }
}
