//! Lists the next directories of a walk through a tree (protocol LE15). It reads one version of the
//! store and conflicts with nothing.
//!
//! No program has asked for most of these directories yet. So the operation leaves out whatever
//! would fail or would recall a delegation.

use std::collections::BTreeSet;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    capability::ATTACHED_MAX,
    id::InodeId,
    inode::{FileKind, Inode},
    lease::{Fact, Unit},
    rpc::meta::{ROOTS_MAX, ReadTree, SMALL_DIRECTORY_MAX, WholeDirectory},
};

use super::read_dir::{self, PAGE_MAX};
use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::shown,
    resolve::view,
    rules::{
        grant::{self, Use},
        permission::{self, Access},
    },
    store,
};

/// So many directories are read at the same time from a remote store.
const REHEARSED: usize = 16;

#[async_trait]
impl Operation for ReadTree {
    const RECORDED: bool = false;

    fn is_read(_roots: &Vec<InodeId>) -> bool {
        true
    }

    fn seen(_roots: &Vec<InodeId>, reply: &Vec<WholeDirectory>) -> Vec<Fact> {
        let inodes = reply.iter().flat_map(WholeDirectory::inodes);
        let names = reply.iter().map(|it| Fact::Names(it.directory.id));
        let leases = inodes.map(|it| Fact::attributes(it).lease()).chain(names);
        BTreeSet::from_iter(leases).into_iter().collect()
    }

    fn files(reply: &Vec<WholeDirectory>) -> Vec<&Inode> {
        reply.iter().flat_map(WholeDirectory::inodes).collect()
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        roots: &Vec<InodeId>,
    ) -> Result<Vec<WholeDirectory>, MetaError> {
        if roots.len() > ROOTS_MAX {
            return Err(MetaError::InvalidArgument {
                reason: "the request has too many directories",
            });
        }
        // A client with a grant would have to ask for the capability of each further file.
        let mut left = if ctx.caller.grant.is_some() {
            ATTACHED_MAX
        } else {
            PAGE_MAX
        };
        let (mut next, mut listed) = (Vec::from_iter(roots.iter().rev().copied()), Vec::new());
        let (mut rehearsed, mut visited) = (BTreeSet::new(), BTreeSet::new());
        while let Some(id) = next.last().copied().filter(|_| left > 0) {
            if txn.is_remote() && !rehearsed.contains(&id) {
                let some = next
                    .iter()
                    .rev()
                    .take(REHEARSED)
                    .copied()
                    .filter(|it| rehearsed.insert(*it));
                kv::rehearse(txn, Vec::from_iter(some), |txn, id| {
                    Box::pin(list(txn, ctx, id))
                })
                .await;
            }
            next.pop();
            // One root can lie below another one.
            if !visited.insert(id) {
                continue;
            }
            let Some(whole) = list(txn, ctx, id).await? else {
                left = left.saturating_sub(SMALL_DIRECTORY_MAX);
                continue;
            };
            left = left.saturating_sub(whole.entries.len() + 1);
            let below = whole
                .entries
                .iter()
                .rev()
                .filter(|it| it.1.kind() == FileKind::Directory);
            next.extend(below.map(|it| it.1.id));
            listed.push(whole);
        }
        Ok(listed)
    }
}

/// `None` if the directory is left out.
async fn list(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<Option<WholeDirectory>, MetaError> {
    if id.snapshot_top().is_some() || has_other_holder(txn, ctx, [Unit::Directory(id)]).await? {
        return Ok(None);
    }
    let found = store::inode::load(txn, id, ReadMode::Snapshot).await?;
    let Some(directory) = found.filter(|it| may_walk(ctx, it)) else {
        return Ok(None);
    };
    let (named, more) = view::listing(txn, &directory, b"", SMALL_DIRECTORY_MAX).await?;
    let units = BTreeSet::from_iter(named.iter().map(|(_, it)| match it.kind {
        FileKind::Directory => Unit::Directory(it.inode),
        _ => Unit::of_file(it.inode),
    }));
    if more || has_other_holder(txn, ctx, units).await? {
        return Ok(None);
    }
    if txn.is_remote() {
        txn.prefetch(read_dir::keys(&named).into()).await?;
    }
    let mut entries = Vec::with_capacity(named.len());
    for (name, dentry) in named {
        let Some(inode) = read_dir::attributes(txn, dentry.inode, dentry.kind).await? else {
            return Ok(None);
        };
        entries.push((name, inode));
    }
    let directory = shown(txn, directory).await?;
    Ok(Some(WholeDirectory { directory, entries }))
}

fn may_walk(ctx: &Context<'_>, inode: &Inode) -> bool {
    let may = |(access, used)| {
        permission::check(ctx.identity(), inode, access).is_ok()
            && ctx
                .caller
                .grant
                .as_ref()
                .is_none_or(|it| grant::check(it, inode, used).is_ok())
    };
    inode.kind() == FileKind::Directory
        && inode.is_ordinary()
        && [(Access::READ, Use::Read), (Access::SEARCH, Use::Search)]
            .into_iter()
            .all(may)
}

/// Whether another client may have one of these units.
async fn has_other_holder(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    units: impl IntoIterator<Item = Unit>,
) -> Result<bool, MetaError> {
    let units = Vec::from_iter(units);
    if txn.is_remote() {
        let keys = units
            .iter()
            .map(|it| store::server::delegation::key(it.group()));
        txn.prefetch(Vec::from_iter(keys).into()).await?;
    }
    for unit in units {
        let holdings =
            store::server::delegation::load(txn, unit.group(), ReadMode::Snapshot).await?;
        if holdings
            .holder_of(unit)
            .is_some_and(|it| it.client != ctx.caller.client)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
