//! A client of the file layer. Each chunk of the history is a file.

use std::{collections::BTreeMap, sync::Arc};

use client::Client;
use common::{env::Env, shutdown::Shutdown, sync::Mutex};
use files::{Access, CreateOptions, FileSystem, HandleId, NewMode, OnConflict, WHOLE_FILE};
use types::{
    dentry::Name,
    id::{InodeId, LockOwner},
    lock::{FileLock, LockMode},
    rpc::meta::{AttrChange, RenameMode},
    status::{Status, StatusCode},
    timeouts::NO_LIMIT,
    user::Identity,
};

use crate::{
    context::Context,
    history::{Action, CELL_BYTES, CELLS, ROW_BYTES, cell_bytes},
};

/// The operations of one user that run at a time. One is enough here.
const OPERATIONS_MAX: usize = 16;
/// How often a name may lead to a removed file. With a planted mistake it can do so for ever.
const LOOKUPS_MAX: u32 = 100;
/// The only program of each client.
const OWNER: LockOwner = LockOwner(1);

/// Whether a file stays open, and is locked for each operation.
pub(crate) fn is_locked(file: u32) -> bool {
    file % 3 == 2
}

/// A simulated client that uses files instead of chunks.
#[derive(Clone, Debug)]
pub(crate) struct Mount {
    pub(crate) files: FileSystem,
    pub(crate) number: u32,
    root: Identity,
    /// The directory of the files, unless that is the top directory.
    pub(super) directory: Option<InodeId>,
    /// Whether writes to the files that stay open are synced. Otherwise a snapshot may lack them
    /// (protocol SN4).
    pub(super) syncs: bool,
    /// The offset of the first cell in each file.
    pub(super) origin: u64,
    /// The files that stay open. Programs lock them for each operation.
    shared: Arc<Mutex<BTreeMap<u32, (HandleId, InodeId)>>>,
    _shutdown: Arc<Shutdown>,
}

impl Mount {
    pub(crate) async fn connect(context: &Context, number: u32) -> Result<(Self, Client), String> {
        let (env, name) = (&context.env, super::name(number));
        let shutdown = Arc::new(Shutdown::new());
        let connected = context.connect(&name, shutdown.signal()).await;
        let client = connected.map_err(|status| format!("{name} does not connect: {status}"))?;
        let files = FileSystem::new(client.clone(), OPERATIONS_MAX);
        files.start_reports();
        // The others are like libraries.
        if number % 2 == 1 {
            files.set_time_limit(NO_LIMIT);
        }
        follow(env, &files, &shutdown);
        let mount = Self {
            files,
            number,
            root: Identity::root(),
            directory: None,
            syncs: false,
            origin: 0,
            shared: Arc::default(),
            _shutdown: shutdown,
        };
        Ok((mount, client))
    }

    pub(super) async fn make_directory(&self, chunk: u32) -> Result<InodeId, Status> {
        let (name, mode) = (
            format!("directory-{chunk}"),
            NewMode {
                mode: 0o755,
                umask: 0,
            },
        );
        let made = self
            .files
            .mkdir(&self.root, self.files.top(), name.as_bytes(), mode);
        Ok(self
            .files
            .operation(made)
            .expect("the client is connected")
            .await?
            .inode
            .id)
    }

    /// The directory of a name. New files begin in the top directory, so that renames change two.
    fn directory(&self, name: &[u8]) -> InodeId {
        let directory = self.directory.filter(|_| name.starts_with(b"file-"));
        directory.unwrap_or(self.files.top())
    }

    /// Looks a file up, only to have it in the cache.
    pub(super) async fn look_up(&self, chunk: u32) {
        let name = format!("file-{chunk}").into_bytes();
        let found = self.files.lookup(&self.root, self.directory(&name), &name);
        let found = self.files.operation(found);
        let _exists = found.expect("the client is connected").await.is_ok();
    }

