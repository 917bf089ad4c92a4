//! What programs see on mounts whose keys have grants (protocol AU8, AU12, AU21).

use std::{
    fs::{self, Permissions},
    io::ErrorKind,
    net::TcpListener,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::process::Signal;
use tests::{
    cluster::Cluster,
    metrics, process,
    run::{self, Ended},
    second_mount::SecondMount,
    wait,
};

const LIMIT: Duration = Duration::from_secs(30);

/// Only root can act as other users.
pub(super) fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        common::testing::skip("the test needs root");
    }
    is_root
}

/// Runs a script in a directory, as a user whose group has the same number.
pub(super) fn as_user(uid: u32, dir: &Path, script: &str) -> Ended {
    let ids = [format!("--reuid={uid}"), format!("--regid={uid}")];
    let mut command = Command::new("setpriv");
    command
        .args(ids)
        .args(["--clear-groups", "sh", "-ec", script]);
    run::run(command.current_dir(dir))
}

pub(super) fn admin(cluster: &Cluster, line: &str) -> Ended {
    let words: Vec<&str> = ["admin"].into_iter().chain(line.split(' ')).collect();
    cluster.command(&words)
}

pub(super) fn write(path: &Path, text: &str, mode: u32) {
    fs::write(path, text).expect("a file can be written");
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is our own file");
}

fn error<T>(result: std::io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// What a mount does for itself must work for files that their owner cannot open.
pub(super) const WORK: &str = "
    mkdir work; cd work
    head -c 3000000 /dev/urandom > big; cp big copy; cat copy >> big; tail -c 3000000 big | cmp - copy
    (umask 777; exec 3> closed; echo one >&3; sh -c 'true'; echo two >&3); chmod 400 closed; test $(wc -l < closed) = 2
    ln big link; ln -s big symlink; mv copy moved; truncate -s 5 moved; flock moved true; fallocate -p -l 2000000 big
    cp /bin/true program; ./program
    exec 4< moved; rm moved; test $(wc -c <&4) = 5
    for name in $(seq 100); do echo $name > small-$name; done; test $(cat small-* | wc -l) = 100
    df . > /dev/null; sync big; cd ..; rm -r work
";

#[test]
fn by_default_root_of_a_mount_has_no_rights_and_users_have_theirs() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let own = cluster.mount();
    write(&own.join("secret"), "secret", 0o640);
    write(&own.join("public"), "public", 0o644);
    fs::create_dir(own.join("tmp")).expect("a directory can be made");
    fs::set_permissions(own.join("tmp"), Permissions::from_mode(0o1777)).expect("it is our own");
    let mount = SecondMount::invited(&cluster, "gpu-7", &[], &[]);
    let (top, denied) = (mount.path(), Some(ErrorKind::PermissionDenied));
    assert_eq!(
        fs::read_to_string(top.join("public")).ok().as_deref(),
        Some("public")
    );
    assert_eq!(error(fs::File::open(top.join("secret"))), denied);
    assert_eq!(error(fs::write(top.join("public"), "x")), denied);
    assert_eq!(error(fs::create_dir(top.join("new"))), denied);
    fs::write(top.join("tmp/of root"), "x").expect("all users can write there");
    let made = fs::metadata(own.join("tmp/of root")).expect("it exists");
    assert_eq!((made.uid(), made.gid()), (65534, 65534));
    as_user(1000, &top.join("tmp"), WORK).expect_ok("the work of a user");
    // Also if the mount knows the file, and could open it without a server.
    as_user(
        1000,
        &top.join("tmp"),
        "umask 77; echo x > private; cat private",
    )
    .expect_ok("a user");
    assert_eq!(error(fs::File::open(top.join("tmp/private"))), denied);

    admin(&cluster, "access change gpu-7 --read-only").expect_ok("access change");
    let refused = as_user(1000, &top.join("tmp"), "cat private; echo y >> private");
    assert!(
        refused.stdout == "x\n" && refused.stderr.contains("Read-only"),
        "{refused:?}"
    );
    let listed = admin(&cluster, "access list").stdout;
    assert!(
        listed.contains("read-only, root acts as 65534:65534"),
        "{listed}"
    );
    admin(&cluster, "access change gpu-7 --users 2000 --groups 2000").expect_ok("access change");
    wait::until("the mount to know its grant", LIMIT, || {
        let read = as_user(1000, &top.join("tmp"), "cat private");
        (read.code != Some(0)).then_some(()).ok_or(read.stdout)
    });
    admin(&cluster, "access change gpu-7 --keep-root").expect_ok("access change");
    assert_eq!(
        fs::read_to_string(top.join("secret")).ok().as_deref(),
        Some("secret")
    );
}

