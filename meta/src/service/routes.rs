//! Routes requests from the network to the operations.

use std::sync::Arc;

use net::Router;
use types::{
    rpc::meta::{
        AcceptLoss, AddDataSet, Answer, BeginBackup, BeginClone, BindUpload, ChangeDataSet,
        CheckUpload, Close, ContinueClone, ContinueCount, CorrectCounter, CountUse, Create,
        CreateSnapshot, CreateTree, CreateUnnamed, DescribeObjects, DiffSnapshots, EmptyTrash,
        EndBackup, FindInnerTree, GetAttr, GetConversion, GetFileset, GetLimits, GetLock,
        GetOwnLimits, GetQuota, GetWriters, GetXattr, ImportObjects, KeepFile, LastBackup, Link,
        ListDataSets, ListFilesets, ListLacking, ListLimits, ListObjects, ListPolicies,
        ListRemoved, ListSnapshots, ListTrash, ListUploaded, ListUploads, ListXattrs, Lookup,
        LookupAll, MakeNode, MarkLacking, Mkdir, NoteBackup, NoteUpload, NoteUses, Open,
        ProvideClone, ProvideTree, PruneDataSet, PruneObjects, Publish, PublishCopy, RaiseLimits,
        ReadBackup, ReadDir, ReadTree, Reclaim, RecordTransfer, RefusedData, RemoveFileset,
        RemoveInnerTree, RemoveSmallTree, RemoveSnapshot, RemoveTree, RemoveXattr, Rename, Reserve,
        RestoreSnapshot, RestoreTrash, Rmdir, Run, SetAttr, SetCache, SetConversion, SetFileset,
        SetLayout, SetQuota, SetUnfinished, SetXattr, ShareLayers, StatFs, Symlink, Sync, Thaw,
        Unlink, Unreserve,
    },
    status::Status,
};

use super::{Namespace, call::Typed, capabilities, inspection, leasing, lock_waits, peers};
use crate::{leases::Opened, operation::Operation, store};

/// The routes of all requests.
pub fn router(namespace: &Arc<Namespace>) -> Router {
    Router::new()
        .merge(file_routes(namespace))
        .merge(backup_routes(namespace))
        .merge(inspection::routes(namespace))
        .merge(capabilities::routes(namespace))
        .merge(lock_waits::routes(namespace))
        .merge(change_routes(namespace))
        .merge(limit_routes(namespace))
        .merge(fileset_routes(namespace))
        .merge(leasing::routes(namespace))
        .merge(peers::routes(namespace))
        .merge(super::write_back::routes(namespace))
}

/// Routes the requests about names, attributes, trees and data sets.
fn file_routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .operation::<Lookup>()
        .operation::<LookupAll>()
        .operation::<GetAttr>()
        .operation::<Create>()
        .operation::<Open>()
        .operation::<Run>()
        .operation::<Reclaim>()
        .operation::<Mkdir>()
        .operation::<Symlink>()
        .operation::<MakeNode>()
        .operation::<Link>()
        .operation::<Unlink>()
        .operation::<Rmdir>()
        .operation::<Rename>()
        .operation::<RemoveSmallTree>()
        .operation::<CreateUnnamed>()
        .operation::<Publish>()
        .operation::<ReadDir>()
        .operation::<ReadTree>()
        .operation::<GetXattr>()
        .operation::<ListXattrs>()
        .operation::<SetXattr>()
        .operation::<RemoveXattr>()
        .operation::<GetLock>()
        .operation::<SetLayout>()
        .operation::<CreateTree>()
        .operation::<RemoveTree>()
        .operation::<ListLacking>()
        .operation::<AcceptLoss>()
        .operation::<MarkLacking>()
        .operation::<CorrectCounter>()
        .operation::<NoteBackup>()
        .operation::<LastBackup>()
        .operation::<AddDataSet>()
        .operation::<ListDataSets>()
        .operation::<ImportObjects>()
        .operation::<ChangeDataSet>()
        .operation::<PruneDataSet>()
        .operation::<CountUse>()
        .operation::<PruneObjects>()
        .operation::<DescribeObjects>()
        .operation::<PublishCopy>()
        .operation::<KeepFile>()
        .operation::<CheckUpload>()
        .operation::<ListRemoved>()
        .operation::<ListObjects>()
        .operation::<BindUpload>()
        .operation::<ListUploads>()
        .operation::<NoteUpload>()
        .operation::<ListUploaded>()
        .operation::<GetWriters>()
        .operation::<SetUnfinished>()
        .operation::<RefusedData>()
        .on::<StatFs, _>(async |namespace, (), incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let result = namespace.stat_fs(caller, deadline).await;
            result.map_err(Status::from)
        })
}

