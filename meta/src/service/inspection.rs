//! What operators read of the namespace without disturbing programs. These requests commit nothing,
//! so they recall no lease, and do not see what a writer has not reported yet.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv::{Kv as _, ReadMode, Transaction};
use net::Router;
use types::{
    id::InodeId,
    inode::FileKind,
    limit::Amount,
    rpc::{
        meta::{
            BeginCheck, FileState, FindGone, InspectFile, IsLayerUsed, SumUsage, UsageReply,
            UsageRequest,
        },
        storage::BATCH_LENGTH_MAX,
    },
    status::{Status, StatusCode},
};

use super::Namespace;
use crate::{backup::versions::check_caller, error::MetaError, store};

/// The names that are read at once.
const PAGE: usize = 256;
/// One request sums up for this long, which is far less than a transaction may take, or until it
/// has found this many directories.
const BUDGET: (Duration, usize) = (Duration::from_millis(100), 1024);

pub(super) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<FindGone, _>(async |namespace, ids, _| Ok(find_gone(&namespace, &ids).await?))
        .on::<IsLayerUsed, _>(async |namespace, request, incoming| {
            check_caller(&incoming.caller)?;
            Ok(is_layer_used(&mut *namespace.kv.begin(), request.inode).await?)
        })
        .on::<BeginCheck, _>(async |namespace, (), incoming| {
            let begun = namespace
                .versions
                .begin_check(Arc::new(namespace.kv.clone()), &incoming.caller);
            begun.map_err(Status::from)
        })
        .on::<InspectFile, _>(async |namespace, request, incoming| {
            check_caller(&incoming.caller)?;
            Ok(inspect(&namespace, request.inode).await?)
        })
        .on::<SumUsage, _>(async |namespace, request, incoming| {
            check_caller(&incoming.caller)?;
            Ok(sum_up(&namespace, request).await?)
        })
}

/// The ids among these that no record names (protocol GW1).
async fn find_gone(namespace: &Namespace, ids: &[InodeId]) -> Result<Vec<InodeId>, MetaError> {
    if ids.len() > BATCH_LENGTH_MAX {
        return Err(
            Status::new(StatusCode::InvalidArgument, "the request has too many ids").into(),
        );
    }
    let (txn, mut gone) = (&mut *namespace.kv.begin(), Vec::new());
    kv::rehearse(txn, ids, |txn, id| Box::pin(is_gone(txn, *id))).await;
    for &id in ids {
        gone.extend(is_gone(txn, id).await?.then_some(id));
    }
    Ok(gone)
}

async fn is_gone(txn: &mut dyn Transaction, id: InodeId) -> Result<bool, MetaError> {
    let (mode, block) = (
        ReadMode::Snapshot,
        store::server::id_block::key(id.in_block().0),
    );
    // A file with layers can outlive the one that has its id.
    let is_ordinary = store::inode::load(txn, id, mode)
        .await?
        .is_some_and(|it| !it.has_layers());
    Ok(!is_ordinary
        && store::server::delegation::reserved_for(txn, id)
            .await?
            .is_none()
        && store::filesets::references::holders(txn, id, mode)
            .await?
            .is_empty()
        && txn.get(&block, mode).await?.is_some())
}

async fn is_layer_used(txn: &mut dyn Transaction, id: InodeId) -> Result<bool, MetaError> {
    let mode = ReadMode::Snapshot;
    // A reserved id may have got its inode since the caller has asked for that.
    Ok(!store::filesets::references::holders(txn, id, mode)
        .await?
        .is_empty()
        || store::server::delegation::reserved_for(txn, id)
            .await?
            .is_some()
        || store::inode::load(txn, id, mode)
            .await?
            .is_some_and(|it| it.stack().has(id)))
}

async fn inspect(namespace: &Namespace, id: InodeId) -> Result<Option<FileState>, MetaError> {
    let txn = &mut *namespace.kv.begin();
    let Some(inode) = store::inode::load(txn, id, ReadMode::Snapshot).await? else {
        return Ok(None);
    };
    let sessions = store::session::list(txn, id, ReadMode::Snapshot).await?;
    Ok(Some(FileState {
        inode,
        clients: sessions.iter().map(|session| session.client).collect(),
        is_unreported: store::session::unreported::is_set(txn, id).await?,
    }))
}

async fn sum_up(namespace: &Namespace, first: UsageRequest) -> Result<UsageReply, MetaError> {
    let until = namespace.env.now() + BUDGET.0;
    let (mut reply, mut by_user) = (UsageReply::default(), BTreeMap::<u32, Amount>::new());
    reply.rest.push(first);
    while let Some(request) = reply.rest.pop() {
        let txn = &mut *namespace.kv.begin();
        let (names, more) =
            store::dentry::list(txn, request.directory, &request.after, PAGE).await?;
        store::inode::prefetch(txn, names.iter().map(|(_, it)| it.inode)).await?;
        if let Some((after, _)) = names.last().filter(|_| more) {
            let after = after.clone();
            reply.rest.push(UsageRequest { after, ..request });
        }
        for (name, dentry) in names {
            let Some(inode) = store::inode::load(txn, dentry.inode, ReadMode::Snapshot).await?
            else {
                continue;
            };
            if inode.is_in_snapshot() {
                continue;
            }
            let bytes = store::limit::data_of(&inode) / u64::from(inode.nlink.max(1));
            let sum = by_user.entry(inode.uid).or_default();
            *sum = sum.plus(Amount { bytes, files: 1 });
            let (directory, after, descends) = (inode.id, Vec::new(), request.descends);
            match (inode.kind(), descends) {
                (FileKind::Directory, true) => reply.rest.push(UsageRequest {
                    directory,
                    after,
                    descends,
                }),
                (FileKind::Directory, false) => reply.directories.push((name, directory)),
                _ => {}
            }
        }
        if namespace.env.now() >= until || reply.rest.len() + reply.directories.len() >= BUDGET.1 {
            break;
        }
        tokio::task::yield_now().await;
    }
    reply.by_user = by_user.into_iter().collect();
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use kv::mem::MemKv;
    use types::{
        id::{ChainTableId, ClientId},
        layout::Layout,
        lease::{NEIGHBOURS, Unit},
        rare::Rare,
        rpc::meta::ReservedIds,
        version::ChainTableVersion,
    };

    use super::*;
    use crate::store::server::delegation::{self, Holder, Holdings};

    #[tokio::test]
    async fn a_reserved_id_is_not_gone_but_a_skipped_one_is() {
        let kv = MemKv::new();
        let txn = &mut *kv.begin();
        assert!(store::server::id_block::begin(txn, 0).await.unwrap());
        let layout = Layout {
            table: ChainTableId(1),
            table_version: ChainTableVersion(1),
            chunk_size: 1 << 20,
            stripe_size: 1,
            base: 0,
            seed: 0,
            rare: Rare::NONE,
        };
        let holder = Holder {
            client: ClientId(1),
            epoch: 1,
        };
        let mut holdings = Holdings::default();
        holdings.add(holder, Unit::Group(1));
        holdings.of(holder).reserved = Some(ReservedIds {
            group: 1,
            next: 1,
            layouts: vec![layout],
        });
        delegation::store(txn, 1, &holdings);
        for (id, is_reserved) in [(NEIGHBOURS, false), (NEIGHBOURS + 1, true)] {
            assert_eq!(is_gone(txn, InodeId(id)).await, Ok(!is_reserved));
            assert_eq!(is_layer_used(txn, InodeId(id)).await, Ok(is_reserved));
        }
    }
}
