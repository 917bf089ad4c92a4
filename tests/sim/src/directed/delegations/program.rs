//! System calls as data, and a program that makes them as the kernel would.
//!
//! A result is a text without inode ids and without times of the clock, so that the results of two
//! trees can be compared. A path is empty for the top, and has a `/` before each name.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use files::{
    Access, Allocation, CreateOptions, FileSystem, HandleId, ListContent, NewMode, OnConflict,
};
use futures::future::LocalBoxFuture;
use types::{
    checksum::Checksum,
    dentry::Name,
    id::{InodeId, LockOwner},
    inode::{FileKind, Inode},
    lock::{FileLock, LockMode},
    rpc::meta::{AttrChange, RenameMode, SetTime, XattrMode},
    status::{Status, StatusCode},
    user::{Groups, Identity},
};

use crate::{
    context::Context,
    load::{self, Mount},
};

/// Programs set only times below this one, so these differ from all times of the clock.
const SET_TIME_LIMIT_NS: i64 = 256;
/// The longest write and the longest read of the kernel.
const WRITE_LENGTH_MAX: usize = 1 << 20;
const READ_LENGTH: u32 = 256 << 10;
/// The descriptor of `NameCall::Put`. No other call uses it, so it owns no lock.
const OWN_DESCRIPTOR: u64 = 100;

/// The bytes of a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Content {
    pub(super) length: usize,
    pub(super) pattern: u8,
}

impl Content {
    /// The period is a prime number, so that bytes at a wrong offset differ.
    pub(super) fn bytes(self) -> Vec<u8> {
        let period = Vec::from_iter((1..=251_u8).map(|it| it ^ self.pattern));
        let mut bytes = period.repeat(self.length.div_ceil(period.len()));
        bytes.truncate(self.length);
        bytes
    }
}

#[derive(Clone, Debug)]
pub(super) enum Call {
    Name(String, NameCall),
    Inode(String, InodeCall),
    /// The number is a descriptor.
    Handle(u64, HandleCall),
    Pause(Duration),
}

/// A call that changes the last name of its path.
#[derive(Clone, Debug)]
pub(super) enum NameCall {
    /// Creates a file with O_EXCL, writes it, sets its time and closes it, as `cp -a` does.
    Put(NewMode, Content),
    /// The number is the new descriptor.
    Create(u64, NewMode, CreateOptions),
    Mkdir(NewMode),
    Symlink,
    /// The path is that of the existing file.
    Link(String),
    /// The path is the new one.
    Rename(String, RenameMode),
    Unlink,
    Rmdir,
}

/// A call that uses the inode to which its path leads.
#[derive(Clone, Debug)]
pub(super) enum InodeCall {
    /// The number is the new descriptor.
    Open(u64, Access),
    /// Opens a file, reads all of it, and closes it.
    Get,
    Stat,
    List,
    Change(AttrChange),
    SetXattr(&'static [u8], Vec<u8>, XattrMode),
    RemoveXattr(&'static [u8]),
    GetXattrs,
    SyncDirectory,
}

/// A call that uses an open file, with the rights of the user that has opened it.
#[derive(Clone, Debug)]
pub(super) enum HandleCall {
    /// Without an offset, it appends.
    Write(Option<u64>, Content),
    Read,
    Stat,
    Change(AttrChange),
    Allocate(Range<u64>, Allocation),
    Sync,
    Lock(LockMode),
    Unlock,
    /// Closes a duplicate of the descriptor.
    Flush,
    Close,
}

#[derive(Clone)]
struct OpenFile {
    handle: HandleId,
    inode: InodeId,
    user: Identity,
}

/// Makes one call after the other, and writes them to the log of the run.
pub(super) struct Program {
    context: Context,
    pub(super) mount: Mount,
    pub(super) top: InodeId,
    open: BTreeMap<u64, OpenFile>,
    /// The changes of names that have succeeded while the mount has sent nothing.
    pub(super) deferred_count: usize,
}

impl Program {
    pub(super) fn new(context: &Context, mount: &Mount, top: InodeId) -> Self {
        Self {
            context: context.clone(),
            mount: mount.clone(),
            top,
            open: BTreeMap::new(),
            deferred_count: 0,
        }
    }

    pub(super) fn call<'a>(
        &'a mut self,
        uid: u32,
        call: &'a Call,
    ) -> LocalBoxFuture<'a, Result<String, Status>> {
        Box::pin(async move {
            let (user, number, log) = (user(uid), self.mount.number, self.context.log.clone());
            log.add(format_args!("mount {number}, user {uid}: {call:?}"));
            let result = match call {
                Call::Name(path, call) => Box::pin(self.on_name(&user, path, call)).await,
                Call::Inode(path, call) => Box::pin(self.on_inode(&user, path, call)).await,
                Call::Handle(descriptor, call) => self.on_handle(*descriptor, call).await,
                Call::Pause(time) => {
                    self.context.env.sleep(*time).await;
                    Ok(String::new())
                }
            };
            log.add(format_args!("mount {number}:     {result:?}"));
            result
        })
    }

