//! A hard mount copies a tree into a quota, and a fault interrupts it (protocol DG15 to DG21).
//!
//! The fault begins between two calls, while the write-back log has entries. In the end, the quota
//! must be exact, and no chunk may be an orphan.

use std::time::Duration;

use common::env::Env;
use files::{Access, CreateOptions, FileSystem, errno};
use futures::future::join;
use net::Gone;
use types::{
    inode::FileKind,
    rpc::meta::RenameMode,
    status::{Status, StatusCode},
};

use super::{
    Cluster, PUBLIC, SECOND, Setup, Verdict, below, ensure,
    program::{Call, Content, HandleCall, InodeCall, NameCall, Program, set_times},
    run_in_cluster, shorter_than,
    trees::{self, LARGE_QUOTA, Node, Tree},
};
use crate::{directed::server_of, host::End, load, run::Report, world::World};

const TOP: &str = "copy";
const USER: u32 = 1000;
/// A directory and its files are so many items. Only the last file can be too long to be private.
const ITEMS_PER_DIRECTORY: usize = 10;
const ITEMS: usize = 7 * ITEMS_PER_DIRECTORY;
/// The number of changes that must be deferred before the fault.
const DEFERRED_MIN: usize = 10;
/// How long others may wait for a dead host (protocol DG18).
const READ_LIMIT: Duration = Duration::from_secs(3);
const CHANGE_LIMIT: Duration = Duration::from_secs(11);
/// The epoch of a mount that is silent for this long has expired.
const EXPIRED: Duration = Duration::from_secs(15);
/// The content of the files that are not part of the copy.
const OTHER_CONTENT: Content = Content {
    length: 7,
    pattern: 0,
};

/// What interrupts the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The mount is cut off for this time. The copy must lose and repeat nothing.
    Cut(Duration),
    /// The metadata server of the mount is dead for this time.
    DeadServer(Duration),
    /// All chains are dead for this time.
    DeadChains(Duration),
    /// A snapshot is taken. It must have all that was closed before.
    Snapshot,
    /// The host of the mount dies. The names must be a prefix of the copy.
    DeadHost,
    /// The mount is cut off, and another host takes one of its names. The mount must be fenced, and
    /// save its files.
    LostName,
}

/// A directory or a file of the copy. No two of them have the same last name.
#[derive(Debug)]
struct Item {
    path: String,
    /// A directory has none.
    content: Option<Content>,
}

impl Item {
    fn draw(env: &Env, index: usize) -> Self {
        let directory = format!("/d{}", index / ITEMS_PER_DIRECTORY);
        let length_max = match index % ITEMS_PER_DIRECTORY {
            0 => {
                return Self {
                    path: directory,
                    content: None,
                };
            }
            position if position + 1 == ITEMS_PER_DIRECTORY => 250_000,
            _ => 9000,
        };
        Self {
            path: format!("{directory}/f{index}"),
            content: Some(Content {
                length: below(env, length_max),
                pattern: env.random_u64().to_le_bytes()[0],
            }),
        }
    }

    fn call(&self) -> Call {
        let call = match self.content {
            Some(content) => NameCall::Put(PUBLIC, content),
            None => NameCall::Mkdir(PUBLIC),
        };
        Call::Name(self.path.clone(), call)
    }

    fn is_whole(&self, node: &Node) -> bool {
        match self.content {
            Some(content) => {
                node.inode.length() == content.length as u64
                    && node.content == trees::digest(&content.bytes())
            }
            None => node.inode.kind() == FileKind::Directory,
        }
    }

    /// The path of its directory, and its last name.
    fn split(&self) -> (&str, &str) {
        self.path.rsplit_once('/').unwrap_or_default()
    }
}

/// The program that copies, and how far it has got.
struct Copier {
    program: Program,
    items: Vec<Item>,
    /// The calls of so many items have succeeded.
    done_count: usize,
}

