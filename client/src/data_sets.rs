//! What any user can do with data sets and uploads: load files, refresh them, and wait until files
//! are in the bucket (protocol DS25).
//!
//! Paths begin at the top of the client's tree. Symbolic links are not followed. None of these
//! operations has a time limit.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use types::{
    chunk::ChunkId,
    data_set::Listing,
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::{
        meta::{
            CheckUpload, CheckUploadReply, CheckUploadRequest, GetAttr, InodeRequest, LISTED_MAX,
            ListRemoved, ListUploadedRequest,
        },
        mover::{Task, TaskRequest},
    },
    status::{Detail, Status, StatusCode},
    upload::{FileVersion, UploadedFile},
    user::Identity,
};

use crate::{
    Client, FileBelow, files_below,
    tree::{Walk, is_own, lookup},
};

/// Chunks that are loaded at the same time.
const LOADS: usize = 96;
/// How often `wait` looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a program waits for a name that may be in the bucket.
const LOOK_UP_LIMIT: Duration = Duration::from_secs(20);
/// The right to read, for `Identity::may`.
const READ: u32 = 4;

/// What a refresh does with the differences that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefreshMode {
    /// Counts them.
    DryRun,
    /// Applies them, but removes no files if many objects have vanished.
    Apply,
    /// Applies all.
    Force,
}

/// How far a load is. The JSON form is a stable interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Loaded {
    /// The files of data sets at the path.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The part of them that was found on the disks of the cluster, or was stored there.
    pub loaded_bytes: u64,
    /// The part for which there was no room.
    pub no_space_bytes: u64,
    /// The part whose objects have changed or are gone.
    pub changed_bytes: u64,
}

/// How far the upload of some files is. The JSON form is a stable interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Arrived {
    /// Where they go.
    pub target: String,
    /// The files that are in the bucket as they are here.
    pub files: u64,
    /// The other files. When there are none, the objects of removed files that are still in the
    /// bucket.
    pub waiting: u64,
    /// The keys of symbolic links and special files, which are not uploaded.
    pub left_out: Vec<String>,
    /// Why the upload does not continue, or may not.
    pub failure: Option<String>,
}

impl Client {
    /// Lets a mover look in the bucket for a name that a directory of a data set lacks. Returns
    /// whether it may exist now (protocol DS21).
    pub async fn look_in_bucket(&self, directory: InodeId, name: &[u8]) -> bool {
        let Ok(name) = String::from_utf8(name.to_vec()) else {
            return false;
        };
        let request = TaskRequest {
            inode: directory,
            task: Task::LookUp(name),
        };
        let task = self.storage.run_task(&request, |_| ());
        match self.env.timeout(LOOK_UP_LIMIT, task).await {
            Ok(Ok(state)) => state.listing.found > 0,
            Ok(Err(status)) => {
                tracing::debug!(%directory, %status, "cannot look for a name in the bucket");
                false
            }
            // A large directory is still being listed.
            Err(_) => true,
        }
    }

