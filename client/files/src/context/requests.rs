//! Requests to the metadata servers, within the time limit of the present operation. Attributes in
//! replies go into the cache.

use std::{any::Any, time::Duration};

use client::{MetaClient, Reply};
use types::{
    id::InodeId,
    inode::Inode,
    rpc::{
        Rpc,
        meta::{
            Create, CreateRequest, GetAttr, GetWriters, GetXattr, InodeRequest, Link, ListXattrs,
            Lookup, NameRequest, Open, OpenRequest, RemoveSmallTree, RemoveXattr, Rename, Run,
            RunRequest, SetAttr, SetAttrRequest, SetXattr, SetXattrRequest, Unlink, XattrRequest,
        },
        mover::{Task, TaskRequest},
    },
    status::{Detail, Status, StatusCode},
    user::Identity,
};

use crate::{
    cache::{edits::Edits, inode::InodeState},
    context::Context,
    metrics, operation,
    tables::open_file::OpenFile,
};

/// The pause between two attempts of a request that must be answered.
const PAUSE: Duration = Duration::from_millis(50);

impl Context {
    /// The inode of a name; `None` if it cannot be found.
    pub(crate) async fn find(
        &self,
        identity: &Identity,
        parent: InodeId,
        name: &[u8],
    ) -> Option<InodeId> {
        if let Some(known) = self.cache.names.find(parent, name) {
            return known;
        }
        let request = NameRequest {
            parent,
            name: name.to_vec(),
        };
        let found = self.ask::<Lookup>(identity, &request).await;
        found.ok().map(|inode| inode.id)
    }

    /// Sends a request about a file until a server answers it.
    ///
    /// # Errors
    /// When the file was removed, or this client may not use it any more, or has disconnected.
    pub(crate) async fn until_answered<M: Rpc>(
        &self,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        use StatusCode::{AccessDenied, NotFound, NotPermitted, ProgramRuns, ReadOnly, Stale};
        let own = Identity::of_client();
        loop {
            let status = match self.ask::<M>(&own, request).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let is_final = [
                Stale,
                NotFound,
                AccessDenied,
                NotPermitted,
                ReadOnly,
                ProgramRuns,
            ];
            if is_final.contains(&status.code) {
                return Err(status);
            }
            // Also fails at the time limit of an operation.
            self.deadline()?;
            self.env().sleep(PAUSE).await;
        }
    }

