//! Creates the root directory at the first start of a namespace.

use std::time::Duration;

use common::env::Env;
use kv::{Kv, Transaction, transact};
use types::{
    acl::Acls,
    id::ROOT_INODE,
    inode::{Inode, InodeData, InodeFlags, Times},
    rare::Rare,
};

use super::server::format::Owner;
use crate::{error::MetaError, store};

/// The time limit of a transaction here.
const LIMIT: Duration = Duration::from_secs(30);

/// The cluster and namespace that the store belongs to; `None` for an empty store.
///
/// # Errors
/// When the store holds other data, or fails.
pub async fn owner(env: &Env, kv: &dyn Kv) -> Result<Option<Owner>, MetaError> {
    transact(env, kv, env.now() + LIMIT, |txn| {
        Box::pin(store::server::format::load(txn))
    })
    .await
}

/// Creates the root directory in an empty store. All users can read it, only root can write to it.
/// Returns the owner of the store: `new`, unless another server has created the root directory
/// before.
///
/// # Errors
/// When the store holds other data, or fails.
pub async fn ensure_root(env: &Env, kv: &dyn Kv, new: Owner) -> Result<Owner, MetaError> {
    let now_ns = env.wall().0;
    transact(env, kv, env.now() + LIMIT, |txn| {
        Box::pin(make_root(txn, new, now_ns))
    })
    .await
}

async fn make_root(txn: &mut dyn Transaction, new: Owner, now_ns: u64) -> Result<Owner, MetaError> {
    if let Some(found) = store::server::format::load(txn).await? {
        return Ok(found);
    }
    store::server::format::store(txn, new);
    let root = Inode {
        id: ROOT_INODE,
        uid: 0,
        gid: 0,
        mode: 0o755,
        nlink: 1,
        times: Times::new(now_ns),
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data: InodeData::Directory {
            parent: ROOT_INODE,
            layout: None,
        },
        tree: None,
        rare: Rare::NONE,
    };
    store::inode::store(txn, &root);
    store::server::counters::count(txn, types::id::NodeId(0), 1);
    Ok(new)
}
