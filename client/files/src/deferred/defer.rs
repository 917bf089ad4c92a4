//! Decides whether a change can be deferred, and makes it in the cache (protocol DG4).
//!
//! **A change is deferred only if it is certain to succeed.** In any doubt it is an ordinary
//! request, which returns its own error. The decision uses only what the cache knows under a lease
//! or a delegation, and nothing that a request of this client is about to change.

use std::sync::Arc;

use client::Since;
use common::env::Instant;
use types::{
    dentry::{NAME_LENGTH_MAX, Name, TARGET_LENGTH_MAX, flaw_of_name, flaw_of_target},
    id::{InodeId, ROOT_INODE},
    inode::{FileKind, Inode, InodeData, InodeFlags, signed},
    layout::Layout,
    lease::Unit,
    limit::Amount,
    ownership::{self, SET_GID, SET_UID},
    rpc::meta::{
        ChangedNames, CreateRequest, Deferred, DeferredChange, Edit, EditChange, GetAttr,
        InodeRequest, LinkRequest, LogEntry, MkdirRequest, NameRequest, NewFile, NewName,
        PRIVATE_BYTES_MAX, RenameMode, RenameRequest, SymlinkRequest, UnlinkRequest,
    },
    status::Status,
    user::Identity,
};

use crate::{
    cache::edits::takes_rights,
    context::Context,
    delegations::{
        Locked, Order,
        log::{Data, Pending},
    },
    operation,
    write::Writes,
};

/// The rights to write and to search a directory.
const WRITE_AND_SEARCH: u32 = 3;
/// How often a change waits for the log before it is an ordinary request.
const WAITS_MAX: usize = 8;
/// A new file takes this part of the credit, but at least `RESERVED_MIN`, until it is closed.
const RESERVED_SHARE: u64 = 8;
const RESERVED_MIN: u64 = 64 << 10;
/// An inode with so many names gets another one only from a server, which knows the limit.
const LINKS_MAX: u32 = 1024;

/// A change of a tree asks ahead for so many units, which it finds among so many names.
const UNITS_AHEAD: u64 = 64;
const NAMES_AHEAD: usize = 4096;

