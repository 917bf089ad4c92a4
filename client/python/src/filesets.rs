//! The class `penstock._core.Filesets`: snapshots, clones and the trash. Paths are absolute, and
//! have no `..`.

use std::{
    ffi::OsString,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::PathBuf,
    sync::Arc,
};

use client::{CloneOptions, TrashOptions};
use pyo3::prelude::*;
use types::{
    fileset::{Schedule, SnapshotInfo},
    inode::FileKind,
    rpc::meta::{Difference, FilesetChange},
    status::Status,
};

use crate::{cluster::Cluster, errors::path_error, namespace::Namespace};

/// The snapshots, clones and trash of a cluster, by absolute paths.
#[pyclass(frozen, module = "penstock._core")]
#[derive(Debug)]
pub(crate) struct Filesets(Arc<Cluster>);

/// The name, the time in nanoseconds, the user who has taken it, and whether the schedule has.
type Snapshot = (OsString, u64, u32, bool);
/// The path, whether it is a directory, the length, the time of the removal in nanoseconds, and the
/// user who has removed it.
type Trashed = (OsString, bool, u64, u64, u32);

fn snapshot(it: SnapshotInfo) -> Snapshot {
    (
        OsString::from_vec(it.name),
        it.created_ns,
        it.creator,
        it.is_scheduled,
    )
}

impl Filesets {
    /// Each request has its own time limit, because a tree can have any size.
    fn run<T: Send, F>(
        &self,
        py: Python<'_>,
        path: &[u8],
        work: impl FnOnce(client::Filesets, PathBuf) -> F,
    ) -> PyResult<T>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let it = self.0.connection(py)?;
        it.forget_directories();
        let done = it
            .threads
            .wait(py, work(it.files.filesets(it.user.clone()), path_of(path)));
        it.forget_directories();
        done?.map_err(|status| path_error(&status, path))
    }
}

fn path_of(path: &[u8]) -> PathBuf {
    std::ffi::OsStr::from_bytes(path).into()
}

#[pymethods]
impl Filesets {
    #[new]
    fn new(cluster: &Namespace) -> Self {
        Self(cluster.cluster.clone())
    }

    /// `schedule` has the numbers of hourly, daily and weekly snapshots.
    fn set(
        &self,
        py: Python<'_>,
        path: &[u8],
        schedule: Option<[u16; 3]>,
        trash_seconds: Option<u64>,
    ) -> PyResult<()> {
        let schedule = schedule.map(|[hourly, daily, weekly]| Schedule {
            hourly,
            daily,
            weekly,
        });
        let change = FilesetChange {
            schedule,
            trash_seconds,
        };
        self.run(py, path, async |it, path| {
            it.set(&path, change).await.map(drop)
        })
    }

    fn create_snapshot(&self, py: Python<'_>, path: &[u8], name: &[u8]) -> PyResult<Snapshot> {
        self.run(py, path, async |it, path| {
            it.create_snapshot(&path, name).await
        })
        .map(snapshot)
    }

    fn remove_snapshot(&self, py: Python<'_>, path: &[u8], name: &[u8]) -> PyResult<()> {
        self.run(py, path, async |it, path| {
            it.remove_snapshot(&path, name).await
        })
    }

    fn snapshots(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<Snapshot>> {
        let all = self.run(py, path, async |it, path| it.snapshots(&path).await)?;
        Ok(all.into_iter().map(snapshot).collect())
    }

    /// Each path with its difference, and whether it is a directory.
    fn diff(
        &self,
        py: Python<'_>,
        path: &[u8],
        old: &[u8],
        new: Option<&[u8]>,
    ) -> PyResult<Vec<(OsString, &'static str, bool)>> {
        let mut all = Vec::new();
        let found = |path: PathBuf, difference, is_directory| {
            let word = match difference {
                Difference::Added => "added",
                Difference::Removed => "removed",
                Difference::Changed => "changed",
            };
            all.push((path.into(), word, is_directory));
        };
        self.run(py, path, async move |it, path| {
            it.diff(&path, old, new, found).await
        })?;
        Ok(all)
    }

    /// Returns the snapshot that has what was there before.
    fn restore(&self, py: Python<'_>, path: &[u8], name: &[u8]) -> PyResult<Snapshot> {
        let done = self.run(py, path, async |it, path| {
            it.restore(&path, name, drop).await
        })?;
        if let Some((first, why)) = done.refused.first_key_value() {
            let message = format!(
                "{}; all but {} names were restored",
                why.message,
                done.refused.len()
            );
            return Err(path_error(
                &Status::new(why.code, message),
                first.as_os_str().as_bytes(),
            ));
        }
        Ok(snapshot(done.before))
    }

    fn clone(
        &self,
        py: Python<'_>,
        source: &[u8],
        destination: &[u8],
        lazy: bool,
        owner: Option<(u32, u32)>,
    ) -> PyResult<()> {
        let options = CloneOptions {
            is_lazy: lazy,
            owner,
        };
        self.run(py, destination, async |it, path| {
            it.clone(&path_of(source), &path, options, drop).await
        })
    }

    fn trash(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<Trashed>> {
        let mut all = Vec::new();
        let found = |path: PathBuf, it: types::fileset::Trashed| {
            all.push((
                path.into(),
                it.kind == FileKind::Directory,
                it.length,
                it.removed_ns,
                it.removed_by,
            ))
        };
        self.run(py, path, async move |it, path| {
            it.list_trash(&path, found).await
        })?;
        Ok(all)
    }

    /// Returns the fields of `TrashRestored`.
    fn restore_trash(
        &self,
        py: Python<'_>,
        path: &[u8],
        since_ns: Option<u64>,
    ) -> PyResult<(u64, u64, u64, u64, bool)> {
        let done = self.run(py, path, async |it, path| {
            let options = TrashOptions {
                since_ns,
                with_temporary: false,
            };
            it.restore_trash(&path, options, drop).await
        })?;
        Ok((
            done.restored,
            done.refused,
            done.unselected,
            done.temporary,
            done.may_be_incomplete,
        ))
    }

    fn empty_trash(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.run(py, path, async |it, path| {
            it.empty_trash(&path, |_, _| ()).await
        })
    }
}
