//! New files and special files.

use std::sync::{Arc, atomic::Ordering};

use client::{Origin, Reply};
use futures::future::BoxFuture;
use types::{
    dentry::Name,
    id::{InodeId, SessionId},
    inode::{Inode, SpecialKind},
    rpc::meta::{
        AttrChange, Create, CreateReply, CreateRequest, MakeNode, MakeNodeRequest, NewName, Open,
        OpenRequest, SetAttrRequest,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem, Opened,
    cache::inode::Phase,
    deferred::Request,
    operation,
    tables::handles::{Access, HandleId},
};

/// The permission bits of a new inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewMode {
    /// The bits that the program asks for, as in chmod(2). Other bits are ignored.
    pub mode: u32,
    /// The umask of the program. It has no effect in a directory with a default ACL.
    pub umask: u32,
}

impl NewMode {
    pub(crate) fn permissions(self) -> u32 {
        self.mode & 0o7777
    }
}

/// How to create and open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreateOptions {
    /// What the open file is used for.
    pub access: Access,
    /// Whether an existing file is an error (O_EXCL).
    pub is_exclusive: bool,
    /// Whether an existing file loses its content (O_TRUNC).
    pub truncates: bool,
}

/// A file that `create` has opened.
#[derive(Debug)]
pub struct Created {
    /// Its attributes.
    pub inode: Inode,
    /// Whether it did not exist before.
    pub is_new: bool,
    /// If it is new: its directory as it is after the change.
    pub directory: Option<Inode>,
    /// The open file. It has to be closed.
    pub handle: HandleId,
}

