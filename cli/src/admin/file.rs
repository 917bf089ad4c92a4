//! `penstock admin file`: commands on files by path. Paths lie in a mount, or start at the root of
//! the file system.

mod layout;
pub(super) mod lost;
mod orphans;
mod usage;

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use client::Client;
use common::env::Env;
use handover::mount_table;
use types::{
    id::{InodeId, ROOT_INODE},
    inode::{FileKind, Inode},
    layout::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN},
    rpc::{
        Rpc,
        meta::{GetAttr, InodeRequest, Lookup, NameRequest, RemoveTree},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    cluster::{self, ClusterArgs},
    out, units,
};

/// More than a command has under way.
const REQUESTS_MAX: usize = 64;

#[derive(Debug, Subcommand)]
pub(crate) enum FileVerb {
    /// Count the files that have chunks, and those among them that the metadata server does not
    /// know.
    #[command(after_help = "\
WARNING: unknown files can be YOUR DATA. This is the case when the metadata store was lost or was
restored from an old copy. Nothing removes these files automatically.

The command asks each chain which files it has chunks of, and asks the metadata server for each of
these files. A file is counted once on each of its chains. Unlinked files have been deleted, but are
still open in a program.

Unknown files have no inode. Usually they were removed a moment ago, and their chunks will be
deleted soon. A client that hung may also have written to a file after it was removed. Such chunks
are deleted within two days, unless there are hundreds of such files.

A client can also write chunks of its files to chains where they do not belong. No quota counts these,
and no program can read them. `penstock admin check` lists them, and --remove removes them.

Examples:
  penstock admin file orphans
  penstock admin file orphans --remove
  penstock admin file orphans --list
  penstock admin file orphans --json     {chains, files, unlinked, unknown}")]
    Orphans {
        /// Also print the inode ids of the unknown files.
        #[arg(long)]
        list: bool,
        /// Remove the chunks that lie outside of the layout of their file.
        #[arg(long, conflicts_with = "list")]
        remove: bool,
        /// DATA LOSS: also remove all chunks of unknown files. After a restore, these are the files
        /// that are newer than the backup.
        #[arg(long, requires = "remove")]
        unknown: bool,
    },
    /// Show what fills a directory.
    Usage(usage::UsageArgs),
    /// List the files that a restore or `penstock admin check --repair` has found to lack chunks.
    #[command(after_help = "\
These files were removed or emptied after the backup, or their chunks were lost. Opening them for
reading fails with EIO. The paths are those at the time of the restore or check. You can remove the files,
write them again, or accept the loss with `accept-loss`.

Files that are possibly outdated, and lost versions in snapshots and the trash, are listed on standard error.

Examples:
  penstock admin file lost
  penstock admin file lost --json     [{inode, path, state}]")]
    Lost,
    /// Make files readable that lack chunks. The missing data reads as zeros.
    #[command(after_help = "\
Paths start at the root of the file system, as `penstock admin file lost` prints them.

Examples:
  penstock admin file accept-loss /datasets/a.tar /datasets/b.tar
  penstock admin file lost | xargs -d '\\n' penstock admin file accept-loss     accept all losses")]
    AcceptLoss {
        /// The paths, in a mount or from the root of the file system.
        #[arg(required = true)]
        paths: Vec<String>,
    },
    /// Show the attributes of a file or directory, and the chains that store it.
    #[command(after_help = "\
The path lies in a mount, or starts at the root of the file system: /mnt/data/datasets/a, or /datasets/a.

Examples:
  penstock admin file show /datasets/a.tar
  penstock admin file show /datasets --json")]
    Show {
        /// The path, in a mount or from the root of the file system.
        path: String,
    },
    /// Set the layout of new files in a directory. New subdirectories inherit it.
    SetLayout(SetLayoutArgs),

