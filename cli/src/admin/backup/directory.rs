//! Makes the rest of the directory of a restored metadata server: its configuration, and a new key
//! for its old id.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::{env::Env, private};
use types::{
    access::Role,
    id::NodeId,
    node::{NodeKind, NodeStatus},
    rpc::{
        access::AddPrincipalRequest,
        mgmtd::{AddPrincipal, RemovePrincipal},
    },
};

use super::RestoreArgs;
use crate::{admin::policy::listed, cluster::Cluster, error::Usage, join};

/// How long the servers may take to confirm that the old key is removed.
const CONFIRM_LIMIT: Duration = Duration::from_secs(15);

/// What may be in the directory. The restore looks into `data` itself, which an interrupted one has
/// left.
const OWN_NAMES: [&str; 2] = ["lost+found", "data"];

/// What a restore makes.
pub(super) struct Plan {
    pub(super) data: PathBuf,
    /// The id of the server, if it needs a configuration.
    node: Option<NodeId>,
}

impl Plan {
    pub(super) async fn new(cluster: &Cluster, args: &RestoreArgs) -> anyhow::Result<Self> {
        let dir = &args.to;
        if let Some(data) = args
            .data_only
            .then(|| dir.clone())
            .or_else(|| join::setting(dir, "data"))
        {
            return Ok(Self { data, node: None });
        }
        if fs::read_dir(dir).is_ok_and(|mut entries| {
            entries.any(|it| it.is_ok_and(|it| !OWN_NAMES.iter().any(|own| it.file_name() == *own)))
        }) {
            bail!(
                "{} is not empty and has no config.toml; choose an empty directory, or move the files elsewhere first",
                dir.display()
            );
        }
        if dir.parent().and_then(|above| join::setting(above, "data"))
            == Some(std::path::absolute(dir)?)
        {
            bail!(Usage(format!(
                "{} is the `data` of a server; name the directory above it",
                dir.display()
            )));
        }
        let map = cluster.routing().await?;
        let servers = || {
            map.nodes
                .values()
                .filter(|node| node.kind == NodeKind::Meta)
        };
        if let Some(alive) = servers().find(|node| node.status == NodeStatus::Alive) {
            bail!(
                "metadata server {} still runs; stop all of them, and wait for some seconds",
                alive.id
            );
        }
        let mut lost: Vec<NodeId> = servers().map(|node| node.id).collect();
        if lost.is_empty() {
            // An earlier restore has removed the server from the map, together with its old key.
            let keys = listed(cluster).await?.principals.into_values();
            let keys = keys.filter(|it| it.role == Role::Meta && !it.invited);
            lost.extend(keys.filter_map(|it| it.node));
        }
        let node = match (args.node.map(NodeId), &lost[..]) {
            (Some(node), _)
                if map
                    .nodes
                    .get(&node)
                    .is_some_and(|it| it.kind != NodeKind::Meta) =>
            {
                bail!(Usage(format!(
                    "node {node} is no metadata server; `penstock admin node list` shows all"
                )))
            }
            (Some(node), _) | (None, &[node]) => node,
            (None, _) => bail!(Usage(format!(
                "the cluster has {} metadata servers; give the id of the new one with --node",
                lost.len()
            ))),
        };
        Ok(Self {
            data: dir.join("data"),
            node: Some(node),
        })
    }

    /// Called when the data is restored.
    pub(super) async fn finish(
        &self,
        env: &Env,
        cluster: &Cluster,
        dir: &Path,
    ) -> anyhow::Result<()> {
        let Some(node) = self.node else {
            return Ok(());
        };
        let unfinished = || {
            format!(
                "the data is restored, but the server has no key or configuration; empty {}, and restore again",
                dir.display()
            )
        };
        configure(env, cluster, dir, node)
            .await
            .with_context(unfinished)
    }
}

async fn configure(env: &Env, cluster: &Cluster, dir: &Path, node: NodeId) -> anyhow::Result<()> {
    private::make_directory(dir, private::OWNER_ONLY)?;
    let (list, file) = (
        listed(cluster).await?,
        std::path::absolute(dir.join("key"))?,
    );
    let has_keys = !list.principals.is_empty();
    if has_keys {
        let old = list
            .principals
            .values()
            .find(|it| (it.role, it.node) == (Role::Meta, Some(node)));
        let request = AddPrincipalRequest {
            key: role::read_or_make_key(&file)?.public()?,
            name: old.map(|it| it.name.clone()).unwrap_or_default(),
            role: Role::Meta,
            node: Some(node),
            invited: false,
            grant: None,
        };
        if let Some(old) = old {
            cluster
                .change::<RemovePrincipal>(&old.name, CONFIRM_LIMIT)
                .await?;
        }
        cluster.ask::<AddPrincipal>(&request).await?;
    }
    if cluster.routing().await?.stored.is_none() {
        crate::out::warn(
            "the new configuration has the default `embedded.sync`, so the server will move the namespace to the chains",
        );
    }
    let managers = cluster
        .managers()
        .await?
        .members
        .into_iter()
        .map(|(_, address)| address);
    join::configure_restored(
        env,
        dir,
        node,
        has_keys.then_some(&*file),
        managers.collect(),
    )
}
