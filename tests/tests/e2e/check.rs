//! `penstock admin check` finds planted damage, and nothing in a cluster that is only busy
//! (protocol CK1 to CK5).

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use net::Transports;
use serde_json::Value;
use tests::{cluster::Cluster, run, wait};
use types::{
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::{ChannelId, ChannelSeq, InodeId},
    limit::{Amount, LimitId, LimitKind},
    rpc::{
        meta::{self, Correction, InodeRequest},
        storage::{self, Change, ForwardRequest, ListChunksRequest},
    },
    user::Identity,
};

use super::{
    attacker::{Attacker, key_of},
    jobs::{LIMIT, admin, json},
    limits::fileset,
};

const SHAPE: [&str; 6] = ["--storage", "2", "--replicas", "2", "--chains", "4"];
const MIB: usize = 1 << 20;

/// The findings as "kind path", in order.
pub(super) fn findings(cluster: &Cluster, options: &str) -> Vec<String> {
    let ended = admin(cluster, format!("check --json {options}").trim_end());
    let report: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let problems = report["problems"].as_array().expect("a list").iter();
    let mut found: Vec<String> = problems
        .map(|it| format!("{} {}", text(&it["kind"]), text(&it["path"])))
        .collect();
    assert_eq!(ended.code, Some(i32::from(!found.is_empty())), "{report}");
    found.sort();
    found
}

/// Makes, changes and removes files and directories in all ways.
fn keep_busy(dir: &Path, is_done: &AtomicBool) -> std::io::Result<()> {
    for round in (0_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let (below, kept) = (
            dir.join(format!("d{round}")),
            dir.join(format!("kept-{}", round % 5)),
        );
        fs::create_dir_all(&below)?;
        let mut file = File::create(below.join("new"))?;
        file.write_all(&vec![1; 300_000])?;
        file.write_all_at(b"far", round % 3 * MIB as u64)?;
        file.set_len(round % 4 * 700_000)?;
        file.sync_all()?;
        fs::rename(below.join("new"), &kept)?;
        file.write_all(b"more")?;
        drop(file);
        File::options()
            .append(true)
            .open(&kept)?
            .write_all(b"appended")?;
        fs::write(
            dir.join("rewritten"),
            vec![2; (round % 7) as usize * 200_000],
        )?;
        fs::remove_dir(below)?;
    }
    Ok(())
}

#[test]
fn a_busy_cluster_has_no_findings() {
    let (cluster, is_done) = (Cluster::up(&SHAPE), AtomicBool::new(false));
    let dirs = ["one", "other"].map(|name| cluster.mount().join(name));
    fs::create_dir(&dirs[0]).expect("a directory can be made");
    fileset(&cluster, "set /one --max-bytes 1TiB").expect_ok("fileset set");
    let open = File::create(cluster.mount().join("removed")).expect("a file can be made");
    open.write_all_at(b"kept", 0)
        .and_then(|()| open.sync_all())
        .expect("it can be written");
    fs::remove_file(cluster.mount().join("removed")).expect("it can be removed");
    let found = thread::scope(|scope| {
        let loads = dirs
            .each_ref()
            .map(|dir| scope.spawn(|| keep_busy(dir, &is_done)));
        let checks = scope.spawn(|| {
            Vec::from_iter(
                ["", "--data"]
                    .repeat(15)
                    .into_iter()
                    .flat_map(|it| findings(&cluster, it)),
            )
        });
        let found = checks.join();
        is_done.store(true, Ordering::Relaxed);
        for load in loads {
            load.join().expect("no panic").expect("no error");
        }
        found.expect("the checks run")
    });
    assert_eq!(found, [""; 0]);
    let said = admin(&cluster, "check").expect_ok("check").stdout;
    assert!(said.contains("is removed, but still open on"), "{said}");
}

#[test]
fn chains_that_do_not_answer_are_reported_as_not_checked() {
    let cluster = Cluster::with_local_namespace(&SHAPE);
    super::lost_writes::write_files(&cluster, 1);
    cluster.kill("storage-1");
    cluster.kill("storage-2");
    let said = admin(&cluster, "check")
        .expect_error(1, &["does not answer"])
        .stdout;
    assert!(
        said.contains("NOT CHECKED") && said.contains(" 0 problems"),
        "{said}"
    );
}

/// An operator's key, used to do damage.
struct Vandal<'a>(&'a Cluster, Attacker);

