//! What waits for the log (protocol DG9 to DG11, DG21).
//!
//! **Nothing that a program does after a deferred change reaches the cluster before that change is
//! committed.** A request that only reads waits for the changes of its inodes. Each method has to
//! say here which kind it is, or it cannot be sent.

use std::{collections::BTreeSet, sync::atomic::Ordering::Acquire};

use client::Since;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::{Rpc, meta},
    status::{Status, StatusCode},
};

use super::{
    Delegations,
    log::Pending,
    records::FENCED,
    state::{Fence, State},
};
use crate::tables::handles::HandleId;

/// What a request waits for, and whether it passes the delegations of its own mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// It depends on no deferred change.
    Free,
    /// It reads an inode or the names in it.
    Read(InodeId),
    /// It belongs to a session of this file, and a fence does not stop it.
    Session(InodeId),
    /// Like `Session`, but other hosts may act on it, so it waits for all changes.
    Report(InodeId),
    /// It changes something here. The cache knows of each change that it makes, so the mount defers
    /// nothing that depends on the result.
    Change(InodeId),
    /// It changes names, and the cache does not know their inodes. This is like `Recalling` unless
    /// the epoch is ending, in which nothing is deferred any more.
    Unresolved,
    /// Any other change. The server recalls its units, also from this mount.
    Recalling,
}

/// A method whose requests are ordered with the log.
pub(crate) trait Ordered: Rpc {
    fn order(request: &Self::Request) -> Order;

    /// The inodes in a response, besides the one of the order.
    fn others(_response: &Self::Response) -> Vec<&Inode> {
        Vec::new()
    }
}

macro_rules! ordered {
    ($($method:ident($request:pat) => $order:expr $(, $response:ident => $others:expr)?;)*) => {$(
        impl Ordered for meta::$method {
            fn order($request: &Self::Request) -> Order {
                $order
            }

            $(fn others($response: &Self::Response) -> Vec<&Inode> {
                $others
            })?
        }
    )*};
}

ordered! {
    Answer(_) => Order::Free;
    GiveBack(_) => Order::Free;
    RenewLocks(_) => Order::Free;
    StatFs(()) => Order::Free;
    Lookup(it) => Order::Read(it.parent), found => vec![found];
    LookupAll(it) => Order::Read(it.parent), found => found.iter().flatten().collect();
    ReadDir(it) => Order::Read(it.inode), page => page.entries.iter().flat_map(|it| &it.inode).collect();
    ReadTree(it) => Order::Read(it[0]), all => all.iter().flat_map(meta::WholeDirectory::inodes).collect();
    GetAttr(it) => Order::Read(it.inode);
    GetWriters(it) => Order::Read(it.inode);
    GetXattr(it) => Order::Read(it.inode);
    ListXattrs(it) => Order::Read(it.inode);
    GetLock(it) => Order::Read(it.inode);
    AwaitLock(it) => Order::Read(it.inode);
    Open(it) => it.session.map_or(Order::Read(it.inode), |_| Order::Change(it.inode));
    Run(it) => Order::Session(it.inode);
    Close(it) => if it.edits.is_empty() { Order::Session(it.inode) } else { Order::Report(it.inode) };
    SetUnfinished(it) => Order::Session(it.inode);
    RefusedData(it) => Order::Session(it.inode);
    Thaw(it) => Order::Session(it.inode);
    Reserve(it) => Order::Report(it.inode);
    Unreserve(it) => Order::Session(it.inode);
    GetQuota(it) => Order::Report(it.inode);
    Sync(it) => if it.edits.is_empty() { Order::Report(it.inode) } else { Order::Change(it.inode) };
    SetLock(it) => match it.change {
        meta::LockChange::Lock(_) => Order::Change(it.inode),
        meta::LockChange::Unlock(..) => Order::Report(it.inode),
    };
    SetAttr(it) => Order::Change(it.inode);
    SetXattr(it) => Order::Change(it.inode);
    RemoveXattr(it) => Order::Change(it.inode);
    ShareLayers(it) => Order::Change(it.destination);
    Create(it) => Order::Change(it.parent);
    Mkdir(it) => Order::Change(it.parent);
    MakeNode(it) => Order::Change(it.parent);
    Symlink(it) => Order::Change(it.parent);
    Link(it) => Order::Change(it.inode);
    Unlink(it) => Order::Change(it.parent);
    Rmdir(it) => Order::Change(it.parent);
    Rename(it) => Order::Change(it.parent);
    RemoveSmallTree(_) => Order::Recalling;
    CreateUnnamed(_) => Order::Recalling;
    Publish(_) => Order::Recalling;
}

