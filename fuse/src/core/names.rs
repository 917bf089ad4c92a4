//! Operations on the names in a directory, and on attributes.

use std::{sync::Arc, time::Duration};

use client::{Origin, Reply, Since};
use files::{Created, HandleId, NewMode, Opened, PageCache as _};
use ring_server::Program;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{Inode, InodeData, InodeFlags},
    rpc::meta::{AttrChange, ChangedNames, NewName, RenameMode},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{
    Core,
    access::{self, EXECUTE},
    virtual_files::read_only,
};
use crate::{flags, kernel::length::KernelLength, options::Checker};

/// The pauses between attempts to protect a file that another mount has open for writing.
const CLOSE_PAUSES_MS: [u64; 4] = [10, 50, 200, 700];

/// A file that a create has opened.
#[derive(Debug)]
pub(crate) struct CreatedFile {
    pub(crate) inode: Reply<Inode>,
    pub(crate) is_new: bool,
    pub(crate) handle: HandleId,
    /// `FOPEN_*` flags.
    pub(crate) answer: u32,
}

impl Core {
    /// Runs an operation that adds a name to a directory. Also returns since when the new inode is
    /// known.
    async fn add_name(
        &self,
        identity: &Identity,
        directory: InodeId,
        operation: impl Future<Output = Result<NewName, Status>>,
    ) -> Result<(Inode, Since), Status> {
        let begun = self.files.leases().asks();
        let made = self.in_directory(identity, directory, operation).await?;
        let made = self.files.cache().with_validity(made.inode, begun);
        Ok((made.value, made.since))
    }

    /// Creates and opens a file with the flags of open(2).
    pub(crate) async fn create(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        mode: NewMode,
        flags: i32,
    ) -> Result<CreatedFile, Status> {
        let options = flags::create(flags);
        let begun = self.files.leases().asks();
        let created = self.files.create(identity, parent, name, mode, options);
        let Created {
            inode,
            is_new,
            handle,
            ..
        } = self.in_directory(identity, parent, created).await?;
        let inode = self.files.cache().with_validity(inode, begun);
        access::check_flags(&inode.value, flags).inspect_err(|_| self.files.close(handle))?;
        let answer = self.opened(handle, &inode.value, flags).await;
        Ok(CreatedFile {
            inode,
            is_new,
            handle,
            answer,
        })
    }

    /// Does the same as `create` if `FileSystem::try_create` succeeds.
    pub(crate) fn try_create(
        &self,
        identity: &Identity,
        name: Name<'_>,
        mode: NewMode,
        flags: i32,
        origin: Option<Arc<Origin>>,
    ) -> Option<Result<CreatedFile, Status>> {
        let opened = (self.files).try_create(identity, name, mode, flags::create(flags), origin)?;
        Some(opened.map(|Reply { value, since }| {
            let Opened { inode, handle } = value;
            let answer = self.cache.opened_current(handle, &inode, flags);
            CreatedFile {
                inode: Reply {
                    value: inode,
                    since,
                },
                is_new: true,
                handle,
                answer: self.keep_flags(handle, flags, answer),
            }
        }))
    }

    /// Creates what mknod(2) asks for.
    pub(crate) async fn make_node(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        mode: NewMode,
        device: u32,
    ) -> Result<(Inode, Since), Status> {
        let files = &self.files;
        match flags::special_kind(mode.mode)? {
            Some(kind) => {
                let created = files.create_special(identity, parent, name, mode, kind, device);
                self.add_name(identity, parent, created).await
            }
            None => {
                let created = files.create_closed(identity, parent, name, mode);
                self.add_name(identity, parent, created).await
            }
        }
    }

    /// See `FileSystem::mkdir`.
    pub(crate) async fn mkdir(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        mode: NewMode,
    ) -> Result<(Inode, Since), Status> {
        let created = self.files.mkdir(identity, parent, name, mode);
        self.add_name(identity, parent, created).await
    }

