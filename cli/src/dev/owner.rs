//! Gives the top directory of a development cluster to the user who runs it. In a new file system,
//! only root may write there.

use std::path::Path;

use anyhow::Context as _;
use common::env::Env;
use rustix::process::{getegid, geteuid};
use types::{
    id::ROOT_INODE,
    rpc::meta::{AttrChange, GetAttr, InodeRequest, SetAttr, SetAttrRequest},
    user::Identity,
};

use crate::cluster::Cluster;

/// Changes the owner if it is still root. Each start does this, because the first one may have been
/// interrupted.
pub(super) async fn take_top(env: &Env, cluster_file: &Path) -> anyhow::Result<()> {
    if geteuid().is_root() {
        return Ok(());
    }
    let cluster = Cluster::open(env, cluster_file)?;
    let taken = cluster.with_client(async |client| {
        let root = Identity::root();
        let top = InodeRequest { inode: ROOT_INODE };
        if client.meta.call::<GetAttr>(&root, &top).await?.uid == 0 {
            let request = SetAttrRequest {
                inode: ROOT_INODE,
                change: AttrChange {
                    uid: Some(geteuid().as_raw()),
                    gid: Some(getegid().as_raw()),
                    ..AttrChange::default()
                },
                session: None,
            };
            client.meta.call::<SetAttr>(&root, &request).await?;
        }
        Ok(())
    });
    taken.await.context("give the top directory to this user")
}
