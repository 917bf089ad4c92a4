//! Takes snapshots and clones of the files while clients change them (protocol SN4, LY5).
//!
//! In the history, each one is a read of all files that ends when it exists. Its content is read
//! later, and again before it is removed. Meanwhile, the files of clones go to the trash and come
//! back.

use std::{path::Path, time::Duration};

use client::{CloneOptions, Filesets, TrashOptions};
use common::shutdown::ShutdownSignal;
use types::{
    layout::CHUNK_SIZE_MIN,
    rpc::meta::FilesetChange,
    status::{Status, StatusCode},
    user::Identity,
};

use super::{Mount, SimClient};
use crate::{
    context::Context,
    history::{Action, Begun, CELL_BYTES, CELLS, Outcome, Row, cell_bytes},
};

/// A file has two such chunks.
pub(crate) const CHUNK_SIZE: u32 = CHUNK_SIZE_MIN;
/// The directory of the files is that of chunk 0.
const TOP: &str = "/directory-0";
/// In the history, this client has read the snapshots.
const READER: u32 = 1000;
/// How many snapshots and clones exist at most.
const KEPT_MAX: u64 = 12;
const PAUSES_MAX: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(3)];

/// A snapshot or a clone.
struct Copy {
    name: String,
    is_clone: bool,
    /// For each file: its operation in the history, and what it has shown.
    files: Vec<(Begun, Option<Row>)>,
}

/// The task that takes snapshots and clones during a run, and records their content in the history.
pub(crate) struct Snapshots {
    pub(crate) context: Context,
    pub(crate) clients: Vec<SimClient>,
}

/// Gives all clients a directory for their files that can be a fileset. A chunk ends between two
/// cells of each file.
pub(crate) async fn prepare(clients: &mut [SimClient]) -> Result<(), Status> {
    let directory = clients[0].mount().make_directory(0).await?;
    let cells = 1 + u64::from(clients[0].below(CELLS as u32 - 1));
    let origin = u64::from(CHUNK_SIZE) - cells * CELL_BYTES as u64;
    for mount in clients.iter_mut().filter_map(|it| it.mount.as_mut()) {
        (mount.directory, mount.syncs, mount.origin) = (Some(directory), true, origin);
    }
    Ok(())
}

impl Snapshots {
    pub(crate) async fn run(self, mut stop: ShutdownSignal) {
        let (env, mut kept) = (&self.context.env, Vec::<Copy>::new());
        let most = 1 + env.random_below(KEPT_MAX);
        if most.is_multiple_of(2) {
            let _may_fail = self.keep_trash(Path::new(TOP), most).await.is_ok();
        }
        for number in 0.. {
            let longest = PAUSES_MAX[self.client().below(2) as usize];
            let pause = Duration::from_micros(env.random_below(longest.as_micros() as u64));
            if env.timeout(pause, stop.wait()).await.is_ok() {
                break;
            }
            kept.extend(self.take(format!("copy-{number}")).await);
            let chosen = usize::try_from(env.random_below(most)).unwrap_or(0);
            if let Some(copy) = kept.get_mut(chosen) {
                if copy.is_clone
                    && self.client().below(2) == 0
                    && self.remove_and_restore(copy).await.is_err()
                {
                    // A part of it may be in the trash.
                    kept.remove(chosen);
                    continue;
                }
                let _may_fail = self.read(copy).await.is_ok();
            }
            if kept.len() as u64 > most {
                let mut copy = kept.remove(chosen);
                let _may_fail =
                    self.read(&mut copy).await.is_ok() && self.remove(&copy).await.is_ok();
            }
        }
        for copy in &mut kept {
            if let Err(status) = self.read(copy).await {
                self.context.violated([format!(
                    "{} cannot be read after the recovery: {status}",
                    copy.name
                )]);
            }
        }
    }

    fn client(&self) -> &SimClient {
        let count = u32::try_from(self.clients.len()).unwrap_or(1);
        &self.clients[self.clients[0].below(count) as usize]
    }

    fn filesets(&self) -> Filesets {
        self.client().mount().files.filesets(Identity::root())
    }

