//! Snapshots, clones and the trash, by paths. The commands, and the Rust and Python libraries, all
//! use this.
//!
//! Each request is about one directory and does a bounded amount of work. This module repeats them
//! until a whole tree is done.

mod checks;
mod diff;
mod restore;
mod send;
mod snapshots;
mod trash;

use std::{
    collections::VecDeque,
    ffi::OsStr,
    fmt,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use common::{env::Env, sync::Mutex};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use types::{
    codec,
    fileset::{Conversion, Destination, FilesetInfo, Policy},
    limit::LimitedDirectory,
    rpc::{
        Rpc as _,
        meta::{
            AtDirectory, DiffSnapshots, FilesetChange, GetConversion, GetFileset, GetOwnLimits,
            ListPolicies, ListSnapshots, ListTrash, PageAt, RemoveFileset, SetConversion,
            SetFileset,
        },
    },
    status::{Status, StatusCode},
};

pub use self::{
    checks::{CheckName, KernelChecks},
    restore::SnapshotRestored,
    send::{ChangeLists, Sending},
    snapshots::CloneOptions,
    trash::{TrashOptions, TrashRun},
};

/// A request about a directory, as a program passes it to a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesetRequest {
    /// `Rpc::METHOD`, or `NAME_SOURCE`.
    pub method: u16,
    /// The encoded `AtDirectory::What`.
    pub body: Vec<u8>,
    /// For a clone: what `NAME_SOURCE` has returned.
    pub source: u128,
}

impl FilesetRequest {
    /// Returns a secret that stands for the file or directory in the next request for a clone.
    pub const NAME_SOURCE: u16 = 0;
    /// The size of the argument of the ioctl. It begins with `KernelChecks` and the request, and
    /// afterwards with a `Result<Vec<u8>, Status>`.
    pub const IOCTL_BYTES: usize = (16 << 10) - 8;
    /// The type and the number of the ioctl.
    pub const IOCTL: (u8, u8) = (b'p', 0xf6);

    /// Whether the request can change anything.
    pub fn is_change(&self) -> bool {
        let reads = [
            Self::NAME_SOURCE,
            GetFileset::METHOD,
            GetConversion::METHOD,
            ListSnapshots::METHOD,
            DiffSnapshots::METHOD,
            ListTrash::METHOD,
            ListPolicies::METHOD,
            GetOwnLimits::METHOD,
        ];
        !reads.contains(&self.method)
    }
}

/// How requests get to a client of the cluster.
pub trait FilesetTransport: Send + Sync + fmt::Debug + 'static {
    /// The id of the user whose rights the requests have.
    fn user(&self) -> u32;

    /// Returns the encoded response. Fails with `NotFound` or `NotDirectory` if the path leads to
    /// no directory. For `NAME_SOURCE`, it can also lead to a file.
    fn send<'a>(
        &'a self,
        directory: &'a Path,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>>;
}

/// Operations on snapshots, clones and the trash, each for a whole tree. Paths are absolute, and
/// have no `..`.
#[derive(Debug)]
pub struct Filesets {
    env: Env,
    transport: Box<dyn FilesetTransport>,
    waiting_for: Mutex<Option<String>>,
    is_interrupted: AtomicBool,
}

impl Filesets {
    /// Sends its requests through `transport`.
    pub fn new(env: &Env, transport: impl FilesetTransport) -> Self {
        Self {
            env: env.clone(),
            transport: Box::new(transport),
            waiting_for: Mutex::default(),
            is_interrupted: AtomicBool::new(false),
        }
    }

    /// Makes a directory a fileset if it is none, and changes its settings.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller owns the directory, and for the trash unless it is root.
    pub async fn set(&self, top: &Path, change: FilesetChange) -> Result<FilesetInfo, Status> {
        self.ask::<SetFileset>(top, &(change, top.display().to_string()))
            .await
    }

    /// The fileset whose top a directory is.
    ///
    /// # Errors
    /// When the path leads to no directory.
    pub async fn get(&self, top: &Path) -> Result<Option<FilesetInfo>, Status> {
        self.ask::<GetFileset>(top, &()).await
    }

    /// Chooses the table to which the files of a fileset are converted in the background. With
    /// `None`, they stay as they are.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller is root; `InvalidArgument` if there is no such fileset or
    /// table.
    pub async fn set_conversion(
        &self,
        top: &Path,
        destination: Option<Destination>,
    ) -> Result<(), Status> {
        self.ask::<SetConversion>(top, &destination).await
    }

    /// That table, and how far the files are.
    ///
    /// # Errors
    /// When the path leads to no directory.
    pub async fn conversion(&self, top: &Path) -> Result<Option<Conversion>, Status> {
        self.ask::<GetConversion>(top, &()).await
    }

    /// Makes the top of a fileset an ordinary directory again.
    ///
    /// # Errors
    /// `NotEmpty` while it has snapshots or trash.
    pub async fn remove(&self, top: &Path) -> Result<(), Status> {
        self.ask::<RemoveFileset>(top, &()).await
    }

