//! Names in directories: lookup, link, symlink, unlink, rename.

use std::sync::{Arc, atomic::Ordering};

use client::Reply;
use futures::future::BoxFuture;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{Inode, InodeData},
    rpc::meta::{
        ChangedNames, Hold, Link, LinkRequest, Lookup, LookupAll, NameRequest, NamesRequest,
        NewName, Rename, RenameMode, RenameRequest, Symlink, SymlinkRequest, Unlink, UnlinkRequest,
    },
    status::{Detail, Retry, Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem,
    deferred::Request,
    delegations::{Order, Ordered},
    operation,
    tables::{
        open_file::OpenFile,
        under_way::{ANY_FILE, Work, WorkGuard},
    },
};

/// How many open files a request that may remove a name lists. With more, the client first asks
/// which file it is.
const OPEN_FILES_MAX: usize = 128;
/// The right to search a directory, for `Identity::may`.
const SEARCH: u32 = 1;

/// Which names a request changes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Changed<'a> {
    Removes(Name<'a>),
    Sets(Name<'a>),
    Moves(Name<'a>, Name<'a>),
}

/// A request that may remove the last name of a file.
#[derive(Debug)]
pub(super) struct Removing {
    /// For the request.
    pub(super) hold: Option<Hold>,
    _under_way: Option<WorkGuard>,
}

/// A file that counts as open until this is dropped, so that it keeps its content if it is removed.
/// Must be dropped on the runtime.
#[derive(Debug)]
pub struct HeldOpen(FileSystem, Arc<OpenFile>);

impl Drop for HeldOpen {
    fn drop(&mut self) {
        let Self(files, file) = self;
        file.handles.fetch_sub(1, Ordering::SeqCst);
        for session in files.ctx.files.release(file.inode) {
            files
                .parts
                .closes
                .end_kept_later(&Identity::of_client(), file.inode, session);
        }
        files.parts.closes.release_unused_locks(file.inode);
    }
}

impl FileSystem {
    /// The inode that a name leads to, and since when that is known. Symlinks are not followed.
    /// With leases, the result may come from the cache.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`, and `Stale` when the directory was removed.
    pub fn lookup<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Reply<Inode>, Status>> {
        Box::pin(async move {
            let may_search = || {
                let acting = self.acting(identity);
                acting.uid == 0
                    || self.ctx.cache.valid(parent, |it, _| acting.may(it, SEARCH)) == Some(true)
            };
            let cached = self
                .leases()
                .are_granted()
                .then(|| self.cached_name(parent, name));
            match cached.flatten().filter(|_| may_search()) {
                Some(found) => {
                    found.ok_or_else(|| Status::new(StatusCode::NotFound, "no such name"))
                }
                None => self.lookup_at_server(identity, parent, name).await,
            }
        })
    }

    /// The id of the inode that a name leads to. `None` if it cannot be found.
    pub fn find<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Option<InodeId>> {
        Box::pin(self.ctx.find(identity, parent, name))
    }

    /// The inode that a name leads to, if no server has to be asked: `Some(None)` if the name does
    /// not exist. The caller checks the right to search the directory.
    pub fn cached_name(&self, parent: InodeId, name: &[u8]) -> Option<Option<Reply<Inode>>> {
        match self.ctx.cache.names.find(parent, name)? {
            Some(inode) => self.cached(inode).map(Some),
            // The bucket may have it.
            None if self.ctx.cache.valid(parent, |it, _| it.data_set.is_some()) == Some(true) => {
                None
            }
            None => Some(None),
        }
    }

    /// Does the same as [`lookup`](Self::lookup), and always asks a server.
    ///
    /// # Errors
    /// As `lookup`.
    pub fn lookup_at_server<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Reply<Inode>, Status>> {
        Box::pin(async move {
            let request = NameRequest {
                parent,
                name: name.to_vec(),
            };
            let (cache, mut removed, mut has_looked) = (&self.ctx.cache, None, false);
            loop {
                let (asked, begun) = (self.ctx.recently_closed.count(), self.leases().asks());
                let Reply { value, since } = self.ctx.send::<Lookup>(identity, &request).await;
                let id = match &value {
                    Ok(inode) => {
                        cache.learn(inode, since);
                        Some(inode.id)
                    }
                    Err(status) if status.detail == Detail::InDataSet => {
                        let looking = Box::pin(self.ctx.client.look_in_bucket(parent, name));
                        if std::mem::replace(&mut has_looked, true) || !looking.await {
                            return Err(status.clone());
                        }
                        continue;
                    }
                    Err(status) if status.code == StatusCode::NotFound => None,
                    Err(status) => return Err(status.clone()),
                };
                cache.names.knows(Name::new(parent, name), id, since);
                self.parts.prefetch.prefetch_after(
                    Name::new(parent, name),
                    value.as_ref().ok().map(types::inode::Inode::kind),
                );
                match self.parts.writes.freshen(identity, value?, asked).await {
                    // The file was removed after the answer, so the name may lead to another one.
                    Err(status) if status.code == StatusCode::Stale && removed != id => {
                        removed = id
                    }
                    found => return Ok(cache.with_validity(found?, begun)),
                }
            }
        })
    }

    /// The inodes of up to [`NAMES_MAX`](types::rpc::meta::NAMES_MAX) names in a directory, with
    /// one request. Their attributes lack what this client has not reported yet.
    ///
    /// # Errors
    /// As `lookup`, except that a missing name is `None`.
    pub async fn lookup_all(
        &self,
        identity: &Identity,
        parent: InodeId,
        names: Vec<Vec<u8>>,
    ) -> Result<Vec<Option<Inode>>, Status> {
        let request = NamesRequest { parent, names };
        let found = self.ctx.ask::<LookupAll>(identity, &request).await?;
        if found.len() == request.names.len() {
            Ok(found)
        } else {
            Err(Status::new(
                StatusCode::Malformed,
                "the reply does not have a result for each name",
            ))
        }
    }

    /// Sends a request that adds a name to a directory, and stores what the reply says.
    pub(crate) async fn add_name<M: Ordered<Response = NewName>>(
        &self,
        identity: &Identity,
        name: Name<'_>,
        request: &M::Request,
    ) -> Result<Reply<NewName>, Status> {
        let mut change = self.ctx.cache.change_name(name);
        let Reply { value, since } = self.ctx.send::<M>(identity, request).await;
        let value = value?;
        self.ctx.cache.learn(&value.inode, since);
        change.leads_to(Some(value.inode.id), since);
        change.done(&value.directory, since);
        Ok(Reply { value, since })
    }

    /// Gives a file another name.
    ///
    /// # Errors
    /// `Exists`, `NotPermitted` for a directory, `LinkLimit`, `AccessDenied`, `NameTooLong`,
    /// `Stale`.
    pub fn link<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<NewName, Status>> {
        Box::pin(async move {
            if let Some(made) = self
                .parts
                .deferring
                .change(identity, Request::Link(inode, Name::new(parent, name)))
                .await?
            {
                return Ok(made.into_new_name());
            }
            let file = self.ctx.files.get(inode);
            if let Some(file) = file.as_ref().filter(|file| file.is_dirty()) {
                self.parts.writes.report_writes(file).await?;
            }
            let request = LinkRequest {
                inode,
                session: file.and_then(|file| file.session_without_name()),
                parent,
                name: name.to_vec(),
            };
            let asked = self.ctx.recently_closed.count();
            let _link_count = self.ctx.cache.change(inode);
            let added = self.add_name::<Link>(identity, Name::new(parent, name), &request);
            let mut made = added.await?.value;
            self.ctx.delegations.forget_quotas(inode);
            // If this fails, the name exists nevertheless.
            if let Ok(inode) = self
                .parts
                .writes
                .freshen(identity, made.inode.clone(), asked)
                .await
            {
                made.inode = inode;
            }
            Ok(made)
        })
    }

    /// Creates a symlink that contains `target`.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`, `NameTooLong`, and `Stale` when the directory was removed.
    pub fn symlink<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
        target: &'a [u8],
    ) -> BoxFuture<'a, Result<NewName, Status>> {
        Box::pin(async move {
            let request = SymlinkRequest {
                parent,
                name: name.to_vec(),
                target: target.to_vec(),
            };
            if let Some(made) = self
                .parts
                .deferring
                .change(identity, Request::Symlink(&request))
                .await?
            {
                return Ok(made.into_new_name());
            }
            Ok(self
                .add_name::<Symlink>(identity, Name::new(parent, name), &request)
                .await?
                .value)
        })
    }

    /// The target of a symlink.
    ///
    /// # Errors
    /// `InvalidArgument` when the inode is no symlink; `Stale` when it was removed.
    pub fn read_link<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            // The target of a symlink never changes.
            match self.stat(identity, inode).await?.value.data {
                InodeData::Symlink { target } => Ok(target),
                _ => {
                    let message = format!("inode {inode} is no symlink");
                    Err(Status::new(StatusCode::InvalidArgument, message))
                }
            }
        })
    }

    /// Removes a name that is not a directory. Files that are open here stay readable until they
    /// are closed.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `AccessDenied`, `NotPermitted`.
    pub fn unlink<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<ChangedNames, Status>> {
        self.unlink_marked(identity, Name::new(parent, name), false)
    }

    /// Like `unlink`, and tells the trash whether the file is a temporary one (protocol HI2).
    ///
    /// # Errors
    /// As `unlink`.
    pub fn unlink_marked<'a>(
        &'a self,
        identity: &'a Identity,
        Name {
            directory: parent,
            name,
        }: Name<'a>,
        is_temporary: bool,
    ) -> BoxFuture<'a, Result<ChangedNames, Status>> {
        Box::pin(async move {
            if let Some(made) = self
                .parts
                .deferring
                .change(
                    identity,
                    Request::Unlink(Name::new(parent, name), is_temporary),
                )
                .await?
            {
                return Ok(made.into_changed_names());
            }
            let removing = self.removing(identity, parent, name).await;
            let request = UnlinkRequest {
                parent,
                name: name.to_vec(),
                hold: removing.hold.clone(),
                is_temporary,
            };
            self.change_names::<Unlink>(
                identity,
                request,
                Changed::Removes(Name::new(parent, name)),
                Some(removing),
            )
            .await
        })
    }

    /// Renames a file or a directory. Each name is given with the inode id of its directory. A file
    /// that is replaced and open here stays readable until it is closed.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, `NotEmpty`, `IsDirectory`, `NotDirectory`, `AccessDenied`,
    /// `NotPermitted`, `NameTooLong`; `InvalidArgument` when a directory would be moved into
    /// itself. If data of the file could not be written and no `sync` has returned this yet, it
    /// does not replace another file, and this returns the error.
    pub fn rename<'a>(
        &'a self,
        identity: &'a Identity,
        Name {
            directory: parent,
            name,
        }: Name<'a>,
        Name {
            directory: new_parent,
            name: new_name,
        }: Name<'a>,
        mode: RenameMode,
    ) -> BoxFuture<'a, Result<ChangedNames, Status>> {
        Box::pin(async move {
            let request = Request::Rename(Name::new(parent, name), Name::new(new_parent, new_name));
            if matches!(mode, RenameMode::Replace | RenameMode::NoReplace)
                && let Some(made) = self.parts.deferring.change(identity, request).await?
            {
                return Ok(made.into_changed_names());
            }
            let lost = self
                .parts
                .writes
                .settle_name(identity, parent, name)
                .await?;
            let lost = match mode {
                RenameMode::Exchange => {
                    let other = self
                        .parts
                        .writes
                        .settle_name(identity, new_parent, new_name);
                    let other = other.await?;
                    lost.or(other)
                }
                _ => lost,
            };
            if let Some(status) = lost
                && (mode.replaces() || mode == RenameMode::Exchange)
                && self
                    .ctx
                    .find(identity, new_parent, new_name)
                    .await
                    .is_some()
            {
                let message = format!(
                    "the new file is not complete, so it does not replace the old one: {}",
                    status.message
                );
                return Err(Status { message, ..status });
            }

            let removing = if mode.replaces() {
                Some(self.removing(identity, new_parent, new_name).await)
            } else {
                None
            };
            let request = RenameRequest {
                parent,
                name: name.to_vec(),
                new_parent,
                new_name: new_name.to_vec(),
                mode,
                hold: removing.as_ref().and_then(|it| it.hold.clone()),
            };
            let changed = Changed::Moves(Name::new(parent, name), Name::new(new_parent, new_name));
            self.change_names::<Rename>(identity, request, changed, removing)
                .await
        })
    }

    /// Lets a file count as open, although no program has opened it yet. `None` if the inode is no
    /// file.
    pub fn keep(&self, inode: &Inode) -> Option<HeldOpen> {
        let file = self
            .ctx
            .files
            .acquire(&self.as_stored(inode), self.env().now())?;
        file.handles.fetch_add(1, Ordering::SeqCst);
        Some(HeldOpen(self.clone(), file))
    }

    /// Waits for the requests of this client that can remove a file which has just been opened
    /// (protocol DU8). If one of them has removed it, this client has no lease on its attributes
    /// any more.
    ///
    /// # Errors
    /// `DeadlineExceeded` when the operation reaches its time limit first.
    pub async fn until_removals_end(&self, inode: InodeId) -> Result<(), Status> {
        let under_way = &self.ctx.under_way;
        for inode in [inode, ANY_FILE] {
            if under_way.has(Work::Removal, inode) {
                let earlier = under_way.until_earlier_end(Work::Removal, inode);
                Box::pin(operation::wait(self.env(), earlier)).await?;
            }
        }
        Ok(())
    }

    /// Prepares a request that may remove the last name of a file: if the file is open here, its
    /// content must stay readable (protocol N6).
    pub(super) async fn removing(
        &self,
        identity: &Identity,
        parent: InodeId,
        name: &[u8],
    ) -> Removing {
        self.parts.reports.commit_owners(identity).await;
        // With leases, this client is asked before any other file than the expected one is removed.
        let (expected, at_risk) = if self.leases().are_granted() {
            let expected = self.ctx.cache.names.find(parent, name).flatten();
            (expected, expected)
        } else {
            (None, Some(ANY_FILE))
        };
        // Before the open files are listed.
        let under_way = at_risk.map(|inode| self.ctx.under_way.begin(Work::Removal, inode));
        let inodes = match self.ctx.files.ids(OPEN_FILES_MAX) {
            Some(inodes) => inodes,
            None => {
                // If the lookup fails, the operation itself returns the error.
                let found = self.ctx.find(identity, parent, name).await;
                Vec::from_iter(self.ctx.files.first_open(found.into_iter().chain(expected)))
            }
        };
        let hold = (expected.is_some() || !inodes.is_empty()).then(|| Hold {
            session: self.ctx.new_session(),
            inodes,
            expected,
        });
        Removing {
            hold,
            _under_way: under_way,
        }
    }

    /// Sends a request that changes names. If the metadata server then holds a file, the hold ends
    /// when the file is closed here.
    pub(super) async fn change_names<M: Ordered<Response = ChangedNames>>(
        &self,
        identity: &Identity,
        request: M::Request,
        changed: Changed<'_>,
        removing: Option<Removing>,
    ) -> Result<ChangedNames, Status> {
        let hold = removing.as_ref().and_then(|it| it.hold.as_ref());
        let can_hold = hold.is_some_and(|hold| !hold.inodes.is_empty());
        let (files, identity) = (self.clone(), identity.clone());
        let (first, second, removes) = match changed {
            Changed::Removes(name) => (name, None, true),
            Changed::Sets(name) => (name, None, false),
            Changed::Moves(from, to) => (from, Some(to), false),
        };
        let is_one_directory = second.is_some_and(|second| second.directory == first.directory);
        let names = [Some(first), second];
        let mut first = self.ctx.cache.change_name(first);
        let mut second = second.map(|name| self.ctx.cache.change_name(name));
        if is_one_directory && let Some(second) = &mut second {
            second.only_name();
        }
        // The mount must defer nothing on the inodes that lose a name. The names do not change from
        // here on, so it either knows these inodes or lets the server recall their units.
        let found = names.map(|name| {
            name.map_or(Some(None), |it| {
                self.ctx.cache.names.find(it.directory, it.name)
            })
        });
        let losing = found.map(|it| it.flatten().map(|inode| self.ctx.cache.change(inode)));
        let order = if found.contains(&None) {
            Order::Unresolved
        } else {
            M::order(&request)
        };
        if let Some(Some(inode)) = found[0] {
            self.ctx.delegations.let_go(inode);
        }
        let work = async move {
            let meta = &files.ctx.client.meta;
            let Reply {
                value: result,
                since,
            } = files
                .ctx
                .send_in_order::<M>(meta, order, &identity, &request, M::others)
                .await;
            if second.is_some() && !is_one_directory {
                for inode in found.into_iter().flatten().flatten() {
                    files.ctx.delegations.forget_quotas(inode);
                }
            }
            drop(losing);
            if removes && result.is_ok() {
                first.leads_to(None, since);
            }
            let mut directories = result.iter().flat_map(|changed| &changed.directories);
            for change in [Some(first), second].into_iter().flatten() {
                if let Some(directory) = directories.next().filter(|it| it.id == change.inode) {
                    change.done(directory, since);
                }
            }
            for inode in result.iter().flat_map(|changed| &changed.inodes) {
                files.ctx.cache.invalidate(*inode);
                files.ctx.recently_renamed.add(*inode);
            }
            if let Some(hold) = removing.as_ref().and_then(|it| it.hold.as_ref()) {
                files.held(&identity, hold, &result);
            }
            // Last, because opens wait for it.
            drop(removing);
            result
        };
        if can_hold {
            // If the caller stopped this halfway, the hold would last as long as this client.
            self.ctx.run_to_end("remove-name", work).await
        } else {
            work.await
        }
    }

    /// Takes the result of a request with a hold.
    fn held(&self, identity: &Identity, hold: &Hold, result: &Result<ChangedNames, Status>) {
        if let Some(expected) = hold.expected {
            self.ctx.cache.invalidate(expected);
        }
        let held = match result {
            Ok(changed) => changed.held.as_slice(),
            Err(status) if is_refusal(status) => &[],
            // The request may have taken effect, so any of the files may be held.
            Err(_) => &hold.inodes[..],
        };
        for inode in held {
            let session = self.ctx.keep_session(*inode, hold.session);
            if let Err(session) = self.ctx.files.hold(*inode, session) {
                // The file was closed meanwhile. In the background, because this operation may have
                // no time left.
                self.parts.closes.end_kept_later(identity, *inode, session);
            }
        }
    }
}

/// Whether the metadata server has answered that it changed nothing.
fn is_refusal(status: &Status) -> bool {
    let is_answer = !matches!(status.code, StatusCode::Internal | StatusCode::Cancelled);
    is_answer && status.retry() == Retry::Never
}