    /// Remove a directory and everything in it in one step.
    #[command(after_help = "\
WARNING: this CANNOT BE UNDONE, unless a directory above the tree has a trash or a snapshot. The
whole tree disappears immediately, however large it is, and so do the snapshots and trashes in it.
Permissions inside the tree are not checked.

Its space becomes free in the background. Programs that have files of the tree open for writing can
use them until they close them.

Example:
  penstock admin file remove-tree /datasets/old")]
    RemoveTree {
        /// The path, in a mount or from the root of the file system.
        path: String,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Existing files keep their layout. Large chunks are good for large files that are read sequentially.
A wide stripe gives a single file the speed of many disks. A narrow stripe stores a small file on
few disks.

Examples:
  penstock admin file set-layout /datasets --chunk-size 16MiB --stripe 8
  penstock admin file set-layout /scratch --table 2
  penstock admin file set-layout /datasets --off")]
pub(crate) struct SetLayoutArgs {
    /// The path of the directory, in a mount or from the root of the file system.
    pub(crate) path: String,
    /// The size of a chunk: a power of two from 64KiB to 64MiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_chunk_size)]
    pub(crate) chunk_size: Option<u32>,
    /// The number of chains over which each file is striped.
    #[arg(long, value_name = "CHAINS", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) stripe: Option<u32>,
    /// The chain table, which determines the chains and thereby the disks.
    #[arg(long, value_name = "ID")]
    pub(crate) table: Option<u32>,
    /// Use the default layout of the metadata server.
    #[arg(long = "off", conflicts_with_all = ["chunk_size", "stripe", "table"], required_unless_present_any = ["chunk_size", "stripe", "table"])]
    pub(crate) reset: bool,
}

/// Parses the size of a chunk.
pub(crate) fn parse_chunk_size(text: &str) -> Result<u32, String> {
    let size = units::size(text).and_then(|size| u32::try_from(size).ok());
    let fits =
        |size: &u32| size.is_power_of_two() && (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(size);
    size.filter(fits)
        .ok_or_else(|| "the chunk size must be a power of two from 64KiB to 64MiB".to_owned())
}

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    args: &ClusterArgs,
    verb: &FileVerb,
    json: bool,
) -> anyhow::Result<()> {
    let (client, end) = cluster::connect(env, &cluster::file(args)?).await?;
    let done = match verb {
        FileVerb::Orphans { list, .. } => orphans::run(&client, *list, json).await,
        FileVerb::Usage(args) => usage::run(&client, args, json).await,
        FileVerb::Lost => lost::list(&client, json).await,
        FileVerb::AcceptLoss { paths } => lost::accept(&client, paths, json).await,
        FileVerb::Show { path } => layout::show(&client, path, json).await,
        FileVerb::SetLayout(set) => layout::set(&client, set, json).await,
        FileVerb::RemoveTree { path } => remove_tree(&client, path, json).await,
    };
    client.end_session().await;
    end.trigger();
    done
}

/// Calls a metadata server as the superuser.
pub(crate) async fn ask<M: Rpc>(
    client: &Client,
    request: &M::Request,
) -> Result<M::Response, Status> {
    client.meta.call::<M>(&Identity::root(), request).await
}

/// The inode at a path. Does not follow symlinks.
pub(crate) async fn find(client: &Client, path: &str) -> anyhow::Result<Inode> {
    if client.meta.granted().top() != ROOT_INODE {
        bail!(
            "the key in the cluster file is limited to a tree, and this command needs that of an operator; give another file with --cluster"
        );
    }
    let from_root = below(client, ROOT_INODE, path).await;
    let whole = std::path::absolute(path)?;
    let Some(point) = mount_table::containing(&whole)? else {
        return from_root;
    };
    let top = point
        .metadata()
        .with_context(|| format!("inspect the mount {}", point.display()))?;
    let inode = InodeId(top.ino());
    // Ids are the same in all clusters, but times are not.
    let known = ask::<GetAttr>(client, &InodeRequest { inode }).await;
    anyhow::ensure!(
        known.is_ok_and(|it| it.times.atime_ns == top.atime() * 1_000_000_000 + top.atime_nsec()),
        "{} is a mount of another cluster; give its cluster file with --cluster",
        point.display()
    );
    let found = below(
        client,
        inode,
        &format!("/{}", whole.strip_prefix(&point)?.display()),
    )
    .await;
    match (found, from_root) {
        (Ok(found), Ok(other)) if found.id != other.id => bail!(
            "{path} exists in the mount {0}, and also from the root of the file system; write {0}{path} for the latter, or a relative path for the former",
            point.display()
        ),
        (found, from_root) => found.or_else(|error| from_root.or(Err(error))),
    }
}

async fn below(client: &Client, inode: InodeId, path: &str) -> anyhow::Result<Inode> {
    let mut found = ask::<GetAttr>(client, &InodeRequest { inode }).await?;
    for name in names(path)? {
        found = lookup(client, found.id, name, path).await?;
    }
    Ok(found)
}

/// Snapshots and policies with the rights of root. Paths start at the root of the file system.
pub(crate) fn filesets(client: &Client) -> client::Filesets {
    files::FileSystem::new(client.clone(), REQUESTS_MAX).filesets(Identity::root())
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
            "there is no `{name}` in the root of the file system; a path starts there, or lies in a mount on this machine"
        );
    }
    looked.with_context(|| format!("look `{name}` of {path} up"))
}

/// The components of an absolute path.
pub(super) fn names(path: &str) -> anyhow::Result<Vec<&str>> {
    let Some(inside) = path.strip_prefix('/') else {
        bail!(
            "`{path}` does not start with /, the root of the file system, and lies in no mount of it"
        );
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
    let start = if path.starts_with('/') { "/" } else { "./" };
    let rooted = format!("/{}", path.trim_start_matches("./"));
    let names = names(&rooted)?;
    let Some((name, above)) = names.split_last() else {
        bail!(
            "the root of the file system cannot be removed, and neither can the working directory"
        );
    };
    let parent = find(client, &format!("{start}{}", above.join("/")))
        .await
        .with_context(|| format!("remove {path}"))?;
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

    #[test]
    fn sizes_of_chunks_have_units() {
        assert_eq!(parse_chunk_size("64KiB"), Ok(64 << 10));
        assert_eq!(parse_chunk_size("4M"), Ok(4 << 20));
        assert_eq!(parse_chunk_size("1048576"), Ok(1 << 20));
        for wrong in ["", "M", "3M", "32KiB", "128MiB", "4G", "1T", "99999999M"] {
            assert!(parse_chunk_size(wrong).is_err(), "{wrong}");
        }
    }
}
