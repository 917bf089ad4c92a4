//! What other users of the machine can access in a cluster, and what happens if they hold many
//! connections.

use std::{
    fs::{self, Permissions},
    net::TcpStream,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::Path,
    process::Command,
    time::Duration,
};

use tests::{
    binary,
    cluster::Cluster,
    run::{self, Ended},
};

/// Runs `dev up` after a shell command.
fn up_after(setting: &str, cluster: &Cluster) -> Ended {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{setting}; exec \"$@\""), "sh"])
        .arg(binary::path())
        .args(["dev", "up", "--storage", "1", "--data"])
        .arg(cluster.dir());
    run::run(&mut command)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("our own file");
}

/// Adds the paths for which other users have permissions.
fn walk(dir: &Path, mount: &Path, open: &mut Vec<String>) {
    for entry in fs::read_dir(dir).expect("our own directory") {
        let path = entry.expect("a directory can be read").path();
        if path == mount {
            continue;
        }
        // Services replace and remove files in the meantime.
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            open.push(format!("{} {mode:o}", path.display()));
        }
        if metadata.is_dir() {
            walk(&path, mount, open);
        }
    }
}

#[test]
fn other_users_can_reach_the_mount_point_and_nothing_else() {
    let cluster = Cluster::prepare();
    set_mode(cluster.dir(), 0o755);
    // With this umask, new files of the user are accessible to all users.
    up_after("umask 0", &cluster).expect_ok("dev up");
    let text = "x".repeat(2 << 20);
    fs::write(cluster.mount().join("file"), text).expect("a file can be written");
    let root = fs::metadata(cluster.dir()).expect("the directory is there");
    assert_eq!(root.permissions().mode() & 0o777, 0o711);
    let mut open = Vec::new();
    walk(cluster.dir(), &cluster.mount(), &mut open);
    assert_eq!(open, [""; 0], "others have permissions for these");
}

#[test]
fn a_cluster_that_another_user_prepared_is_refused() {
    let cluster = Cluster::prepare();
    let precious = cluster.local("precious");
    fs::create_dir_all(cluster.local("")).expect("a directory can be made");
    fs::write(&precious, "precious").expect("a file can be written");
    let data = cluster.local("penstock-data");
    fs::create_dir(&data).expect("a directory can be made");
    symlink(&precious, data.join("dev.lock")).expect("a link can be made");
    let name = data.display().to_string();
    let commands = [
        &["dev", "up", "--data", &name][..],
        &["dev", "status", "--data", &name],
        &["dev", "kill", "storage-1", "--data", &name],
        &["dev", "down", "--data", &name],
    ];
    for command in [commands[0], commands[3]] {
        run::penstock(command).expect_error(1, &["dev.lock", "is a symbolic link"]);
    }
    fs::remove_file(data.join("dev.lock")).expect("our own link");
    if chown(&data, Some(65_534), None).is_err() {
        common::testing::skip("only root can give a directory to another user");
        return;
    }
    for command in commands {
        run::penstock(command).expect_error(1, &[&name, "belongs to user 65534"]);
    }
    assert_eq!(fs::read_dir(&data).expect("we are root").count(), 0);
    let kept = fs::read_to_string(&precious).expect("it is still there");
    assert_eq!(kept, "precious");
}

#[test]
fn idle_connections_neither_fail_a_disk_nor_block_others() {
    let cluster = Cluster::prepare();
    up_after("ulimit -n 256", &cluster).expect_ok("dev up");
    let mut idle = Vec::new();
    for service in cluster.services() {
        if service.kind == "mount" {
            continue;
        }
        for address in [&service.address, &service.admin_address] {
            for _ in 0..140 {
                // A server without free descriptors accepts no connections, but the kernel still
                // completes them until its queue is full.
                let address = address.parse().expect("an address");
                idle.extend(TcpStream::connect_timeout(
                    &address,
                    Duration::from_millis(100),
                ));
            }
        }
    }
    assert!(idle.len() > 600, "{} connections", idle.len());
    // Files of every size class, so that the disk must create new group files.
    for size in [1 << 10, 100 << 10, 1 << 20, 5 << 20] {
        let path = cluster.mount().join(size.to_string());
        fs::write(path, "x".repeat(size)).expect("a file can be written");
    }
    let chains = cluster.chains();
    let mut targets = chains.iter().flat_map(|chain| &chain.targets);
    assert!(
        targets.all(|target| target.state == "serving"),
        "{chains:?}"
    );
    let services = cluster.services();
    assert!(
        services.iter().all(|one| one.state == "running"),
        "{services:?}"
    );
    drop(idle);
}
