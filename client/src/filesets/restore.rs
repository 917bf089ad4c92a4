//! Restores a snapshot by applying its difference to the present (protocol HI3). This module
//! chooses the steps and their order. The server checks that none of them loses anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use types::{
    fileset::{BEFORE_RESTORE, SnapshotInfo},
    inode::FileKind,
    rpc::meta::{
        DiffEntry, DiffRequest, DiffSnapshots, RestoreAction, RestoreRequest, RestoreSnapshot,
        RestoreStep,
    },
    status::{Status, StatusCode},
};

use super::{
    Filesets,
    diff::{Names, UNLISTED},
    first_page, fitting, joined,
};

/// The most steps of one request.
const STEPS_MAX: usize = 128;
/// A mount ends the session of a file a moment after the program has closed it.
const CLOSE_PAUSES_MS: [u64; 4] = [10, 100, 500, 2000];
/// An open file that has just moved into the fileset gets its session within this time
/// (protocol L1).
const REOPEN_PAUSE: Duration = Duration::from_millis(150);
const DIRECTORY: Option<FileKind> = Some(FileKind::Directory);

/// What the restore of a snapshot has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRestored {
    /// The directory that has the snapshots.
    pub top: PathBuf,
    /// The snapshot with what was there before.
    pub before: SnapshotInfo,
    /// The paths that were not restored, and why.
    pub refused: BTreeMap<PathBuf, Status>,
    /// The directories that have come back without the policies that were at or below them.
    pub without_settings: Vec<PathBuf>,
}

/// A restore under way.
struct Restore<'a> {
    filesets: &'a Filesets,
    wanted: &'a [u8],
    done: SnapshotRestored,
}

impl Filesets {
    /// Gives a file or directory the content that it has in a snapshot, after taking another one.
    /// What changes meanwhile, or what the caller may not change, stays and is in the result. An
    /// interrupted restore can be run again. `progress` gets the numbers of made and of all steps.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` unless the caller owns the fileset; `Conflict` if a file that
    /// differs is open for writing. These change nothing. Other errors say so if they come later.
    pub async fn restore(
        &self,
        path: &Path,
        snapshot: &[u8],
        progress: impl FnMut((usize, usize)) + Send,
    ) -> Result<SnapshotRestored, Status> {
        let (top, start) = self.find_snapshot(path, snapshot).await?;
        let missing = self.existing(path).await?.1.len();
        let now =
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(self.env.wall().0));
        let name = format!("{BEFORE_RESTORE}{now}");
        let mut restore = Restore {
            filesets: self,
            wanted: snapshot,
            done: SnapshotRestored {
                top: top.to_owned(),
                before: self.create_snapshot(top, name.as_bytes()).await?,
                refused: BTreeMap::new(),
                without_settings: Vec::new(),
            },
        };
        self.env.sleep(REOPEN_PAUSE).await;
        let steps = match restore.plan(&start, missing).await {
            Ok(steps) => steps,
            Err(status) => {
                let _is_removed = self.remove_snapshot(top, name.as_bytes()).await.is_ok();
                return Err(status);
            }
        };
        restore.apply(steps, progress).await.map_err(|status| {
            let message = format!(
                "{}. It may be partly restored, so run the restore again; the snapshot `{name}` has what was there before",
                status.message
            );
            Status::new(status.code, message)
        })?;
        Ok(restore.done)
    }
}