    /// The inodes along a path, from the top on, each with its name.
    async fn along<'a>(
        &self,
        who: &Identity,
        path: &'a str,
    ) -> Result<Vec<(&'a str, Inode)>, Status> {
        let inode = self.meta.granted().top();
        let top = self
            .meta
            .call::<GetAttr>(who, &InodeRequest { inode })
            .await?;
        let (mut parent, mut all) = (top.id, vec![("", top)]);
        for name in path.split('/').filter(|name| !["", "."].contains(name)) {
            let mut found = lookup(&self.meta, who, parent, name.as_bytes()).await;
            if found
                .as_ref()
                .is_err_and(|status| status.detail == Detail::InDataSet)
                && self.look_in_bucket(parent, name.as_bytes()).await
            {
                found = lookup(&self.meta, who, parent, name.as_bytes()).await;
            }
            let found = found.map_err(|status| match status.code {
                StatusCode::NotFound => Status::new(status.code, format!("there is no `{name}`; paths do not include the directory at which the file system is mounted")),
                _ => status,
            })?;
            parent = found.id;
            all.push((name, found));
        }
        Ok(all)
    }

    /// What a path leads to, if that lies in a data set.
    async fn in_data_set(&self, who: &Identity, path: &str) -> Result<Inode, Status> {
        let mut all = self.along(who, path).await?;
        let is_inside = all.iter().any(|(_, inode)| inode.data_set.is_some());
        let message = "it is in no data set; `penstock admin dataset list` shows them";
        let last = all.pop().filter(|_| is_inside).map(|(_, inode)| inode);
        last.ok_or_else(|| Status::new(StatusCode::InvalidArgument, message))
    }

    /// Lists the part of the bucket again that belongs to a path, and returns what was found. With
    /// `applies`, the files are changed.
    ///
    /// # Errors
    /// When the bucket fails; `NotPermitted` for a user, unless the data set is uploaded too;
    /// `Conflict` if many objects have vanished and the mode is not `Force`.
    pub async fn refresh(
        &self,
        who: &Identity,
        path: &str,
        mode: RefreshMode,
        mut progress: impl FnMut(&Listing) + Send,
    ) -> Result<Listing, Status> {
        let found = self.in_data_set(who, path).await?;
        if found.data_set.is_none() {
            let message = "a program has made it here; refresh the directory above";
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        let id = self.env.random_u128();
        let (applies, force) = (mode != RefreshMode::DryRun, mode == RefreshMode::Force);
        let request = TaskRequest {
            inode: found.id,
            task: Task::Refresh { id, applies, force },
        };
        let task = self
            .storage
            .run_task(&request, |state| progress(&state.listing));
        Ok(task.await?.listing)
    }

    /// Lets the movers store all files of data sets at a path. `progress` is called when they are
    /// counted, and after each chunk.
    ///
    /// # Errors
    /// When the bucket or the movers fail; `AccessDenied` if the user may not read everything.
    pub async fn load(
        &self,
        who: &Identity,
        path: &str,
        mut progress: impl FnMut(&Loaded) + Send,
    ) -> Result<Loaded, Status> {
        let (top, mut loaded) = (self.in_data_set(who, path).await?, Loaded::default());
        let grant = self.meta.granted().grant();
        let acting = grant.map_or_else(|| who.clone(), |grant| grant.apply(who.clone()));
        let mut files = std::pin::pin!(self.objects_at(who, &top));
        while let Some(file) = files.try_next().await? {
            if !acting.may(&file, READ) {
                return Err(Status::new(
                    StatusCode::AccessDenied,
                    "you may not read all of its files",
                ));
            }
            loaded.files += 1;
            loaded.bytes = loaded.bytes.saturating_add(file.length());
        }
        progress(&loaded);
        let loads = self
            .objects_at(who, &top)
            .map_ok(|file| stream::iter(chunks_of(&file)).map(Ok::<_, Status>))
            .try_flatten()
            .map_ok(|(chunk, length)| async move {
                Ok((length, self.storage.store_fetched(chunk).await))
            });
        let mut loads = loads.try_buffer_unordered(LOADS).boxed();
        while let Some((length, stored)) = loads.try_next().await? {
            match stored {
                Ok(true) => loaded.loaded_bytes += length,
                Ok(false) => loaded.no_space_bytes += length,
                Err(status) if status.code == StatusCode::Stale => loaded.changed_bytes += length,
                Err(status) => return Err(status),
            }
            progress(&loaded);
        }
        Ok(loaded)
    }

    /// The files of data sets below a directory, or the file itself.
    fn objects_at<'a>(
        &'a self,
        who: &'a Identity,
        top: &Inode,
    ) -> stream::BoxStream<'a, Result<Inode, Status>> {
        if top.kind() != FileKind::Directory {
            return stream::iter(top.data_set.map(|_| Ok(top.clone()))).boxed();
        }
        let walk = Walk::new(&self.meta, who, top.id, |inode| inode.data_set.is_some());
        let pages = stream::try_unfold(walk, |mut walk| async move {
            let page = walk.next().await?;
            let files =
                page.map(|page| Vec::from_iter(page.into_iter().map(|file| Ok(file.inode))));
            Ok::<_, Status>(files.map(|files| (stream::iter(files), walk)))
        });
        pages.try_flatten().boxed()
    }

    /// Waits until all files at a path are in the bucket. For a whole data set, it also waits until
    /// the objects of removed files are gone. `progress` is called once a second.
    ///
    /// # Errors
    /// `InvalidArgument` if the path is not uploaded; `Conflict` if one of the files cannot be
    /// uploaded; `AccessDenied`.
    pub async fn wait_for_upload(
        &self,
        who: &Identity,
        path: &str,
        mut progress: impl FnMut(&Arrived) + Send,
    ) -> Result<Arrived, Status> {
        loop {
            let arrived = self.arrived(who, path).await?;
            if arrived.waiting == 0 {
                return Ok(arrived);
            }
            progress(&arrived);
            self.env.sleep(LOOK_EVERY).await;
        }
    }

    async fn arrived(&self, who: &Identity, path: &str) -> Result<Arrived, Status> {
        let (directory, upload, part, last) = self.upload_of(who, path).await?;
        let mut arrived = Arrived {
            target: format!("{}{part}", upload.target),
            failure: upload.failure,
            ..Arrived::default()
        };
        let found = match last.kind() {
            FileKind::Directory => files_below(&self.meta, who, last.id).await?,
            _ => Vec::from_iter(is_own(&last).then(|| FileBelow {
                path: Vec::new(),
                inode: last,
            })),
        };
        let mut files = Vec::new();
        for FileBelow { path, inode } in found {
            let key = format!("{part}{}", String::from_utf8_lossy(&path));
            match FileVersion::of(&inode) {
                Some(version) => files.push((key, version)),
                None => arrived.left_out.push(key),
            }
        }
        for page in files.chunks(LISTED_MAX / 4) {
            let reply = self.check_upload(who, directory, page.to_vec()).await?;
            let reply = reply.ok_or_else(not_uploaded)?;
            if let Some((key, reason)) = reply.problem {
                // Users choose these names, and could send commands to the terminal.
                return Err(Status::new(
                    StatusCode::Conflict,
                    format!("{}: {reason}", key.escape_debug()),
                ));
            }
            let done = reply
                .arrived
                .iter()
                .filter(|has_arrived| **has_arrived)
                .count();
            arrived.files += done as u64;
            arrived.waiting += page.len().saturating_sub(done) as u64;
            arrived.failure = reply.failure;
        }
        // Removals wait for all files of the data set, so a part of it could wait for ever beside
        // an open file.
        if part.is_empty() && arrived.waiting == 0 {
            arrived.waiting = self.removed_files(who, directory).await?.len() as u64;
        }
        Ok(arrived)
    }

    /// The objects of a data set whose files programs have removed or renamed, by their keys
    /// (protocol DS26).
    ///
    /// # Errors
    /// When no metadata server answers; `AccessDenied`.
    pub async fn removed_files(
        &self,
        who: &Identity,
        directory: InodeId,
    ) -> Result<Vec<(String, UploadedFile)>, Status> {
        let (mut removed, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let request = ListUploadedRequest {
                directory,
                below: String::new(),
                after,
            };
            let page = self.meta.call::<ListRemoved>(who, &request).await?;
            removed.extend(page.files);
            next = page.next;
        }
        Ok(removed)
    }

    /// The innermost uploaded directory on a path, its state, the rest of the path as the beginning
    /// of keys, and what the path leads to.
    async fn upload_of(
        &self,
        who: &Identity,
        path: &str,
    ) -> Result<(InodeId, CheckUploadReply, String, Inode), Status> {
        let (all, mut part) = (self.along(who, path).await?, String::new());
        for (name, inode) in all.iter().rev() {
            let is_directory = inode.kind() == FileKind::Directory;
            if is_directory
                && inode.has_extras()
                && let Some(reply) = self.check_upload(who, inode.id, Vec::new()).await?
            {
                return Ok((inode.id, reply, part, all[all.len() - 1].1.clone()));
            }
            part = format!("{name}{}{part}", if is_directory { "/" } else { "" });
        }
        Err(not_uploaded())
    }

    async fn check_upload(
        &self,
        who: &Identity,
        directory: InodeId,
        files: Vec<(String, FileVersion)>,
    ) -> Result<Option<CheckUploadReply>, Status> {
        let request = CheckUploadRequest { directory, files };
        self.meta.call::<CheckUpload>(who, &request).await
    }
}

fn not_uploaded() -> Status {
    let message = "it is not uploaded; see `penstock admin dataset upload --help`";
    Status::new(StatusCode::InvalidArgument, message)
}

/// The chunks of a file with their lengths.
fn chunks_of(file: &Inode) -> impl Iterator<Item = (ChunkId, u64)> + use<> {
    let size = file.layout().map_or(1, |layout| layout.chunk_size.max(1));
    let (inode, length) = (file.id, file.length());
    let starts = (0..length).step_by(size as usize);
    (0..=u32::MAX)
        .zip(starts)
        .map(move |(index, start)| (ChunkId { inode, index }, (length - start).min(size.into())))
}
