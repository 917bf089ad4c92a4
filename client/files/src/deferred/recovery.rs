//! Saves the files of changes that could not be committed (protocol DG20).
//!
//! **A host that lives loses nothing that was closed.** Each owner gets a recovery directory in the
//! nearest directory of the old path that the owner can still write. Every step can be repeated, so
//! the next process begins again if this one dies.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Write as _,
    sync::Arc,
    time::Duration,
};

use common::{backoff::Backoff, buf::SharedBuf};
use types::{
    id::{InodeId, SessionId},
    inode::{Inode, Modified},
    rpc::{
        Rpc,
        meta::{
            AttrChange, Close, CloseRequest, Create, CreateRequest, Deferred, DeferredChange,
            GetAttr, InodeRequest, LengthReport, Lookup, Mkdir, MkdirRequest, NameRequest, SetAttr,
            SetAttrRequest,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{context::Context, delegations::log::Data};

/// The pauses after a failure.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// The list of the discarded changes in a recovery directory. The files lie in the other directory.
const LIST: &[u8] = b"discarded.txt";
const FILES: &[u8] = b"files";

/// The names that lead from a committed directory to a file.
type Path = Vec<Vec<u8>>;

/// What one user has lost in one committed directory, and below it in uncommitted ones.
#[derive(Debug, Default)]
struct Lost {
    owner: Identity,
    list: String,
    files: BTreeMap<InodeId, (Path, Option<Arc<Data>>)>,
}

/// Sorts discarded changes by their directories and users. A file gets its last name.
fn sort(changes: &[(Deferred, Option<Arc<Data>>)], top: InodeId) -> BTreeMap<(InodeId, u32), Lost> {
    let (mut made, mut lost) = (
        BTreeMap::<InodeId, (InodeId, Path)>::new(),
        BTreeMap::<_, Lost>::new(),
    );
    let mut last = top;
    for (
        Deferred {
            identity,
            inode,
            change,
            ..
        },
        data,
    ) in changes
    {
        let locate = |(directory, name): (InodeId, &[u8])| {
            let (base, mut path) = made
                .get(&directory)
                .cloned()
                .unwrap_or((directory, Vec::new()));
            path.push(name.to_vec());
            (base, path)
        };
        let located = change
            .added()
            .or(change.removed())
            .map(locate)
            .or_else(|| made.get(inode).cloned());
        let (base, path) =
            located.unwrap_or_else(|| (last, vec![format!("inode {inode}").into_bytes()]));
        let (verb, is_file) = match change {
            DeferredChange::Create(_) => ("create", true),
            DeferredChange::Rename(_) => ("rename to", true),
            DeferredChange::Link(_) => ("link as", data.is_some()),
            DeferredChange::Mkdir(_) => ("make the directory", false),
            DeferredChange::Symlink(_) => ("make the symlink", false),
            DeferredChange::Unlink(_) | DeferredChange::Rmdir(_) => ("remove", false),
            DeferredChange::Edit(_) => ("change the attributes of", false),
        };
        if is_file {
            lost.values_mut()
                .for_each(|it| drop(it.files.remove(inode)));
        }
        let here = lost.entry((base, identity.uid)).or_default();
        here.owner.clone_from(identity);
        writeln!(here.list, "{verb} {}", path.join(&b'/').escape_ascii())
            .expect("writing to a String");
        if is_file {
            here.files.insert(*inode, (path.clone(), data.clone()));
        }
        if change.added().is_some() {
            made.insert(*inode, (base, path));
        }
        last = base;
    }
    lost
}

/// Saves all files in the log of a fenced mount, and then drops the log.
pub(super) async fn save_all(ctx: &Context) {
    let delegations = &ctx.delegations;
    let (changes, epoch) = {
        let state = delegations.lock();
        let changes = state
            .log
            .entries()
            .filter_map(|it| Some((it.change()?.clone(), it.data.clone())));
        tracing::error!(
            "{}",
            state.fence.clone().unwrap_or_default().error().message
        );
        (Vec::from_iter(changes), state.epoch())
    };
    let (mut left, mut backoff) = (
        VecDeque::from_iter(sort(&changes, ctx.top())),
        Backoff::new(PAUSES[0], PAUSES[1]),
    );
    while let Some(((base, uid), lost)) = left.pop_front() {
        let name = format!(
            "penstock-recovery-{:08x}-{epoch}-{uid}-{base}",
            ctx.client.id.0 & 0xffff_ffff
        );
        let saver = Saver {
            ctx,
            owner: &lost.owner,
        };
        match saver.save_nearby(base, name.as_bytes(), &lost).await {
            Ok(directory) => {
                let path = format!("{name} in {}", ctx.describe(directory));
                tracing::error!(
                    directory = path,
                    "discarded changes and their files are saved"
                );
                delegations
                    .lock()
                    .fence
                    .get_or_insert_default()
                    .saved_in
                    .push(path);
            }
            Err(_) if ctx.check_connected().is_err() => return,
            Err(status) => {
                tracing::warn!(uid, %status, "the files of discarded changes cannot be saved yet");
                left.push_back(((base, uid), lost));
                backoff.wait(ctx.env()).await;
            }
        }
    }
    // The requests here have passed the cache.
    ctx.leases().forget_all();
    delegations.forgot.notify_one();
    let mut state = delegations.lock();
    let discarded = state
        .log
        .entries()
        .filter_map(|it| it.file().and(it.change()));
    for inode in Vec::from_iter(discarded.map(|it| it.inode)) {
        state.refused.remove(&inode);
    }
    delegations.records.note_committed(state.log.last());
    state.begin_next(0);
    delegations.records.note_epoch(&state);
    drop(state);
    delegations.progress.notify_waiters();
}

/// Sends requests of one user that the fence does not stop.
struct Saver<'a> {
    ctx: &'a Context,
    owner: &'a Identity,
}

impl Saver<'_> {
    async fn ask<M: Rpc>(&self, request: M::Request) -> Result<M::Response, Status> {
        self.ctx.client.meta.call::<M>(self.owner, &request).await
    }

    /// Fills a recovery directory in `base`.
    async fn save(&self, base: InodeId, name: &[u8], lost: &Lost) -> Result<(), Status> {
        let directory = self.directory(base, name).await?;
        let list = self.ctx.buffers().copy_from(lost.list.as_bytes()).freeze();
        self.write(directory, LIST, Some(list)).await?;
        for (inode, (path, data)) in &lost.files {
            let (mut parent, mut name) = (directory, FILES.to_vec());
            for next in path {
                parent = self.directory(parent, &name).await?;
                name.clone_from(next);
            }
            // Programs can give one name to several files, one after the other.
            if lost
                .files
                .iter()
                .any(|(other, it)| other < inode && it.0 == *path)
            {
                name = format!("inode-{inode}").into_bytes();
            }
            self.write(parent, &name, data.as_ref().map(|it| it.bytes.clone()))
                .await?;
        }
        Ok(())
    }

    /// Like `save`, in the nearest directory that takes the files. Returns that directory.
    async fn save_nearby(
        &self,
        mut base: InodeId,
        name: &[u8],
        lost: &Lost,
    ) -> Result<InodeId, Status> {
        use StatusCode::{AccessDenied, NotPermitted, QuotaExceeded, ReadOnly, Stale};
        loop {
            let status = match self.save(base, name, lost).await {
                Ok(()) => return Ok(base),
                Err(status)
                    if [AccessDenied, NotPermitted, QuotaExceeded, ReadOnly, Stale]
                        .contains(&status.code) =>
                {
                    status
                }
                Err(status) => return Err(status),
            };
            if base == self.ctx.top() {
                self.make_for_owner(base, name).await.map_err(|_| status)?;
                return self.save(base, name, lost).await.map(|()| base);
            }
            let stored = self.ask::<GetAttr>(InodeRequest { inode: base }).await.ok();
            let known = || {
                self.ctx
                    .cache
                    .last_known(base, |it, _| it.parent())
                    .flatten()
            };
            base = stored
                .as_ref()
                .and_then(Inode::parent)
                .or_else(known)
                .unwrap_or(self.ctx.top());
        }
    }

    /// Makes a directory as the superuser, for an owner who may write nowhere.
    async fn make_for_owner(&self, parent: InodeId, name: &[u8]) -> Result<(), Status> {
        let root = Saver {
            ctx: self.ctx,
            owner: &Identity::root(),
        };
        let inode = match root.directory(parent, name).await {
            // It has its owner already, or `save` refuses it.
            Err(status) if status.code == StatusCode::AccessDenied => return Ok(()),
            made => made?,
        };
        let owner = self.ctx.acting(self.owner);
        let change = AttrChange {
            uid: Some(owner.uid),
            gid: Some(owner.gid),
            ..AttrChange::default()
        };
        root.ask::<SetAttr>(SetAttrRequest {
            inode,
            change,
            session: None,
        })
        .await
        .map(drop)
    }

    /// Makes a directory, or finds the one that this user has made before.
    async fn directory(&self, parent: InodeId, name: &[u8]) -> Result<InodeId, Status> {
        match self
            .ask::<Mkdir>(MkdirRequest {
                parent,
                name: name.to_vec(),
                mode: 0o700,
                umask: 0,
            })
            .await
        {
            Err(status) if status.code == StatusCode::Exists => {
                let found = self
                    .ask::<Lookup>(NameRequest {
                        parent,
                        name: name.to_vec(),
                    })
                    .await?;
                // Another user could have guessed the name, to get the files.
                let is_own =
                    found.uid == self.ctx.acting(self.owner).uid && found.mode & 0o077 == 0;
                let message = "another user has taken the name of the recovery directory";
                is_own
                    .then_some(found.id)
                    .ok_or_else(|| Status::new(StatusCode::AccessDenied, message))
            }
            made => Ok(made?.inode.id),
        }
    }

    async fn write(
        &self,
        parent: InodeId,
        name: &[u8],
        bytes: Option<SharedBuf>,
    ) -> Result<(), Status> {
        let session = SessionId(self.ctx.env().random_u128());
        let request = CreateRequest {
            parent,
            name: name.to_vec(),
            mode: 0o600,
            umask: 0,
            exclusive: false,
            session: Some(session),
            layout: None,
        };
        let file = self.ask::<Create>(request).await?.inode;
        let end = bytes.as_ref().map_or(0, |it| it.len() as u64);
        let written = match bytes.zip(file.layout()).filter(|_| file.length() != end) {
            Some((bytes, layout)) => {
                self.ctx
                    .client
                    .storage
                    .write(file.id, layout, 0, bytes)
                    .await
            }
            None => Ok(()),
        };
        let report = LengthReport {
            end,
            truncate_version: file.truncate_version(),
            ask_chains: false,
            count_holes: false,
            modified: Modified::Now,
        };
        let length = written.is_ok().then_some(report);
        self.ask::<Close>(CloseRequest {
            inode: file.id,
            session,
            length,
            keeps_removed: false,
            edits: Vec::new(),
        })
        .await?;
        written
    }
}
