//! Erasure coding with real processes (protocol EC1 to EC12).

use std::{fs, time::Duration};

use tests::{cluster::Cluster, metrics, wait};

use super::snapshots::{check, impatient, run_page, run_script, shell, until_chunks};

const PAGE: &str = include_str!("../../../docs/use/erasure-coding.md");
const LIMIT: Duration = Duration::from_secs(90);

pub(super) fn create_groups(cluster: &Cluster, code: &str) {
    let create = [
        "admin", "chain", "create", "--code", code, "--table", "2", "--count", "3",
    ];
    cluster.command(&create).expect_ok("admin chain create");
}

/// Has the files of a directory converted to a table, and waits until none is left.
pub(super) fn convert(cluster: &Cluster, top: &str, table: u32) {
    shell(
        &cluster.mount(),
        &format!("penstock fileset set {top} --table {table} --after 1s"),
    );
    wait::until("the conversion", LIMIT, || {
        let shown = shell(&cluster.mount(), &format!("penstock fileset show {top}"));
        shown.contains(" 0 B waiting").then_some(()).ok_or(shown)
    });
}

/// Files whose last stripes differ in each way, and their checksums.
fn fill(cluster: &Cluster) {
    let script = "mkdir cold; cd cold
        for size in 1000 262144 300001 1048576 2500000 9437185; do head -c $size /dev/urandom > $size; done
        head -c 700000 /dev/zero > zeros; cat 300001 zeros 300001 > mixed; truncate -s 5M sparse; cat 300001 >> sparse
        sha256sum * > ../sums; sync *";
    shell(&cluster.mount(), script);
}

/// Reads the files past the caches.
fn verify(cluster: &Cluster) {
    cluster.remount();
    shell(&cluster.mount(), "cd cold; sha256sum --quiet -c ../sums");
}

fn is_coded(cluster: &Cluster, path: &str) -> bool {
    let shown = cluster.command(&["admin", "file", "show", path]);
    shown
        .expect_ok("admin file show")
        .stdout
        .contains("coded with")
}

fn until_status(cluster: &Cluster, text: &str) {
    wait::until(text, LIMIT, || {
        let status = cluster.command(&["status"]).stdout;
        status.contains(text).then_some(()).ok_or(status)
    });
}

#[test]
fn the_commands_of_the_page_work() {
    run_page(&Cluster::up(&["--storage", "7"]), PAGE);
}

/// Protocol EC11. The mount has not reported the length of these files yet.
#[test]
fn the_first_count_has_the_files_that_were_just_closed() {
    let cluster = Cluster::up(&["--storage", "3"]);
    create_groups(&cluster, "2+1");
    for top in 0..8 {
        let script = format!(
            "mkdir {top}; head -c 1M /dev/zero > {top}/file; penstock fileset set {top} --table 2"
        );
        shell(&cluster.mount(), &script);
        let counted = wait::until("the count", LIMIT, || {
            let shown = shell(&cluster.mount(), &format!("penstock fileset show {top}"));
            Some(shown.clone())
                .filter(|it| it.contains("B waiting"))
                .ok_or(shown)
        });
        assert!(counted.contains("1.0 MiB waiting"), "{counted}");
    }
}

#[test]
fn a_file_that_is_coded_all_the_time_equals_a_plain_one() {
    let cluster = impatient(&["--storage", "4", "--replicas", "2"]);
    create_groups(&cluster, "2+1");
    run_script(&cluster, "random_changes.py");
}

/// The simulation tries each pair.
#[test]
fn files_are_read_without_two_nodes_and_a_lost_one_is_rebuilt_without_a_command() {
    let cluster = impatient(&["--storage", "7"]);
    create_groups(&cluster, "4+2");
    fill(&cluster);
    convert(&cluster, "cold", 2);
    let coded =
        ["1000", "262144", "zeros", "sparse"].map(|it| is_coded(&cluster, &format!("/cold/{it}")));
    assert_eq!(coded, [false, true, true, false]);
    let stop =
        |nodes: &[&str]| cluster.command(&[&["admin", "node", "ok-to-stop"], nodes].concat());
    assert!(
        stop(&["1", "2"])
            .expect_ok("ok-to-stop")
            .stdout
            .contains("can then lose 0 more")
    );
    (1..=2).for_each(|node| cluster.kill(&format!("storage-{node}")));
    verify(&cluster);
    assert!(
        metrics::sum(
            &cluster.service("mount").admin_address,
            "client_decoded_bytes_total"
        ) > 0.0
    );
    until_status(&cluster, "the weakest can lose 0 more");
    cluster.start("storage-2");
    let set = ["admin", "config", "set", "mgmtd.jobs.node_away_ms", "2000"];
    cluster.command(&set).expect_ok("admin config set");
    wait::until("the rebuild", LIMIT, || {
        let mut targets = cluster.chains().into_iter().flat_map(|it| it.targets);
        targets
            .all(|it| it.node != 1)
            .then_some(())
            .ok_or("node 1 has targets".to_owned())
    });
    check(&cluster);
    (3..=4).for_each(|node| cluster.kill(&format!("storage-{node}")));
    verify(&cluster);
}