#[test]
fn a_team_sees_its_tree_as_the_root() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let own = cluster.mount();
    write(&own.join("outside"), "outside", 0o666);
    admin(&cluster, "tree create /vision --owner 1000:1000").expect_ok("tree create");
    admin(&cluster, "tree create /outer").expect_ok("tree create");
    admin(&cluster, "tree create /outer/inner").expect_ok("tree create");
    admin(&cluster, "tree create /outer/inner/deeper").expect_error(1, &["nested"]);
    fs::create_dir_all(own.join("full/of names")).expect("a directory can be made");
    admin(&cluster, "tree create /full").expect_error(1, &["not empty"]);
    admin(&cluster, "access invite client --name x --tree /full")
        .expect_error(1, &["not the top of a tree"]);
    let mount = SecondMount::invited(&cluster, "gpu-7", &["--tree", "/vision"], &[]);
    let top = mount.path();
    as_user(1000, top, WORK).expect_ok("the work of a user");
    assert_eq!(fs::read_dir(top).expect("it can be listed").count(), 0);
    // Both mounts see changes of the top directory at once.
    assert!(!top.join("given").exists());
    write(&own.join("vision/given"), "given", 0o644);
    fs::set_permissions(own.join("vision"), Permissions::from_mode(0o775)).expect("root may");
    assert_eq!(fs::metadata(top).expect("it exists").mode() & 0o777, 0o775);
    as_user(1000, top, "cp given taken").expect_ok("a user");
    assert_eq!(
        fs::read_to_string(own.join("vision/taken")).ok().as_deref(),
        Some("given")
    );

    let crossing = Some(ErrorKind::CrossesDevices);
    assert_eq!(
        error(fs::rename(own.join("outside"), own.join("vision/in"))),
        crossing
    );
    assert_eq!(
        error(fs::rename(own.join("vision/given"), own.join("out"))),
        crossing
    );
    assert_eq!(
        error(fs::hard_link(own.join("outside"), own.join("vision/in"))),
        crossing
    );
    run::ok("mv", [own.join("full"), own.join("vision")]);
    fs::rename(own.join("vision"), own.join("renamed")).expect("a whole tree can be renamed");
    assert!(top.join("full/of names").is_dir());
}

/// Each start of the manager brings a new secret, and the fourth one ends the first.
#[test]
fn an_open_file_outlives_its_capability_and_the_process_of_its_mount() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    admin(&cluster, "tree create /team --owner 1000:1000").expect_ok("tree create");
    let free = TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr());
    let address = free.expect("a port is free").to_string();
    let grant = ["--tree", "/team", "--user", "1000:1000"];
    let mount = SecondMount::invited(&cluster, "job", &grant, &["--admin-listen", &address]);
    let file = fs::File::create_new(mount.path().join("log")).expect("a file can be made");
    let append = |round: u8| {
        let offset = u64::from(round) << 20;
        file.write_all_at(&vec![round; 1 << 20], offset)
            .expect("it can be written");
        file.sync_all().expect("it can be synced");
    };
    append(0);
    file.set_permissions(Permissions::from_mode(0o000))
        .expect("it is our own");
    for round in 1..=4 {
        cluster.kill("mgmtd-1");
        cluster.start("mgmtd-1");
        // A change that each server confirms with the new leader.
        let name = format!("--name other-{round}");
        admin(&cluster, &format!("access invite client {name}")).expect_ok("access invite");
        admin(&cluster, &format!("access remove other-{round}")).expect_ok("access remove");
        wait::pause(Duration::from_secs(1));
        append(round);
    }
    assert!(metrics::page(&address).contains("NoCapability"));
    process::signal(mount.serving_pid(), Signal::KILL);
    append(5);
    let written = fs::read(cluster.mount().join("team/log")).expect("root can read it");
    assert!(
        written
            == (0..=5)
                .flat_map(|round| vec![round; 1 << 20])
                .collect::<Vec<u8>>()
    );
}

#[test]
fn permissions_that_end_while_a_file_is_open_leave_nothing_behind() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let own = cluster.mount();
    write(&own.join("script"), "", 0o666);
    write(&own.join("setuid"), "old", 0o4777);
    let mount = SecondMount::invited(&cluster, "gpu-7", &[], &[]);
    // Like every write of a user, this one ends the setuid bit.
    as_user(1000, mount.path(), "printf new 1<> setuid; sync setuid").expect_ok("a user");
    assert_eq!(
        fs::read_to_string(own.join("setuid")).ok().as_deref(),
        Some("new")
    );
    assert_eq!(
        fs::metadata(own.join("setuid")).expect("it exists").mode() & 0o7777,
        0o777
    );
    let file = fs::File::options()
        .write(true)
        .open(mount.path().join("script"));
    let file = file.expect("all users may write it");
    fs::set_permissions(own.join("script"), Permissions::from_mode(0o755)).expect("root may");
    // The capability is still valid, but the report of the length is not allowed.
    file.write_all_at(b"#!/bin/sh\n", 0)
        .expect("it is buffered");
    file.sync_all().expect_err("the report is refused");
    let script = "stat --cached=never script && flock --shared 3 3< script && sync script \
        && dd if=script of=/dev/null iflag=direct bs=4096";
    as_user(1001, mount.path(), script).expect_ok("another user");
    drop(file);
    wait::until("the session to end", LIMIT, || {
        let ran = Command::new(own.join("script")).status();
        ran.map_err(|error| error.to_string())
    });
}
