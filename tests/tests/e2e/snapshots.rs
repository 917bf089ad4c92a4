//! Snapshots, clones and the trash with real programs (protocol LY, SN, CL and TS).

use std::{path::Path, process::Command, time::Duration};

use tests::{
    binary,
    cluster::Cluster,
    run,
    second_mount::SecondMount,
    tree::{self, TreeShape},
    wait,
};

const PAGE: &str = include_str!("../../../docs/use/snapshots.md");
const SMALL: [&str; 4] = ["--storage", "1", "--replicas", "1"];

/// A cluster that frees space at once, and whose sessions end soon.
pub(super) fn impatient(options: &[&str]) -> Cluster {
    let cluster = Cluster::up(options);
    for (service, key, value) in [
        ("meta-1", "cleanup_delay_s", "1"),
        ("mgmtd-1", "client_session_ms", "15000"),
    ] {
        cluster.configure(service, key, value);
        cluster.kill(service);
        cluster.start(service);
    }
    cluster
}

pub(super) fn run_script(cluster: &Cluster, script: &str) {
    let second = SecondMount::new(cluster);
    let mut python = Command::new("python3");
    python.arg("-B").arg(
        binary::workspace()
            .join("tests/tests/e2e/snapshots")
            .join(script),
    );
    python
        .args([
            &binary::path(),
            cluster.dir(),
            &cluster.mount(),
            second.path(),
        ])
        .arg(second.serving_pid().to_string());
    run::run(&mut python).expect_ok("the script");
    check(cluster);
}

/// Returns the number of chunks.
pub(super) fn check(cluster: &Cluster) -> u64 {
    cluster.wait_all_serving();
    let report = cluster
        .command(&["admin", "check", "--json"])
        .expect_ok("admin check")
        .stdout;
    let report: serde_json::Value =
        serde_json::from_str(&report).expect("its JSON is as documented");
    report["chunks"].as_u64().expect("it counts chunks")
}

pub(super) fn until_chunks(cluster: &Cluster, most: u64) {
    wait::until(
        "the space to be freed",
        Duration::from_secs(90),
        || match check(cluster) {
            chunks if chunks <= most => Ok(()),
            chunks => Err(format!("{chunks} chunks instead of {most}")),
        },
    );
}

pub(super) fn shell(directory: &Path, script: &str) -> String {
    let program = binary::path();
    let programs = format!(
        "{}:/usr/bin:/bin",
        program.parent().expect("it is in a directory").display()
    );
    let mut bash = Command::new("bash");
    bash.args(["-euxo", "pipefail", "-c", script])
        .env("PATH", programs)
        .env("LC_ALL", "C");
    run::run(bash.current_dir(directory))
        .expect_ok(script)
        .stdout
}

/// The lines with a prompt are run. Each other line of such a block must be printed, except for the
/// parts that are `...`.
pub(super) fn run_page(cluster: &Cluster, page: &str) {
    let mount = cluster.mount().display().to_string();
    let blocks = Vec::from_iter(
        page.split("```console\n")
            .skip(1)
            .filter_map(|it| it.split("```").next()),
    );
    assert!(blocks.len() >= 4);
    for block in blocks.into_iter().map(|it| it.replace("/mnt", &mount)) {
        let (commands, expected): (Vec<_>, Vec<_>) =
            block.lines().partition(|line| line.starts_with("$ "));
        let (file, data) = (cluster.dir().join("cluster.toml"), cluster.dir());
        let script = Vec::from_iter(commands.iter().map(|it| &it[2..])).join("\n");
        let script = format!("export PENSTOCK_CLUSTER={}\n{script}", file.display());
        let printed = shell(
            &cluster.mount(),
            &script.replace("/tmp/ec", &data.display().to_string()),
        );
        for line in expected {
            let is_shown = |shown: &str| line.split("...").all(|part| shown.contains(part.trim()));
            assert!(
                printed.lines().any(is_shown),
                "`{line}` is not in:\n{printed}"
            );
        }
    }
    check(cluster);
}

#[test]
fn the_commands_of_the_page_work() {
    let cluster = Cluster::up(&SMALL);
    run_page(&cluster, PAGE);
    run_page(&cluster, include_str!("../../../docs/use/undelete.md"));
}

#[test]
fn a_directory_that_stays_after_its_data_set_has_snapshots_and_a_trash() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--bucket"]);
    let dataset = |words: &[&str]| {
        let ended = cluster.command(&[&["admin", "dataset"][..], words].concat());
        ended.expect_ok(words[0]);
    };
    shell(
        cluster.dir(),
        "mkdir -p bucket/images/sub mnt/lab
        echo object > bucket/images/sub/object
        penstock fileset set mnt/lab --trash 1d",
    );
    dataset(&["add", "s3://local/images", "/lab/set"]);
    shell(&cluster.mount(), "echo mine > lab/set/sub/labels");
    dataset(&["remove", "/lab/set"]);
    shell(
        &cluster.mount(),
        "echo mine > lab/set/sub/later
        penstock snapshot create lab s
        cmp lab/set/sub/later lab/.snapshots/s/set/sub/later
        rm lab/set/sub/labels
        penstock trash restore lab/set/sub/labels
        cmp lab/set/sub/labels lab/set/sub/later",
    );
    check(&cluster);
}

