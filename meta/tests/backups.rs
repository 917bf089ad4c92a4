//! Backups of a namespace. A backup contains all records of one version, is refused when anything
//! is missing or damaged, and is restored completely.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use common::{env::Env, shutdown::Shutdown};
use kv::{
    embedded::{EmbeddedConfig, EmbeddedKv},
    mem::MemKv,
};
use meta::{
    backup::{
        BackupError, Progress, create,
        inspect::{Inspected, inspect},
        restore::{self, Restored},
        source::Source,
    },
    remote::{chunks::Chunks, cluster::Cluster as _},
    service::inode_ids::is_known,
    store::{server::id_block, short_lived},
};
use types::{
    id::{ClusterId, InodeId},
    inode::Inode,
    layout::Layout,
    routing::RoutingInfo,
    rpc::{
        Caller,
        backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
        meta::{
            AcceptLoss, GetAttr, InodeRequest, ListLacking, ListLackingRequest, Loss, NoteBackup,
            Open, OpenRequest,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    check::{check, scan},
    delegations::mount::{Mount, create_entry},
    support::{ROOT, World},
};

/// A client that reads a backup from a metadata server, while other clients change the namespace.
struct Reader<'a> {
    world: &'a World,
    caller: Caller,
}

#[async_trait]
impl Source for Reader<'_> {
    async fn begin(&self) -> Result<BeginBackupReply, Status> {
        let snapshots = &self.world.namespace().versions;
        let begun = snapshots.begin(&*self.world.kv, &self.caller)?;
        self.world.file(ROOT, "made meanwhile").await;
        self.world.unlink(ROOT, "3").await.unwrap();
        Ok(begun)
    }

    async fn read(&self, request: &ReadBackupRequest) -> Result<ReadBackupReply, Status> {
        let snapshots = &self.world.namespace().versions;
        Ok(snapshots.read(&self.caller, request).await?)
    }

    async fn end(&self) -> Result<(), Status> {
        self.world.namespace().versions.end(self.caller.client);
        Ok(())
    }

    async fn note(&self, taken_ns: u64) -> Result<(), Status> {
        let noted = self.world.run::<NoteBackup>(taken_ns).await;
        noted.map_err(|code| Status::new(code, "refused"))
    }

    async fn inode(&self, inode: InodeId) -> Result<Option<Inode>, Status> {
        let found = self.world.run::<GetAttr>(InodeRequest { inode }).await;
        Ok(found.ok())
    }

    fn map(&self) -> RoutingInfo {
        RoutingInfo::clone(&self.world.cluster.routing())
    }
}

async fn back_up(world: &World, dir: &Path) -> Result<Inspected, BackupError> {
    let caller = world.caller(&Identity::root());
    let reader = Reader { world, caller };
    create::create(
        &Env::real(),
        &reader,
        &*world.chunks,
        dir,
        &Progress::default(),
    )
    .await
}

async fn restore_backup(
    world: &World,
    backup: &Path,
    data: &Path,
    progress: &Progress,
) -> Result<Restored, BackupError> {
    let (env, map) = (Env::real(), world.cluster.routing());
    restore::restore(
        &env,
        &*world.chunks as &dyn Chunks,
        &map,
        backup,
        data,
        progress,
    )
    .await
}

/// A namespace with some files, and a directory for backups.
async fn world() -> (World, tempfile::TempDir) {
    let world = World::on(MemKv::new()).await;
    world.keep_one_server();
    for number in 0..200 {
        world.file(ROOT, &number.to_string()).await;
    }
    (world, tempfile::tempdir().unwrap())
}

