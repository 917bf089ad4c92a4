//! `penstock admin tree`: directories to which the keys of a team can be limited (protocol AU21).

use std::path::Path;

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use client::Client;
use types::{
    fileset::Policy,
    grant::{Account, Tree},
    inode::Inode,
    rpc::meta::{
        AttrChange, CreateTree, InodeRequest, Lookup, Mkdir, MkdirRequest, NameRequest, Rmdir,
        SetAttr, SetAttrRequest,
    },
    status::StatusCode,
};

use super::file::{ask, find};
use crate::{cluster::Cluster, out};

#[derive(Debug, Subcommand)]
pub(crate) enum TreeVerb {
    /// Make a new or empty directory the top of a tree.
    Create(TreeCreateArgs),
    /// List all trees.
    List,
    /// Remove an empty tree. `penstock admin file remove-tree` also removes one with files.
    Remove {
        /// Its top directory, in a mount or from the root of the file system.
        path: String,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
A key that is limited to a tree sees it as the root, and can reach nothing else. Files cannot be renamed or
linked into another tree; `mv` copies them. A tree can lie in a tree, one level deep. The key of the outer
one also reaches the inner ones.

Example:
  penstock admin tree create /vision --owner 1000:1000
  penstock admin access invite client --name gpu-7 --tree /vision")]
pub(crate) struct TreeCreateArgs {
    /// The directory, from the root of the file system.
    pub(crate) path: String,
    /// The user and group that the directory will belong to [default: unchanged, or root for a new
    /// one].
    #[arg(long, value_name = "UID:GID")]
    pub(crate) owner: Option<Account>,
}

/// Runs one command.
pub(super) async fn run(cluster: &Cluster, verb: &TreeVerb, json: bool) -> anyhow::Result<()> {
    let args = match verb {
        TreeVerb::Create(args) => args,
        TreeVerb::List => {
            return cluster
                .with_client(async |client| list(client, json).await)
                .await;
        }
        TreeVerb::Remove { path } => {
            return cluster
                .with_client(async |client| remove(client, path, json).await)
                .await;
        }
    };
    let top = cluster
        .with_client(async |client| create(client, args).await)
        .await;
    let top = top.with_context(|| format!("cannot create the tree {}", args.path))?;
    let path = args.path.clone();
    if json {
        return out::json(&Tree { top: top.id, path });
    }
    out::say(&format!(
        "{path} is a tree, and belongs to {}:{}; limit a key to it with `penstock admin access create NAME FILE --tree {path}`",
        top.uid, top.gid
    ));
    Ok(())
}

/// The tree with this path, for a grant.
pub(super) async fn named(cluster: &Cluster, path: &str) -> anyhow::Result<Tree> {
    let top = cluster
        .with_client(async |client| find(client, path).await)
        .await?;
    if !top.is_top_of_tree() {
        bail!(
            "{path} is not the top of a tree; `penstock admin tree create` makes one of a new or empty directory"
        );
    }
    Ok(Tree {
        top: top.id,
        path: path.to_owned(),
    })
}

async fn create(client: &Client, args: &TreeCreateArgs) -> anyhow::Result<Inode> {
    if let Some((above, name)) = args.path.trim_end_matches('/').rsplit_once('/') {
        let parent = find(client, &format!("{above}/")).await?;
        if parent.outer_tree().is_some() {
            bail!("{above} is in an inner tree, and trees can be nested only one level deep");
        }
        let request = MkdirRequest {
            parent: parent.id,
            name: name.into(),
            mode: 0o755,
            umask: 0,
        };
        match ask::<Mkdir>(client, &request).await {
            Err(status) if status.code != StatusCode::Exists => bail!(status.message),
            _ => {}
        }
    }
    let inode = find(client, &args.path).await?.id;
    let top = match ask::<CreateTree>(client, &InodeRequest { inode }).await {
        Ok(top) => top,
        Err(status) if status.code == StatusCode::NotEmpty => {
            bail!("the directory is not empty; create the tree beside it, and move the files there")
        }
        Err(status) => bail!(status.message),
    };
    let Some(owner) = args.owner else {
        return Ok(top);
    };
    let request = SetAttrRequest {
        inode,
        change: AttrChange {
            uid: Some(owner.uid),
            gid: Some(owner.gid),
            ..AttrChange::default()
        },
        session: None,
    };
    Ok(ask::<SetAttr>(client, &request).await?)
}

async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let all = super::file::filesets(client)
        .policies(Path::new("/"), &[Policy::Tree])
        .await?;
    let paths = all.iter().map(|(path, _)| path.to_string_lossy());
    if json {
        return out::json(&Vec::from_iter(
            paths.map(|path| serde_json::json!({"path": path})),
        ));
    }
    out::table(
        &["TREE"],
        paths
            .map(|it| vec![it.escape_debug().to_string()])
            .collect(),
    );
    Ok(())
}

async fn remove(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    let top = find(client, path).await?;
    let Some((parent, name)) = top
        .parent()
        .zip(Path::new(path).file_name())
        .filter(|_| top.is_top_of_tree())
    else {
        bail!("{path} is not the top of a tree; `penstock admin tree list` shows all");
    };
    let request = NameRequest {
        parent,
        name: name.as_encoded_bytes().to_vec(),
    };
    anyhow::ensure!(
        ask::<Lookup>(client, &request).await?.id == top.id,
        "{path} is a mount point; give the path from the root"
    );
    ask::<Rmdir>(client, &request)
        .await
        .with_context(|| format!("cannot remove the tree {path}"))?;
    if json {
        return out::json(&Tree {
            top: top.id,
            path: path.to_owned(),
        });
    }
    out::say(&format!("removed {path}; its keys reach nothing any more"));
    Ok(())
}
