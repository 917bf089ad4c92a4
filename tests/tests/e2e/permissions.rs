//! What the kernel and the mount check before the servers do, and what the kernel is told if a
//! lookup fails (protocol F5, F6).

use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown},
        net::UnixListener,
    },
    path::Path,
    time::Duration,
};

use rustix::{
    fs::{Access, Mode, OFlags},
    io::Errno,
    process::Signal,
};
use tests::{cluster::Cluster, process, run, second_mount::SecondMount, wait};

use super::grants::{WORK, admin, as_user, is_root, write};

const ONE_NODE: [&str; 4] = ["--storage", "1", "--replicas", "1"];

fn directory(path: &Path, owner: u32, mode: u32) {
    fs::create_dir(path).expect("a directory can be made");
    chown(path, Some(owner), Some(owner)).expect("root may");
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("root may");
}

/// Prints one digit for each right to each path, and fails if `test` predicts something else than
/// what happens.
const COMPARE: &str = r#"
    export LC_ALL=C
    compare() {
        said=0; /usr/bin/test $1 $2 && said=1
        did=0; (eval "$3") > /dev/null 2>&1 && did=1
        test $said = $did || { echo "test $1 $2 says $said" >&2; exit 1; }
        printf $did
    }
    for name in file-1000 file-1001 file-65534 dir-1000/file; do
        compare -r $name "cat $name"; compare -w $name ": >> $name"; printf ' '
    done
    for name in dir-1000 dir-1001 dir-65534; do
        compare -r $name "ls $name"; compare -w $name "mkdir $name/new && rmdir $name/new"; compare -x $name "cd $name"; printf ' '
    done
"#;

#[test]
fn access_says_what_happens_with_each_kind_of_grant() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&ONE_NODE);
    let own = cluster.mount();
    for owner in [1000, 1001, 65534] {
        let file = own.join(format!("file-{owner}"));
        write(&file, "x", 0o600);
        chown(file, Some(owner), Some(owner)).expect("root may");
        directory(&own.join(format!("dir-{owner}")), owner, 0o700);
    }
    write(&own.join("dir-1000/file"), "x", 0o666);
    let (first, second, anonymous) = (
        "11 00 00 11 111 000 000 ",
        "00 11 00 00 000 111 000 ",
        "00 00 11 00 000 000 111 ",
    );
    let check = |name: &str, grant: &str, options: &str, expected: &[(u32, &str)]| {
        let grant: Vec<_> = grant.split_whitespace().collect();
        let mount = SecondMount::invited(&cluster, name, &grant, &["-o", options]);
        for (user, expected) in expected {
            let seen = as_user(*user, mount.path(), COMPARE).expect_ok(name);
            assert_eq!(seen.stdout, *expected, "user {user} of {name}");
        }
        mount
    };
    let mount = check("usual", "", "", &[(1000, first), (1001, second)]);
    // The mount knows the name now, and the kernel does not know that root is replaced.
    as_user(1000, mount.path(), "cat dir-1000/file").expect_ok("the owner");
    let read = fs::read(mount.path().join("dir-1000/file")).map_err(|error| error.kind());
    assert_eq!(read, Err(std::io::ErrorKind::PermissionDenied));
    drop(mount);
    let exact = [(1000, first), (0, anonymous)];
    check("exact", "", "nodefault_permissions", &exact);
    let reader = [(1000, "10 00 00 10 101 000 000 ")];
    let mount = check("reader", "--read-only", "", &reader);
    let asked = rustix::fs::access(mount.path(), Access::WRITE_OK);
    assert_eq!(asked, Err(Errno::ROFS));
    let all = [(0, first), (1001, first), (3000, first)];
    let mount = check("one", "--user 1000:1000", "", &all);
    as_user(3000, &mount.path().join("dir-1000"), WORK).expect_ok("the work of a user");

    let grant = "--users 1000-1999 --groups 1000-1999";
    let each = [
        (1000, first),
        (1001, second),
        (3000, anonymous),
        (0, anonymous),
    ];
    let mount = check("some", grant, "", &each);
    // The next process knows that the kernel checks nothing.
    process::signal(mount.serving_pid(), Signal::KILL);
    for (user, expected) in each {
        let seen = as_user(user, mount.path(), COMPARE).expect_ok("a user");
        assert_eq!(seen.stdout, expected, "user {user}");
    }
    what_needs_no_server_is_checked_too(&own, mount.path());
}