impl FileSystem {
    /// Creates a file, or finds the existing one, and opens it. With an empty name, creates a file
    /// without a name (O_TMPFILE), which needs access for writing. It exists until it is closed,
    /// unless `link` gives it a name by then.
    ///
    /// # Errors
    /// `Exists` (with `is_exclusive`), `IsDirectory`, `AccessDenied`, `NameTooLong`, and `Stale`
    /// when the directory was removed.
    pub fn create<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
        mode: NewMode,
        options: CreateOptions,
    ) -> BoxFuture<'a, Result<Created, Status>> {
        Box::pin(async move {
            let request = self.create_request(Name::new(parent, name), mode, options);
            let session = request.session;
            let before = self.before_open();
            let CreateReply {
                inode,
                directory,
                reserved,
            } = self.ask_create(identity, &request).await?;
            let id = inode.id;
            let current = match &directory {
                Some(_) => Ok(inode),
                None => {
                    let found = self.found(identity, inode, session, options.truncates);
                    found.await
                }
            };
            if let (Err(_), Some(session)) = (&current, session) {
                self.parts.closes.end_session_later(identity, id, session);
            }
            // Last, because only `close` removes the handle.
            let current = current?;
            let stored = self.as_stored(&current);
            let opened = self.opened(identity, stored, options.access, session)?;
            self.note_created(opened.handle, &request, reserved, directory.is_some());
            if name.is_empty()
                && let Err(status) = Box::pin(self.keep_nameless(id)).await
            {
                self.close(opened.handle);
                return Err(status);
            }
            let newer = self.after_open(identity, opened.handle, before);
            // Buffered data may make the file longer than the server knows.
            let newer = newer
                .await?
                .filter(|newer| newer.length() > current.length());
            if options.access == Access::Read {
                Box::pin(self.protect(id))
                    .await
                    .inspect_err(|_| self.close(opened.handle))?;
            }
            Ok(Created {
                inode: newer.unwrap_or(current),
                is_new: directory.is_some(),
                directory,
                handle: opened.handle,
            })
        })
    }

    /// Does the same as `create` if the file is new and its create is deferred without a wait
    /// (protocol DG4). Otherwise the caller has to call `create`, under a new origin, because this
    /// has chosen a session.
    pub fn try_create(
        &self,
        identity: &Identity,
        name: Name<'_>,
        mode: NewMode,
        options: CreateOptions,
        origin: Option<Arc<Origin>>,
    ) -> Option<Result<Reply<Opened>, Status>> {
        let is_repeated = origin.as_ref().is_some_and(|it| it.is_repeated);
        if is_repeated || !options.access.writes() {
            return None;
        }
        let _under_way = self.ctx.user_limits.begin()?;
        operation::run_at_once(origin, || {
            let request = self.create_request(name, mode, options);
            let made = (self.parts.deferring).try_change(identity, Request::Create(&request))?;
            let (inode, since) = made.inode.zip(made.since).expect("a create has an inode");
            let opened = self.opened(identity, inode, options.access, request.session);
            Some(opened.map(|value| {
                self.note_created(value.handle, &request, made.reserved, true);
                Reply { value, since }
            }))
        })
    }

    fn create_request(
        &self,
        name: Name<'_>,
        mode: NewMode,
        options: CreateOptions,
    ) -> CreateRequest {
        CreateRequest {
            parent: name.directory,
            name: name.name.to_vec(),
            mode: mode.permissions(),
            umask: mode.umask,
            exclusive: options.is_exclusive,
            session: options.access.writes().then(|| self.ctx.new_session()),
            layout: None,
        }
    }

    /// Gives the handle of a create its reservation, and lets the edits of a new file be deferred.
    fn note_created(&self, handle: HandleId, request: &CreateRequest, reserved: u64, is_new: bool) {
        if let Ok(handle) = self.ctx.handles.file(handle) {
            (self.parts.quotas).created(&handle, request.parent, request.session, reserved);
            if is_new && self.parts.may_defer_edits.load(Ordering::Relaxed) {
                handle.file.state.apply(|it| it.enter(Phase::Created));
            }
        }
    }

    /// Defers the create, or sends it and stores what the reply says.
    async fn ask_create(
        &self,
        identity: &Identity,
        request: &CreateRequest,
    ) -> Result<CreateReply, Status> {
        if let Some(made) = self
            .parts
            .deferring
            .change(identity, Request::Create(request))
            .await?
        {
            let reserved = made.reserved;
            let NewName { inode, directory } = made.into_new_name();
            return Ok(CreateReply {
                inode,
                directory: Some(directory),
                reserved,
            });
        }
        let mut change = self
            .ctx
            .cache
            .change_name(Name::new(request.parent, &request.name));
        let Reply { value, since } = self.ctx.send::<Create>(identity, request).await;
        let value = value?;
        self.ctx.cache.learn(&value.inode, since);
        change.leads_to(Some(value.inode.id), since);
        if let Some(directory) = &value.directory {
            change.done(directory, since);
        }
        Ok(value)
    }

    /// Opens another session for a file without a name, which ends with the last use of the file.
    /// Otherwise the file would be removed with the handle that has made it, although the program
    /// may have opened it again.
    async fn keep_nameless(&self, inode: InodeId) -> Result<(), Status> {
        let session = self.ctx.new_session();
        let request = OpenRequest {
            inode,
            read: false,
            session: Some(session),
        };
        self.ctx
            .ask::<Open>(&Identity::of_client(), &request)
            .await?;
        let kept = self.ctx.keep_session(inode, session);
        if let Err(kept) = self.ctx.files.hold(inode, kept) {
            self.parts
                .closes
                .end_kept_later(&Identity::of_client(), inode, kept);
        }
        Ok(())
    }

    /// The current attributes of an existing file that `create` has found, after cutting it if it
    /// `truncates`.
    ///
    /// The file is cut even if its length is 0 here: the length is only a lower bound while another
    /// handle, or a close in the background, still has a session (protocol L2).
    async fn found(
        &self,
        identity: &Identity,
        inode: Inode,
        session: Option<SessionId>,
        truncates: bool,
    ) -> Result<Inode, Status> {
        let mut inode = inode;
        if truncates && inode.layout().is_some() {
            let request = SetAttrRequest {
                inode: inode.id,
                change: AttrChange {
                    length: Some(0),
                    ..AttrChange::default()
                },
                session,
            };
            inode = self.change_attributes(identity, request).await?;
        }
        self.parts
            .writes
            .freshen(identity, inode, self.ctx.recently_closed.count())
            .await
    }

    /// Creates a file without opening it.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`, `NameTooLong`, and `Stale` when the directory was removed.
    pub fn create_closed<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
        mode: NewMode,
    ) -> BoxFuture<'a, Result<NewName, Status>> {
        Box::pin(async move {
            let request = CreateRequest {
                parent,
                name: name.to_vec(),
                mode: mode.permissions(),
                umask: mode.umask,
                exclusive: true,
                session: None,
                layout: None,
            };
            let CreateReply {
                inode, directory, ..
            } = self.ask_create(identity, &request).await?;
            let directory = directory.ok_or_else(|| {
                let message = "the metadata server has opened a file instead of creating it";
                Status::new(StatusCode::Internal, message)
            })?;
            Ok(NewName { inode, directory })
        })
    }

    /// Creates a FIFO, a socket or a device node. `device` is the number of a device, 0 for the
    /// others.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`, `NotPermitted`, `NameTooLong`, and `Stale` when the directory was
    /// removed.
    pub fn create_special<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
        mode: NewMode,
        kind: SpecialKind,
        device: u32,
    ) -> BoxFuture<'a, Result<NewName, Status>> {
        Box::pin(async move {
            let request = MakeNodeRequest {
                parent,
                name: name.to_vec(),
                mode: mode.permissions(),
                umask: mode.umask,
                kind,
                device,
            };
            Ok(self
                .add_name::<MakeNode>(identity, Name::new(parent, name), &request)
                .await?
                .value)
        })
    }
}
