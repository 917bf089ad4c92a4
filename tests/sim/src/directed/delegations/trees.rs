//! What the operator finds in the cluster: whole trees, the counters of quotas, and orphans.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use files::FileSystem;
use futures::future::LocalBoxFuture;
use types::{
    checksum::Checksum,
    chunk::ChunkId,
    fileset::SNAPSHOTS,
    id::InodeId,
    inode::{FileKind, Inode},
    limit::{Amount, LimitId, LimitKind, Limits},
    rpc::meta::{GetLimits, InodeRequest, IsLayerUsed, SetLimitsRequest},
    user::Identity,
};

use super::{
    Cluster, Setup, Verdict, ensure,
    program::{describe, list, read_file, xattrs},
};

/// A quota whose credit covers all that a mount defers.
pub(super) const LARGE_QUOTA: Amount = Amount {
    bytes: 1 << 38,
    files: 1 << 24,
};
/// How long removed files and the sessions of a dead host may still count, and the pause between
/// two checks.
const CLEANUP_LIMIT: Duration = Duration::from_secs(600);
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// No target of a run has more chunks.
const CHUNKS_MAX: usize = 100_000;

/// All that a path leads to.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) inode: Inode,
    /// The length and the checksum of a file, or of the target of a symlink.
    pub(super) content: (usize, Checksum),
    xattrs: String,
}

/// The nodes by their paths. The top has the empty path.
pub(super) type Tree = BTreeMap<String, Node>;

/// The length and the checksum of these bytes.
pub(super) fn digest(bytes: &[u8]) -> (usize, Checksum) {
    (bytes.len(), Checksum::default().append(bytes))
}

pub(super) fn read(files: &FileSystem, top: InodeId) -> LocalBoxFuture<'_, Verdict<Tree>> {
    Box::pin(async move {
        let (root, mut tree) = (Identity::root(), Tree::new());
        let mut waiting = vec![(String::new(), files.stat(&root, top).await?.value)];
        while let Some((path, inode)) = waiting.pop() {
            let mut content = digest(&[]);
            match inode.kind() {
                FileKind::File => content = read_file(files, &root, inode.id).await?,
                FileKind::Symlink => content = digest(&files.read_link(&root, inode.id).await?),
                FileKind::Directory => {
                    for (name, _) in list(files, &root, inode.id).await? {
                        let found = files.lookup(&root, inode.id, name.as_bytes()).await?;
                        waiting.push((format!("{path}/{name}"), found.value));
                    }
                }
                FileKind::Special(_) => {}
            }
            let node = Node {
                xattrs: xattrs(files, &root, inode.id).await?,
                inode,
                content,
            };
            tree.insert(path, node);
        }
        Ok(tree)
    })
}

/// One line for each path, which is equal in equal trees.
pub(super) fn lines(tree: &Tree) -> Vec<String> {
    let lines = tree.iter().map(|(path, node)| {
        let attributes = describe(&node.inode);
        format!("{path}: {attributes}, {:?}, {}", node.content, node.xattrs)
    });
    lines.collect()
}

/// Takes a snapshot of the directory with this name in the root, and reads it.
pub(super) async fn snapshot(files: &FileSystem, top: &str, name: &str) -> Verdict<Tree> {
    let (root, path) = (Identity::root(), format!("/{top}"));
    let filesets = files.filesets(Identity::root());
    Box::pin(filesets.create_snapshot(Path::new(&path), name.as_bytes())).await?;
    let mut inode = files.top();
    for name in [top.as_bytes(), SNAPSHOTS, name.as_bytes()] {
        inode = files.lookup(&root, inode, name).await?.value.id;
    }
    read(files, inode).await
}

pub(super) async fn set_quota(files: &FileSystem, top: InodeId, most: Amount) -> Verdict {
    let request = SetLimitsRequest {
        top,
        limits: Some(Limits {
            bytes: Some(most.bytes),
            files: Some(most.files),
            ..Limits::default()
        }),
        includes_content: true,
    };
    let (meta, root) = (&files.client().meta, Identity::root());
    Box::pin(client::set_limits(
        meta,
        &root,
        LimitKind::Quota,
        request,
        drop,
    ))
    .await?;
    Ok(())
}

/// The counters of the quota of a directory, if it has one.
pub(super) async fn counted(files: &FileSystem, top: InodeId) -> Verdict<Option<Amount>> {
    let (meta, root, id) = (&files.client().meta, Identity::root(), LimitId::quota(top));
    Ok(meta.call::<GetLimits>(&root, &id).await?.map(|it| it.used))
}

/// Waits until the quota of `top` counts exactly its tree, and each chunk has an owner. No file may
/// be open for writing.
pub(super) async fn audit(cluster: &Cluster, top: InodeId) -> Verdict {
    let env = cluster.env();
    // Files are released in the background.
    env.sleep(CHECK_EVERY).await;
    let (tree, end) = (
        read(&cluster.operator, top).await?,
        env.now() + CLEANUP_LIMIT,
    );
    loop {
        let counted = counted(&cluster.operator, top).await?;
        let (sum, orphans) = (sum_of(&tree), Box::pin(orphans(cluster, &tree)).await?);
        if counted.is_none_or(|it| it == sum) && orphans.is_empty() {
            return Ok(());
        }
        ensure(env.now() < end, || {
            format!("the quota counts {counted:?}, and has {sum:?}; the orphans are {orphans:?}")
        })?;
        env.sleep(CHECK_EVERY).await;
    }
}

/// A file with several names counts once.
fn sum_of(tree: &Tree) -> Amount {
    let used = tree.values().map(|it| (it.inode.id, it.inode.used()));
    let used = BTreeMap::from_iter(used);
    Amount {
        bytes: used.values().sum(),
        files: used.len() as u64,
    }
}

/// The ids that have chunks, and belong to no file, snapshot, trash or reservation.
async fn orphans(cluster: &Cluster, tree: &Tree) -> Verdict<Vec<InodeId>> {
    // The chunks of a namespace on the chains belong to no file.
    if cluster.setup == Setup::Chains {
        return Ok(Vec::new());
    }
    let engine = cluster.world.hosts[0].engine();
    let (engine, mut stored) = (engine.ok_or("the node does not run")?, BTreeSet::new());
    let first = ChunkId {
        inode: InodeId(0),
        index: 0,
    };
    for target in cluster.world.routing.current().targets.keys() {
        let chunks = engine.list(*target, first, CHUNKS_MAX);
        let chunks = chunks.map_err(|error| error.to_string())?;
        stored.extend(chunks.iter().filter(|it| it.exists).map(|it| it.id.inode));
    }
    stored.remove(&ChunkId::HORIZON.inode);
    for node in tree.values() {
        stored.remove(&node.inode.id);
    }
    let (meta, root) = (&cluster.operator.client().meta, Identity::root());
    let mut orphans = Vec::new();
    for inode in stored {
        if !meta
            .call::<IsLayerUsed>(&root, &InodeRequest { inode })
            .await?
        {
            orphans.push(inode);
        }
    }
    Ok(orphans)
}
