//! Directories: creating, removing, listing, syncing.

use client::{Reply, Since};
use futures::future::BoxFuture;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{
        ChangedNames, Mkdir, MkdirRequest, NameRequest, NewName, ReadDir, ReadDirEntry,
        ReadDirReply, ReadDirRequest, Rmdir,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use super::{create::NewMode, names::Changed};
use crate::{
    FileSystem,
    cache::{Cache, Names},
    deferred::Request,
    tables::{
        dir_stream::{DOTS, DirStream, Step},
        handles::{DirHandle, HandleId},
    },
};

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry {
    /// Its name.
    pub name: Vec<u8>,
    /// The inode that the name leads to.
    pub inode: InodeId,
    /// See `Inode::number`.
    pub number: u64,
    /// What that is.
    pub kind: FileKind,
    /// The inode's attributes, if they were asked for. `.` and `..` have none, and others can have
    /// none after this process has taken over from another one, or while another client writes a
    /// file of the directory.
    pub attributes: Option<Inode>,
    /// The number of the next entry, at which `readdir` continues.
    pub next: u64,
}

/// A part of a directory.
#[derive(Debug)]
pub struct Listing {
    /// In the order of their numbers. Empty at the end of the directory.
    pub entries: Vec<DirEntry>,
    /// Since when the entries are known. They may be from a page that was kept.
    pub since: Since,
}

/// What `readdir` returns for each entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListContent {
    /// Name, inode id and kind.
    Names,
    /// The attributes too.
    Attributes,
}

impl ListContent {
    /// About as many entries as one answer to the kernel holds.
    fn entries_max(self) -> usize {
        match self {
            Self::Names => 512,
            Self::Attributes => 128,
        }
    }
}