    /// Performs one operation as a program does. Returns what a read has read. Every third file
    /// stays open, and is locked for each operation. All others are used by name and closed each
    /// time.
    pub(crate) async fn perform(&self, chunk: u32, action: Action) -> Result<Vec<u8>, Status> {
        if is_locked(chunk) {
            let done = self.files.operation(self.perform_locked(chunk, action));
            return done.expect("the client is connected").await;
        }
        self.perform_by_name(chunk, action).await
    }

    pub(super) async fn perform_by_name(
        &self,
        chunk: u32,
        action: Action,
    ) -> Result<Vec<u8>, Status> {
        let name = format!("file-{chunk}").into_bytes();
        let done = self.files.operation(async {
            let mut lookups = 0;
            loop {
                lookups += 1;
                let done = match action {
                    Action::Write {
                        first,
                        count,
                        value,
                    } if count == CELLS => self.replace(&name, first, value).await,
                    Action::Write {
                        first,
                        count,
                        value,
                    } => {
                        let bytes = cell_bytes(value).repeat(count);
                        self.write(&name, first * CELL_BYTES, &bytes).await
                    }
                    Action::Truncate { cells } => self.cut(&name, cells * CELL_BYTES).await,
                    Action::Remove => {
                        let removed = self
                            .files
                            .unlink(&self.root, self.directory(&name), &name)
                            .await;
                        removed.map(|_| Vec::new())
                    }
                    Action::Read => self.read(&name).await,
                };
                match done {
                    // A file that does not exist is like one without bytes.
                    Err(status) if status.code == StatusCode::NotFound => {
                        return Ok(vec![0; ROW_BYTES]);
                    }
                    // It was removed after its name was looked up. The kernel looks it up again.
                    Err(status) if status.code == StatusCode::Stale && lookups < LOOKUPS_MAX => {}
                    done => return done,
                }
            }
        });
        done.expect("the client is connected").await
    }

    async fn perform_locked(&self, chunk: u32, action: Action) -> Result<Vec<u8>, Status> {
        let known = self.shared.lock().get(&chunk).copied();
        let (handle, inode) = match known {
            Some(open) => open,
            None => {
                let name = format!("file-{chunk}").into_bytes();
                let open = self.create(&name, Access::ReadWrite).await?;
                self.shared.lock().insert(chunk, open);
                open
            }
        };
        let lock = FileLock {
            first: WHOLE_FILE,
            last: WHOLE_FILE,
            mode: match action {
                Action::Read => LockMode::Shared,
                _ => LockMode::Exclusive,
            },
            pid: 1,
        };
        let is_cancelled = || false;
        let locked = self
            .files
            .lock(handle, OWNER, lock, OnConflict::Wait(&is_cancelled));
        locked.await?;
        let done = match action {
            Action::Write {
                first,
                count,
                value,
            } => {
                let data = self
                    .files
                    .buffers()
                    .copy_from(&cell_bytes(value).repeat(count));
                let offset = self.origin + (first * CELL_BYTES) as u64;
                match self.files.write_behind(handle, offset, data, false).await {
                    Ok(_) if self.syncs => self.files.sync(handle).await.map(|()| Vec::new()),
                    written => written.map(|_| Vec::new()),
                }
            }
            Action::Truncate { cells } => {
                self.cut_inode(inode, cells * CELL_BYTES, Some(handle))
                    .await
            }
            Action::Remove => self.cut_inode(inode, 0, Some(handle)).await,
            Action::Read => self.read_open(handle).await,
        };
        let unlocked = self
            .files
            .unlock(handle, OWNER, WHOLE_FILE, WHOLE_FILE)
            .await;
        let done = done?;
        unlocked?;
        Ok(done)
    }

    pub(crate) async fn create(
        &self,
        name: &[u8],
        access: Access,
    ) -> Result<(HandleId, InodeId), Status> {
        let mode = NewMode {
            mode: 0o644,
            umask: 0,
        };
        let options = CreateOptions {
            access,
            is_exclusive: false,
            truncates: false,
        };
        let created = self
            .files
            .create(&self.root, self.directory(name), name, mode, options);
        let created = created.await?;
        Ok((created.handle, created.inode.id))
    }