    /// See `FileSystem::lookup`. Also returns since when this is known.
    pub(crate) async fn lookup(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<(Inode, Since), Status> {
        if self.checker == Checker::Kernel || matches!(name, b"." | b"..") {
            return self.ask_for_name(identity, Name::new(parent, name)).await;
        }
        self.access(identity, parent, EXECUTE).await?;
        let found = match self.known_name(parent, name) {
            Some(known) => {
                known.ok_or_else(|| Status::new(StatusCode::NotFound, "no such name"))?
            }
            None => self.ask_for_name(identity, Name::new(parent, name)).await?,
        };
        self.check_found(identity, &found.0)?;
        Ok(found)
    }

    async fn ask_for_name(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<(Inode, Since), Status> {
        if let Some(found) = self.find_virtual(parent, name).await {
            return found.map(|inode| (inode, self.files.leases().asks()));
        }
        // The kernel looks these names up only in inodes that it has forgotten, for an NFS client
        // or open_by_handle_at(2).
        let found = match name {
            b"." => self.files.stat(identity, parent).await,
            b".." => match self.files.stat(identity, parent).await?.value.data {
                InodeData::Directory { parent, .. } => self.files.stat(identity, parent).await,
                _ => {
                    let message = format!("inode {parent} is no directory");
                    Err(Status::new(StatusCode::NotDirectory, message))
                }
            },
            _ => {
                let found = self.files.lookup_at_server(identity, parent, name);
                self.in_directory(identity, parent, found).await
            }
        };
        match found? {
            Reply { value, since } if self.shows(&value) => Ok((value, since)),
            _ => Err(Status::new(
                StatusCode::NotFound,
                "this mount shows no snapshots",
            )),
        }
    }

    /// See `FileSystem::read_link`.
    pub(crate) async fn read_link(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<Vec<u8>, Status> {
        match self.virtual_inode(inode).map(|inode| inode.data) {
            Some(InodeData::Symlink { target }) => Ok(target),
            _ => self.files.read_link(identity, inode).await,
        }
    }

    /// See `FileSystem::symlink`. `thread` is the thread that makes the link.
    pub(crate) async fn symlink(
        &self,
        identity: &Identity,
        thread: u32,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        target: &[u8],
    ) -> Result<(Inode, Since), Status> {
        let program = Program {
            user: identity.uid,
            group: identity.gid,
            thread,
        };
        let linked = self.link_memory(program, Name::new(parent, name), target);
        if let Some(linked) = linked.await {
            return linked.map(|inode| (inode, self.files.leases().asks()));
        }
        let created = self.files.symlink(identity, parent, name, target);
        self.add_name(identity, parent, created).await
    }

    /// See `FileSystem::link`.
    pub(crate) async fn link(
        &self,
        identity: &Identity,
        inode: InodeId,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<(Inode, Since), Status> {
        self.check_link(identity, inode).await?;
        self.cache.write_back(identity.uid, inode).await;
        let made = self.files.link(identity, inode, parent, name);
        self.add_name(identity, parent, made).await
    }

    /// See `FileSystem::unlink_marked`.
    pub(crate) async fn unlink(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        is_temporary: bool,
    ) -> Result<(), Status> {
        if let Some(removed) = self
            .unlink_memory(identity.uid, Name::new(parent, name))
            .await
        {
            return removed;
        }
        let removed = self
            .files
            .unlink_marked(identity, Name::new(parent, name), is_temporary);
        self.remove_name(Name::new(parent, name), removed).await
    }

    /// See `FileSystem::rmdir`.
    pub(crate) async fn rmdir(
        &self,
        identity: &Identity,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Result<(), Status> {
        let removed = self.files.rmdir(identity, parent, name);
        self.remove_name(Name::new(parent, name), removed).await
    }

    /// Runs an operation that removes a name.
    async fn remove_name(
        &self,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        operation: impl Future<Output = Result<ChangedNames, Status>>,
    ) -> Result<(), Status> {
        let removed = operation.await?;
        for inode in &removed.inodes {
            self.cache.inodes.unnamed(*inode, Name::new(parent, name));
        }
        Ok(())
    }

    /// See `FileSystem::rename`.
    pub(crate) async fn rename(
        &self,
        identity: &Identity,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
    ) -> Result<(), Status> {
        for Name { directory, name } in [from, to] {
            if self.rings_of(directory, name).await.is_some() {
                return Err(read_only());
            }
        }
        self.write_back_name(identity, from).await;
        if mode == RenameMode::Exchange {
            self.write_back_name(identity, to).await;
        }
        let inodes = &self.cache.inodes;
        let changed = self.files.rename(identity, from, to, mode);
        let changed = self.in_directory(identity, from.directory, changed);
        let changed = self.in_directory(identity, to.directory, changed).await;
        let changed = changed?;
        // Before the answer, with which the kernel moves the names.
        self.cache.names.moved(from, to);
        if mode == RenameMode::Exchange {
            self.cache.names.moved(to, from);
        }
        for inode in &changed.inodes {
            inodes.renamed(*inode, from, to);
        }
        Ok(())
    }

    /// Takes what programs have changed in the mapped pages of a file before it gets another name,
    /// so that it replaces an old file completely (protocol CL11).
    async fn write_back_name(&self, identity: &Identity, Name { directory, name }: Name<'_>) {
        if !self.cache.images.can_any_be_mapped() {
            return;
        }
        // If the lookup fails, the rename itself returns the error.
        if let Some(inode) = self.files.find(identity, directory, name).await {
            self.cache.write_back(identity.uid, inode).await;
        }
    }

    /// See `FileSystem::set_attributes`.
    pub(crate) async fn set_attributes(
        &self,
        identity: &Identity,
        inode: InodeId,
        change: AttrChange,
        handle: Option<HandleId>,
    ) -> Result<Inode, Status> {
        // Mapped pages would set the time again later. The kernel writes none during a truncate.
        if change.mtime.is_some() && change.length.is_none() {
            self.cache.write_back(identity.uid, inode).await;
        }
        let changed = self.files.set_attributes(identity, inode, change, handle);
        let changed = changed.await?;
        if inode == self.top.0 {
            self.top_attributes.set(changed.clone());
        }
        self.cache.with_length(inode, KernelLength::disturb);
        Ok(changed)
    }

    /// Makes an inode immutable or append-only, or ends that.
    pub(crate) async fn set_flags(
        &self,
        identity: &Identity,
        inode: InodeId,
        flags: InodeFlags,
    ) -> Result<(), Status> {
        // Afterwards, what programs have changed in mapped pages would be refused.
        self.cache.write_back(identity.uid, inode).await;
        let change = AttrChange {
            flags: Some(flags),
            ..AttrChange::default()
        };
        let set = || self.set_attributes(identity, inode, change.clone(), None);
        let mut result = set().await;
        // Another mount ends its session a moment after the program has closed the file.
        for pause in CLOSE_PAUSES_MS {
            if result
                .as_ref()
                .is_err_and(|it| it.code == StatusCode::ProgramRuns)
            {
                self.env().sleep(Duration::from_millis(pause)).await;
                result = set().await;
            }
        }
        result.map(drop)
    }
}
