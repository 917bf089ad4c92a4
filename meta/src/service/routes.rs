//! Routes requests from the network to the operations.

use std::sync::Arc;

use net::Router;
use types::{
    rpc::meta::{
        AcceptLoss, AddDataSet, Answer, BeginBackup, BeginClone, BindUpload, ChangeDataSet,
        CheckUpload, Close, CloseAll, ContinueClone, CorrectCounter, CountUse, Create,
        CreateSnapshot, CreateTree, CreateUnnamed, DescribeObjects, DiffSnapshots, EmptyTrash,
        EndBackup, FindInnerTree, GetAttr, GetConversion, GetFileset, GetLimits, GetLock, GetQuota,
        GetWriters, GetXattr, ImportObjects, KeepFile, LastBackup, Link, ListDataSets,
        ListFilesets, ListLacking, ListLimits, ListObjects, ListRemoved, ListSnapshots, ListTrash,
        ListUploaded, ListUploads, ListXattrs, Lookup, LookupAll, MakeNode, MarkLacking, Mkdir,
        NoteBackup, NoteUpload, NoteUses, Open, ProvideClone, ProvideTree, PruneDataSet,
        PruneObjects, Publish, PublishCopy, RaiseLimits, ReadBackup, ReadDir, Recount,
        RemoveFileset, RemoveInnerTree, RemoveSmallTree, RemoveSnapshot, RemoveTree, RemoveXattr,
        Rename, Reserve, RestoreTrash, Rmdir, Run, SetAttr, SetCache, SetConversion, SetFileset,
        SetLayout, SetQuota, SetXattr, ShareLayers, StatFs, Symlink, Sync, Thaw, Unlink, Unreserve,
    },
    status::Status,
};

use super::{Namespace, capabilities, inspection, leasing, lock_waits, peers};
use crate::{leases::Opened, ops::Operation};

/// The routes of all requests.
pub fn router(namespace: &Arc<Namespace>) -> Router {
    let router = Router::new();
    let router = on::<Lookup>(router, namespace);
    let router = on::<LookupAll>(router, namespace);
    let router = on::<GetAttr>(router, namespace);
    let router = on::<Create>(router, namespace);
    let router = on::<Open>(router, namespace);
    let router = on::<Run>(router, namespace);
    let router = on::<Mkdir>(router, namespace);
    let router = on::<Symlink>(router, namespace);
    let router = on::<MakeNode>(router, namespace);
    let router = on::<Link>(router, namespace);
    let router = on::<Unlink>(router, namespace);
    let router = on::<Rmdir>(router, namespace);
    let router = on::<Rename>(router, namespace);
    let router = on::<RemoveSmallTree>(router, namespace);
    let router = on::<CreateUnnamed>(router, namespace);
    let router = on::<Publish>(router, namespace);
    let router = on::<ReadDir>(router, namespace);
    let router = on::<GetXattr>(router, namespace);
    let router = on::<ListXattrs>(router, namespace);
    let router = on::<SetXattr>(router, namespace);
    let router = on::<RemoveXattr>(router, namespace);
    let router = on::<GetLock>(router, namespace);
    let router = on::<SetLayout>(router, namespace);
    let router = on::<CreateTree>(router, namespace);
    let router = on::<RemoveTree>(router, namespace);
    let router = on::<ListLacking>(router, namespace);
    let router = on::<AcceptLoss>(router, namespace);
    let router = on::<MarkLacking>(router, namespace);
    let router = on::<CorrectCounter>(router, namespace);
    let router = on::<NoteBackup>(router, namespace);
    let router = on::<LastBackup>(router, namespace);
    let router = on::<AddDataSet>(router, namespace);
    let router = on::<ListDataSets>(router, namespace);
    let router = on::<ImportObjects>(router, namespace);
    let router = on::<ChangeDataSet>(router, namespace);
    let router = on::<PruneDataSet>(router, namespace);
    let router = on::<CountUse>(router, namespace);
    let router = on::<PruneObjects>(router, namespace);
    let router = on::<DescribeObjects>(router, namespace);
    let router = on::<PublishCopy>(router, namespace);
    let router = on::<KeepFile>(router, namespace);
    let router = on::<CheckUpload>(router, namespace);
    let router = on::<ListRemoved>(router, namespace);
    let router = on::<ListObjects>(router, namespace);
    let router = on::<BindUpload>(router, namespace);
    let router = on::<ListUploads>(router, namespace);
    let router = on::<NoteUpload>(router, namespace);
    let router = on::<ListUploaded>(router, namespace);
    let router = on::<GetWriters>(router, namespace);
    let stat_fs = namespace.clone();
    router
        .merge(backup_routes(namespace))
        .merge(inspection::routes(namespace))
        .merge(capabilities::routes(namespace))
        .merge(lock_waits::routes(namespace))
        .merge(change_routes(namespace))
        .merge(limit_routes(namespace))
        .merge(fileset_routes(namespace))
        .merge(leasing::routes(namespace))
        .merge(peers::routes(namespace))
        .on::<StatFs, _, _>(move |(), incoming| {
            let namespace = stat_fs.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                let result = namespace.stat_fs(caller, deadline).await;
                result.map_err(Status::from)
            }
        })
}