fn opened(data: &Path) -> Arc<EmbeddedKv> {
    let config = EmbeddedConfig {
        short_lived: short_lived(),
        ..EmbeddedConfig::default()
    };
    let shutdown = Box::leak(Box::new(Shutdown::new()));
    EmbeddedKv::open(&Env::real(), &data.join("kv"), config, shutdown.signal()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_every_record_of_one_version_and_restores_it() {
    let (world, dir) = world().await;
    let before = scan(&*world.kv, b"").await;
    let backup = dir.path().join("backup");
    let made = back_up(&world, &backup).await.unwrap();
    assert_eq!(made.checked.problems.described, [""; 0]);
    assert_eq!(made.checked.inodes.count(), 201);
    assert_ne!(scan(&*world.kv, b"").await.len(), before.len());
    let data = dir.path().join("data");
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    assert_eq!(restored.unwrap().backup.manifest, made.manifest);
    let kv = opened(&data);
    let mut after = scan(&*kv, b"").await;
    // A restored store also records which backup it came from.
    after.retain(|(key, _)| key != b"BKUP");
    assert!(after == before);
    kv.close().await.unwrap();
    let again = restore_backup(&world, &backup, &data, &Progress::default()).await;
    assert!(matches!(again, Err(BackupError::Exists { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_overtaken_by_another_one_is_refused() {
    let (world, dir) = world().await;
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    back_up(&world, &backup).await.unwrap();
    let progress = Progress::default();
    let mut first = std::pin::pin!(restore_backup(&world, &backup, &data, &progress));
    assert!(futures::poll!(&mut first).is_pending());
    let second = restore_backup(&world, &backup, &data, &Progress::default()).await;
    let results = (first.await, second);
    assert!(
        matches!(
            results,
            (Err(BackupError::Exists { .. }), Ok(_)) | (Ok(_), Err(BackupError::Exists { .. }))
        ),
        "{results:?}"
    );
    opened(&data).close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_damaged_files_are_refused_with_the_reason() {
    let (world, dir) = world().await;
    let backup = dir.path().join("backup");
    back_up(&world, &backup).await.unwrap();
    let again = back_up(&world, &backup).await;
    assert!(matches!(again, Err(BackupError::Exists { .. })));
    let files = fs::read_dir(&backup).unwrap();
    let files: Vec<PathBuf> = files.map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 4);
    let refused = |what: &str| {
        let refusal = inspect(&backup, &Progress::default()).unwrap_err();
        let text = refusal.to_string();
        assert!(text.contains("use another one"), "{what}: {text}");
        text
    };
    for file in &files {
        let whole = fs::read(file).unwrap();
        let length = whole.len();
        for at in [0, 1, length / 3, length / 2, length.wrapping_sub(2)] {
            if at >= length {
                continue;
            }
            let mut damaged = whole.clone();
            damaged[at] ^= 0x11;
            fs::write(file, damaged).unwrap();
            refused(&format!("byte {at} of {}", file.display()));
        }
        if length > 0 {
            fs::write(file, &whole[..length / 2]).unwrap();
            refused("cut short");
        }
        fs::write(file, [&whole[..], b"x"].concat()).unwrap();
        refused("too long");
        fs::write(file, &whole).unwrap();
    }
    inspect(&backup, &Progress::default()).unwrap();
    fs::remove_file(backup.join("manifest.json")).unwrap();
    assert!(refused("interrupted").contains("no complete backup"));
    let data = dir.path().join("data");
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    assert!(matches!(restored, Err(BackupError::Incomplete { .. })));
    assert!(!data.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_or_restore_leaves_nothing() {
    let (world, dir) = world().await;
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    let (env, stopped) = (Env::real(), Progress::default());
    stopped.stop();
    let caller = world.caller(&Identity::root());
    let reader = Reader {
        world: &world,
        caller,
    };
    let made = create::create(&env, &reader, &*world.chunks, &backup, &stopped).await;
    assert!(matches!(made, Err(BackupError::Interrupted)));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    for begun in [false, true] {
        if begun {
            world.file(ROOT, "3").await;
            world.unlink(ROOT, "made meanwhile").await.unwrap();
            back_up(&world, &backup).await.unwrap();
        }
        let restored = restore_backup(&world, &backup, &data, &stopped).await;
        assert!(restored.is_err());
        assert!(!data.exists());
    }
}

type Files = BTreeMap<&'static str, (InodeId, Layout)>;

/// Files of two full chunks and a partial one. Some of them have a hole instead of most of that.
async fn written_files(world: &World) -> Files {
    let files = "same grown shorter removed emptied hole hole_removed half 3";
    let mut by_name = BTreeMap::new();
    for name in files.split(' ') {
        let file = world.file(ROOT, name).await;
        let layout = file.layout().unwrap().clone();
        let chunk = u64::from(layout.chunk_size);
        let written = match name {
            "hole" | "hole_removed" => 100,
            _ => 2 * chunk + 100,
        };
        world.chunks.write(file.id, &layout, written);
        world.truncate(file.id, 2 * chunk + 100).await.unwrap();
        by_name.insert(name, (file.id, layout));
    }
    by_name
}

/// Changes the files as users and failing disks do after a backup.
async fn change(world: &World, by_name: &Files) {
    let chunk = u64::from(by_name["same"].1.chunk_size);
    let (grown, layout) = &by_name["grown"];
    world.chunks.write(*grown, layout, 5 * chunk + 7);
    for (name, length) in [("shorter", chunk + 7), ("emptied", 0)] {
        world.truncate(by_name[name].0, length).await.unwrap();
    }
    for name in ["removed", "hole_removed"] {
        world.unlink(ROOT, name).await.unwrap();
    }
    world.collect().await;
    let (half, layout) = &by_name["half"];
    let (found, _) = world.chunks.behind(*half, layout, chunk).await.unwrap();
    world.chunks.cut(*half, layout, chunk, found).await.unwrap();
    let newer = world.file(ROOT, "newer").await;
    world.chunks.write(newer.id, newer.layout().unwrap(), 50);
}

/// The files differ from the backup in all ways that can occur when an old backup is restored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_distinguishes_losses_from_holes_and_keeps_new_data() {
    let (world, dir) = (World::on(MemKv::new()).await, tempfile::tempdir().unwrap());
    world.keep_one_server();
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    let by_name = written_files(&world).await;
    back_up(&world, &backup).await.unwrap();
    change(&world, &by_name).await;
    let chunk = u64::from(by_name["same"].1.chunk_size);
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    let restored = restored.unwrap();
    let lacking = ["/3", "/emptied", "/half", "/hole_removed", "/removed"];
    assert_eq!(
        restored.lacking,
        lacking.map(|path| (Loss::Lost, path.as_bytes().to_vec()))
    );
    assert_eq!((restored.changed, restored.newer), (2, 1));

    let kv = opened(&data);
    let old = world.with_store(kv.clone()).await;
    check(&*old.kv).await;
    for (name, (inode, _)) in &by_name {
        let request = OpenRequest {
            inode: *inode,
            read: true,
            session: None,
        };
        let opened = old.run::<Open>(request).await;
        let expected = match *name {
            "grown" => Ok(5 * chunk + 7),
            "shorter" => Ok(chunk + 7),
            _ if restored
                .lacking
                .contains(&(Loss::Lost, format!("/{name}").into_bytes())) =>
            {
                Err(StatusCode::DataLost)
            }
            _ => Ok(2 * chunk + 100),
        };
        assert_eq!(opened.map(|inode| inode.length()), expected, "{name}");
    }
    // An operator accepts the loss of one file, a user empties another, and a third is removed.
    let accept = InodeRequest {
        inode: by_name["half"].0,
    };
    old.run::<AcceptLoss>(accept).await.unwrap();
    old.truncate(by_name["emptied"].0, 0).await.unwrap();
    old.unlink(ROOT, "removed").await.unwrap();
    let left = old
        .run::<ListLacking>(ListLackingRequest { after: None })
        .await;
    let mut left: Vec<_> = left
        .unwrap()
        .files
        .into_iter()
        .map(|(_, _, path)| path)
        .collect();
    left.sort_unstable();
    assert_eq!(left, [b"/3".to_vec(), b"/hole_removed".to_vec()]);
    check(&*old.kv).await;
    kv.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_not_restored_to_another_cluster() {
    let (world, dir) = world().await;
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    let set = |cluster, tables: bool| {
        let mut map = RoutingInfo::clone(&world.cluster.routing());
        map.cluster = Some(ClusterId(cluster));
        if !tables {
            map.tables.clear();
        }
        *world.cluster.routing.lock() = Arc::new(map);
    };
    set(1, true);
    back_up(&world, &backup).await.unwrap();
    set(2, true);
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    assert!(matches!(restored, Err(BackupError::OtherCluster { .. })));
    // Managers that have lost their state would make all files look lost.
    set(1, false);
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    assert!(matches!(restored, Err(BackupError::OtherChains { .. })));
    assert!(!data.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_ends_epochs_and_does_not_know_their_reserved_ids() {
    let (world, dir) = world().await;
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    let directory = world.mkdir(ROOT, "delegated").await;
    let mut mount = Mount::new(&world, 1).await;
    let [used, unused] = mount.begin(directory).await;
    mount.commit(vec![create_entry(directory, used)]).await;
    world.note_ids().await;
    let known = async |world: &World| {
        let mut txn = world.kv.begin();
        let blocks = id_block::load_of(&mut *txn, [used]).await.unwrap();
        [used, unused].map(|id| is_known(&blocks, id))
    };
    assert_eq!(known(&world).await, [true, true]);
    back_up(&world, &backup).await.unwrap();
    let restored = restore_backup(&world, &backup, &data, &Progress::default()).await;
    restored.unwrap();

    let kv = opened(&data);
    let old = world.with_store(kv.clone()).await;
    old.keep_one_server();
    old.namespace().leases.end_recalls();
    // The mount may have used the id after the backup, so its chunks must not count as orphans.
    assert_eq!(known(&old).await, [true, false]);
    assert!(scan(&*old.kv, b"DLGN").await.is_empty());
    mount.world = &old;
    let reply = mount.send(vec![create_entry(directory, unused)]).await;
    assert!(reply.ended.is_some() && reply.committed == 0);
    assert_eq!(old.names(directory).await, [used.0.to_string()]);
    check(&*old.kv).await;
    kv.close().await.unwrap();
}