impl Restore<'_> {
    fn path(&self, names: &[Vec<u8>]) -> PathBuf {
        self.done.top.iter().chain(&joined(names)).collect()
    }

    /// The steps for a path whose last `missing` names are no directories now.
    async fn plan(&mut self, start: &Names, missing: usize) -> Result<Vec<RestoreStep>, Status> {
        let (SnapshotRestored { top, before, .. }, mut changes) = (&self.done, Vec::new());
        let found = |names, entry| changes.push((names, entry));
        for names in self
            .filesets
            .compare(top, start, &before.name, Some(self.wanted), found)
            .await?
        {
            let why = Status::new(StatusCode::AccessDenied, UNLISTED);
            self.done.refused.insert(self.path(&names), why);
        }
        if changes
            .first()
            .is_some_and(|(names, it)| names == start && it.new.is_none())
        {
            let message = format!(
                "the snapshot `{}` does not have it",
                OsStr::from_bytes(self.wanted).display()
            );
            return Err(Status::new(StatusCode::NotFound, message));
        }
        for (names, entry) in &changes {
            if entry.is_written {
                self.until_closed(names).await?;
            }
            if entry.has_policies && entry.old != DIRECTORY {
                self.done.without_settings.push(self.path(names));
            }
        }
        Ok(steps_for(start, missing, changes))
    }

    async fn until_closed(&self, file: &Names) -> Result<(), Status> {
        let request = DiffRequest {
            from: self.done.before.name.clone(),
            to: Some(self.wanted.to_vec()),
            pages: vec![first_page(file.clone())],
        };
        for pause in CLOSE_PAUSES_MS {
            self.filesets.env.sleep(Duration::from_millis(pause)).await;
            let pages = self
                .filesets
                .ask::<DiffSnapshots>(&self.done.top, &request)
                .await?;
            if !pages
                .iter()
                .flat_map(|it| &it.entries)
                .any(|it| it.is_written)
            {
                return Ok(());
            }
        }
        let message = format!(
            "{} is open for writing; stop its program first. Nothing was changed",
            self.path(file).display()
        );
        Err(Status::new(StatusCode::Conflict, message))
    }

    async fn apply(
        &mut self,
        mut steps: Vec<RestoreStep>,
        mut progress: impl FnMut((usize, usize)) + Send,
    ) -> Result<(), Status> {
        let mut last = None;
        for top in steps.iter_mut().filter(|it| it.path.is_empty()) {
            last = Some(top.clone());
            top.action = RestoreAction::PutWritable;
        }
        let mut refused = self.send(&steps, &mut progress).await?;
        // Later steps may have freed space. Those that were made change nothing the second time.
        if refused
            .values()
            .any(|it| it.code == StatusCode::QuotaExceeded)
        {
            let (removals, others): (Vec<_>, _) = steps
                .into_iter()
                .partition(|it| it.action == RestoreAction::Remove);
            let removed = BTreeSet::from_iter(removals.iter().map(|it| self.path(&it.path)));
            refused
                .retain(|path, it| it.code != StatusCode::QuotaExceeded && removed.contains(path));
            refused.extend(self.send(&others, &mut progress).await?);
        }
        refused.extend(self.send(last.as_slice(), &mut drop).await?);
        self.done.refused.extend(refused);
        Ok(())
    }

    /// Returns the paths that were refused. The server refuses a batch as a whole, so that is
    /// halved until the step is found.
    async fn send(
        &self,
        steps: &[RestoreStep],
        progress: &mut (impl FnMut((usize, usize)) + Send),
    ) -> Result<BTreeMap<PathBuf, Status>, Status> {
        let (mut refused, mut made, mut most) = (BTreeMap::new(), 0, STEPS_MAX);
        while let Some(left @ [first, ..]) = steps.get(made..) {
            progress((made, steps.len()));
            let count = fitting(left.iter().take(most));
            let request = RestoreRequest {
                before: self.done.before.name.clone(),
                wanted: self.wanted.to_vec(),
                steps: left[..count].to_vec(),
            };
            match self
                .filesets
                .ask::<RestoreSnapshot>(&self.done.top, &request)
                .await
            {
                Ok(count) => (made, most) = (made.saturating_add(count), STEPS_MAX.min(2 * most)),
                Err(status) if !is_refusal(status.code) => return Err(status),
                Err(_) if count > 1 => most = count / 2,
                Err(status) => {
                    refused.entry(self.path(&first.path)).or_insert(status);
                    made += 1;
                }
            }
        }
        Ok(refused)
    }
}

/// Whether an error concerns one name, so that the others can still be restored.
fn is_refusal(code: StatusCode) -> bool {
    use StatusCode::{
        AccessDenied, Conflict, LinkLimit, NotEmpty, NotPermitted, OtherTree, QuotaExceeded,
    };
    [
        AccessDenied,
        Conflict,
        LinkLimit,
        NotEmpty,
        NotPermitted,
        OtherTree,
        QuotaExceeded,
    ]
    .contains(&code)
}

/// Removals come first, from the bottom up. Then names are put from the top down, so a directory is
/// private before its files are back. That changes the mtimes of directories, so these come last.
fn steps_for(start: &Names, missing: usize, changes: Vec<(Names, DiffEntry)>) -> Vec<RestoreStep> {
    let step = |path: &[Vec<u8>], action| RestoreStep {
        path: path.to_vec(),
        action,
    };
    let is_removed =
        |it: &DiffEntry| it.new.is_none() || it.old == DIRECTORY && it.new != DIRECTORY;
    let removed = changes.iter().rev().filter(|(_, it)| is_removed(it));
    let mut steps = Vec::from_iter(removed.map(|(path, _)| step(path, RestoreAction::Remove)));
    if changes.is_empty() {
        // The server refuses this if neither snapshot has the path.
        return vec![step(start, RestoreAction::Put)];
    }
    let above = (start.len() + 1).saturating_sub(missing)..start.len();
    let mut directories = BTreeSet::from_iter(above.map(|depth| start[..depth].to_vec()));
    steps.extend(
        directories
            .iter()
            .map(|path| step(path, RestoreAction::Put)),
    );
    let mut first_names = BTreeMap::new();
    for (path, entry) in changes.into_iter().filter(|(_, it)| it.new.is_some()) {
        let first = entry
            .links
            .map(|id| &*first_names.entry(id).or_insert_with(|| path.clone()));
        let other = first.filter(|first| **first != path).cloned();
        steps.push(step(
            &path,
            other.map_or(RestoreAction::Put, RestoreAction::Link),
        ));
        directories.extend((path.len() > start.len()).then(|| path[..path.len() - 1].to_vec()));
        directories.extend((entry.new == DIRECTORY).then_some(path));
    }
    steps.extend(
        directories
            .iter()
            .map(|path| step(path, RestoreAction::Put)),
    );
    steps
}