    pub(crate) async fn read_open(&self, handle: HandleId) -> Result<Vec<u8>, Status> {
        let length = u32::try_from(ROW_BYTES).expect("a row is short");
        let read = self.files.read(handle, self.origin, length).await?.bytes;
        let mut bytes = read.map(|read| read.to_vec()).unwrap_or_default();
        bytes.resize(ROW_BYTES, 0);
        Ok(bytes)
    }

    pub(crate) async fn write(
        &self,
        name: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> Result<Vec<u8>, Status> {
        let (handle, inode) = self.create(name, Access::Write).await?;
        let data = self.files.buffers().copy_from(bytes);
        let written = self
            .files
            .write_behind(handle, self.origin + offset as u64, data, false)
            .await;
        if self.files.cached(inode).is_some() {
            // As `cp -a` does. For a new file, this is an edit.
            let touch = AttrChange {
                atime: Some(types::rpc::meta::SetTime::Now),
                ..AttrChange::default()
            };
            let _removed = self
                .files
                .set_attributes(&self.root, inode, touch, None)
                .await
                .is_err();
        }
        written.and(self.close(handle).await)?;
        Ok(Vec::new())
    }

    /// Writes a new file and gives it the name of the old one, as programs do that must not leave
    /// half a file behind.
    async fn replace(&self, name: &[u8], first: usize, value: u64) -> Result<Vec<u8>, Status> {
        let new = format!("new-{}-{value}", self.number).into_bytes();
        let bytes = cell_bytes(value).repeat(CELLS);
        self.write(&new, first * CELL_BYTES, &bytes).await?;
        let (from, to) = (
            Name::new(self.files.top(), &new),
            Name::new(self.directory(name), name),
        );
        let renamed = self
            .files
            .rename(&self.root, from, to, RenameMode::Replace)
            .await;
        renamed.map(|_| Vec::new())
    }

    async fn cut(&self, name: &[u8], length: usize) -> Result<Vec<u8>, Status> {
        let found = self
            .files
            .lookup(&self.root, self.directory(name), name)
            .await?;
        self.cut_inode(found.value.id, length, None).await
    }

    async fn cut_inode(
        &self,
        inode: InodeId,
        length: usize,
        handle: Option<HandleId>,
    ) -> Result<Vec<u8>, Status> {
        let change = AttrChange {
            length: Some(if length == 0 {
                0
            } else {
                self.origin + length as u64
            }),
            ..AttrChange::default()
        };
        let cut = self
            .files
            .set_attributes(&self.root, inode, change, handle)
            .await;
        cut.map(|_| Vec::new())
    }

    pub(crate) async fn read(&self, name: &[u8]) -> Result<Vec<u8>, Status> {
        let found = self
            .files
            .lookup(&self.root, self.directory(name), name)
            .await?;
        let opened = self
            .files
            .open(&self.root, found.value.id, Access::Read)
            .await?;
        let read = self.read_open(opened.handle).await;
        self.close(opened.handle).await?;
        // Like a program that reads as many bytes as `stat` has shown.
        let (mut bytes, length) = (read?, found.value.length().saturating_sub(self.origin));
        bytes[length.min(ROW_BYTES as u64) as usize..].fill(0);
        Ok(bytes)
    }

    pub(crate) async fn close(&self, handle: HandleId) -> Result<(), Status> {
        let flushed = self.files.flush(handle, OWNER).await;
        self.files.close(handle);
        flushed
    }
}

fn follow(env: &Env, files: &FileSystem, shutdown: &Shutdown) {
    let (files, signal) = (files.clone(), shutdown.signal());
    env.spawn_detached("leases", async move {
        files.follow_leases(signal).await;
    });
}
