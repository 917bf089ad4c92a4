//! Requests to the metadata servers, within the time limit of the present operation. Attributes in
//! replies go into the cache.

use std::time::Duration;

use client::{MetaClient, Reply};
use types::{
    id::InodeId,
    inode::Inode,
    rpc::{
        Rpc,
        meta::{GetAttr, GetWriters, InodeRequest, Lookup, NameRequest},
        mover::{Task, TaskRequest},
    },
    status::{Detail, Retry, Status, StatusCode},
    user::Identity,
};

use crate::{
    context::Context,
    delegations::{Order, Ordered},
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
    pub(crate) async fn until_answered<M: Ordered>(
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
    pub(crate) async fn ask<M: Ordered>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        self.send::<M>(identity, request).await.value
    }

    /// Like `ask`, and also returns since when the result is known.
    pub(crate) async fn send<M: Ordered>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Reply<Result<M::Response, Status>> {
        self.send_to::<M>(&self.client.meta, identity, request)
            .await
    }

    /// Sends a request to the metadata server that makes the changes of this inode.
    pub(crate) async fn ask_owner<M: Ordered>(
        &self,
        identity: &Identity,
        inode: InodeId,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let owner = self.client.meta.about(inode);
        self.send_to::<M>(&owner, identity, request).await.value
    }

    async fn send_to<M: Ordered>(
        &self,
        meta: &MetaClient,
        identity: &Identity,
        request: &M::Request,
    ) -> Reply<Result<M::Response, Status>> {
        self.send_in_order::<M>(meta, M::order(request), identity, request, M::others)
            .await
    }

    /// Sends a request when the write-back log allows it. `others` is `Ordered::others`.
    pub(crate) async fn send_in_order<M: Rpc>(
        &self,
        meta: &MetaClient,
        order: Order,
        identity: &Identity,
        request: &M::Request,
        others: fn(&M::Response) -> Vec<&Inode>,
    ) -> Reply<Result<M::Response, Status>> {
        let sent = async {
            let mut passed = self.pass(order).await?;
            let meta = meta
                .on_behalf_of(operation::origin())
                .in_epoch(passed.epoch);
            let mut has_waited = false;
            loop {
                let deadline = self.deadline().inspect_err(|_| passed.note_outcome())?;
                metrics::awaited(M::NAME);
                let Reply { value, since } = meta
                    .call_leased::<M>(self.leases(), identity, request, deadline)
                    .await;
                if value.as_ref().err().is_none_or(is_final) {
                    passed.note_outcome();
                }
                // Only the reply says which inodes a lookup or a listing has read.
                match value
                    .as_ref()
                    .ok()
                    .filter(|_| !has_waited)
                    .and_then(|it| passed.missed(|| others(it)))
                {
                    Some(number) => Box::pin(self.until_committed(number)).await?,
                    None => {
                        return Ok(Reply {
                            value,
                            since: passed.since(since),
                        });
                    }
                }
                has_waited = true;
            }
        };
        let mut reply = sent.await.unwrap_or_else(|status| Reply {
            value: Err(status),
            since: self.leases().asks(),
        });
        if let Err(Status {
            detail: Detail::NeedsCopy(inode),
            ..
        }) = reply.value
        {
            reply.value = Err(Box::pin(self.copy_object(inode)).await);
        }
        reply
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
    pub(crate) async fn ask_inode<M: Ordered<Response = Inode>>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<Reply<Inode>, Status> {
        let Reply { value, since } = self.send::<M>(identity, request).await;
        let value = value?;
        self.cache.learn(&value, since);
        Ok(Reply { value, since })
    }

    /// Like `ask_inode`, for a request that changes the attributes. If other clients have taken
    /// away the lease on a file that is written here, they may write it too. Then the request goes
    /// to the metadata server that combines their reports. Only the server of this client gives a
    /// lease with the reply, and knows the sessions of readers.
    pub(crate) async fn change_inode<M: Ordered<Response = Inode>>(
        &self,
        identity: &Identity,
        inode: InodeId,
        request: &M::Request,
    ) -> Result<Inode, Status> {
        let has_lease =
            || self.leases().are_granted() && self.cache.valid(inode, |_, _| ()).is_some();
        let is_shared = |file: &OpenFile| file.is_dirty() && !has_lease();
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

    async fn fetch_by<M: Ordered<Request = InodeRequest>>(
        &self,
        identity: &Identity,
        file: &OpenFile,
        inode_in: fn(&M::Response) -> &Inode,
    ) -> Result<M::Response, Status> {
        let request = InodeRequest { inode: file.inode };
        let Reply { value, since } = self.send::<M>(identity, &request).await;
        let response = value?;
        self.cache.learn(inode_in(&response), since);
        // The file may have been closed meanwhile.
        file.learn(inode_in(&response));
        Ok(response)
    }
}

/// Whether a server has refused a request, so that it never runs and another one would fail too.
pub(crate) fn is_final(status: &Status) -> bool {
    use StatusCode::{Abandoned, Cancelled, DeadlineExceeded, Internal};
    status.retry() == Retry::Never
        && ![Abandoned, Cancelled, DeadlineExceeded, Internal].contains(&status.code)
}