/// Protocol EC12. Node 1 returns with a new disk, and node 2 never does.
#[test]
fn an_operator_can_give_up_groups_that_have_lost_too_many_members() {
    let cluster = impatient(&["--storage", "4"]);
    let admin =
        |words: &str| cluster.command(&[&["admin"], &*Vec::from_iter(words.split(' '))].concat());
    admin("chain create --code 2+1 --table 2 --count 4").expect_ok("admin chain create");
    fill(&cluster);
    convert(&cluster, "cold", 2);
    admin("config set mgmtd.jobs.disk_failed_ms 1000").expect_ok("admin config set");
    (1..=2).for_each(|node| cluster.kill(&format!("storage-{node}")));
    let disk = cluster.dir().join("storage-1/data/disk-0");
    fs::remove_dir_all(&disk)
        .and_then(|()| fs::create_dir(&disk))
        .expect("the disk can be emptied");
    super::disks::init(&cluster, &disk, &["--replace", "0"]);
    until_status(&cluster, "2 of 4 groups are unavailable");
    let chains = cluster.chains();
    let groups = chains[chains.len() - 12..].chunks(3);
    let lost = Vec::from_iter(groups.filter_map(|group| {
        let on = |node| group.iter().find(|it| it.targets[0].node == node);
        Some((on(1)?, on(2)?, if on(3).is_some() { 4 } else { 3 }))
    }));
    let force = |chain: u32, target: u64| {
        let command = format!("chain force-last-serving {chain} {target}");
        assert!(admin(&command).stderr.contains("lost for ever"));
        admin(&format!("{command} --accept-loss")).expect_ok("admin chain force-last-serving");
    };
    force(lost[0].0.id, lost[0].0.targets[0].id);
    let (_, chain, node) = lost[1];
    admin(&format!(
        "target add --chain {} --node {node} --disk 0",
        chain.id
    ))
    .expect_ok("admin target add");
    let added = wait::until("the new target", LIMIT, || {
        let mut targets = cluster
            .chains()
            .into_iter()
            .filter(|it| it.id == chain.id)
            .flat_map(|it| it.targets);
        targets
            .find(|it| it.state == "waiting")
            .ok_or("it does not wait".to_owned())
    });
    force(chain.id, added.id);
    cluster.start("storage-1");
    admin("node remove 2").expect_ok("admin node remove");
    cluster.wait_all_serving();
    let found = admin("check").stdout;
    assert!(
        found.contains("lost-stripes") && found.contains("/cold/9437185"),
        "{found}"
    );
    cluster.remount();
    let compared = shell(
        &cluster.mount(),
        "cd cold; sha256sum -c ../sums 2>&1 || true",
    );
    assert!(
        compared.contains("9437185: Input/output error") && !compared.contains("did NOT match"),
        "{compared}"
    );
    shell(&cluster.mount(), "rm -r cold sums");
    until_chunks(&cluster, 0);
    check(&cluster);
}

#[test]
fn a_file_with_names_in_two_filesets_waits_in_neither() {
    let cluster = impatient(&["--storage", "3"]);
    create_groups(&cluster, "2+1");
    shell(
        &cluster.mount(),
        "mkdir one two; head -c 300000 /dev/urandom > one/file; sync one/file; ln one/file two/file",
    );
    convert(&cluster, "one", 2);
    convert(&cluster, "two", 1);
    wait::until("one fileset to leave the file out", LIMIT, || {
        let shown = shell(
            &cluster.mount(),
            "penstock fileset show one; penstock fileset show two",
        );
        let is_settled =
            shown.matches(" 0 B waiting").count() == 2 && shown.contains(" 0 B converted");
        is_settled.then_some(()).ok_or(shown)
    });
}