impl Copier {
    /// Copies the items before this index.
    async fn copy_until(&mut self, end: usize) -> Result<(), Status> {
        let env = self.program.mount.files.env().clone();
        while self.done_count < end {
            // The pauses let the sender cut its batches anywhere.
            if env.random_below(3) == 0 {
                env.sleep(shorter_than(&env, 6)).await;
            }
            let call = self.items[self.done_count].call();
            self.program.call(USER, &call).await?;
            self.done_count += 1;
        }
        Ok(())
    }

    /// Commits all changes so far. The mount keeps its delegations.
    async fn sync(&mut self) -> Result<(), Status> {
        let call = Call::Inode(String::new(), InodeCall::SyncDirectory);
        self.program.call(USER, &call).await.map(drop)
    }
}

/// Runs one seed.
pub fn run(seed: u64, setup: Setup, fault: Fault) -> Report {
    let outage = match fault {
        Fault::Cut(time) | Fault::DeadServer(time) | Fault::DeadChains(time) => time,
        Fault::Snapshot | Fault::DeadHost | Fault::LostName => Duration::ZERO,
    };
    run_in_cluster(seed, setup, outage, async |cluster| {
        judge(cluster, fault).await
    })
}

async fn judge(cluster: &mut Cluster, fault: Fault) -> Verdict {
    let (env, top) = (cluster.env().clone(), cluster.make_top(TOP).await?);
    trees::set_quota(&cluster.operator, top, LARGE_QUOTA).await?;
    cluster.mounts[0].files.defer_changes();
    let mut copier = Copier {
        program: cluster.program(0, top),
        items: Vec::from_iter((0..ITEMS).map(|index| Item::draw(&env, index))),
        done_count: 0,
    };
    // The item before the fault and the one after it are small files in one directory.
    let first_count = (3 + below(&env, 2)) * ITEMS_PER_DIRECTORY + 2 + below(&env, 5);
    copier.copy_until(first_count).await?;
    let count = copier.program.deferred_count;
    ensure(count >= DEFERRED_MIN, || {
        format!("only {count} changes were deferred")
    })?;
    cluster.world.context.log.add(format_args!("{fault:?}"));
    match fault {
        Fault::DeadHost => Box::pin(die(cluster, &mut copier)).await?,
        Fault::LostName => Box::pin(lose_name(cluster, &mut copier)).await?,
        _ => Box::pin(survive(cluster, &mut copier, fault)).await?,
    }
    Box::pin(trees::audit(cluster, top)).await
}

/// Checks that a tree has all of these items.
fn check_whole(tree: &Tree, items: &[Item]) -> Verdict {
    for item in items {
        let node = tree.get(&item.path);
        ensure(node.is_some_and(|it| item.is_whole(it)), || {
            format!("{item:?} was closed, and its path leads to {node:?}")
        })?;
    }
    Ok(())
}

/// Loses all that the first mount sends.
fn cut_requests(world: &World) {
    for host in world.names() {
        world.context.network.cut(&load::name(1), &host);
    }
}

/// Loses all that is sent to the first mount.
fn cut_replies(world: &World) {
    for host in world.names() {
        world.context.network.cut(&host, &load::name(1));
    }
}

/// The copy goes on during a fault, and must see no error.
async fn survive(cluster: &mut Cluster, copier: &mut Copier, fault: Fault) -> Verdict {
    let closed_count = copier.done_count;
    // The fault is polled first, so that it begins before the next call.
    let (snapshot, copied) =
        join(Box::pin(disturb(cluster, fault)), copier.copy_until(ITEMS)).await;
    if let Some(snapshot) = snapshot? {
        check_whole(&snapshot, &copier.items[..closed_count])?;
    }
    copied?;
    copier.program.mount.files.sync_all().await?;
    let tree = trees::read(&cluster.operator, copier.program.top).await?;
    check_whole(&tree, &copier.items)?;
    ensure(tree.len() == 1 + ITEMS, || {
        format!("the copy has further names: {:?}", tree.keys())
    })
}