/// A change that a program asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    Create(&'a CreateRequest),
    Mkdir(&'a MkdirRequest),
    Symlink(&'a SymlinkRequest),
    Link(InodeId, Name<'a>),
    Unlink(Name<'a>, bool),
    Rmdir(Name<'a>),
    Rename(Name<'a>, Name<'a>),
    Edit(InodeId, &'a EditChange),
}

/// The result of a deferred change.
#[derive(Debug)]
pub(crate) struct Made {
    id: InodeId,
    /// The inode afterwards, unless it has lost a name.
    pub(crate) inode: Option<Inode>,
    /// Since when the cache knows `inode`, if this change has appended an entry.
    pub(crate) since: Option<Since>,
    /// The directories whose names have changed.
    directories: Vec<Inode>,
    /// The bytes that a new file may fill in its quotas.
    pub(crate) reserved: u64,
}

impl Made {
    /// The result of a change that has added a name.
    pub(crate) fn into_new_name(mut self) -> NewName {
        let (inode, directory) = self
            .inode
            .zip(self.directories.pop())
            .expect("it has added a name");
        NewName { inode, directory }
    }

    /// The result of a change that has removed or moved a name.
    pub(crate) fn into_changed_names(self) -> ChangedNames {
        ChangedNames {
            directories: self.directories,
            inodes: vec![self.id],
            held: None,
        }
    }
}

/// Why a change is not deferred now.
#[derive(Clone, Copy, Debug)]
pub(super) enum Declined {
    /// It may be after the entry with this number is committed.
    Until(u64),
    Ordinary,
}

pub(super) type Tried<T> = Result<T, Declined>;

pub(super) fn require(condition: bool) -> Tried<()> {
    condition.then_some(()).ok_or(Declined::Ordinary)
}

/// Defers the changes of programs.
#[derive(Debug)]
pub(crate) struct Deferring {
    pub(super) ctx: Arc<Context>,
    pub(super) writes: Arc<Writes>,
}

/// One attempt to defer a change, under the lock of the log.
pub(super) struct Attempt<'a> {
    pub(super) ctx: &'a Context,
    pub(super) writes: &'a Writes,
    pub(super) state: Locked<'a>,
    pub(super) now: Instant,
    term: u64,
}

impl Deferring {
    pub(crate) fn new(ctx: &Arc<Context>, writes: &Arc<Writes>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            writes: writes.clone(),
        })
    }

    /// `None` if the mount defers nothing now.
    pub(super) fn attempt(&self) -> Option<Attempt<'_>> {
        let ctx = &*self.ctx;
        let mut state = ctx
            .delegations
            .is_enabled()
            .then(|| ctx.delegations.lock())?;
        let now = ctx.env().now();
        let term = ctx.leases().unbroken_term(now);
        let term = state.may_defer(term, now).then_some(term)??;
        Some(Attempt {
            ctx,
            writes: &self.writes,
            state,
            now,
            term,
        })
    }

    /// Defers a change. `None` if it has to be an ordinary request.
    ///
    /// # Errors
    /// When the time of the operation is over, or the change of the previous process has failed.
    pub(crate) async fn change(
        &self,
        identity: &Identity,
        request: Request<'_>,
    ) -> Result<Option<Made>, Status> {
        if let Some(origin) = operation::origin().filter(|it| it.is_repeated) {
            let inherited = self
                .ctx
                .delegations
                .lock()
                .inherited
                .remove(&origin.number());
            return match inherited {
                Some((deferred, kept)) => {
                    origin.keep_deferred(&kept);
                    Box::pin(self.repeat(deferred)).await.map(Some)
                }
                None => Ok(None),
            };
        }
        for round in 0..WAITS_MAX {
            let tried = self.attempt().map_or(Err(Declined::Ordinary), |mut it| {
                it.change(identity, request, round == 0)
            });
            match tried {
                Ok(made) => return Ok(Some(made)),
                Err(Declined::Ordinary) => break,
                Err(Declined::Until(number)) => Box::pin(self.ctx.until_committed(number)).await?,
            }
        }
        Ok(None)
    }

    /// Defers a change if that needs no wait. Otherwise the caller has to call `change`.
    pub(crate) fn try_change(&self, identity: &Identity, request: Request<'_>) -> Option<Made> {
        let mut attempt = self.attempt()?;
        // `change` counts the others.
        let made = attempt.change(identity, request, false).ok()?;
        attempt.state.units.count_change(attempt.now);
        Some(made)
    }

    /// The result of a change that the previous process has deferred for the same request.
    async fn repeat(&self, deferred: Deferred) -> Result<Made, Status> {
        let (ctx, id) = (&*self.ctx, deferred.inode);
        ctx.pass(Order::Change(id)).await?.note_outcome();
        let get = async |inode| {
            let found = ctx
                .ask_inode::<GetAttr>(&Identity::of_client(), &InodeRequest { inode })
                .await;
            found.map(|it| it.value)
        };
        let mut directories = Vec::new();
        for directory in Vec::from_iter(deferred.change.directories()) {
            directories.push(get(directory).await?);
        }
        let is_removed = matches!(
            deferred.change,
            DeferredChange::Unlink(_) | DeferredChange::Rmdir(_)
        );
        let inode = if is_removed {
            None
        } else {
            Some(get(id).await?)
        };
        Ok(Made {
            id,
            inode,
            since: None,
            directories,
            reserved: 0,
        })
    }
}

/// Whether the servers treat an inode as the functions here do.
fn is_plain(inode: &Inode) -> bool {
    inode.is_ordinary()
        && inode.id != ROOT_INODE
        && !inode.is_protected()
        && inode.check_supported().is_ok()
}

/// A user, as a program has named it and as the servers see it.
#[derive(Clone, Copy)]
pub(super) struct User<'a> {
    pub(super) named: &'a Identity,
    pub(super) acting: &'a Identity,
}

