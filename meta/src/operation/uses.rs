//! Which inodes each request names, and how it uses them. For a client with a grant, this is
//! checked before the operation runs (protocol AU8).
//!
//! Invariant: an operation reaches other inodes only through the names in these. So it stays in the
//! tree of the grant.

use kv::{ReadMode, Transaction};
use types::{
    grant::Grant,
    inode::FileKind,
    rpc::{Rpc, meta as rpc, meta::LockChange},
    user::Identity,
};

use crate::{
    error::MetaError,
    rules::{
        grant,
        grant::{Use, Uses},
    },
    store,
};

/// A method whose requests can be compared with a grant.
pub trait Using: Rpc {
    /// What a request does. `None` if no client with a grant may send it.
    fn uses(request: &Self::Request) -> Option<Uses>;
}

/// Checks a request of a client with this grant. Returns whether the client may list all
/// directories that the request names.
pub(crate) async fn check(
    txn: &mut dyn Transaction,
    grant: &Grant,
    who: &Identity,
    uses: Option<Uses>,
) -> Result<bool, MetaError> {
    let uses = uses.filter(|uses| uses.is_for_client || *who != Identity::of_client());
    let uses = uses.ok_or(MetaError::NotPermitted {
        reason: "the grant of this client does not allow the request",
    })?;
    store::inode::prefetch(txn, uses.inodes.iter().map(|(inode, _)| *inode)).await?;
    let mut may_list = true;
    for (inode, used) in uses.inodes {
        // Without a conflict, because the tree of an inode with content never changes. The
        // operation reports an inode that does not exist.
        if let Some(inode) = store::inode::load(txn, inode, ReadMode::Snapshot).await? {
            grant::check(grant, &inode, used)?;
            let is_about_names =
                inode.kind() == FileKind::Directory && matches!(used, Use::Search | Use::Change);
            may_list &= !is_about_names || grant::check(grant, &inode, Use::Read).is_ok();
        }
    }
    Ok(may_list)
}

/// Each line says whether the client may send the request for itself, and lists its inodes.
macro_rules! uses {
    ($($method:ident($request:pat): $is_for_client:expr, [$($inode:expr => $used:expr),*];)*) => {$(
        impl Using for rpc::$method {
            fn uses($request: &Self::Request) -> Option<Uses> {
                Some(Uses {
                    inodes: vec![$(($inode, $used)),*],
                    is_for_client: $is_for_client,
                })
            }
        }
    )*};
}

/// `used` if the condition holds.
fn when(condition: bool, used: Use) -> Use {
    if condition { used } else { Use::Look }
}

