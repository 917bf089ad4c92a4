//! The mounts below the directory of a command, which keep its program from what lies there
//! (protocol HI11). A container gets its inputs as read-only mounts, and a sandbox hides secrets
//! under empty ones. The servers know nothing of either.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use client::FilesetRequest;
use handover::mount_table::{self, MountEntry};
use types::{
    codec,
    fileset::SNAPSHOTS,
    id::InodeId,
    inode::InodeData,
    rpc::{
        Rpc as _,
        meta::{
            AtDirectory, CreateSnapshot, DiffSnapshots, EmptyTrash, ListTrash, RemoveSnapshot,
            RestoreAction, RestoreSnapshot, RestoreTrash, SetFileset,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::core::Core;

/// Directories that are moved while their parents are read could form a circle.
const DEPTH_MAX: usize = 4096;

/// A mount that lies on a name of this file system.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Barrier {
    /// The name, as a path from the top of the file system or from the directory of the command.
    path: PathBuf,
    /// The same name as the program sees it.
    point: PathBuf,
    /// It shows other files. Otherwise it shows the same ones read-only.
    hides: bool,
}

/// What a request does with a path below its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// It lists the names there.
    List(PathBuf),
    /// It changes the name, or the names in it.
    Change(PathBuf),
    /// It makes a readable copy of the whole directory.
    Copy,
}

impl Use {
    /// All that a request does below its directory. A request that cannot be decoded does nothing.
    pub(super) fn of(request: &FilesetRequest, is_directory: bool) -> Vec<Self> {
        fn what<M: AtDirectory>(request: &FilesetRequest) -> impl Iterator<Item = M::What> {
            codec::decode_body(&request.body).into_iter()
        }
        let change = |names: &[Vec<u8>]| Self::Change(joined(names));
        let snapshot = |name| change(&[SNAPSHOTS.to_vec(), name]);
        match request.method {
            FilesetRequest::NAME_SOURCE if is_directory => vec![Self::Copy],
            CreateSnapshot::METHOD => what::<CreateSnapshot>(request)
                .flat_map(|name| [Self::Copy, snapshot(name)])
                .collect(),
            RemoveSnapshot::METHOD => what::<RemoveSnapshot>(request).map(snapshot).collect(),
            SetFileset::METHOD => what::<SetFileset>(request)
                .filter_map(|(it, _)| it.schedule)
                .flat_map(|_| [Self::Copy, snapshot(Vec::new())])
                .collect(),
            DiffSnapshots::METHOD => what::<DiffSnapshots>(request)
                .filter(|it| it.to.is_none())
                .flat_map(|it| it.pages)
                .map(|page| Self::List(joined(&page.path)))
                .collect(),
            RestoreSnapshot::METHOD => what::<RestoreSnapshot>(request)
                .flat_map(|it| it.steps)
                .flat_map(|step| match step.action {
                    // The file could be written through its new name.
                    RestoreAction::Link(other) => vec![change(&step.path), change(&other)],
                    _ => vec![change(&step.path)],
                })
                .collect(),
            ListTrash::METHOD => what::<ListTrash>(request)
                .map(|page| Self::List(joined(&page.path)))
                .collect(),
            RestoreTrash::METHOD => what::<RestoreTrash>(request)
                .map(|(page, _)| change(&page.path))
                .collect(),
            EmptyTrash::METHOD => what::<EmptyTrash>(request)
                .map(|page| change(&page.path))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn is_stopped_by(&self, barrier: &Barrier) -> bool {
        match self {
            Self::List(path) => barrier.hides && path.starts_with(&barrier.path),
            Self::Change(path) => path.starts_with(&barrier.path),
            Self::Copy => barrier.hides,
        }
    }
}

/// Mount tables are read with the same replacement of what is not UTF-8.
fn joined(names: &[Vec<u8>]) -> PathBuf {
    let names = names.iter().map(|name| String::from_utf8_lossy(name));
    names.map(|name| name.into_owned()).collect()
}

/// The mounts that a thread has of this file system.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Mounts {
    /// The directories that are mounted, as paths from the top.
    roots: BTreeSet<PathBuf>,
    barriers: Vec<Barrier>,
}

impl Mounts {
    /// Those of a thread. There are none if its table cannot be read.
    pub(super) async fn of_thread(core: &Core, thread: u32, device: Option<&str>) -> Self {
        let table = core.env().blocking(move || mount_table::of_thread(thread));
        Self::in_table(&table.await.unwrap_or_default(), device.unwrap_or_default())
    }

    fn in_table(table: &[MountEntry], device: &str) -> Self {
        let own = table.iter().filter(|it| it.device == device);
        let own = std::collections::BTreeMap::from_iter(own.map(|it| (it.id, it)));
        let barrier = |mount: &MountEntry| {
            let below = own.get(&mount.parent)?;
            let path = below
                .root
                .join(mount.point.strip_prefix(&below.point).ok()?);
            let hides = mount.device != device || mount.root != path;
            (hides || mount.is_read_only).then(|| Barrier {
                path,
                point: mount.point.clone(),
                hides,
            })
        };
        Self {
            roots: own.values().map(|it| it.root.clone()).collect(),
            barriers: table.iter().filter_map(barrier).collect(),
        }
    }

    /// Checks that one of the mounts has the directory. Otherwise the table says nothing about what
    /// lies below it.
    pub(super) async fn check_shown(&self, core: &Core, directory: InodeId) -> Result<(), Status> {
        if self.roots.contains(Path::new("/")) {
            return Ok(());
        }
        let above = ancestors(core, directory).await?;
        for root in &self.roots {
            for &top in &above {
                if below(core, root, top).await? == Some(Path::new("")) {
                    return Ok(());
                }
            }
        }
        let message = "the process of the mount cannot find this directory in the mount table of the command; run the mount in the PID namespace of the host, and the command outside of a chroot";
        Err(Status::new(StatusCode::NotPermitted, message))
    }

    /// Checks that no mount below the directory keeps the thread from these uses.
    pub(super) async fn check_uses(
        &self,
        core: &Core,
        directory: InodeId,
        uses: &[Use],
    ) -> Result<(), Status> {
        for barrier in &self.barriers {
            // The kernel has checked the directory itself.
            let path = below(core, &barrier.path, directory).await?;
            let Some(path) = path.filter(|it| *it != Path::new("")) else {
                continue;
            };
            let barrier = Barrier {
                path: path.to_owned(),
                ..barrier.clone()
            };
            if uses.iter().any(|it| it.is_stopped_by(&barrier)) {
                let point = barrier.point.display();
                let message = if barrier.hides {
                    format!("the mount at {point} hides files from you that this would reach")
                } else {
                    format!("{point} is a read-only mount")
                };
                return Err(Status::new(StatusCode::AccessDenied, message));
            }
        }
        Ok(())
    }
}

/// The rest of a path from the top, if the path leads through this directory.
async fn below<'a>(
    core: &Core,
    path: &'a Path,
    directory: InodeId,
) -> Result<Option<&'a Path>, Status> {
    let (own, mut at) = (Identity::of_client(), core.top.0);
    let mut names = path.strip_prefix("/").unwrap_or(path).iter();
    while at != directory {
        let Some(name) = names.next() else {
            return Ok(None);
        };
        at = match core.files.lookup(&own, at, name.as_encoded_bytes()).await {
            Ok(found) => found.value.id,
            Err(it) if matches!(it.code, StatusCode::NotFound | StatusCode::NotDirectory) => {
                return Ok(None);
            }
            Err(status) => return Err(status),
        };
    }
    Ok(Some(names.as_path()))
}