#[test]
fn a_snapshot_is_one_moment_for_all_mounts() {
    run_script(&Cluster::up(&SMALL), "one_moment.py");
}

#[test]
fn busy_writers_do_not_hold_up_a_snapshot() {
    run_script(&Cluster::up(&SMALL), "busy_writers.py");
}

#[test]
fn a_file_that_is_frozen_all_the_time_equals_a_plain_one() {
    run_script(
        &impatient(&["--storage", "3", "--replicas", "2"]),
        "random_changes.py",
    );
}

#[test]
fn a_mount_that_has_lost_its_session_changes_no_snapshot() {
    run_script(&impatient(&SMALL), "lost_session.py");
}

#[test]
fn a_file_is_copied_while_it_grows() {
    run_script(&Cluster::up(&SMALL), "copied_log.py");
}

/// Checks protocol CL6. An environment of uv or conda has many names for one file.
#[test]
fn a_clone_keeps_hard_links_and_is_counted_at_once() {
    let cluster = Cluster::up(&SMALL);
    let script = "mkdir -p team env/{a,b,c}; head -c 4M /dev/urandom > env/a/f; sync env/a/f
        ln env/a/f env/b/f; ln env/a/f env/c/f; ln env/a/f outside";
    shell(&cluster.mount(), script);
    cluster
        .command(&["fileset", "set", "/team", "--max-bytes", "6MiB"])
        .expect_ok("fileset set");
    shell(&cluster.mount(), "penstock clone env team/env");
    // Before any program has used a directory of the clone.
    let usage = cluster
        .command(&["admin", "file", "usage", "/team", "--depth", "0", "--json"])
        .expect_ok("file usage")
        .stdout;
    let usage: serde_json::Value = serde_json::from_str(&usage).expect("it prints JSON");
    // Each of the three names counts for a third.
    let bytes = usage[0]["bytes"].as_u64().expect("it counts bytes");
    assert!(bytes.abs_diff(4 << 20) < 3, "{usage}");
    let script = "test $(df -BM --output=used team | tail -1) = 4M
        test $(du -sb team/env | cut -f1) = $(du -sb env | cut -f1)
        test $(stat -c %h team/env/c/f) = 3; test team/env/a/f -ef team/env/b/f
        echo new > team/env/a/f; grep -qx new team/env/c/f; test $(stat -c %s outside) = 4194304";
    shell(&cluster.mount(), script);
    check(&cluster);
}

/// Checks protocol LY12.
#[test]
fn the_clone_of_a_sparse_file_stores_chunks_only_for_its_data() {
    let cluster = Cluster::up(&SMALL);
    let script =
        "truncate -s 200T image; echo data | dd of=image bs=1M seek=100M conv=notrunc,fsync";
    shell(&cluster.mount(), script);
    let before = check(&cluster);
    let script = "penstock clone image clone; cp clone copy
        fallocate --punch-hole --offset 0 --length 200T clone
        start() { dd if=$1 bs=1M skip=100M count=1 | head -c 4 | tr -d '\\0' || true; }
        test $(start image) = data; test $(start copy) = data; test -z $(start clone)";
    shell(&cluster.mount(), script);
    // The copy, the empty chunk of the clone, and the log of the namespace.
    assert!(check(&cluster) <= before + 3);
}

#[test]
fn a_full_quota_refuses_clones() {
    let cluster = Cluster::up(&SMALL);
    shell(&cluster.mount(), "mkdir team");
    cluster
        .command(&["fileset", "set", "/team", "--max-bytes", "10MiB"])
        .expect_ok("fileset set");
    let script = "cd team; mkdir base; head -c 8M /dev/zero > base/file; sync base/file; penstock clone --lazy base one; ls one";
    shell(&cluster.mount(), script);
    for option in ["--full", "--lazy", "--json"] {
        let (source, clone) = (
            cluster.mount().join("team/base"),
            cluster.mount().join("team/two"),
        );
        run::penstock([Path::new("clone"), Path::new(option), &source, &clone])
            .expect_error(1, &["quota"]);
    }
}