    /// Sends a request to a metadata server.
    pub(crate) async fn ask<M: Rpc>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        self.send::<M>(identity, request).await.value
    }

    /// Like `ask`, and also returns since when the result is known.
    pub(crate) async fn send<M: Rpc>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Reply<Result<M::Response, Status>> {
        self.send_to::<M>(&self.client.meta, identity, request)
            .await
    }

    /// Sends a request to the metadata server that makes the changes of this inode.
    pub(crate) async fn ask_owner<M: Rpc>(
        &self,
        identity: &Identity,
        inode: InodeId,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let owner = self.client.meta.about(inode);
        self.send_to::<M>(&owner, identity, request).await.value
    }

    async fn send_to<M: Rpc>(
        &self,
        meta: &MetaClient,
        identity: &Identity,
        request: &M::Request,
    ) -> Reply<Result<M::Response, Status>> {
        let meta = meta.on_behalf_of(operation::origin());
        let committed = self
            .commit_edits(&|file, edits| self.depends_on(M::METHOD, identity, request, file, edits))
            .await;
        let checked = committed.and_then(|()| self.check_no_loss(request));
        match checked.and_then(|()| self.deadline()) {
            Ok(deadline) => {
                metrics::awaited(M::NAME);
                let mut reply = meta
                    .call_leased::<M>(self.leases(), identity, request, deadline)
                    .await;
                if let Err(Status {
                    detail: Detail::NeedsCopy(inode),
                    ..
                }) = reply.value
                {
                    reply.value = Err(Box::pin(self.copy_object(inode)).await);
                }
                reply
            }
            Err(status) => Reply {
                value: Err(status),
                since: self.leases().asks(),
            },
        }
    }

    /// Waits until the journal has committed the edits of some files, or has noted their loss.
    pub(crate) async fn commit_edits(
        &self,
        is_needed: &(dyn Fn(InodeId, &Edits) -> bool + Sync),
    ) -> Result<(), Status> {
        let tasks = self.journal.request(is_needed);
        if !tasks.is_empty() {
            metrics::awaited("journal");
            self.journal.hurry.notify_one();
        }
        for task in tasks {
            Box::pin(operation::wait(self.env(), task.closed())).await?;
        }
        Ok(())
    }

    /// Refuses to give rights on a file until a program has learnt of a loss (protocol JN8). After
    /// a lost `chown`, `chmod u+s` would otherwise make a program that runs as root.
    fn check_no_loss(&self, request: &dyn Any) -> Result<(), Status> {
        let chmod = request
            .downcast_ref()
            .and_then(|it: &SetAttrRequest| it.change.mode.and(Some(it.inode)));
        let inode = chmod.or_else(|| request.downcast_ref().map(|it: &SetXattrRequest| it.inode));
        let loss = inode.and_then(|inode| self.errors.unseen(inode));
        loss.filter(|it| it.code == StatusCode::DataLost)
            .map_or(Ok(()), |it| Err(it.refused()))
    }

    /// Whether the result of a request can depend on the edits of a file (protocol JN4). Edits take
    /// no right from others, and replies with attributes are corrected here, so few requests do.
    fn depends_on(
        &self,
        method: u16,
        user: &Identity,
        request: &dyn Any,
        file: InodeId,
        edits: &Edits,
    ) -> bool {
        let is_checked = || *user != Identity::of_client() && !self.acting(user).is_root();
        let inode = match method {
            SetAttr::METHOD => request.downcast_ref().map(|it: &SetAttrRequest| it.inode),
            SetXattr::METHOD => request.downcast_ref().map(|it: &SetXattrRequest| it.inode),
            GetXattr::METHOD | RemoveXattr::METHOD => {
                request.downcast_ref().map(|it: &XattrRequest| it.inode)
            }
            ListXattrs::METHOD => request.downcast_ref().map(|it: &InodeRequest| it.inode),
            Run::METHOD => request.downcast_ref().map(|it: &RunRequest| it.inode),

            _ if !is_checked() => None,
            Open::METHOD => request.downcast_ref().map(|it: &OpenRequest| it.inode),
            Create::METHOD => request.downcast_ref().and_then(|it: &CreateRequest| {
                let found = self
                    .cache
                    .names
                    .find(it.parent, &it.name)
                    .unwrap_or(Some(file));
                found.filter(|_| !it.exclusive)
            }),
            // In a sticky directory, the owner of the file matters.
            Unlink::METHOD | Rename::METHOD | Link::METHOD | RemoveSmallTree::METHOD => {
                return edits.author.uid != user.uid && edits.sets_owner();
            }
            _ => None,
        };
        inode == Some(file)
    }

    /// Lets a mover replace a file of a data set by a copy that can be changed (protocol DS24).
    /// Returns `Stale` then, after which the kernel and the libraries look the name up again.
    async fn copy_object(&self, inode: InodeId) -> Status {
        let request = TaskRequest {
            inode,
            task: Task::Copy,
        };
        match self.client.storage.run_task(&request, |_| ()).await {
            Ok(_) => Status::new(
                StatusCode::Stale,
                "the file was replaced by a copy that can be changed",
            ),
            Err(status) => status,
        }
        .refused()
    }

    /// Sends a request that returns attributes, and stores them.
    pub(crate) async fn ask_inode<M: Rpc<Response = Inode>>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<Reply<Inode>, Status> {
        let Reply { value, since } = self.send::<M>(identity, request).await;
        let value = value?;
        self.cache.learn(&value, since);
        Ok(Reply { value, since })
    }

    /// Like `ask_inode`, for a request that changes the attributes. If other clients may write the
    /// file too, it goes to the metadata server that merges their reports. Write leases and the
    /// sessions of readers are known only to the server of this client.
    pub(crate) async fn change_inode<M: Rpc<Response = Inode>>(
        &self,
        identity: &Identity,
        inode: InodeId,
        request: &M::Request,
    ) -> Result<Inode, Status> {
        let is_shared = |file: &OpenFile| {
            file.is_dirty() && file.state.get(|it| it.leased_sessions().is_empty())
        };
        let owner = self
            .files
            .get(inode)
            .as_deref()
            .is_some_and(is_shared)
            .then(|| self.client.meta.about(inode));
        let (change, meta) = (
            self.cache.change(inode),
            owner.as_ref().unwrap_or(&self.client.meta),
        );
        let Reply { value, since } = self.send_to::<M>(meta, identity, request).await;
        value.inspect(|changed| change.done(changed, since))
    }

    /// The inode as the metadata server knows it now.
    pub(crate) async fn fetch(
        &self,
        identity: &Identity,
        file: &OpenFile,
    ) -> Result<Inode, Status> {
        self.fetch_by::<GetAttr>(identity, file, |inode| inode)
            .await
    }

    /// The inode as the metadata server knows it when no truncate of the file is under way. Also
    /// returns whether other clients have it open for writing.
    pub(crate) async fn fetch_writers(
        &self,
        identity: &Identity,
        file: &OpenFile,
    ) -> Result<(Inode, bool), Status> {
        self.fetch_by::<GetWriters>(identity, file, |(inode, _)| inode)
            .await
    }

    async fn fetch_by<M: Rpc<Request = InodeRequest>>(
        &self,
        identity: &Identity,
        file: &OpenFile,
        inode_in: fn(&M::Response) -> &Inode,
    ) -> Result<M::Response, Status> {
        let (request, outdated) = (
            InodeRequest { inode: file.inode },
            file.state.apply(InodeState::begin_refresh),
        );
        let Reply { value, since } = self.send::<M>(identity, &request).await;
        let response = value?;
        self.cache.learn(inode_in(&response), since);
        // The file may have been closed meanwhile.
        file.learn(inode_in(&response));
        file.state.apply(|it| it.refreshed(outdated));
        Ok(response)
    }
}