/// A request that has waited for the log.
#[derive(Debug)]
pub(crate) struct Passed<'a> {
    pub(crate) delegations: &'a Delegations,
    /// The epoch that it names.
    pub(crate) epoch: Option<u64>,
    /// Set if the log had changes: the time, the last committed entry and the last change.
    pub(crate) behind: Option<(Since, u64, u64)>,
    /// It is a change with an epoch, and its outcome is not known yet.
    pub(crate) is_open: bool,
}

impl Passed<'_> {
    /// Since when the reply is known. It may lack the changes that were deferred during the wait.
    pub(crate) fn since(&self, asked: Since) -> Since {
        self.behind
            .map_or(asked, |(earlier, ..)| asked.not_after(earlier))
    }

    /// The last change that a response may lack, if it concerns one of its inodes.
    pub(crate) fn missed<'a>(&self, others: impl FnOnce() -> Vec<&'a Inode>) -> Option<u64> {
        let (_, committed, last) = self.behind.filter(|it| it.2 > 0)?;
        let (others, state) = (others(), self.delegations.lock());
        others
            .iter()
            .any(|it| state.log.has_changed_after(it.id, committed))
            .then_some(last)
    }

    /// The request has run, or never will.
    pub(crate) fn note_outcome(&mut self) {
        self.is_open = false;
    }
}

impl Drop for Passed<'_> {
    fn drop(&mut self) {
        // It could run later, and make a deferred change fail.
        if self.is_open {
            let mut state = self.delegations.lock();
            if Some(state.epoch()) == self.epoch {
                state.end(self.delegations.env.now());
                self.delegations.records.note_epoch(&state);
            }
        }
    }
}

impl Fence {
    /// What has happened, for people.
    pub(crate) fn cause(&self) -> Status {
        let saved = match self.saved_in.join(", ") {
            none if none.is_empty() => none,
            paths => format!("; their files are saved in {paths}"),
        };
        let message = format!(
            "this mount has discarded changes that programs have seen succeed ({}){saved}",
            self.reason
        );
        Status::new(StatusCode::DataLost, message).refused()
    }

    /// The error of each change.
    pub(crate) fn error(&self) -> Status {
        let mut status = self.cause();
        status.message += "; it makes no more changes until you have ended the affected jobs and run `penstock mount --replace`";
        status
    }
}

impl State {
    /// The epoch that a request names, so that it does not recall the units of this mount.
    pub(crate) fn epoch_for(&self, order: Order) -> Option<u64> {
        let recalls = match order {
            Order::Recalling => true,
            // The recall would wait until `End` may be sent.
            Order::Unresolved => !self.is_ending(),
            _ => false,
        };
        (!recalls).then_some(self.epoch())
    }

    pub(crate) fn check_fence(&self) -> Result<(), Status> {
        self.fence.as_ref().map_or(Ok(()), |it| Err(it.error()))
    }

    /// Whether the refused data of these files is stored.
    pub(crate) fn has_stored(&self, file: Option<InodeId>) -> Result<bool, Status> {
        let mut refused = self
            .refused
            .iter()
            .filter(|(it, _)| file.is_none_or(|file| file == **it))
            .peekable();
        let is_stored = refused.peek().is_none();
        refused
            .find_map(|it| it.1.clone())
            .map_or(Ok(is_stored), Err)
    }
}

impl Delegations {
    /// Whether nothing has to wait for the log.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle.load(Acquire)
    }

    /// Whether the chains may lack data of a file that no buffer has.
    pub(crate) fn has_data_of(&self, file: InodeId) -> bool {
        !self.is_idle() && {
            let state = self.lock();
            state.log.pending(Pending::Create(file)).is_some() || state.refused.contains_key(&file)
        }
    }

    /// Refuses a handle that was open while the mount was fenced.
    pub(crate) fn check_handle(&self, handle: HandleId) -> Result<(), Status> {
        match self.first_handle.load(Acquire) {
            first if handle.0 >= first => Ok(()),
            FENCED => self.lock().check_fence(),
            _ => {
                let message =
                    "the file was open while the mount has discarded changes; open it again";
                Err(Status::new(StatusCode::DataLost, message).refused())
            }
        }
    }

    /// The inodes whose changes or data have not reached the cluster.
    pub(crate) fn unstored(&self) -> BTreeSet<InodeId> {
        let state = self.lock();
        let changed = state
            .log
            .entries()
            .filter_map(|it| Some(it.change()?.inode));
        changed.chain(state.refused.keys().copied()).collect()
    }

    /// The error of all changes, if the mount is fenced.
    pub(crate) fn fence(&self) -> Option<Status> {
        self.lock().check_fence().err()
    }
}