uses! {
    Lookup(it): true, [it.parent => Use::Search];
    LookupAll(it): false, [it.parent => Use::Search];
    GetAttr(it): true, [it.inode => Use::Look];
    GetWriters(it): true, [it.inode => Use::Look];
    // With a session, the operation checks no permission.
    SetAttr(it): false, [it.inode => Use::Change, it.inode => when(it.session.is_some(), Use::Write)];
    Create(it): false, [it.parent => Use::Change];
    Open(it): true, [it.inode => when(it.session.is_some(), Use::Write), it.inode => when(it.read, Use::Read)];
    Reclaim(it): true, [it.inode => Use::Write];
    Run(it): false, [it.inode => Use::Read];
    // A session can always end. The operation ignores a report that the grant does not allow.
    Close(it): true, [it.inode => Use::Look];
    SetUnfinished(it): true, [it.inode => Use::Write];
    RefusedData(it): true, [it.inode => Use::Write];
    Sync(it): true, [it.inode => when(it.length.is_some(), Use::Write)];
    Mkdir(it): false, [it.parent => Use::Change];
    Symlink(it): false, [it.parent => Use::Change];
    MakeNode(it): false, [it.parent => Use::Change];
    Link(it): false, [it.parent => Use::Change, it.inode => Use::Link];
    Unlink(it): false, [it.parent => Use::Change];
    Rmdir(it): false, [it.parent => Use::Change];
    Rename(it): false, [it.parent => Use::Change, it.new_parent => Use::Change];
    // The operation checks the permissions inside of the directory, which lies in the same tree
    // with all of its content.
    RemoveSmallTree(it): false, [it.parent => Use::Change];
    CreateUnnamed(it): false, [it.parent => Use::Change];
    Publish(it): false, [it.parent => Use::Change, it.inode => Use::Link, it.inode => Use::Write];
    // The operation checks the permission only for the first page.
    ReadDir(it): true, [it.inode => Use::Read];
    // The operation leaves out the directories that the grant does not cover.
    ReadTree(_): false, [];
    StatFs(()): true, [];
    GetXattr(it): false, [it.inode => Use::Look];
    ListXattrs(it): false, [it.inode => Use::Look];
    SetXattr(it): false, [it.inode => Use::Change];
    // The kernel removes the file capabilities before each write.
    RemoveXattr(it): it.name == store::xattr::CAPABILITY, [it.inode => Use::Change, it.inode => when(it.name == store::xattr::CAPABILITY, Use::Write)];
    SetLock(it): true, [it.inode => when(matches!(it.change, LockChange::Lock(_)), Use::Lock)];
    GetLock(it): true, [it.inode => Use::Look];
    CheckUpload(it): false, [it.directory => Use::Search];
    ListRemoved(it): false, [it.directory => Use::Read];
    CountUse(it): true, [it.data_set => Use::Look];
    SetCache(it): false, [it.top => Use::Change];
    ContinueCount(it): false, [it.top => Use::Change];
    GetOwnLimits(it): false, [it.directory => Use::Search];
    ListPolicies(it): false, [it.directory => Use::Search];
    RecordTransfer(it): false, [it.directory => Use::Change];
    GetQuota(it): true, [it.inode => Use::Look];
    Reserve(it): true, [it.inode => Use::Write];
    Unreserve(it): true, [it.inode => Use::Write];
    // These operations check that the caller is root, and that the directory is in an outer tree.
    ProvideTree(it): false, [it.parent => Use::Change];
    FindInnerTree(it): false, [it.parent => Use::Search];
    RaiseLimits(it): false, [it.parent => Use::Change];
    RemoveInnerTree(it): false, [it.parent => Use::Change];
    ProvideClone(it): false, [it.tree.parent => Use::Change, it.source => Use::Read];
    Thaw(it): true, [it.inode => Use::Write];
    ShareLayers(it): false, [it.source => Use::Read, it.destination => Use::Write];
    // All that these operations reach lies below the directory, and they check the permissions of
    // the user there.
    SetFileset(it): false, [it.directory => Use::Change];
    GetFileset(it): false, [it.directory => Use::Search];
    SetConversion(it): false, [it.directory => Use::Change];
    GetConversion(it): false, [it.directory => Use::Search];
    RemoveFileset(it): false, [it.directory => Use::Change];
    CreateSnapshot(it): false, [it.directory => Use::Change];
    RemoveSnapshot(it): false, [it.directory => Use::Change];
    ListSnapshots(it): false, [it.directory => Use::Search];
    DiffSnapshots(it): false, [it.directory => Use::Read];
    RestoreSnapshot(it): false, [it.directory => Use::Change];
    BeginClone(it): false, [it.directory => Use::Change, it.what.source => Use::Search];
    ContinueClone(it): false, [it.directory => Use::Change];
    ListTrash(it): false, [it.directory => Use::Search];
    RestoreTrash(it): false, [it.directory => Use::Change];
    EmptyTrash(it): false, [it.directory => Use::Change];
}

impl Using for rpc::NoteUses {
    fn uses(request: &Self::Request) -> Option<Uses> {
        // The operation refuses a longer request.
        let inodes = request.iter().take(rpc::USES_MAX);
        Some(Uses {
            inodes: inodes.map(|(inode, _)| (*inode, Use::Look)).collect(),
            is_for_client: true,
        })
    }
}

macro_rules! not_for_grants {
    ($($method:ident),*) => {$(
        impl Using for rpc::$method {
            fn uses(_request: &Self::Request) -> Option<Uses> {
                None
            }
        }
    )*};
}

not_for_grants! {
    AcceptLoss, AddDataSet, BindUpload, ChangeDataSet, CreateTree, ImportObjects, LastBackup, ListDataSets, ListLacking,
    ListObjects, ListUploaded, ListUploads, NoteBackup, NoteUpload, PruneDataSet, RemoveTree, SetLayout,
    GetLimits, ListLimits, SetQuota, MarkLacking, CorrectCounter, PruneObjects, DescribeObjects, PublishCopy, KeepFile, ListFilesets
}
