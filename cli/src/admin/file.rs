//! `penstock admin file`: commands on files by path. Paths start at the root of the file system, independent of where
//! it is mounted.

mod layout;
pub(super) mod limits;
mod lost;
mod orphans;

use anyhow::{Context as _, bail};
use client::Client;
use common::env::Env;
use types::{
    id::{InodeId, ROOT_INODE},
    inode::{FileKind, Inode},
    limit::LimitKind,
    rpc::{
        Rpc,
        meta::{GetAttr, InodeRequest, Lookup, NameRequest, RemoveTree},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    args::{ClusterArgs, FileVerb},
    cluster, out,
};

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    args: &ClusterArgs,
    verb: &FileVerb,
    json: bool,
) -> anyhow::Result<()> {
    let (client, end) = cluster::connect(env, &cluster::file(args)?).await?;
    let done = match verb {
        FileVerb::Orphans { list } => orphans::run(&client, *list, json).await,
        FileVerb::Lost => lost::list(&client, json).await,
        FileVerb::AcceptLoss { paths } => lost::accept(&client, paths, json).await,
        FileVerb::Show { path } => layout::show(&client, path, json).await,
        FileVerb::SetLayout(set) => layout::set(&client, set, json).await,
        FileVerb::SetCache(set) => limits::set_cache(&client, set, json).await,
        FileVerb::Caches => limits::list(&client, LimitKind::Cache, json).await,
        FileVerb::RemoveTree { path } => remove_tree(&client, path, json).await,
    };
    client.end_session().await;
    end.trigger();
    done
}

/// Calls a metadata server as the superuser.
pub(super) async fn ask<M: Rpc>(
    client: &Client,
    request: &M::Request,
) -> Result<M::Response, Status> {
    client.meta.call::<M>(&Identity::root(), request).await
}

/// The inode at a path. Does not follow symlinks.
pub(super) async fn find(client: &Client, path: &str) -> anyhow::Result<Inode> {
    let request = InodeRequest { inode: ROOT_INODE };
    let mut found = ask::<GetAttr>(client, &request).await?;
    for name in names(path)? {
        found = lookup(client, found.id, name, path).await?;
    }
    Ok(found)
}

pub(super) async fn lookup(
    client: &Client,
    parent: InodeId,
    name: &str,
    path: &str,
) -> anyhow::Result<Inode> {
    let request = NameRequest {
        parent,
        name: name.into(),
    };
    let looked = ask::<Lookup>(client, &request).await;
    let nowhere = looked
        .as_ref()
        .is_err_and(|status| status.code == StatusCode::NotFound);
    if nowhere && parent == ROOT_INODE {
        bail!(
            "there is no `{name}` in the root of the file system; paths do not include the directory it is mounted at"
        );
    }
    looked.with_context(|| format!("look `{name}` of {path} up"))
}

/// The components of an absolute path.
pub(super) fn names(path: &str) -> anyhow::Result<Vec<&str>> {
    let Some(inside) = path.strip_prefix('/') else {
        bail!("`{path}` does not start with /, the root of the file system");
    };
    let names: Vec<&str> = inside.split('/').filter(|name| !name.is_empty()).collect();
    if names.iter().any(|name| [".", ".."].contains(name)) {
        bail!("`{path}` contains . or .., which are not supported");
    }
    Ok(names)
}

/// The name of a kind of inode.
fn word(kind: FileKind) -> String {
    match kind {
        FileKind::Special(kind) => super::word(&kind),
        kind => super::word(&kind),
    }
}

async fn remove_tree(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    let names = names(path)?;
    let Some((name, above)) = names.split_last() else {
        bail!("the root of the file system cannot be removed");
    };
    let parent = find(client, &format!("/{}", above.join("/"))).await?;
    let found = lookup(client, parent.id, name, path).await?;
    if found.kind() != FileKind::Directory {
        bail!(
            "{path} is a {}, not a directory; remove it with rm",
            word(found.kind())
        );
    }
    let request = NameRequest {
        parent: parent.id,
        name: (*name).into(),
    };
    let removed = ask::<RemoveTree>(client, &request);
    removed.await.with_context(|| format!("remove {path}"))?;
    if json {
        return out::json(&serde_json::json!({"path": path, "inode": found.id}));
    }
    out::say(&format!(
        "removed {path}; its space becomes free in the background"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_start_at_the_root() {
        assert_eq!(names("/").unwrap(), [""; 0]);
        assert_eq!(names("/a//b/").unwrap(), ["a", "b"]);
        assert!(names("a/b").unwrap_err().to_string().contains("root"));
        assert!(names("/a/../b").is_err());
    }

    #[test]
    fn kinds_have_names() {
        assert_eq!(word(FileKind::Directory), "directory");
        let fifo = types::inode::SpecialKind::Fifo;
        assert_eq!(word(FileKind::Special(fifo)), "fifo");
    }
}