fn what_needs_no_server_is_checked_too(own: &Path, top: &Path) {
    directory(&own.join("tmp"), 0, 0o1777);
    let tmp = top.join("tmp");
    let _socket = UnixListener::bind(tmp.join("socket")).expect("a socket can be made");
    as_user(1000, &tmp, "mkfifo -m 644 fifo; exec 3<> fifo").expect_ok("the owner");
    for script in [
        "exec 3<> fifo",
        "python3 -c 'import socket; socket.socket(socket.AF_UNIX).connect(\"socket\")'",
        "ln ../file-1000 link",
        "rm -f fifo",
    ] {
        let ended = as_user(1001, &tmp, script);
        assert_ne!(ended.code, Some(0), "{script}");
    }
}

/// Older kernels drop a name if its lookup fails. An open with O_PATH shows the answer to the
/// lookup, because it needs nothing else.
fn expect_kept_and_refused(path: &Path, inode: u64) {
    // The kernel may use the name of a directory for a moment.
    wait::until("the error", Duration::from_secs(30), || {
        fs::metadata(path)
            .err()
            .ok_or(String::from("there is none"))
    });
    let opened = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let opened = opened.expect("the lookup succeeds");
    let flags = rustix::fs::AtFlags::EMPTY_PATH | rustix::fs::AtFlags::STATX_DONT_SYNC;
    let cached = rustix::fs::statx(&opened, "", flags, rustix::fs::StatxFlags::INO);
    assert_eq!(cached.expect("the kernel has it").stx_ino, inode);
    let refused = |result: std::io::Result<()>| result.err().and_then(|it| it.raw_os_error());
    let denied = Some(Errno::ACCESS.raw_os_error());
    assert_eq!(refused(fs::metadata(path).map(drop)), denied);
    assert_eq!(refused(fs::read_dir(path).map(drop)), denied);
    assert_eq!(refused(fs::read(path.join("file")).map(drop)), denied);
}

#[test]
fn the_lookup_of_a_name_that_the_kernel_has_fails_only_if_the_name_is_gone() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&ONE_NODE);
    let own = cluster.mount();
    directory(&own.join("home"), 1000, 0o700);
    directory(&own.join("home/job"), 1000, 0o755);
    write(&own.join("home/job/file"), "x", 0o644);
    directory(&own.join("home/unused"), 1000, 0o755);
    let inode = fs::metadata(own.join("home/job")).expect("it exists").ino();
    // Without leases, each lookup goes to the server.
    let mount = SecondMount::invited(&cluster, "gpu-7", &[], &["-o", "cache=0"]);
    let (top, job) = (mount.path(), mount.path().join("home/job"));
    as_user(1000, top, "cat home/job/file").expect_ok("the owner");
    // Root acts as a user that may not search the home.
    expect_kept_and_refused(&job, inode);
    let unused = rustix::fs::open(top.join("home/unused"), OFlags::PATH, Mode::empty());
    assert_eq!(unused.err(), Some(Errno::ACCESS));
    as_user(1000, top, "cat home/job/file").expect_ok("the owner");
    run::ok("mv", [own.join("home/job"), own.join("job")]);
    let gone = rustix::fs::open(&job, OFlags::PATH, Mode::empty());
    assert!(gone.is_err());

    // No server answers this mount any more. Unlike an outage, this does not take a minute for each
    // lookup.
    let job = top.join("job");
    assert!(job.join("file").exists());
    admin(&cluster, "access remove gpu-7").expect_ok("access remove");
    expect_kept_and_refused(&job, inode);
}