    /// Lets other hosts see all that was written, and keeps the files open.
    pub(super) async fn flush_all(&self) -> Result<(), Status> {
        for file in self.open.values() {
            let owner = LockOwner(OWN_DESCRIPTOR);
            self.mount.files.flush(file.handle, owner).await?;
        }
        Ok(())
    }

    pub(super) async fn close_all(&mut self) -> Result<(), Status> {
        for descriptor in Vec::from_iter(self.open.keys().copied()) {
            self.close(descriptor).await?;
        }
        Ok(())
    }

    /// Closes a descriptor if it is open.
    async fn close(&mut self, descriptor: u64) -> Result<(), Status> {
        let Some(file) = self.open.remove(&descriptor) else {
            return Ok(());
        };
        let files = &self.mount.files;
        let flushed = files.flush(file.handle, LockOwner(descriptor)).await;
        files.close(file.handle);
        flushed
    }

    /// Gives a descriptor to an open file, and closes the file that had it, as dup2(2) does.
    async fn install(&mut self, descriptor: u64, file: OpenFile) -> Result<(), Status> {
        let closed = self.close(descriptor).await;
        self.open.insert(descriptor, file);
        closed
    }

    /// Follows no symlink.
    pub(super) async fn find(
        &self,
        user: &Identity,
        path: &str,
    ) -> Result<(InodeId, FileKind), Status> {
        let mut found = (self.top, FileKind::Directory);
        for name in path.split('/').skip(1) {
            check_directory(found.1)?;
            let next = self.mount.files.lookup(user, found.0, name.as_bytes());
            let inode = next.await?.value;
            found = (inode.id, inode.kind());
        }
        Ok(found)
    }