    async fn take(&self, name: String) -> Option<Copy> {
        let (history, is_clone) = (&self.context.history, self.client().below(3) == 0);
        self.context
            .log
            .add(format_args!("{name} begins, clone: {is_clone}"));
        let files = (0..self.clients[0].placement.chunks)
            .map(|file| (history.begin(READER, file, Action::Read), None));
        let (files, filesets) = (Vec::from_iter(files), self.filesets());
        let taken = if is_clone {
            let options = CloneOptions {
                is_lazy: self.client().below(3) != 0,
                owner: None,
            };
            filesets
                .clone(Path::new(TOP), &Path::new("/").join(&name), options, drop)
                .await
        } else {
            filesets
                .create_snapshot(Path::new(TOP), name.as_bytes())
                .await
                .map(drop)
        };
        files
            .iter()
            .for_each(|(begun, _)| history.end(begun, Outcome::Refused));
        self.context.log.add(format_args!("{name} ends: {taken:?}"));
        taken.ok().map(|()| Copy {
            name,
            is_clone,
            files,
        })
    }

    /// A mount whose files are those of a copy.
    async fn mount_in(&self, client: &SimClient, copy: &Copy) -> Result<Mount, Status> {
        let (mut mount, name) = (client.mount().clone(), &copy.name);
        let path = if copy.is_clone {
            name.clone()
        } else {
            format!("{TOP}/.snapshots/{name}")
        };
        let root = Identity::root();
        let found = mount
            .files
            .locate(&root, path.as_bytes(), files::LastName::Followed);
        let found = mount
            .files
            .operation(found)
            .expect("the client is connected")
            .await?
            .inode;
        if found.is_none() {
            self.context.violated([format!("{name} is gone")]);
        }
        mount.directory = Some(
            found
                .ok_or_else(|| Status::new(StatusCode::NotFound, path))?
                .id,
        );
        Ok(mount)
    }

    async fn read(&self, copy: &mut Copy) -> Result<(), Status> {
        let client = self.client();
        let mount = self.mount_in(client, copy).await?;
        for (file, (begun, known)) in (0..).zip(&mut copy.files) {
            let Outcome::Saw(row) =
                client.saw(file, &mount.perform_by_name(file, Action::Read).await?)?
            else {
                continue;
            };
            self.context.history.amend(begun, Outcome::Saw(row));
            if known.replace(row).is_some_and(|before| before != row) {
                self.context.violated([format!(
                    "file {file} has changed in {}, to {row:?}",
                    copy.name
                )]);
            }
        }
        Ok(())
    }

    /// Sends the files of a clone to its trash, and brings them back.
    async fn remove_and_restore(&self, copy: &Copy) -> Result<(), Status> {
        self.context
            .log
            .add(format_args!("{} uses the trash", copy.name));
        let (top, mount) = (
            Path::new("/").join(&copy.name),
            self.mount_in(self.client(), copy).await?,
        );
        self.keep_trash(&top, 3600).await?;
        for file in 0..self.clients[0].placement.chunks {
            mount.perform_by_name(file, Action::Remove).await?;
        }
        self.context
            .env
            .sleep(PAUSES_MAX[self.client().below(2) as usize])
            .await;
        self.filesets()
            .restore_trash(
                &top,
                TrashOptions {
                    since_ns: Some(0),
                    with_temporary: false,
                },
                drop,
            )
            .await
            .map(drop)
    }

    async fn keep_trash(&self, top: &Path, seconds: u64) -> Result<(), Status> {
        let change = FilesetChange {
            trash_seconds: Some(seconds),
            schedule: None,
        };
        self.filesets().set(top, change).await.map(drop)
    }

    /// A clone is written first. No read of another file may see that.
    async fn remove(&self, copy: &Copy) -> Result<(), Status> {
        self.context
            .log
            .add(format_args!("{} is removed", copy.name));
        if !copy.is_clone {
            return self
                .filesets()
                .remove_snapshot(Path::new(TOP), copy.name.as_bytes())
                .await;
        }
        let (mount, bytes) = (
            self.mount_in(self.client(), copy).await?,
            cell_bytes(self.context.history.new_value()),
        );
        let written = mount
            .files
            .operation(mount.write(b"file-0", CELL_BYTES, &bytes));
        written.expect("the client is connected").await?;
        mount
            .files
            .remove_tree(&Identity::root(), mount.files.top(), copy.name.as_bytes())
            .await
    }
}