/// Routes the requests about quotas, cache directories and the trees that have them.
fn limit_routes(namespace: &Arc<Namespace>) -> Router {
    let router = on::<SetQuota>(Router::new(), namespace);
    let router = on::<SetCache>(router, namespace);
    let router = on::<Recount>(router, namespace);
    let router = on::<ListLimits>(router, namespace);
    let router = on::<GetLimits>(router, namespace);
    let router = on::<GetQuota>(router, namespace);
    let router = on::<ProvideTree>(router, namespace);
    let router = on::<FindInnerTree>(router, namespace);
    let router = on::<RaiseLimits>(router, namespace);
    let router = on::<RemoveInnerTree>(router, namespace);
    let router = on::<Reserve>(router, namespace);
    let router = on::<Unreserve>(router, namespace);
    let leases = namespace.leases.clone();
    on::<NoteUses>(router, namespace).on::<Answer, _, _>(move |number, incoming| {
        leases.take_answer(incoming.caller.client, number);
        std::future::ready(Ok(()))
    })
}

/// Routes the requests about layers, filesets, snapshots, clones and the trash.
fn fileset_routes(namespace: &Arc<Namespace>) -> Router {
    let router = on::<Thaw>(Router::new(), namespace);
    let router = on::<ShareLayers>(router, namespace);
    let router = on::<SetFileset>(router, namespace);
    let router = on::<GetFileset>(router, namespace);
    let router = on::<SetConversion>(router, namespace);
    let router = on::<GetConversion>(router, namespace);
    let router = on::<RemoveFileset>(router, namespace);
    let router = on::<ListFilesets>(router, namespace);
    let router = on::<CreateSnapshot>(router, namespace);
    let router = on::<RemoveSnapshot>(router, namespace);
    let router = on::<ListSnapshots>(router, namespace);
    let router = on::<DiffSnapshots>(router, namespace);
    let router = on::<BeginClone>(router, namespace);
    let router = on::<ContinueClone>(router, namespace);
    let router = on::<ListTrash>(router, namespace);
    let router = on::<RestoreTrash>(router, namespace);
    let router = on::<EmptyTrash>(router, namespace);
    on::<ProvideClone>(router, namespace)
}

/// Routes the changes of one inode, which are made together with others if possible.
fn change_routes(namespace: &Arc<Namespace>) -> Router {
    let (close, close_all) = (namespace.clone(), namespace.clone());
    let (set_attr, sync) = (namespace.clone(), namespace.clone());
    Router::new()
        .on_encoded::<Close, _, _>(move |request, incoming| {
            let namespace = close.clone();
            async move {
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
            }
        })
        .on_encoded::<CloseAll, _, _>(move |requests, incoming| {
            let namespace = close_all.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                for request in &requests {
                    namespace.leases.ends(request.inode, request.session);
                }
                let lease = namespace.lease(&incoming);
                let closed = namespace.close_all(caller, deadline, &requests).await;
                for request in requests.iter().filter(|_| closed.is_some()) {
                    let closed = Opened {
                        inode: request.inode,
                        session: request.session,
                    };
                    namespace.leases.take_back(caller.client, closed);
                }
                Ok(lease.encode_all(closed))
            }
        })
        .on_encoded::<SetAttr, _, _>(move |request, incoming| {
            let namespace = set_attr.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                let lease = namespace.lease(&incoming);
                let changed = namespace.set_attr_once(caller, deadline, &request).await?;
                Ok(lease.encode::<SetAttr>(&request, &changed))
            }
        })
        .on_encoded::<Sync, _, _>(move |request, incoming| {
            let namespace = sync.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                let lease = namespace.lease(&incoming);
                let changed = namespace.sync_once(caller, deadline, &request).await?;
                Ok(lease.encode::<Sync>(&request, &changed))
            }
        })
}

/// Routes the requests of backups, which are not operations on names and use no transactions.
fn backup_routes(namespace: &Arc<Namespace>) -> Router {
    let (begin, read, end) = (namespace.clone(), namespace.clone(), namespace.clone());
    Router::new()
        .on::<BeginBackup, _, _>(move |(), incoming| {
            let begun = begin.snapshots.begin(&begin.kv, &incoming.caller);
            std::future::ready(begun.map_err(Status::from))
        })
        .on::<ReadBackup, _, _>(move |request, incoming| {
            let namespace = read.clone();
            async move {
                let page = namespace.snapshots.read(&incoming.caller, &request).await;
                page.map_err(Status::from)
            }
        })
        .on::<EndBackup, _, _>(move |(), incoming| {
            end.snapshots.end(incoming.caller.client);
            std::future::ready(Ok(()))
        })
}

fn on<M: Operation>(router: Router, namespace: &Arc<Namespace>) -> Router {
    let namespace = namespace.clone();
    router.on_encoded::<M, _, _>(move |request, incoming| {
        let namespace = namespace.clone();
        async move { namespace.answer::<M>(&incoming, &request).await }
    })
}