#[test]
fn the_check_names_the_file_of_a_damaged_shard() {
    let cluster = impatient(&["--storage", "3"]);
    create_groups(&cluster, "2+1");
    shell(
        &cluster.mount(),
        "mkdir cold; (printf 'the first block'; head -c 300000 /dev/urandom) > cold/file; sync cold/file",
    );
    convert(&cluster, "cold", 2);
    for node in 1..=3 {
        super::rings::zero_copy::damage(&cluster, &format!("storage-{node}"), b"the first block");
    }
    let found = cluster
        .command(&["admin", "check", "--data", "--json"])
        .stdout;
    let damaged = found.matches("damaged-chunk").count();
    assert!(
        damaged > 0 && found.matches("/cold/file").count() == damaged,
        "{found}"
    );
}

/// Checks protocol HI8, EC11, LY8.
#[test]
fn a_backup_from_before_a_conversion_restores_all_files_and_no_shard_outlives_them() {
    let cluster = impatient(&["--storage", "3", "--replicas", "2"]);
    create_groups(&cluster, "2+1");
    fill(&cluster);
    let [before, after] = ["before", "after"].map(|it| cluster.dir().join(it));
    super::backups::admin(&cluster, "create", &before, &[]).expect_ok("backup create");
    convert(&cluster, "cold", 2);
    super::backups::lose_and_restore(&cluster, &before);
    verify(&cluster);
    let remove = ["admin", "file", "orphans", "--remove", "--unknown"];
    cluster.command(&remove).expect_ok("admin file orphans");
    convert(&cluster, "cold", 2);
    super::backups::admin(&cluster, "create", &after, &[]).expect_ok("backup create");
    super::backups::lose_and_restore(&cluster, &after);
    verify(&cluster);
    assert!(is_coded(&cluster, "/cold/mixed"));
    shell(&cluster.mount(), "rm -r cold sums");
    until_chunks(&cluster, 0);
}

/// Protocol RW4. The first freeze after a snapshot saves the record of a file, so both have to get
/// the coded layer.
#[test]
fn snapshots_and_clones_keep_no_replicas_and_files_can_be_turned_back() {
    let cluster = impatient(&["--storage", "3", "--replicas", "2"]);
    create_groups(&cluster, "2+1");
    let script = "mkdir cold; head -c 4M /dev/urandom > cold/file; sha256sum < cold/file > sum
        penstock snapshot create cold old; cmp cold/file cold/.snapshots/old/file; penstock clone cold/file cold/clone
        for number in 1 2 3 4 5 6; do penstock clone cold/file cold/clone-$number; done";
    shell(&cluster.mount(), script);
    convert(&cluster, "cold", 2);
    // Two stripes, and the sum.
    until_chunks(&cluster, 7);
    let same =
        "for file in file clone .snapshots/old/file; do sha256sum < cold/$file | cmp sum; done";
    shell(&cluster.mount(), same);
    convert(&cluster, "cold", 1);
    until_chunks(&cluster, 5);
    assert!(!is_coded(&cluster, "/cold/clone"));
    shell(&cluster.mount(), same);
}

#[test]
fn wrong_commands_say_what_to_do() {
    let cluster = Cluster::up(&["--storage", "4"]);
    create_groups(&cluster, "2+2");
    for (command, text) in [
        (
            "chain create --code 8+3 --table 3",
            "these codes fit: 2+1, 2+2",
        ),
        ("chain create --code 8 --table 3", "for example 8+3"),
        ("chain create --code 40+9 --table 3", "for example 8+3"),
        (
            "chain create --code 2+1 --replicas 3",
            "cannot be used with",
        ),
        ("chain create --code 2+1", "--table 2"),
        ("chain create --code 2+1 --table 2", "has the code 2+2"),
        ("chain create --replicas 2 --table 2", "has the code 2+2"),
        ("file set-layout / --table 2", "penstock fileset set"),
        ("node ok-to-stop 1 2 3", "no: "),
    ] {
        let ended = cluster.command(&Vec::from_iter(
            ["admin"].into_iter().chain(command.split(' ')),
        ));
        assert!(
            ended.code != Some(0) && ended.stderr.contains(text),
            "{command}: {}",
            ended.stderr
        );
    }
    let refused = shell(
        &cluster.mount(),
        "mkdir d; ! penstock fileset set d --table 9 2>&1",
    );
    assert!(refused.contains("no such chain table"), "{refused}");
}