    /// The last name of a path. The kernel looks a name up before it changes it, and the mount
    /// defers only changes of names that it knows.
    async fn last_name<'a>(&self, user: &Identity, path: &'a str) -> Result<Name<'a>, Status> {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        let (directory, kind) = self.find(user, parent).await?;
        check_directory(kind)?;
        let found = self.mount.files.lookup(user, directory, name.as_bytes());
        let _exists = found.await.is_ok();
        Ok(Name::new(directory, name.as_bytes()))
    }

    /// Whether the mount has sent nothing since the previous call of this function.
    fn was_silent(&self) -> bool {
        let host = load::name(self.mount.number);
        self.context.network.take_sent(&host) == 0
    }

    async fn on_name(
        &mut self,
        user: &Identity,
        path: &str,
        call: &NameCall,
    ) -> Result<String, Status> {
        let (files, last) = (self.mount.files.clone(), self.last_name(user, path).await?);
        let Name { directory, name } = last;
        // The requests of the lookups do not count.
        self.was_silent();
        let result = match call {
            NameCall::Put(mode, content) => self.put(user, last, *mode, *content).await?,
            NameCall::Create(descriptor, mode, options) => {
                self.create(user, last, *descriptor, *mode, *options)
                    .await?
            }
            NameCall::Mkdir(mode) => {
                describe(&files.mkdir(user, directory, name, *mode).await?.inode)
            }
            NameCall::Symlink => {
                let made = files.symlink(user, directory, name, path.as_bytes());
                describe(&made.await?.inode)
            }
            NameCall::Link(existing) => {
                let (inode, _) = self.find(user, existing).await?;
                describe(&files.link(user, inode, directory, name).await?.inode)
            }
            NameCall::Rename(new, mode) => {
                let new = self.last_name(user, new).await?;
                files.rename(user, last, new, *mode).await?;
                String::new()
            }
            NameCall::Unlink => files.unlink(user, directory, name).await.map(nothing)?,
            NameCall::Rmdir => files.rmdir(user, directory, name).await.map(nothing)?,
        };
        self.deferred_count += usize::from(self.was_silent());
        Ok(result)
    }

    async fn create(
        &mut self,
        user: &Identity,
        Name { directory, name }: Name<'_>,
        descriptor: u64,
        mode: NewMode,
        options: CreateOptions,
    ) -> Result<String, Status> {
        let files = &self.mount.files;
        let created = files.create(user, directory, name, mode, options).await?;
        let file = OpenFile {
            handle: created.handle,
            inode: created.inode.id,
            user: user.clone(),
        };
        self.install(descriptor, file).await?;
        Ok(format!(
            "new: {}, {}",
            created.is_new,
            describe(&created.inode)
        ))
    }

    async fn put(
        &mut self,
        user: &Identity,
        name: Name<'_>,
        mode: NewMode,
        content: Content,
    ) -> Result<String, Status> {
        let options = CreateOptions {
            access: Access::Write,
            is_exclusive: true,
            truncates: false,
        };
        self.create(user, name, OWN_DESCRIPTOR, mode, options)
            .await?;
        let write = HandleCall::Write(Some(0), content);
        let mut result = self.on_handle(OWN_DESCRIPTOR, &write).await;
        if result.is_ok() {
            let change = HandleCall::Change(set_times(content.pattern));
            result = self.on_handle(OWN_DESCRIPTOR, &change).await;
        }
        self.close(OWN_DESCRIPTOR).await.and(result)
    }

    async fn on_inode(
        &mut self,
        user: &Identity,
        path: &str,
        call: &InodeCall,
    ) -> Result<String, Status> {
        let (files, (inode, _)) = (self.mount.files.clone(), self.find(user, path).await?);
        match call {
            InodeCall::Open(descriptor, access) => {
                let opened = files.open(user, inode, *access).await?;
                let file = OpenFile {
                    handle: opened.handle,
                    inode,
                    user: user.clone(),
                };
                self.install(*descriptor, file).await.map(nothing)
            }
            InodeCall::Get => Ok(format!("{:?}", read_file(&files, user, inode).await?)),
            InodeCall::Stat => Ok(describe(&files.stat(user, inode).await?.value)),
            InodeCall::List => Ok(format!("{:?}", list(&files, user, inode).await?)),
            InodeCall::Change(change) => {
                let changed = files.set_attributes(user, inode, change.clone(), None);
                Ok(describe(&changed.await?))
            }
            InodeCall::SetXattr(name, value, mode) => {
                let set = files.set_xattr(user, inode, name, value, *mode);
                set.await.map(nothing)
            }
            InodeCall::RemoveXattr(name) => {
                files.remove_xattr(user, inode, name).await.map(nothing)
            }
            InodeCall::GetXattrs => xattrs(&files, user, inode).await,
            InodeCall::SyncDirectory => files.sync_dir(user, inode).await.map(nothing),
        }
    }

    fn on_handle<'a>(
        &'a mut self,
        descriptor: u64,
        call: &'a HandleCall,
    ) -> LocalBoxFuture<'a, Result<String, Status>> {
        Box::pin(async move {
            let Some(file) = self.open.get(&descriptor).cloned() else {
                let message = "the descriptor is not open";
                return Err(Status::new(StatusCode::BadSession, message));
            };
            let (files, owner) = (self.mount.files.clone(), LockOwner(descriptor));
            let (handle, inode, user) = (file.handle, file.inode, &file.user);
            match call {
                HandleCall::Write(offset, content) => write(&files, &file, *offset, *content).await,
                HandleCall::Read => Ok(format!("{:?}", read_all(&files, handle).await?)),
                HandleCall::Stat => Ok(describe(&files.stat(user, inode).await?.value)),
                HandleCall::Change(change) => {
                    let changed = files.set_attributes(user, inode, change.clone(), Some(handle));
                    Ok(describe(&changed.await?))
                }
                HandleCall::Allocate(range, allocation) => {
                    let allocated = files.allocate(user, handle, range.clone(), *allocation);
                    allocated.await.map(nothing)
                }
                HandleCall::Sync => files.sync(handle).await.map(nothing),
                HandleCall::Lock(mode) => {
                    let lock = FileLock {
                        first: 0,
                        last: 0,
                        mode: *mode,
                        pid: 1,
                    };
                    let locked = files.lock(handle, owner, lock, OnConflict::Fail);
                    locked.await.map(nothing)
                }
                HandleCall::Unlock => files.unlock(handle, owner, 0, 0).await.map(nothing),
                HandleCall::Flush => files.flush(handle, owner).await.map(nothing),
                HandleCall::Close => self.close(descriptor).await.map(nothing),
            }
        })
    }
}

