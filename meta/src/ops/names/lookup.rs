//! lookup: finds the inode of one name or of many. It reads one version of the store and conflicts
//! with nothing.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{Lookup, LookupAll, NAMES_MAX, NameRequest, NamesRequest},
};

use crate::ops::history::view;
use crate::{
    error::MetaError,
    ops::{Context, Operation, resolve, seen_name, shown},
    store,
};

#[async_trait]
impl Operation for Lookup {
    const RECORDED: bool = false;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys(request.parent, &request.name)
    }

    fn is_read(_request: &NameRequest) -> bool {
        true
    }

    fn seen(request: &NameRequest, inode: &Inode) -> Vec<Fact> {
        seen_name(request.parent, &request.name, &[inode])
    }

    fn missing(request: &NameRequest, error: &MetaError) -> Option<Fact> {
        let is_missing = matches!(error, MetaError::NotFound { .. });
        is_missing.then(|| Fact::Name(request.parent, request.name.clone()))
    }

    fn files(inode: &Inode) -> Vec<&Inode> {
        vec![inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<Inode, MetaError> {
        let NameRequest { parent, name } = request;
        resolve::check_name(name)?;
        let directory =
            resolve::directory(txn, ctx.identity(), *parent, ReadMode::Snapshot).await?;
        let missing = match directory.data_set {
            Some(_) => MetaError::NotImported,
            None => MetaError::NotFound { parent: *parent },
        };
        let dentry = store::dentry::load(txn, *parent, name, ReadMode::Snapshot).await?;
        if dentry.is_none() && directory.is_in_snapshot() {
            Box::pin(view::check_missing(txn, &directory, &[name])).await?;
        }
        let dentry = dentry.ok_or(missing)?;
        let inode = store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?;
        shown(txn, inode).await
    }
}

#[async_trait]
impl Operation for LookupAll {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NamesRequest,
    ) -> Result<Vec<Option<Inode>>, MetaError> {
        let NamesRequest { parent, names } = request;
        if names.len() > NAMES_MAX {
            return Err(MetaError::InvalidArgument {
                reason: "the request has too many names",
            });
        }
        names
            .iter()
            .try_for_each(|name| resolve::check_name(name))?;
        if txn.is_remote() {
            let keys = names.iter().map(|name| store::dentry::key(*parent, name));
            txn.prefetch(Vec::from_iter(keys.chain([store::inode::key(*parent).to_vec()])).into())
                .await?;
        }
        let directory =
            resolve::directory(txn, ctx.identity(), *parent, ReadMode::Snapshot).await?;
        let mut ids = Vec::with_capacity(names.len());
        for name in names {
            let dentry = store::dentry::load(txn, *parent, name, ReadMode::Snapshot).await?;
            ids.push(dentry.map(|dentry| dentry.inode));
        }
        if directory.is_in_snapshot() {
            let missing = names.iter().zip(&ids).filter(|(_, id)| id.is_none());
            view::check_missing(
                txn,
                &directory,
                &Vec::from_iter(missing.map(|(name, _)| name.as_slice())),
            )
            .await?;
        }
        store::inode::prefetch(txn, ids.iter().flatten().copied()).await?;
        let mut found = vec![None; ids.len()];
        for (id, found) in ids.into_iter().zip(&mut found) {
            if let Some(id) = id {
                let inode = store::inode::require(txn, id, ReadMode::Snapshot).await?;
                *found = Some(shown(txn, inode).await?);
            }
        }
        Ok(found)
    }
}
