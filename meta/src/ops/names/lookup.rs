//! lookup: finds the inode of one name or of many. It reads one version of the store and conflicts
//! with nothing.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{Lookup, LookupAll, NAMES_MAX, NameRequest, NamesRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::{seen_name, shown},
    resolve::{self, view},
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
        let inode = view::lookup(txn, &directory, name).await?.ok_or(missing)?;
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
        let directory = &directory;
        kv::rehearse(txn, names, |txn, name| {
            Box::pin(view::lookup(txn, directory, name))
        })
        .await;
        let mut found = vec![None; names.len()];
        for (name, found) in names.iter().zip(&mut found) {
            if let Some(inode) = view::lookup(txn, directory, name).await? {
                *found = Some(shown(txn, inode).await?);
            }
        }
        Ok(found)
    }
}