impl Vandal<'_> {
    fn inode(&self, name: &str) -> InodeId {
        InodeId(
            self.0
                .mount()
                .join(name)
                .metadata()
                .expect("it exists")
                .ino(),
        )
    }

    fn chunk(&self, name: &str, index: u32) -> (&Chain, ChunkId) {
        let inode = self.inode(name);
        let file = self
            .1
            .meta::<meta::GetAttr>(&Identity::root(), &InodeRequest { inode })
            .expect("it exists");
        let chain = file
            .layout()
            .and_then(|layout| layout.chain_of(&self.1.map, index));
        (chain.expect("it is a file"), ChunkId { inode, index })
    }

    fn update(&self, chain: &Chain, chunk: ChunkId, update: Update) {
        let head = chain.head().expect("it serves");
        assert!(
            self.1
                .updates(chain, head, chunk, update, None, self.1.client)
        );
    }

    fn miscount(&self) {
        let id = LimitId {
            kind: LimitKind::Quota,
            top: self.inode("quota"),
        };
        let amount = Amount { bytes: 5, files: 0 };
        for wrong in [
            Correction::Limit(id, amount),
            Correction::Subdirectories(self.inode("plain"), 2),
            Correction::Inodes(-1),
        ] {
            self.1
                .meta::<meta::CorrectCounter>(&Identity::root(), &wrong)
                .expect("it is added");
        }
    }

    fn change_chunks(&self) {
        let extend = Update::Extend { length: 9 };
        for (name, index, update) in [
            ("gone", 1, Update::Remove),
            ("short", 0, Update::Truncate { length: 7 }),
            ("long", 5, extend),
        ] {
            let (chain, chunk) = self.chunk(name, index);
            self.update(chain, chunk, update);
        }
        let (right, chunk) = self.chunk("outside", 0);
        let wrong = self
            .1
            .map
            .chains
            .values()
            .find(|it| it.id != right.id)
            .expect("there are four");
        self.update(wrong, chunk, extend);
        self.update(
            wrong,
            ChunkId {
                inode: InodeId(1 << 50),
                index: 0,
            },
            extend,
        );
    }

    /// Changes only the tail, with the key of the head.
    fn split_replicas(&self) {
        let (chain, chunk) = self.chunk("split", 0);
        let [head, tail] = [0, 1].map(|position| chain.targets[position].id);
        let (chain_version, chain) = (chain.version, chain.id);
        let request = (
            ListChunksRequest {
                chain,
                chain_version,
                target: tail,
                from: chunk,
                limit: 1,
            },
            false,
        );
        let listed = self
            .1
            .ask::<storage::CheckChunks>(self.1.address(tail), &request)
            .expect("it answers");
        let key = key_of(
            self.0,
            &format!("storage-{}", self.1.map.targets[&head].node),
        );
        let thief = Attacker::new(self.0, key, Transports::tcp());
        let request = ForwardRequest {
            sharer: types::user::Sharer::Background,
            horizon: Default::default(),
            chain,
            chain_version,
            from: head,
            chunk,
            chunk_size: 1 << 20,
            update_version: listed.page.chunks[0].commit_version.next(),
            change: Some(Change::Update(Update::Truncate { length: 3 })),
            payload: None,
            checksum: Checksum::default(),
            tag: Some(UpdateTag {
                client: thief.client,
                channel: ChannelId(0),
                seq: ChannelSeq(1),
            }),
        };
        thief
            .ask::<storage::ForwardUpdate>(thief.address(tail), &request)
            .expect("the tail takes it");
    }

    /// Flips bits on the disk of node 2, in the only file that has this byte.
    fn rot(&self, byte: u8) {
        let groups = self.0.dir().join("storage-2/data/disk-0/groups");
        let listed = run::ok("find", [groups.as_os_str(), "-type".as_ref(), "f".as_ref()]).stdout;
        let found = listed.lines().find_map(|path| {
            let (file, mut block) = (
                File::options().read(true).write(true).open(path).ok()?,
                [0; 4096],
            );
            let mut offsets = (0..256).map(|number| number * MIB as u64 / 4);
            let offset = offsets.find(|offset| {
                file.read_exact_at(&mut block, *offset).is_ok() && block == [byte; 4096]
            })?;
            file.write_all_at(b"rot", offset)
                .and_then(|()| file.sync_all())
                .ok()
        });
        found.expect("a group has the data");
    }
}

#[test]
fn each_planted_damage_is_found_and_a_repair_deletes_nothing() {
    let cluster = Cluster::up(&SHAPE);
    admin(&cluster, "file set-layout / --chunk-size 1MiB --stripe 2").expect_ok("set-layout");
    for (byte, name) in (1..).zip([
        "rotten", "gone", "short", "long", "outside", "split", "quota/a", "plain/a",
    ]) {
        let path = cluster.mount().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("it can be made");
        let mut file = File::create(path).expect("it can be made");
        file.write_all(&vec![byte; 2 * MIB])
            .and_then(|()| file.sync_all())
            .expect("it can be written");
    }
    fileset(&cluster, "set /quota --max-files 100").expect_ok("fileset set");
    // Its last files may still be closing.
    cluster.remount();
    assert_eq!(findings(&cluster, "--data"), [""; 0]);
    let vandal = Vandal(
        &cluster,
        Attacker::of_mount(&cluster, "vandal", &["--role", "admin"], Transports::tcp()),
    );
    vandal.miscount();
    vandal.change_chunks();
    vandal.split_replicas();
    vandal.rot(1);
    let orphan = format!("orphan (inode {})", 1_u64 << 50);
    let all = [
        "behind-end /long",
        "counter -",
        "counter /plain",
        "counter /quota",
        "damaged-chunk /rotten",
        "missing-chunks /gone",
        "missing-chunks /short",
        &orphan,
        "outside-layout /outside",
        "replicas-differ /split",
    ];
    assert_eq!(findings(&cluster, "--data"), all);
    assert_eq!(findings(&cluster, "/quota"), ["counter /quota"]);
    assert!(json(&cluster, "file lost").is_empty());

    findings(&cluster, "--repair");
    assert_eq!(
        admin(&cluster, "file lost").expect_ok("file lost").stdout,
        "/gone\n/short\n"
    );
    admin(&cluster, "file accept-loss /gone /short").expect_ok("accept-loss");
    let removed = admin(&cluster, "file orphans --remove")
        .expect_ok("orphans")
        .stdout;
    assert!(
        removed.contains("removed 1 chunks; those of 1 unknown"),
        "{removed}"
    );
    admin(&cluster, "file orphans --remove --unknown").expect_ok("orphans");
    wait::until("the repair of the damaged chunk", LIMIT, || {
        let left = findings(&cluster, "--data");
        (left == [all[0], all[9]])
            .then_some(())
            .ok_or(format!("{left:?}"))
    });
    for (name, byte) in [("rotten", 1), ("outside", 5)] {
        assert!(
            fs::read(cluster.mount().join(name)).expect("it can be read") == vec![byte; 2 * MIB]
        );
    }
}
