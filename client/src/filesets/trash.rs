//! The trash (protocol TS3, HI2).

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::Serialize;
use types::{
    fileset::Trashed,
    inode::FileKind,
    rpc::meta::{
        AtDirectory, EmptyTrash, ListTrash, PageAt, RestoreTrash, TrashPage, TrashRestored,
        TrashSelection, TrashWanted,
    },
    status::{Status, StatusCode},
};

use super::{Filesets, Pages, first_page, joined, with};

/// A longer pause ends a run of removals.
const PAUSE_NS: u64 = 10_000_000_000;
/// So does a pause of this length in which a file was written. The directory was in use then, so
/// the earlier removals were part of that work, like the cleanup after a rebase of Git.
const WORK_PAUSE_NS: u64 = 1_000_000_000;

/// Removals of one user without a long pause, such as those of one `rm -r`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TrashRun {
    /// The user.
    pub user: u32,
    /// The time of the first one, in nanoseconds since 1970.
    pub first_ns: u64,
    /// The time of the last one.
    pub last_ns: u64,
    /// Their number.
    pub names: u64,
}

/// What comes back below a path. By default that is the run of removals that has removed the path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrashOptions {
    /// All that was removed since this time instead, in nanoseconds since 1970.
    pub since_ns: Option<u64>,
    /// Also temporary files. An old journal can undo transactions of its database.
    pub with_temporary: bool,
}

/// Whether a walk enters removed directories.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Present,
    All,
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
        self.walk_trash::<ListTrash>(path, Depth::Present, found)
            .await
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
        self.walk_trash::<EmptyTrash>(path, Depth::Present, found)
            .await
    }

    async fn walk_trash<M>(
        &self,
        path: &Path,
        depth: Depth,
        mut found: impl FnMut(PathBuf, Trashed) + Send,
    ) -> Result<(), Status>
    where
        M: AtDirectory<What = PageAt, Response = TrashPage>,
    {
        let (directory, start) = self.existing(path).await?;
        let mut pages = Pages::new(start);
        while let Some(at) = pages.left.pop_front() {
            let mut page = match self.ask::<M>(directory, &at).await {
                Err(status) if is_skipped(&status, &pages, &at) => continue,
                page => page?,
            };
            for entry in page.entries {
                if depth == Depth::All
                    && entry.kind == FileKind::Directory
                    && !page.directories.contains(&entry.name)
                {
                    page.directories.push(entry.name.clone());
                }
                found(joined(&with(&at.path, &entry.name)[pages.depth..]), entry);
            }
            pages.follow(at, &page.directories, page.next);
        }
        Ok(())
    }

    /// The runs of removals below a directory, the oldest one first.
    ///
    /// # Errors
    /// As `list_trash`.
    pub async fn trash_runs(&self, path: &Path) -> Result<Vec<TrashRun>, Status> {
        self.removals(path).await.map(Removals::into_runs)
    }

    async fn removals(&self, path: &Path) -> Result<Removals, Status> {
        let mut all = Removals::default();
        self.walk_trash::<ListTrash>(path, Depth::All, |_, it| all.add(&it))
            .await?;
        Ok(all)
    }

    /// Brings a path back from the trash, with the directories above it, and with what `options`
    /// select below it. No name is replaced. `progress` is called after each request. An
    /// interrupted restore is continued with the time at which its run begins (`trash_runs`).
    ///
    /// # Errors
    /// `NotFound` if the trash does not have the path; `Exists` if a file has its name;
    /// `IsDirectory` if a directory has it and no time is given; `AccessDenied`; `QuotaExceeded`.
    pub async fn restore_trash(
        &self,
        path: &Path,
        options: TrashOptions,
        mut progress: impl FnMut(TrashRestored) + Send,
    ) -> Result<TrashRestored, Status> {
        let (directory, names) = self.existing(path).await?;
        let (mut done, mut own) = (TrashRestored::default(), None);
        for (depth, name) in names.iter().enumerate() {
            let request = (
                first_page(names[..depth].to_vec()),
                TrashWanted::Name(name.clone()),
            );
            let (mut page, part) = self.ask::<RestoreTrash>(directory, &request).await?;
            own = page.entries.pop();
            done.merge(part);
        }
        let (since_ns, user) = match (own, options.since_ns) {
            (Some(own), _) if own.kind != FileKind::Directory => return Ok(done),
            (_, Some(since_ns)) => (since_ns, None),
            (Some(own), None) => (
                self.removals(path).await?.start_of_run(&own),
                Some(own.removed_by),
            ),
            (None, None) => {
                let message = "the directory exists, so give the time from which on removals are to be undone";
                return Err(Status::new(StatusCode::IsDirectory, message));
            }
        };
        let wanted = TrashWanted::Selected(TrashSelection {
            since_ns,
            user,
            with_temporary: options.with_temporary,
        });
        let mut pages = Pages::new(names);
        while let Some(at) = pages.left.pop_front() {
            let (page, part) = match self
                .ask::<RestoreTrash>(directory, &(at.clone(), wanted.clone()))
                .await
            {
                Err(status) if is_skipped(&status, &pages, &at) => {
                    // In the run of a removed directory, all directories have just come back.
                    done.refused += u64::from(user.is_some());
                    continue;
                }
                answer => answer?,
            };
            done.merge(part);
            progress(done);
            pages.follow(at, &page.directories, page.next);
        }
        done.refused += pages.too_deep.len() as u64;
        Ok(done)
    }
}

/// A directory below the top is skipped if it is closed to the caller, or was removed during the
/// walk.
fn is_skipped(status: &Status, pages: &Pages, at: &PageAt) -> bool {
    at.path.len() > pages.depth
        && matches!(status.code, StatusCode::AccessDenied | StatusCode::NotFound)
}

/// What runs are found from.
#[derive(Default)]
struct Removals {
    /// Their users and times.
    all: Vec<(u32, u64)>,
    /// When their files were last written.
    writes: BTreeSet<u64>,
}

impl Removals {
    /// Temporary files are left out, because a busy database would join all runs.
    fn add(&mut self, entry: &Trashed) {
        if !entry.is_temporary {
            self.all.push((entry.removed_by, entry.removed_ns));
            self.writes
                .extend((entry.kind == FileKind::File).then_some(entry.modified_ns));
        }
    }

    fn into_runs(mut self) -> Vec<TrashRun> {
        self.all.sort_unstable();
        let longest_pause = |times| {
            self.writes
                .range::<u64, _>(times)
                .next()
                .map_or(PAUSE_NS, |_| WORK_PAUSE_NS)
        };
        let runs = self.all.chunk_by(|(user, time), (next_user, next)| {
            user == next_user && next - time <= longest_pause(*time..*next)
        });
        let mut runs = Vec::from_iter(runs.map(|run| TrashRun {
            user: run[0].0,
            first_ns: run[0].1,
            last_ns: run[run.len() - 1].1,
            names: run.len() as u64,
        }));
        runs.sort_by_key(|run| run.first_ns);
        runs
    }

    /// When the run began that has removed a directory. This includes the pause before it, because
    /// the trash may have dropped the first entries of the run.
    fn start_of_run(mut self, own: &Trashed) -> u64 {
        self.all.push((own.removed_by, own.removed_ns));
        let mut runs = self.into_runs();
        runs.retain(|it| it.user == own.removed_by && it.first_ns <= own.removed_ns);
        let first_ns = runs.pop().map_or(own.removed_ns, |it| it.first_ns);
        first_ns
            .saturating_sub(PAUSE_NS)
            .max(runs.pop().map_or(0, |it| it.last_ns + 1))
    }
}