/// Routes the requests about quotas, cache directories and the trees that have them.
fn limit_routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .operation::<SetQuota>()
        .operation::<SetCache>()
        .operation::<ContinueCount>()
        .operation::<GetOwnLimits>()
        .operation::<ListLimits>()
        .operation::<GetLimits>()
        .operation::<GetQuota>()
        .operation::<ProvideTree>()
        .operation::<FindInnerTree>()
        .operation::<RaiseLimits>()
        .operation::<RemoveInnerTree>()
        .operation::<Reserve>()
        .operation::<Unreserve>()
        .operation::<NoteUses>()
        .on::<Answer, _>(async |namespace, number, incoming| {
            namespace.leases.take_answer(incoming.caller.client, number);
            Ok(())
        })
}

/// Routes the requests about layers, filesets, snapshots, clones and the trash.
fn fileset_routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .operation::<Thaw>()
        .operation::<ShareLayers>()
        .operation::<SetFileset>()
        .operation::<GetFileset>()
        .operation::<SetConversion>()
        .operation::<GetConversion>()
        .operation::<RemoveFileset>()
        .operation::<ListFilesets>()
        .operation::<CreateSnapshot>()
        .operation::<RemoveSnapshot>()
        .operation::<ListSnapshots>()
        .operation::<DiffSnapshots>()
        .operation::<RestoreSnapshot>()
        .operation::<BeginClone>()
        .operation::<ContinueClone>()
        .operation::<ListTrash>()
        .operation::<RestoreTrash>()
        .operation::<EmptyTrash>()
        .operation::<ProvideClone>()
        .operation::<ListPolicies>()
        .operation::<RecordTransfer>()
}

/// Routes the changes of one inode, which are made together with others if possible.
fn change_routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on_encoded::<Close, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            namespace.leases.ends(request.inode, request.session);
            let lease = namespace.lease(&incoming);
            let changed = namespace
                .change_once::<Close>(caller, deadline, &request)
                .await?;
            let closed = Opened {
                inode: request.inode,
                session: request.session,
            };
            namespace.leases.take_back(caller.client, closed);
            Ok(lease.encode::<Close>(&request, &changed))
        })
        .on_encoded::<SetAttr, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let lease = namespace.lease(&incoming);
            let changed = namespace.set_attr_once(caller, deadline, &request).await?;
            Ok(lease.encode::<SetAttr>(&request, &changed))
        })
        .on_encoded::<Sync, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let lease = namespace.lease(&incoming);
            let changed = namespace.sync_once(caller, deadline, &request).await?;
            Ok(lease.encode::<Sync>(&request, &changed))
        })
}

/// Routes the requests of backups, which are not operations on names and use no transactions.
fn backup_routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<BeginBackup, _>(async |namespace, (), incoming| {
            crate::backup::versions::check_caller(&incoming.caller)?;
            // From now on, rewrites keep the layers that the backup names (protocol HI8).
            namespace
                .run_own(incoming.deadline, |txn, ctx| {
                    store::server::last_backup::note_start(txn, ctx.now_ns);
                    Box::pin(async { Ok(()) })
                })
                .await?;
            let begun = namespace.versions.begin(&namespace.kv, &incoming.caller);
            begun.map_err(Status::from)
        })
        .on::<ReadBackup, _>(async |namespace, request, incoming| {
            let page = namespace.versions.read(&incoming.caller, &request).await;
            page.map_err(Status::from)
        })
        .on::<EndBackup, _>(async |namespace, (), incoming| {
            namespace.versions.end(incoming.caller.client);
            Ok(())
        })
}

/// Adds routes for operations that need no handler of their own.
trait OperationRoutes {
    fn operation<M: Operation>(self) -> Self;
}

impl OperationRoutes for Router<Arc<Namespace>> {
    fn operation<M: Operation>(self) -> Self {
        self.on_encoded::<M, _>(|namespace, request, incoming| async move {
            let mut call = Typed::<M>::new(&request);
            namespace.answer(&incoming, &mut call).await
        })
    }
}