impl FileSystem {
    /// Creates a directory.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`, `NameTooLong`, and `Stale` when the parent directory was removed.
    pub fn mkdir<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
        mode: NewMode,
    ) -> BoxFuture<'a, Result<NewName, Status>> {
        Box::pin(async move {
            let request = MkdirRequest {
                parent,
                name: name.to_vec(),
                mode: mode.permissions(),
                umask: mode.umask,
            };
            if let Some(made) = self
                .parts
                .deferring
                .change(identity, Request::Mkdir(&request))
                .await?
            {
                return Ok(made.into_new_name());
            }
            let made = self
                .add_name::<Mkdir>(identity, Name::new(parent, name), &request)
                .await?;
            self.ctx.cache.names.made(made.value.inode.id, made.since);
            Ok(made.value)
        })
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotEmpty`, `NotDirectory`, `AccessDenied`, `NotPermitted`.
    pub fn rmdir<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<ChangedNames, Status>> {
        Box::pin(async move {
            if let Some(made) = self
                .parts
                .deferring
                .change(identity, Request::Rmdir(Name::new(parent, name)))
                .await?
            {
                return Ok(made.into_changed_names());
            }
            let request = NameRequest {
                parent,
                name: name.to_vec(),
            };
            self.change_names::<Rmdir>(
                identity,
                request,
                Changed::Removes(Name::new(parent, name)),
                None,
            )
            .await
        })
    }

    /// Opens a directory, which is then listed with the rights of `identity`. No server is asked,
    /// so this succeeds for any inode.
    pub fn open_dir(&self, identity: &Identity, inode: InodeId) -> HandleId {
        self.ctx.handles.add_dir(identity, inode)
    }

    /// Closes a directory.
    pub fn close_dir(&self, handle: HandleId) {
        let _file = self.ctx.handles.remove(handle);
    }

    /// Some entries of an open directory, from entry `number` on. Entry 0 is `.`, entry 1 is `..`,
    /// the others follow in the order of their names. Number 0 reads the directory again; each
    /// entry has the number of the next one.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `NotDirectory`, `AccessDenied`, and `Stale` when
    /// the directory was removed.
    pub fn readdir<'a>(
        &'a self,
        handle: HandleId,
        number: u64,
        content: ListContent,
    ) -> BoxFuture<'a, Result<Listing, Status>> {
        Box::pin(async move {
            let handle = self.ctx.handles.dir(handle)?;
            let (identity, mut stream) = (&handle.identity, handle.stream.lock().await);
            if number == 0 {
                stream.rewind();
            }
            let mut wanted = number.max(DOTS);
            let mut entries = Vec::new();
            loop {
                self.load(&handle, &mut stream, wanted, content).await?;
                if wanted == number.max(DOTS) {
                    entries.extend(
                        dots(&self.ctx.cache, &stream)
                            .into_iter()
                            .filter(|dot| dot.next > number),
                    );
                }
                let some = stream.entries(wanted).iter().take(content.entries_max());
                let mut found = 0;
                for (entry, next) in some.zip(wanted + 1..) {
                    found += 1;
                    entries.extend(self.dir_entry(identity, entry, next, content).await?);
                }
                // An empty reply would mean the end of the directory. So this continues if all
                // entries of the page have just been removed.
                if found == 0 || !entries.is_empty() {
                    let since = stream.since();
                    let since = since.unwrap_or_else(|| self.leases().asks());
                    return Ok(Listing { entries, since });
                }
                wanted += found;
            }
        })
    }

    /// Loads entry `wanted` into the stream, unless the directory ends before it.
    async fn load(
        &self,
        handle: &DirHandle,
        stream: &mut DirStream,
        wanted: u64,
        content: ListContent,
    ) -> Result<(), Status> {
        let attributes = content == ListContent::Attributes;
        while let Step::Fetch(request) = stream.step(wanted, attributes) {
            let Reply { value, since } = self.page(&handle.identity, &request).await?;
            let has_entries = stream.accept(&request, value, since);
            handle.keep(stream);
            if !has_entries {
                break;
            }
        }
        Ok(())
    }

    /// A page of a directory, from the cache if possible.
    async fn page(
        &self,
        identity: &Identity,
        request: &ReadDirRequest,
    ) -> Result<Reply<ReadDirReply>, Status> {
        let (cache, prefetch, directory) = (&self.ctx.cache, &self.parts.prefetch, request.inode);
        let cached = || {
            let since = self.leases().asks().cacheable();
            let value = cache.listing(&self.ctx.acting(identity), directory, request.attributes)?;
            Some(Reply { value, since })
        };
        let is_first = request.after.is_empty();
        if is_first {
            if let Some(page) = cached() {
                return Ok(page);
            }
            if prefetch.read_tree(identity, directory).await
                && let Some(page) = cached()
            {
                return Ok(page);
            }
        }
        let Reply { value, since } = self.ctx.send::<ReadDir>(identity, request).await;
        let value = value?;
        prefetch.learn_page(directory, &value, since);
        if is_first && !value.more {
            let names = value
                .entries
                .iter()
                .map(|it| (it.name.clone(), it.dentry.inode))
                .collect();
            cache.listed(directory, Names { names, since });
        }
        Ok(Reply { value, since })
    }

    /// `None` when the entry was removed since the page was read.
    async fn dir_entry(
        &self,
        identity: &Identity,
        entry: &ReadDirEntry,
        next: u64,
        content: ListContent,
    ) -> Result<Option<DirEntry>, Status> {
        let attributes = match (&entry.inode, content) {
            (Some(inode), ListContent::Attributes) => {
                // A page of a listing may be old in any case.
                let asked = self.ctx.recently_closed.count();
                match self
                    .parts
                    .writes
                    .freshen(identity, inode.clone(), asked)
                    .await
                {
                    Ok(inode) => Some(inode),
                    Err(status)
                        if matches!(status.code, StatusCode::NotFound | StatusCode::Stale) =>
                    {
                        return Ok(None);
                    }
                    Err(status) => return Err(status),
                }
            }
            _ => None,
        };
        Ok(Some(DirEntry {
            name: entry.name.clone(),
            inode: entry.dentry.inode,
            number: entry
                .inode
                .as_ref()
                .map_or(entry.dentry.inode.0, Inode::number),
            kind: entry.dentry.kind,
            attributes,
            next,
        }))
    }

    /// fsync(2) of a directory: waits for all deferred changes, and checks that it exists.
    ///
    /// # Errors
    /// `Stale` when the directory was removed.
    pub fn sync_dir<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            self.ctx.until_durable(inode).await?;
            self.parts.reports.sync_inode(identity, inode).await
        })
    }
}

/// `.` and `..`, once a page is loaded.
fn dots(cache: &Cache, stream: &DirStream) -> [DirEntry; 2] {
    let dot = |name: &[u8], inode, next| DirEntry {
        name: name.to_vec(),
        inode,
        number: cache
            .last_known(inode, |it, _| it.number())
            .unwrap_or(inode.0),
        kind: FileKind::Directory,
        attributes: None,
        next,
    };
    let parent = stream.parent().unwrap_or(stream.inode);
    [dot(b".", stream.inode, 1), dot(b"..", parent, DOTS)]
}