impl Attempt<'_> {
    fn change(&mut self, identity: &Identity, request: Request<'_>, is_first: bool) -> Tried<Made> {
        let granted = self
            .ctx
            .grant()
            .map(|it| (it.read_only, it.apply(identity.clone())));
        require(*identity != Identity::of_client() && !granted.as_ref().is_some_and(|it| it.0))?;
        let user = User {
            named: identity,
            acting: granted.as_ref().map_or(identity, |it| &it.1),
        };
        if let Request::Edit(inode, change) = request
            && let Ok(edited) = self.edit_private(user, inode, change)
        {
            return Ok(Made {
                id: inode,
                inode: Some(edited),
                since: None,
                directories: Vec::new(),
                reserved: 0,
            });
        }
        if is_first {
            self.state.units.count_change(self.now);
        }
        if let Some(number) = self.state.log.overflow(self.now) {
            return Err(Declined::Until(number));
        }
        self.state.return_surplus(self.now);
        match request {
            Request::Create(request) => self.create(user, request),
            Request::Mkdir(request) => self.mkdir(user, request),
            Request::Symlink(request) => self.symlink(user, request),
            Request::Link(inode, name) => self.link(user, inode, name),
            Request::Unlink(name, is_temporary) => self.unlink(user, name, is_temporary),
            Request::Rmdir(name) => self.rmdir(user, name),
            Request::Rename(from, to) => self.rename(user, from, to),
            Request::Edit(inode, change) => self.edit(user, inode, change),
        }
    }

    /// The time of the servers, in nanoseconds since 1970.
    pub(super) fn now_ns(&self) -> u64 {
        self.ctx
            .env()
            .wall()
            .0
            .saturating_add_signed(self.state.clock_offset_ns)
    }

    /// The time of a change of these directories.
    fn time_for(&self, directories: &[&Inode]) -> u64 {
        let times = directories
            .iter()
            .map(|it| it.times.ctime_ns.saturating_add(1));
        times.fold(self.now_ns(), u64::max)
    }

    pub(super) fn known(&self, inode: InodeId) -> Tried<Inode> {
        self.ctx
            .cache
            .settled(inode)
            .filter(is_plain)
            .ok_or(Declined::Ordinary)
    }

    /// A directory whose names the user may change.
    fn directory(&self, user: User<'_>, id: InodeId) -> Tried<Inode> {
        let directory = self.known(id)?;
        require(
            directory.kind() == FileKind::Directory
                && user.acting.may(&directory, WRITE_AND_SEARCH),
        )?;
        Ok(directory)
    }

    /// The directory of a name that the user may add.
    fn free_name(&self, user: User<'_>, Name { directory, name }: Name<'_>) -> Tried<Inode> {
        let found = self.directory(user, directory)?;
        require(name.len() <= NAME_LENGTH_MAX && flaw_of_name(name).is_none())?;
        require(self.ctx.cache.names.find(directory, name) == Some(None))?;
        // Otherwise another host could get the old file after the new one was closed.
        match self.state.log.pending(Pending::removal(directory, name)) {
            Some(number) => Err(Declined::Until(number)),
            None => Ok(found),
        }
    }

    /// The directory and the inode of a name that the user may remove.
    fn existing_name(
        &self,
        user: User<'_>,
        Name { directory, name }: Name<'_>,
    ) -> Tried<(Inode, Inode)> {
        let found = self.directory(user, directory)?;
        let id = self
            .ctx
            .cache
            .names
            .find(directory, name)
            .flatten()
            .ok_or(Declined::Ordinary)?;
        let inode = self.known(id)?;
        require(!ownership::is_sticky_for(user.acting, &found, &inode))?;
        require(is_inside(&inode, &found) && !self.state.units.is_durable(id, self.now))?;
        Ok((found, inode))
    }

    /// Makes sure that the mount holds the units of these inodes.
    fn hold(&mut self, inodes: &[&Inode]) -> Tried<()> {
        let (state, now) = (&mut *self.state, self.now);
        // A change saves all extended attributes of a file for snapshots. Without such changes, the
        // log's length bounds what it takes from the reserve of a full namespace (protocol DG14).
        require(inodes.iter().all(|it| {
            !(it.has_extras() && it.has_filesets())
                || it.kind() == FileKind::Directory
                || state.log.pending(Pending::Create(it.id)).is_some()
        }))?;
        let units = inodes.iter().map(|it| (Unit::of(it), it.id));
        let lacking = Vec::from_iter(units.clone().filter(|it| !state.units.holds(it.0)));
        require(lacking.iter().all(|it| state.units.may_ask(it.0, now)))?;
        let beside = lacking
            .iter()
            .filter(|it| state.units.asked(it.0).is_none());
        let beside = beside.flat_map(|it| state.units.resting_beside(it.1, now));
        let beside = beside.map(|id| (Unit::Directory(id), id));
        let beside = Vec::from_iter(
            beside.filter(|it| !state.units.holds(it.0) && state.units.may_ask(it.0, now)),
        );
        let asked = lacking
            .into_iter()
            .chain(beside)
            .map(|(unit, id)| state.ask(unit, id, self.term, now));
        if let Some(number) = asked.max() {
            return Err(Declined::Until(number));
        }
        units.for_each(|it| state.units.touch(it.0, now));
        Ok(())
    }

    /// Takes an id for a new inode in a directory, and its credit. A file gets a layout of the
    /// newest table, whose first chain takes writes.
    fn new_id(
        &mut self,
        directory: &Inode,
        kind: FileKind,
        bytes: u64,
    ) -> Tried<(InodeId, Layout)> {
        self.hold(&[directory])?;
        let (state, layout) = (&mut *self.state, directory.layout_below());
        if state.ids.is_low(layout) {
            let number = state
                .log
                .append(LogEntry::Reserve(directory.id), None, self.now)
                .number;
            state.ids.note_asked(layout, number);
        }
        let needed = Amount { bytes, files: 1 };
        if !state.units.credit(directory.id).covers(needed) {
            return Err(state
                .log
                .last_change()
                .map_or(Declined::Ordinary, Declined::Until));
        }
        let map = self.ctx.client.routing.current();
        let is_usable = |it: &Layout| {
            let table = map.newest_table(it.table);
            table.is_some_and(|table| table.version == it.table_version)
                && it
                    .chain_of(&map, 0)
                    .is_some_and(|chain| chain.head().is_some())
        };
        let is_usable = (kind == FileKind::File).then_some(&is_usable as &dyn Fn(&Layout) -> bool);
        let Some((id, layout)) = state.ids.take(layout, is_usable) else {
            return Err(state
                .ids
                .asked(layout)
                .map_or(Declined::Ordinary, Declined::Until));
        };
        state.units.touch(Unit::of_file(id), self.now);
        state.units.add_member(id, directory.id);
        state
            .units
            .change_credit(directory.id, |it| it.minus(needed));
        Ok((id, layout))
    }

    /// Appends a change, and makes it in the cache. `inode` has its new attributes, and the
    /// directories have their new numbers of links.
    fn append(
        &mut self,
        deferred: Deferred,
        inode: Option<Inode>,
        mut directories: Vec<Inode>,
        data: Option<Arc<Data>>,
    ) -> Made {
        let (cache, since, id) = (
            &self.ctx.cache,
            self.ctx.leases().asks().cacheable(),
            deferred.inode,
        );
        // Before the cache has the change, so that all who see it also wait for it.
        self.ctx
            .delegations
            .is_idle
            .store(false, std::sync::atomic::Ordering::Release);
        for directory in &mut directories {
            (directory.times.mtime_ns, directory.times.ctime_ns) =
                (signed(deferred.at_ns), deferred.at_ns);
            cache.changed_to(directory, since);
        }
        let known = inode.as_ref().map(|inode| cache.changed_to(inode, since));
        if known.is_none() {
            cache.invalidate(id);
        }
        let names = [
            (deferred.change.removed(), None),
            (deferred.change.added(), Some(id)),
        ];
        for (name, leads_to) in names {
            if let Some((directory, name)) = name {
                cache
                    .names
                    .changed_to(Name::new(directory, name), leads_to, since);
            }
        }
        self.state
            .log
            .append(LogEntry::Change(Box::new(deferred)), data, self.now);
        let origin = operation::origin();
        let entry = self
            .state
            .keep_new(origin.as_ref().map_or(0, |it| it.number()));
        if let Some((origin, kept)) = origin.zip(entry.and_then(|it| it.kept.as_ref())) {
            origin.keep_deferred(kept);
        }
        Made {
            id,
            inode,
            since: known,
            directories,
            reserved: 0,
        }
    }

    /// Appends a change that makes an inode.
    fn append_new(
        &mut self,
        user: User<'_>,
        directory: Inode,
        mut inode: Inode,
        change: DeferredChange,
    ) -> Made {
        inode.set_counted(directory.is_counted());
        let deferred = user.deferred(inode.times.ctime_ns, inode.id, change);
        self.append(deferred, Some(inode), vec![directory], None)
    }

    fn create(&mut self, user: User<'_>, request: &CreateRequest) -> Tried<Made> {
        let CreateRequest {
            parent,
            ref name,
            mode,
            umask,
            session,
            ..
        } = *request;
        require(mode & (SET_UID | SET_GID) == 0 && request.layout.is_none())?;
        let directory = self.free_name(user, Name::new(parent, name))?;
        let reserved = match session.filter(|_| directory.is_counted()) {
            Some(_) => (self.state.units.credit(parent).bytes / RESERVED_SHARE)
                .clamp(RESERVED_MIN, PRIVATE_BYTES_MAX),
            None => 0,
        };
        let (id, layout) = self.new_id(&directory, FileKind::File, reserved)?;
        if session.is_some() {
            self.state.ids.note_open(id);
        }
        let owner = ownership::of_new(user.acting, &directory, FileKind::File, mode, umask);
        let inode = owner.into_inode(
            id,
            self.time_for(&[&directory]),
            InodeData::empty_file(layout),
        );
        let file = NewFile {
            parent,
            name: name.clone(),
            mode,
            umask,
            steps: Vec::new(),
            session,
            reserved,
            is_refused: false,
        };
        Ok(Made {
            reserved,
            ..self.append_new(user, directory, inode, DeferredChange::Create(file))
        })
    }

    fn mkdir(&mut self, user: User<'_>, request: &MkdirRequest) -> Tried<Made> {
        let mut parent = self.free_name(user, Name::new(request.parent, &request.name))?;
        let (id, _) = self.new_id(&parent, FileKind::Directory, 0)?;
        let owner = ownership::of_new(
            user.acting,
            &parent,
            FileKind::Directory,
            request.mode,
            request.umask,
        );
        let mut inode = owner.into_inode(
            id,
            self.time_for(&[&parent]),
            InodeData::directory_in(&parent),
        );
        (inode.nlink, parent.nlink) = (2, parent.nlink.saturating_add(1));
        self.state.units.add_made(id, parent.id, self.now);
        self.ctx
            .cache
            .names
            .made(id, self.ctx.leases().asks().cacheable());
        Ok(self.append_new(user, parent, inode, DeferredChange::Mkdir(request.clone())))
    }

    fn symlink(&mut self, user: User<'_>, request: &SymlinkRequest) -> Tried<Made> {
        let target = request.target.clone();
        require(target.len() <= TARGET_LENGTH_MAX && flaw_of_target(&target).is_none())?;
        let directory = self.free_name(user, Name::new(request.parent, &request.name))?;
        let (id, _) = self.new_id(&directory, FileKind::Symlink, 0)?;
        let owner = ownership::of_new(user.acting, &directory, FileKind::Symlink, 0o777, 0);
        let inode = owner.into_inode(
            id,
            self.time_for(&[&directory]),
            InodeData::Symlink { target },
        );
        Ok(self.append_new(
            user,
            directory,
            inode,
            DeferredChange::Symlink(request.clone()),
        ))
    }

    fn link(&mut self, user: User<'_>, id: InodeId, to: Name<'_>) -> Tried<Made> {
        let directory = self.free_name(user, to)?;
        let carried = self.carry_all(id).ok();
        let mut inode = self.known(id)?;
        let is_owner = user.acting.is_root() || user.acting.uid == inode.uid;
        require(
            inode.kind() != FileKind::Directory
                && inode.nlink < LINKS_MAX
                && is_inside(&inode, &directory),
        )?;
        require(
            (is_owner || self.ctx.grant().is_none())
                && (carried.is_some() || !self.ctx.is_written(id)),
        )?;
        self.hold(&[&directory, &inode])?;
        require(!inode.is_counted() || self.state.units.shares_quotas(id, directory.id))?;
        let at_ns = self.time_for(&[&directory]);
        inode.nlink += 1;
        inode.times.changed(at_ns);
        let request = LinkRequest {
            inode: id,
            session: None,
            parent: to.directory,
            name: to.name.to_vec(),
        };
        let deferred = user.deferred(at_ns, id, DeferredChange::Link(request));
        Ok(self.append(deferred, Some(inode), vec![directory], carried.flatten()))
    }

    fn rename(&mut self, user: User<'_>, from: Name<'_>, to: Name<'_>) -> Tried<Made> {
        let (old, found) = self.existing_name(user, from)?;
        let data = self.carry_all(found.id)?;
        let (new, mut inode) = (self.free_name(user, to)?, self.known(found.id)?);
        require(is_inside(&inode, &new))?;
        self.hold(&[&old, &new, &inode])?;
        require(self.state.units.quotas(old.id) == self.state.units.quotas(new.id))?;
        let at_ns = self.time_for(&[&old, &new]);
        inode.times.changed(at_ns);
        let request = RenameRequest {
            parent: from.directory,
            name: from.name.to_vec(),
            new_parent: to.directory,
            new_name: to.name.to_vec(),
            mode: RenameMode::NoReplace,
            hold: None,
        };
        let mut directories = vec![old, new];
        directories.dedup_by_key(|it| it.id);
        Ok(self.append(
            user.deferred(at_ns, inode.id, DeferredChange::Rename(request)),
            Some(inode),
            directories,
            data,
        ))
    }

    fn unlink(&mut self, user: User<'_>, name: Name<'_>, is_temporary: bool) -> Tried<Made> {
        let (directory, inode) = self.existing_name(user, name)?;
        let (id, log) = (inode.id, &self.state.log);
        require(inode.kind() != FileKind::Directory && self.ctx.files.get(id).is_none())?;
        // If the link failed, the content would be in no file and in no entry.
        if let Some(number) = log
            .pending(Pending::Link(id))
            .filter(|_| log.pending(Pending::Create(id)).is_none())
        {
            return Err(Declined::Until(number));
        }
        self.hold_in_walk(&[&directory, &inode], directory.id, id)?;
        // In this order. A program that opens the file now either counts as open, or asks a server.
        self.ctx.cache.invalidate(id);
        self.ctx.recently_renamed.add(id);
        require(self.ctx.files.get(id).is_none())?;
        let request = UnlinkRequest {
            parent: name.directory,
            name: name.name.to_vec(),
            hold: None,
            is_temporary,
        };
        let deferred = user.deferred(
            self.time_for(&[&directory]),
            id,
            DeferredChange::Unlink(request),
        );
        Ok(self.append(deferred, None, vec![directory], None))
    }

    fn rmdir(&mut self, user: User<'_>, name: Name<'_>) -> Tried<Made> {
        let (mut parent, inode) = self.existing_name(user, name)?;
        require(
            inode.kind() == FileKind::Directory && self.ctx.cache.names.all(inode.id, 0).is_some(),
        )?;
        self.hold_in_walk(&[&parent, &inode], parent.id, inode.id)?;
        // The server ends the delegation with the directory.
        self.state.units.remove(Unit::Directory(inode.id));
        self.ctx.cache.names.forget(inode.id);
        parent.nlink = parent.nlink.saturating_sub(1).max(2);
        let request = NameRequest {
            parent: name.directory,
            name: name.name.to_vec(),
        };
        let deferred = user.deferred(
            self.time_for(&[&parent]),
            inode.id,
            DeferredChange::Rmdir(request),
        );
        Ok(self.append(deferred, None, vec![parent], None))
    }

    /// Like `hold`, for the change of an inode in a directory. If that has to wait for a grant
    /// anyway, it also asks for what a program that walks through the tree needs next (protocol
    /// DG5).
    fn hold_in_walk(&mut self, inodes: &[&Inode], directory: InodeId, id: InodeId) -> Tried<()> {
        let last = self.state.log.last();
        let held = self.hold(inodes);
        if !matches!(held, Err(Declined::Until(number)) if number > last) {
            return held;
        }
        let Context { cache, handles, .. } = self.ctx;
        let next = cache
            .following(directory, id, |it| handles.is_listing(it))
            .take(NAMES_AHEAD);
        for (unit, id) in next.filter_map(|id| cache.valid(id, |it, _| (Unit::of(it), id))) {
            let state = &mut *self.state;
            if !state.units.holds(unit)
                && state.units.may_ask(unit, self.now)
                && state.log.last() < last + UNITS_AHEAD
            {
                state.ask(unit, id, self.term, self.now);
            }
        }
        // They share one batch.
        Err(Declined::Until(self.state.log.last()))
    }

    fn edit(&mut self, user: User<'_>, id: InodeId, change: &EditChange) -> Tried<Made> {
        require(!self.ctx.is_written(id) && self.ctx.errors.unseen(id).is_none())?;
        let before = self.known(id)?;
        let (edit, mut after) = (
            Edit::new(&before, change.clone(), self.now_ns()),
            before.clone(),
        );
        edit.apply(&mut after);
        // Other attributes can leave no space for one more.
        let may_be_full = matches!(change, EditChange::Xattr(..)) && before.has_extras();
        require(edit.is_allowed(user.acting, &before) && !may_be_full)?;
        require(
            !takes_rights(&before, &after, user.acting.uid)
                || self.state.units.has_made(id, self.now),
        )?;
        // A snapshot recalls only directories (protocol DG16).
        let is_covered = |it| {
            self.ctx
                .cache
                .valid(it, |it, _| it.filesets() == before.filesets())
                == Some(true)
        };
        let is_directory = before.kind() == FileKind::Directory;
        require(
            is_directory
                || before.filesets().is_empty()
                || self.state.units.directories().any(is_covered),
        )?;
        match before.parent() {
            Some(parent) => self.hold_in_walk(&[&before], parent, id)?,
            None => self.hold(&[&before])?,
        }
        Ok(self.append(
            user.deferred(edit.at_ns, id, DeferredChange::Edit(edit)),
            Some(after),
            Vec::new(),
            None,
        ))
    }
}

/// Whether an inode has the policies of a directory, and none of its own.
fn is_inside(inode: &Inode, directory: &Inode) -> bool {
    inode.tree == directory.tree
        && inode.filesets() == directory.filesets()
        && inode.is_counted() == directory.is_counted()
        && inode.rare.top_of.is_none()
        && !inode.flags.contains(InodeFlags::HAS_POLICIES)
}

impl User<'_> {
    fn deferred(self, at_ns: u64, inode: InodeId, change: DeferredChange) -> Deferred {
        Deferred {
            identity: self.named.clone(),
            at_ns,
            inode,
            change,
        }
    }
}
