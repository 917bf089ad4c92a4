//! What ext4 has for containers and for protection: whiteouts (protocol N5), and the flags of
//! chattr(1) (N10).

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
};

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use tests::{cluster::Cluster, run, second_mount::SecondMount};

use super::grants::is_root;

fn set_flags(path: &Path, flags: IFlags) -> rustix::io::Result<()> {
    ioctl_setflags(File::open(path).expect("it can be opened"), flags)
}

fn expect_refused(dir: &Path, scripts: &[&str]) {
    for script in scripts {
        let mut shell = Command::new("sh");
        let ended = run::run(
            shell
                .args(["-c", script])
                .env("LC_ALL", "C")
                .current_dir(dir),
        );
        assert!(
            ended.stderr.contains("not permitted"),
            "{script}: {ended:?}"
        );
    }
}

/// The kernel lets a program change an append-only file through a mapping. The change is refused,
/// and disappears on this host too.
const MAPPED: &str = "
import mmap, os, sys, time
view = mmap.mmap(os.open(sys.argv[1], os.O_RDWR | os.O_APPEND), 3)
view[:] = b'six'
try:
    view.flush()
    sys.exit('the change was accepted')
except PermissionError:
    deadline = time.monotonic() + 30
while view[:] != b'one':
    assert time.monotonic() < deadline, view[:]
";

#[test]
fn flags_protect_a_file_on_all_mounts() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let (here, there) = (cluster.mount().join("file"), second.path().join("file"));
    let mut open = File::create(&here).expect("a file can be made");
    open.write_all(b"one").expect("it can be written");
    // The data is still in the buffer.
    set_flags(&here, IFlags::IMMUTABLE).expect("root may");
    let late = open.write_all_at(b"x", 0).map_err(|error| error.kind());
    assert_eq!(late, Err(ErrorKind::PermissionDenied));
    open.sync_all().expect("what was written before is stored");
    drop(open);
    let seen = ioctl_getflags(File::open(&there).expect("it can be opened"));
    assert_eq!(seen, Ok(IFlags::IMMUTABLE));
    let changes = [
        "echo x > file",
        "echo x 1<> file",
        "rm -f file",
        "mv file other",
        "ln file other",
        "chmod 600 file",
    ];
    for dir in [&cluster.mount(), second.path()] {
        expect_refused(dir, &changes);
        expect_refused(dir, &["echo x >> file", "touch file"]);
    }

    set_flags(&there, IFlags::APPEND).expect("root may");
    expect_refused(&cluster.mount(), &changes);
    let appender = File::options().append(true).open(&here);
    let mut appender = appender.expect("it can be opened to append");
    appender.write_all(b" two").expect("it can be written");
    rustix::fs::fcntl_setfl(&appender, rustix::fs::OFlags::empty()).expect("the kernel allows it");
    let overwritten = appender.write_all_at(b"x", 0).map_err(|error| error.kind());
    assert_eq!(overwritten, Err(ErrorKind::PermissionDenied));
    drop(appender);
    run::ok("python3", ["-c", MAPPED, &here.display().to_string()]);
    assert_eq!(fs::read(&there).expect("it can be read"), b"one two");
    let other = set_flags(&there, IFlags::NODUMP);
    assert_eq!(other, Err(rustix::io::Errno::NOTSUP));
    set_flags(&there, IFlags::empty()).expect("root may");
    fs::remove_file(&here).expect("it is not protected any more");
}

/// The arguments are a directory for the lower layer and the overlay, and the two mounts.
const OVERLAY: &str = "
    cd $1; mkdir lower merged $2/upper $2/work
    for name in changed removed renamed; do echo old > lower/$name; done
    mount -t overlay none -o lowerdir=lower,upperdir=$2/upper,workdir=$2/work merged
    echo new >> merged/changed; rm merged/removed; mv merged/renamed merged/moved
    umount merged
    mount -t overlay none -o lowerdir=lower,upperdir=$3/upper,workdir=$3/work merged
    cd merged; echo * $(cat *)
";

#[test]
fn a_mount_can_be_the_upper_layer_of_an_overlay() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (second, local) = (SecondMount::new(&cluster), cluster.local("image"));
    fs::create_dir(&local).expect("a directory can be made");
    // In a namespace of its own, so that no overlay stays mounted after a failure.
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", OVERLAY, "sh"]);
    let ended = run::run(command.args([&local, &cluster.mount(), second.path()]));
    let seen = ended.expect_ok("the overlay").stdout;
    assert_eq!(seen, "changed moved old new old\n");
}