/// Begins a fault and ends it. Returns the snapshot if it takes one.
async fn disturb(cluster: &mut Cluster, fault: Fault) -> Verdict<Option<Tree>> {
    let (env, world) = (cluster.env().clone(), &mut cluster.world);
    let gone = [Gone::Silent, Gone::Reset][below(&env, 2)];
    match fault {
        Fault::Cut(time) => {
            cut_replies(world);
            // Until then, a batch can be committed without the knowledge of the mount.
            env.sleep(shorter_than(&env, 40)).await;
            cut_requests(world);
            env.sleep(time).await;
            world.context.network.join();
        }
        Fault::DeadServer(time) => {
            let server = server_of(world, cluster.mounts[0].files.client());
            let server = server.ok_or("the mount has no server")?;
            env.sleep(shorter_than(&env, 10)).await;
            world.metadata[server].end(gone);
            env.sleep(time).await;
            Box::pin(world.metadata[server].start()).await?;
        }
        Fault::DeadChains(time) => {
            world.hosts[0].end(End::PowerLost, gone);
            env.sleep(time).await;
            Box::pin(world.hosts[0].start()).await?;
        }
        Fault::Snapshot => {
            return Ok(Some(
                trees::snapshot(&cluster.operator, TOP, "during").await?,
            ));
        }
        Fault::DeadHost | Fault::LostName => return Err("no copy survives this fault".into()),
    }
    Box::pin(world.wait_until_recovered()).await?;
    Ok(None)
}

/// The host dies a few calls after a sync, and another host goes on in its directory.
async fn die(cluster: &Cluster, copier: &mut Copier) -> Verdict {
    let (env, top, synced_count) = (cluster.env(), copier.program.top, copier.done_count);
    copier.sync().await?;
    copier.copy_until(synced_count + 1 + below(env, 20)).await?;
    env.sleep(shorter_than(env, 8)).await;
    cluster
        .world
        .context
        .network
        .remove(&load::name(1), Gone::Silent);

    let (death, synced) = (env.now(), &copier.items[synced_count - 1]);
    let (mut other, (directory, _)) = (cluster.program(1, top), synced.split());
    let read = other
        .call(USER, &Call::Inode(synced.path.clone(), InodeCall::Get))
        .await?;
    let (waited, bytes) = (env.now() - death, synced.content.map(Content::bytes));
    let expected = format!("{:?}", trees::digest(&bytes.unwrap_or_default()));
    ensure(read == expected && waited <= READ_LIMIT, || {
        format!("the read of {synced:?} gives {read} after {waited:?}")
    })?;
    let path = format!("{directory}/other");
    other
        .call(USER, &Call::Inode(directory.to_owned(), InodeCall::List))
        .await?;
    other
        .call(
            USER,
            &Call::Name(path, NameCall::Put(PUBLIC, OTHER_CONTENT)),
        )
        .await?;
    let waited = env.now() - death;
    ensure(waited <= CHANGE_LIMIT, || {
        format!("a listing and a create have waited until {waited:?} after the death")
    })?;

    let tree = trees::read(&cluster.operator, top).await?;
    // The tree also has its top, and the file of the other host.
    let count = tree.len().saturating_sub(2);
    ensure((synced_count..=copier.done_count).contains(&count), || {
        format!(
            "{synced_count} items were synced, and the tree has {:?}",
            tree.keys()
        )
    })?;
    check_whole(&tree, &copier.items[..count])
}

