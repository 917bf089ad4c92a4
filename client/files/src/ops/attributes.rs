//! Attributes of inodes, and the space of the whole file system.

use std::sync::Arc;

use client::Reply;
use futures::future::BoxFuture;
use types::{
    id::InodeId,
    inode::Inode,
    limit::{LimitKind, LimitedDirectory},
    rpc::meta::{
        AttrChange, CacheUse, Edit, EditChange, GetAttr, InodeRequest, SetAttr, SetAttrRequest,
        SetLimitsRequest, SetTime, StatFs, StatFsReply,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem,
    cache::{edits::takes_rights, inode::InodeState},
    deferred::Request,
    operation,
    tables::{handles::HandleId, open_file::OpenFile},
};

impl FileSystem {
    /// Notes the use of a file, so that its cache keeps it longer, or misses in a directory.
    /// Opening a file for reading does this by itself. Does nothing outside of directories with
    /// limits. Must be called on the runtime.
    pub fn note_use(&self, inode: &Inode, used: CacheUse) {
        self.parts.usage.note_use(inode, used)
    }

    /// Whether each chain of a file has a replica that serves, as far as this client knows. If not,
    /// a read waits for up to a minute, which is longer than it takes to compute a cached value
    /// again.
    pub fn is_readable(&self, file: &Inode) -> bool {
        let Some(layout) = file.layout().filter(|_| file.length() > 0) else {
            return true;
        };
        let map = self.ctx.client.routing.current();
        let range = 0..file.length();
        let chains = if file.has_layers() {
            file.stack()
                .all(layout)
                .flat_map(|(_, layout)| self.ctx.chains_of(layout, &range))
                .collect()
        } else {
            self.ctx.chains_of(layout, &range)
        };
        let mut chains = chains.iter().filter_map(|id| map.chains.get(id));
        let lowest = file.stack().frozen.pop();
        chains.all(|chain| chain.serving().next().is_some())
            && lowest.is_none_or(|it| {
                it.layout
                    .groups(&map)
                    .all(|group| group.spare(&map).is_some())
            })
    }

    /// The attributes of an inode, as fstat(2) returns them, and since when they are known. With
    /// leases, they may come from the cache.
    ///
    /// A file that is open here only for reading, and was removed by another client, has its last
    /// known attributes and `nlink` 0. Only the chains know whether its content still exists.
    ///
    /// # Errors
    /// `Stale` when the inode was removed.
    pub fn stat<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<Reply<Inode>, Status>> {
        Box::pin(async move {
            if let Some(cached) = self
                .leases()
                .are_granted()
                .then(|| self.cached(inode))
                .flatten()
            {
                return Ok(cached);
            }
            let begun = self.leases().asks();
            let found = match self.existing(identity, inode).await {
                Err(status) if status.code == StatusCode::Stale => {
                    let file = self.ctx.files.get(inode);
                    file.and_then(|file| file.unlinked()).ok_or(status)
                }
                found => found,
            };
            Ok(self.ctx.cache.with_validity(found?, begun))
        })
    }

    /// The attributes of an inode, if they are known without asking a server.
    pub fn cached(&self, inode: InodeId) -> Option<Reply<Inode>> {
        self.ctx.cached(inode)
    }

    /// The identity whose permissions the servers check for a user.
    pub fn acting(&self, identity: &Identity) -> Identity {
        self.ctx.acting(identity)
    }

    /// The attributes of an inode that still exists. They never come from the cache.
    ///
    /// # Errors
    /// `Stale` when the inode was removed, also if it is open here.
    pub fn existing<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<Inode, Status>> {
        Box::pin(async move {
            match self.ctx.files.get(inode) {
                Some(file) if file.has_writers() => self.parts.writes.shown(identity, &file).await,
                Some(file) => self.ctx.fetch(identity, &file).await,
                None => {
                    let request = InodeRequest { inode };
                    Ok(self
                        .ctx
                        .ask_inode::<GetAttr>(identity, &request)
                        .await?
                        .value)
                }
            }
        })
    }

    /// Changes the attributes that are set in `change`, and returns the new ones. `handle` is the
    /// open file through which the program asks, if any: one that is open for writing may set the
    /// length whatever the permission bits are.
    ///
    /// # Errors
    /// `Stale`, `AccessDenied`, `NotPermitted`, `FileTooLarge`.
    pub fn set_attributes<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        change: AttrChange,
        handle: Option<HandleId>,
    ) -> BoxFuture<'a, Result<Inode, Status>> {
        Box::pin(async move {
            if change == AttrChange::default() {
                return self.existing(identity, inode).await;
            }
            if let Some(changed) = self
                .edit(identity, inode, EditChange::Attributes(change.clone()))
                .await?
            {
                return Ok(changed);
            }
            let handle = handle.and_then(|handle| self.ctx.handles.file(handle).ok());
            // Programs cut a file that they have just created, in case it has existed.
            if let Some(handle) = handle
                .as_ref()
                .filter(|it| it.can_write && change.length == Some(0))
                && handle.file.length() == 0
                && self.parts.deferring.stays_private(&handle.file, 0)
            {
                let mtime = change.mtime.or(Some(SetTime::Now));
                let touch = EditChange::Attributes(AttrChange {
                    length: None,
                    mtime,
                    ..change.clone()
                });
                if let Some(changed) = self.edit(identity, inode, touch).await? {
                    return Ok(changed);
                }
            }
            let writing = match &handle {
                Some(handle) if handle.can_write => Some(self.parts.writes.writing(handle).await?),
                _ => None,
            };
            let request = SetAttrRequest {
                inode,
                change,
                session: writing.as_ref().map(|(_, session)| *session),
            };
            self.change_attributes(identity, request).await
        })
    }

    /// Defers a change, if that is possible (protocol CL14, DG4). Returns the new attributes.
    pub(super) async fn edit(
        &self,
        identity: &Identity,
        inode: InodeId,
        change: EditChange,
    ) -> Result<Option<Inode>, Status> {
        if let Some(made) = self
            .parts
            .deferring
            .change(identity, Request::Edit(inode, &change))
            .await?
        {
            return Ok(made.inode);
        }
        let may_edit = |file: &Arc<OpenFile>| file.state.get(|it| it.accepts_edit(identity));
        let Some(file) = self.ctx.files.get(inode).filter(may_edit) else {
            return Ok(None);
        };
        // So the known attributes have the result of each earlier report.
        let _exchange = self.ctx.lock_exchange(&file).await?;
        let shown = || file.own_attributes(self.leases()).map(|(inode, _)| inode);
        let (user, Some(before)) = (self.acting(identity), shown()) else {
            return Ok(None);
        };
        let (edit, mut after) = (
            Edit::new(&before, change, self.env().wall().0),
            before.clone(),
        );
        edit.apply(&mut after);
        if self.ctx.errors.unseen(inode).is_some()
            || !edit.is_next(&before)
            || !edit.is_allowed(&user, &before)
            || takes_rights(&before, &after, user.uid)
        {
            return Ok(None);
        }
        let is_first = !file.has_edits();
        // Under the lock, because the file may have been closed meanwhile.
        let added = file
            .state
            .apply(|it| it.accepts_edit(identity).then(|| it.edit(identity, edit)));
        if added.is_some() && is_first {
            self.parts.reports.commit_edits_soon(&file);
        }
        Ok(added.map(|()| shown().unwrap_or(after)))
    }

    /// Sends a change of attributes, in the right order with the writes of the file.
    pub(crate) async fn change_attributes(
        &self,
        identity: &Identity,
        request: SetAttrRequest,
    ) -> Result<Inode, Status> {
        let (inode, is_emptied) = (request.inode, request.change.length == Some(0));
        if request.change.mode.is_some() {
            self.parts.reports.commit_edits(inode).await?;
            self.ctx.errors.check_no_lost_edits(inode)?;
        }
        let changed = self.change_in_order(identity, request).await?;
        if is_emptied {
            self.ctx.errors.forget_data(inode);
        }
        Ok(changed)
    }

    /// A truncate must not cut what the next holder of a lock has written (protocol HM4).
    async fn send_change(
        &self,
        identity: &Identity,
        file: &OpenFile,
        request: &SetAttrRequest,
    ) -> Result<Inode, Status> {
        let changing = std::pin::pin!(
            self.ctx
                .change_inode::<SetAttr>(identity, file.inode, request)
        );
        match request.change.length {
            Some(_) => self.parts.writes.under_locks(file, changing).await,
            None => changing.await,
        }
    }

    async fn change_in_order(
        &self,
        identity: &Identity,
        request: SetAttrRequest,
    ) -> Result<Inode, Status> {
        let inode = request.inode;
        let Some(file) = self.ctx.files.get(inode) else {
            return self
                .ctx
                .change_inode::<SetAttr>(identity, inode, &request)
                .await;
        };
        if request.change.length.is_none() {
            return self.change_open_file(identity, &file, &request).await;
        }
        // A truncate waits for the writes under way, and later writes wait for the truncate. That
        // must also hold if the caller drops this call: otherwise the truncate could cut writes
        // that are acknowledged later.
        let truncation = file.truncation.clone().write_owned();
        let truncation = operation::wait(self.env(), truncation).await?;
        let (files, identity) = (self.clone(), identity.clone());
        let work = async move {
            let changed = files.change_open_file(&identity, &file, &request).await;
            drop(truncation);
            changed
        };
        self.ctx.run_to_end("truncate", work).await
    }

    /// For a truncate, the caller holds the file's truncation lock.
    async fn change_open_file(
        &self,
        identity: &Identity,
        file: &Arc<OpenFile>,
        request: &SetAttrRequest,
    ) -> Result<Inode, Status> {
        let is_truncate = request.change.length.is_some();
        // Data that was written before a truncate must not reach the chains after it.
        self.parts.writes.write_back(file).await?;
        let _exchange = self.ctx.lock_exchange(file).await?;
        // Earlier writes are reported first. A later report would overwrite a time that is set now,
        // and a truncate must know how much there is to cut.
        self.parts.reports.report(file).await?;
        let changed = self.send_change(identity, file, request);
        let changed = changed.await;
        match &changed {
            Ok(inode) if is_truncate => file.state.apply(|it| it.truncated(inode)),
            Ok(inode) => file.learn(inode),
            Err(_) if is_truncate => file.state.apply(InodeState::failed_to_truncate),
            Err(_) => {}
        }
        changed
    }

    /// Space and inodes of the whole file system. Bytes are usable bytes: the replicas of a chunk
    /// count once.
    ///
    /// # Errors
    /// None of its own.
    pub fn space<'a>(
        &'a self,
        identity: &'a Identity,
    ) -> BoxFuture<'a, Result<StatFsReply, Status>> {
        Box::pin(async move { self.ctx.ask::<StatFs>(identity, &()).await })
    }

    /// Sets or removes the limits of a cache directory. **The cluster removes files from it.** See
    /// [`client::set_limits`].
    ///
    /// # Errors
    /// `NotEmpty`, `NotPermitted`.
    pub async fn set_cache(
        &self,
        identity: &Identity,
        request: SetLimitsRequest,
    ) -> Result<(), Status> {
        let meta = &self.ctx.client.meta;
        client::set_limits(meta, identity, LimitKind::Cache, request, drop).await
    }

    /// The quota for which an inode counts, if there is one.
    ///
    /// # Errors
    /// None of its own.
    pub async fn quota(&self, inode: InodeId) -> Result<Option<LimitedDirectory>, Status> {
        self.parts.quotas.quota(inode).await
    }
}