/// Users with odd ids are also members of the group 2000.
fn user(uid: u32) -> Identity {
    Identity {
        uid,
        gid: uid,
        groups: Groups::Known(Vec::from_iter((uid % 2 == 1).then_some(2000))),
    }
}

fn nothing<T>(_result: T) -> String {
    String::new()
}

fn check_directory(kind: FileKind) -> Result<(), Status> {
    if kind == FileKind::Directory {
        Ok(())
    } else {
        let message = "the path leads through a file";
        Err(Status::new(StatusCode::NotDirectory, message))
    }
}

pub(super) fn set_times(time_ns: u8) -> AttrChange {
    let time = Some(SetTime::At(time_ns.into()));
    AttrChange {
        atime: time,
        mtime: time,
        ..AttrChange::default()
    }
}

/// The attributes of an inode. They include its time only if a program has set it.
pub(super) fn describe(inode: &Inode) -> String {
    format!(
        "{:?}, mode {:o}, owner {}:{}, {} links, length {}, time {:?}, {:?}",
        inode.kind(),
        inode.mode,
        inode.uid,
        inode.gid,
        inode.nlink,
        inode.length(),
        (inode.times.mtime_ns < SET_TIME_LIMIT_NS).then_some(inode.times.mtime_ns),
        inode.acls
    )
}

async fn write(
    files: &FileSystem,
    file: &OpenFile,
    offset: Option<u64>,
    content: Content,
) -> Result<String, Status> {
    let mut position = match offset {
        Some(offset) => offset,
        None => files.stat(&file.user, file.inode).await?.value.length(),
    };
    for part in content.bytes().chunks(WRITE_LENGTH_MAX) {
        let data = files.buffers().copy_from(part);
        let written = files.write_behind(file.handle, position, data, offset.is_none());
        position += Box::pin(written).await? as u64;
    }
    Ok(format!("up to {position}"))
}

/// The length and the checksum of an open file.
async fn read_all(files: &FileSystem, handle: HandleId) -> Result<(usize, Checksum), Status> {
    let (mut length, mut checksum) = (0, Checksum::default());
    loop {
        let read = Box::pin(files.read(handle, length as u64, READ_LENGTH)).await?;
        let bytes: &[u8] = read.bytes.as_deref().unwrap_or_default();
        (length, checksum) = (length + bytes.len(), checksum.append(bytes));
        if bytes.len() < READ_LENGTH as usize {
            return Ok((length, checksum));
        }
    }
}

/// The length and the checksum of a file.
pub(super) async fn read_file(
    files: &FileSystem,
    user: &Identity,
    inode: InodeId,
) -> Result<(usize, Checksum), Status> {
    let handle = files.open(user, inode, Access::Read).await?.handle;
    let read = read_all(files, handle).await;
    files.close(handle);
    read
}

/// The names in a directory, without `.` and `..`.
pub(super) async fn list(
    files: &FileSystem,
    user: &Identity,
    inode: InodeId,
) -> Result<Vec<(String, FileKind)>, Status> {
    let (handle, mut names, mut next) = (files.open_dir(user, inode), Vec::new(), 0);
    let result = loop {
        let entries = match files.readdir(handle, next, ListContent::Names).await {
            Ok(listing) => listing.entries,
            Err(status) => break Err(status),
        };
        let Some(last) = entries.last() else {
            break Ok(names);
        };
        next = last.next;
        let visible = entries.iter().filter(|it| !it.name.starts_with(b"."));
        names.extend(visible.map(|it| (it.name.escape_ascii().to_string(), it.kind)));
    };
    files.close_dir(handle);
    result
}

/// The names and values of all extended attributes.
pub(super) async fn xattrs(
    files: &FileSystem,
    user: &Identity,
    inode: InodeId,
) -> Result<String, Status> {
    let mut all = BTreeMap::new();
    for name in files.list_xattrs(user, inode).await? {
        let value = files.get_xattr(user, inode, &name).await?;
        all.insert(name.escape_ascii().to_string(), value);
    }
    Ok(format!("{all:?}"))
}