/// Another host takes the first name that the mount has added after it was cut off.
async fn lose_name(cluster: &Cluster, copier: &mut Copier) -> Verdict {
    let (world, top, synced_count) = (&cluster.world, copier.program.top, copier.done_count);
    let options = CreateOptions {
        access: Access::Write,
        is_exclusive: true,
        truncates: false,
    };
    let open = Call::Name("/open".to_owned(), NameCall::Create(0, PUBLIC, options));
    copier.program.call(USER, &open).await?;
    copier.sync().await?;
    cut_requests(world);
    cut_replies(world);
    let taken = Item {
        path: copier.items[synced_count].path.clone(),
        content: Some(OTHER_CONTENT),
    };
    let taking = async {
        cluster.env().sleep(EXPIRED).await;
        let result = cluster.program(1, top).call(USER, &taken.call()).await;
        world.context.network.join();
        result
    };
    // The copy ends with an error unless the mount can defer all of it.
    let (_copied, took) = join(copier.copy_until(ITEMS), taking).await;
    took?;
    ensure(copier.done_count > synced_count, || {
        "no file was closed while the mount was cut off".to_owned()
    })?;
    check_fence(copier).await?;
    lift_fence(&copier.program.mount.files).await?;
    let write = Call::Handle(0, HandleCall::Write(Some(0), OTHER_CONTENT));
    check_refused(&mut copier.program, USER, &write).await?;
    let _has_failed = copier.program.close_all().await.is_err();
    let later = Item {
        path: "/later".to_owned(),
        content: Some(OTHER_CONTENT),
    };
    copier.program.call(USER, &later.call()).await?;
    copier.sync().await?;

    let tree = trees::read(&cluster.operator, top).await?;
    check_whole(&tree, &[taken, later])?;
    check_whole(&tree, &copier.items[..synced_count])?;
    check_saved(&tree, &copier.items[synced_count..copier.done_count])
}

/// Checks that each kind of change fails with EIO, also for another user, and that reads work.
async fn check_fence(copier: &mut Copier) -> Verdict {
    let (old, new) = (|| copier.items[1].path.clone(), || "/new".to_owned());
    let calls = [
        // It waits until the mount knows that its log has failed.
        Call::Inode(String::new(), InodeCall::SyncDirectory),
        Call::Name(new(), NameCall::Put(PUBLIC, OTHER_CONTENT)),
        Call::Name(new(), NameCall::Mkdir(PUBLIC)),
        Call::Name(new(), NameCall::Symlink),
        Call::Name(new(), NameCall::Link(old())),
        Call::Name(old(), NameCall::Rename(new(), RenameMode::Replace)),
        Call::Name(old(), NameCall::Unlink),
        Call::Inode(old(), InodeCall::Change(set_times(1))),
        Call::Inode(old(), InodeCall::Open(1, Access::Write)),
        Call::Handle(0, HandleCall::Write(Some(0), OTHER_CONTENT)),
        Call::Handle(0, HandleCall::Sync),
    ];
    let read = Call::Inode(old(), InodeCall::Get);
    for uid in [USER, 0] {
        for call in &calls {
            check_refused(&mut copier.program, uid, call).await?;
        }
    }
    copier.program.call(USER, &read).await?;
    Ok(())
}

async fn check_refused(program: &mut Program, uid: u32, call: &Call) -> Verdict {
    let result = program.call(uid, call).await;
    let is_eio = |status: &Status| errno(status.code) == errno(StatusCode::DataLost);
    ensure(result.as_ref().is_err_and(is_eio), || {
        format!("{call:?} gives {result:?} instead of EIO")
    })
}

/// Waits until the mount has saved its files, and lets it make changes again.
async fn lift_fence(files: &FileSystem) -> Verdict {
    while !files.lift_fence().ok_or("the mount is not fenced")?.is_lost {
        files.env().sleep(SECOND).await;
    }
    Ok(())
}

/// Checks that each file is whole at its path or in a recovery directory.
fn check_saved(tree: &Tree, items: &[Item]) -> Verdict {
    for item in items.iter().filter(|it| it.content.is_some()) {
        let ending = format!("/{}", item.split().1);
        let is_saved = tree.iter().any(|(path, node)| {
            let is_recovered = path.contains("/penstock-recovery-") && path.ends_with(&ending);
            (*path == item.path || is_recovered) && item.is_whole(node)
        });
        ensure(is_saved, || {
            format!("{item:?} was closed, and is not whole in {:?}", tree.keys())
        })?;
    }
    Ok(())
}