/// Protocol TS5. Files that the walk had not reached were removed for good.
#[test]
fn the_trash_covers_a_whole_tree_at_once() {
    let cluster = Cluster::up(&SMALL);
    let other = SecondMount::new(&cluster);
    let script = format!(
        "for d in $(seq 100); do mkdir -p lab/old/$d/deep; touch lab/old/$d/deep/{{1..10}}; done
        cp -r lab/old new; ln new/1/deep/1 lab/link
        penstock fileset set lab --trash 1d; rm -rf lab/old
        mv new lab & until [ -e {0}/lab/new ]; do :; done; rm -rf {0}/lab/new; wait $!
        penstock trash restore lab --since 1h > /dev/null; find lab -type f | wc -l",
        other.path().display()
    );
    assert_eq!(
        shell(&cluster.mount(), &script).lines().last(),
        Some("2001")
    );
    // Only the last name keeps a file (TS1).
    let script = "touch lab/m; ln lab/m m; rm lab/m; mv m n; rm n; sync";
    shell(&cluster.mount(), script);
    wait::until("an empty trash", Duration::from_secs(30), || {
        let listed = shell(&cluster.mount(), "penstock trash list lab");
        (!listed.contains("UTC")).then_some(()).ok_or(listed)
    });
}

/// Checks protocol TS2, OP25.
#[test]
fn the_dashboard_and_the_status_show_a_trash_that_loses_files_early() {
    let cluster = Cluster::up(&SMALL);
    shell(&cluster.mount(), "mkdir team");
    cluster
        .command(&["fileset", "set", "/team", "--max-bytes", "3MiB"])
        .expect_ok("fileset set");
    let expect = |text: &str| {
        wait::until(text, Duration::from_secs(90), || {
            let page = cluster.dashboard();
            page.contains(text).then_some(()).ok_or(page)
        });
    };
    shell(
        &cluster.mount(),
        "penstock fileset set team --trash 10s; penstock snapshot schedule team --daily 7",
    );
    expect("schedule: 7 daily");
    shell(
        &cluster.mount(),
        "for n in $(seq 8); do head -c 1M /dev/urandom > team/$n; sync team/$n; rm team/$n; done",
    );
    expect("files have left the trash early");
    assert!(
        cluster
            .command(&["status"])
            .stdout
            .contains("/team: files have left the trash early")
    );
    assert!(
        cluster
            .command(&["fileset", "list", "--warnings"])
            .expect_ok("fileset list")
            .stdout
            .contains("/team")
    );
}

#[test]
fn clones_outlive_their_source_and_all_space_comes_back() {
    let cluster = impatient(&SMALL);
    let (mount, local) = (cluster.mount(), cluster.local("tree"));
    tree::make(
        &local,
        1,
        TreeShape {
            files: 200,
            bytes: 20 << 20,
        },
    )
    .expect("a tree can be made");
    let empty = check(&cluster);
    shell(
        &mount,
        &format!(
            "cp -a {} base; head -c 9M /dev/urandom > large; sync large",
            local.display()
        ),
    );
    let full = check(&cluster);
    shell(
        &mount,
        "penstock snapshot create base v1; penstock clone --lazy base/.snapshots/v1 lazy; penstock clone base full; cp large copy",
    );
    assert!(check(&cluster) <= full + 1, "something was copied");
    shell(
        &mount,
        "penstock snapshot remove base v1; cmp large copy; md5sum copy > sum; echo new | tee large $(find base -type f) > /dev/null; md5sum -c sum",
    );
    shell(
        &mount,
        "penstock fileset set full --trash 1d; rm -rf full/*; test -z \"$(ls full)\"; penstock trash restore full --since 1h",
    );
    cluster.remount();
    for clone in ["lazy", "full"] {
        tree::expect_equal(&local, &mount.join(clone));
    }
    shell(
        &mount,
        "rm -rf base lazy full/* large copy sum; penstock trash empty full",
    );
    // The log of the namespace may have grown.
    until_chunks(&cluster, empty + 2);
}

/// Checks protocol HI8.
#[test]
fn a_backup_from_before_a_merge_restores_all_files() {
    let cluster = impatient(&SMALL);
    let (mount, backup) = (cluster.mount(), cluster.dir().join("backup"));
    let grow = |numbers: &str| {
        format!(
            "for n in {numbers}; do echo $n >> lab/log; penstock clone lab/log lab/copy-$n; done"
        )
    };
    let layers = || {
        cluster
            .command(&["admin", "file", "show", "/lab/log"])
            .expect_ok("admin file show")
            .stdout
            .matches("frozen layer")
            .count()
    };
    shell(
        &mount,
        "mkdir lab other; echo old > other/file; penstock snapshot create other v1; echo new > other/file; sync other/file",
    );
    shell(&mount, &grow("1 2 3 4 5"));
    super::backups::admin(&cluster, "create", &backup, &[]).expect_ok("backup create");
    shell(&mount, "rm lab/copy-*");
    wait::until("a merge", Duration::from_secs(60), || match layers() {
        1 => Ok(()),
        count => Err(format!("{count} layers")),
    });
    super::backups::lose_and_restore(&cluster, &backup);
    assert_eq!(
        shell(
            &mount,
            "cat lab/log lab/copy-3 other/.snapshots/v1/file other/file | xargs"
        ),
        "1 2 3 4 5 1 2 3 old new\n"
    );
    shell(&mount, &grow("6 7"));
    assert_eq!(shell(&mount, "xargs < lab/copy-6"), "1 2 3 4 5 6\n");
}