/// A directory and those above it, up to the top.
async fn ancestors(core: &Core, directory: InodeId) -> Result<Vec<InodeId>, Status> {
    let (own, mut all, mut at) = (Identity::of_client(), vec![directory], directory);
    while at != core.top.0 && all.len() < DEPTH_MAX {
        let InodeData::Directory { parent, .. } = core.files.stat(&own, at).await?.value.data
        else {
            break;
        };
        all.push(parent);
        at = parent;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_that_hide_names_or_refuse_changes_are_barriers() {
        let table = mount_table::parse(
            "1 0 8:1 / / rw - ext4 disk rw\n\
             2 1 0:9 /teams/lab /work rw - fuse.penstock penstock rw\n\
             3 2 0:9 /teams/lab/inputs /work/inputs ro,nosuid - fuse.penstock penstock rw\n\
             4 2 0:9 /teams/lab/outputs /work/outputs rw - fuse.penstock penstock rw\n\
             5 2 0:9 /other /work/other rw - fuse.penstock penstock rw\n\
             6 4 0:5 /null /work/outputs/.env rw - devtmpfs udev rw\n\
             7 1 0:6 / /tmp rw - tmpfs tmpfs rw\n",
        );
        let mounts = Mounts::in_table(&table, "0:9");
        let found = mounts.barriers.iter();
        let found = Vec::from_iter(found.map(|it| (it.path.to_str().unwrap(), it.hides)));
        let expected = [
            ("/teams/lab/inputs", false),
            ("/teams/lab/other", true),
            ("/teams/lab/outputs/.env", true),
        ];
        assert_eq!(found, expected);
        assert_eq!(Mounts::in_table(&table, "0:10"), Mounts::default());
    }
}