    /// The quota and the cache that were set on a directory.
    ///
    /// # Errors
    /// When the path leads to no directory.
    pub async fn limits(&self, top: &Path) -> Result<Vec<LimitedDirectory>, Status> {
        self.ask::<GetOwnLimits>(top, &()).await
    }

    /// The directories at or below `top` that have one of these policies.
    ///
    /// # Errors
    /// When the path leads to no directory.
    pub async fn policies(
        &self,
        top: &Path,
        wanted: &[Policy],
    ) -> Result<Vec<(PathBuf, Policy)>, Status> {
        let mut found = Vec::new();
        for &policy in wanted {
            let mut next = Some(Vec::new());
            while let Some(position) = next {
                let page = self.ask::<ListPolicies>(top, &(policy, position)).await?;
                found.extend(
                    page.paths
                        .iter()
                        .map(|it| (top.join(OsStr::from_bytes(it)).iter().collect(), policy)),
                );
                next = page.next;
            }
        }
        Ok(found)
    }

    /// What the last request is waiting for, if a server has said so (protocol FD4).
    pub fn waiting_for(&self) -> Option<String> {
        self.waiting_for.lock().clone()
    }

    async fn ask<M: AtDirectory>(
        &self,
        directory: &Path,
        what: &M::What,
    ) -> Result<M::Response, Status> {
        self.send(
            directory,
            FilesetRequest {
                method: M::METHOD,
                body: codec::encode_body(what),
                source: 0,
            },
        )
        .await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        directory: &Path,
        request: FilesetRequest,
    ) -> Result<T, Status> {
        loop {
            match self.transport.send(directory, request.clone()).await {
                // The first snapshot of a large tree takes longer than one operation may.
                Err(status) if status.code == StatusCode::InProgress => {
                    *self.waiting_for.lock() = Some(status.message.to_string())
                }
                answer => {
                    self.waiting_for.lock().take();
                    return codec::decode_body(&answer?)
                        .map_err(|error| Status::new(StatusCode::Malformed, error.to_string()));
                }
            }
        }
    }

    /// The last directory of a path that exists, and the names that follow it.
    async fn existing<'a>(&self, path: &'a Path) -> Result<(&'a Path, Vec<Vec<u8>>), Status> {
        let (mut directory, mut names) = (path, Vec::new());
        loop {
            match (self.get(directory).await, split(directory)) {
                (Err(status), Ok((parent, name)))
                    if matches!(status.code, StatusCode::NotFound | StatusCode::NotDirectory) =>
                {
                    names.insert(0, name);
                    directory = parent;
                }
                (found, _) => return found.map(|_| (directory, names)),
            }
        }
    }
}

/// `PATH_MAX` of Linux.
const PATH_BYTES_MAX: usize = 4096;

/// The pages of a tree that are still to be requested. A directory comes before those in it.
struct Pages {
    /// The length of the path of the top.
    depth: usize,
    left: VecDeque<PageAt>,
    /// The directories that are left out, because no request could name their entries.
    too_deep: Vec<Vec<Vec<u8>>>,
}

impl Pages {
    fn new(path: Vec<Vec<u8>>) -> Self {
        Self {
            depth: path.len(),
            left: [first_page(path)].into(),
            too_deep: Vec::new(),
        }
    }

    /// Notes the directories in a page, and the name after which the next one begins.
    fn follow(&mut self, page: PageAt, directories: &[Vec<u8>], next: Option<Vec<u8>>) {
        for path in directories.iter().map(|name| with(&page.path, name)) {
            if path.iter().map(|name| name.len() + 1).sum::<usize>() < PATH_BYTES_MAX {
                self.left.push_back(first_page(path));
            } else {
                self.too_deep.push(path);
            }
        }
        if let Some(after) = next {
            self.left.push_front(PageAt { after, ..page });
        }
    }
}

fn first_page(path: Vec<Vec<u8>>) -> PageAt {
    PageAt {
        path,
        after: Vec::new(),
    }
}

/// How many of these items fit into one request. That is at least one.
fn fitting<T: Serialize>(items: impl Iterator<Item = T>) -> usize {
    // The rest is for the names of two snapshots.
    let mut bytes = 1024;
    let fits = |item: &T| {
        bytes += codec::encode_body(item).len();
        bytes <= FilesetRequest::IOCTL_BYTES
    };
    items.take_while(fits).count().max(1)
}

/// The directory of a path, and its last name.
fn split(path: &Path) -> Result<(&Path, Vec<u8>), Status> {
    let invalid = || {
        Status::new(
            StatusCode::InvalidArgument,
            format!("{} does not end with a name", path.display()),
        )
    };
    let (parent, name) = path.parent().zip(path.file_name()).ok_or_else(invalid)?;
    Ok((parent, name.as_bytes().to_vec()))
}

fn joined(names: &[Vec<u8>]) -> PathBuf {
    names.iter().map(|name| OsStr::from_bytes(name)).collect()
}

fn with(names: &[Vec<u8>], name: &[u8]) -> Vec<Vec<u8>> {
    [names, &[name.to_vec()]].concat()
}
