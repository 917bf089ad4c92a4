//! The checks of this machine. Each tries its thing, and trusts no version number.

use std::{
    fs::{self, File},
    os::unix::{
        fs::{FileExt as _, MetadataExt as _},
        net::UnixDatagram,
    },
    path::Path,
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use common::{
    buf::{BufPool, SharedMemory},
    config::memory,
    descriptors,
    env::{Env, try_threads},
};
use net::Transports;
use rustix::{
    fs::{OFlags, fcntl_setfl, major, minor, statvfs},
    process::{PidfdFlags, Resource, geteuid, getpid, getrlimit, pidfd_open},
    thread::{CapabilitySet, capabilities},
};

use super::finding::{
    Finding,
    Verdict::{Failure, Warning},
};
use crate::out;

/// The threads of a mount on a large machine.
const THREADS: usize = 56;
/// A mount maps 4 GiB for its next process, and the allocators reserve more.
const ADDRESS_BYTES: u64 = 8 << 30;

pub(super) fn of_all_roles() -> Vec<Finding> {
    descriptors::raise_limit();
    let name = rustix::system::uname();
    let [release, machine] = [name.release(), name.machine()].map(|it| it.to_string_lossy());
    let page = out::bytes(rustix::param::page_size() as u64);
    vec![
        Warning.unless(
            "system",
            Ok(format!("Linux {release} on {machine}, pages of {page}")),
            "",
        ),
        threads(),
        Warning.unless(
            "open files",
            limit(Resource::Nofile, 16_384, |it| it.to_string()),
            "raise `ulimit -n`, or LimitNOFILE in systemd",
        ),
        Warning.unless(
            "clock",
            clock(),
            "run chrony or systemd-timesyncd; the times of files and the order of uploads need it",
        ),
        Warning.unless(
            "needrestart",
            needrestart(),
            "install deploy/needrestart.conf as /etc/needrestart/conf.d/penstock.conf",
        ),
    ]
}

pub(super) fn of_mount() -> Vec<Finding> {
    let mut all = vec![
        Failure.unless(
            "FUSE",
            fuse(),
            "run `modprobe fuse` and install fuse3; a container needs /dev/fuse and CAP_SYS_ADMIN",
        ),
        Warning.unless(
            "pidfd",
            pidfd(),
            "allow pidfd_open in the seccomp profile; without it, rings copy all data",
        ),
        Warning.unless(
            "rings",
            rings(),
            "mount as root, or add user_allow_other to /etc/fuse.conf and use `-o allow_other`",
        ),
        Warning.unless(
            "/dev/shm",
            shared_memory(),
            "enlarge it (`--shm-size` in Docker) if programs for 3FS keep their buffers there",
        ),
        Warning.unless(
            "memory",
            budget(),
            "give the mount 512 MiB or more (MemoryMax in systemd)",
        ),
        Warning.unless(
            "updatedb",
            updatedb(),
            "add fuse.penstock to PRUNEFS in /etc/updatedb.conf",
        ),
    ];
    all.extend(limits_of_mount());
    all
}

fn limits_of_mount() -> [Finding; 2] {
    [
        Failure.unless("virtual memory", limit(Resource::As, ADDRESS_BYTES, out::bytes), "raise `ulimit -v`, or LimitAS in systemd; `-o memory=SIZE` limits what a mount really uses"),
        Failure.unless("file size", limit(Resource::Fsize, SharedMemory::BYTES as u64, out::bytes), "raise `ulimit -f`, or LimitFSIZE in systemd; it also applies to shared memory"),
    ]
}

/// Fails if a mount could not work under the limits of this process (protocol HS7).
pub(crate) fn require_for_mount(has_other_holders: bool) -> Result<()> {
    let pidfd = has_other_holders
        .then(|| Failure.unless("pidfd", pidfd(), "allow it in the seccomp profile"));
    let all = limits_of_mount()
        .into_iter()
        .chain(pidfd)
        .chain(std::iter::once_with(threads));
    if let Some(Finding {
        check,
        found,
        remedy,
        ..
    }) = all.into_iter().find(|it| it.verdict == Failure)
    {
        bail!("cannot mount: {check}: {found}; {remedy}");
    }
    Ok(())
}

fn threads() -> Finding {
    let started = try_threads(THREADS).map(|()| format!("{THREADS} can be started"));
    Failure.unless(
        "threads",
        started.map_err(Into::into),
        "the other processes of this user count too",
    )
}

fn limit(resource: Resource, needed: u64, show: fn(u64) -> String) -> Result<String> {
    let Some(limit) = getrlimit(resource).current else {
        return Ok(String::from("no limit"));
    };
    ensure!(
        limit >= needed,
        "the limit is {}, and should be {} or more",
        show(limit),
        show(needed)
    );
    Ok(format!("the limit is {}", show(limit)))
}

fn has_capability(capability: CapabilitySet) -> bool {
    capabilities(None).is_ok_and(|it| it.effective.contains(capability))
}

fn clock() -> Result<String> {
    // SAFETY: the structure consists of numbers. With its mode 0, the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    ensure!(
        state >= 0,
        "its state cannot be read: {}",
        std::io::Error::last_os_error()
    );
    ensure!(state != libc::TIME_ERROR, "it is not synchronized");
    Ok(String::from("synchronized"))
}

/// Whether a line of a file that is no comment has this text.
fn mentions(file: impl AsRef<Path>, text: &str) -> bool {
    let content = fs::read_to_string(file).unwrap_or_default();
    content
        .lines()
        .any(|line| !line.trim_start().starts_with('#') && line.contains(text))
}

fn needrestart() -> Result<String> {
    if !Path::new("/etc/needrestart/needrestart.conf").exists() {
        return Ok(String::from("not installed"));
    }
    let mut files = fs::read_dir("/etc/needrestart/conf.d")
        .into_iter()
        .flatten()
        .flatten();
    ensure!(
        files.any(|it| mentions(it.path(), "penstock")),
        "an update of a library would restart mounts and servers"
    );
    Ok(String::from("leaves Penstock alone"))
}

fn updatedb() -> Result<String> {
    const FILE: &str = "/etc/updatedb.conf";
    if !Path::new(FILE).exists() {
        return Ok(String::from("not installed"));
    }
    ensure!(
        mentions(FILE, "fuse.penstock"),
        "it would list all files each night"
    );
    Ok(String::from("skips Penstock"))
}

fn fuse() -> Result<String> {
    File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .context("cannot open /dev/fuse")?;
    if !has_capability(CapabilitySet::SYS_ADMIN) {
        ensure!(!geteuid().is_root(), "root lacks CAP_SYS_ADMIN");
        Command::new("fusermount3")
            .arg("--version")
            .output()
            .context("cannot run fusermount3")?;
    }
    Ok(String::from("available"))
}

fn pidfd() -> Result<String> {
    pidfd_open(getpid(), PidfdFlags::NONBLOCK).context("pidfd_open is refused")?;
    Ok(String::from("available"))
}

fn rings() -> Result<String> {
    ensure!(
        geteuid().is_root() || mentions("/etc/fuse.conf", "user_allow_other"),
        "only this user can use its mounts and their rings"
    );
    let is_direct = ring::protocol::socket::refuse_descriptors(UnixDatagram::unbound()?);
    let cost = if is_direct {
        ""
    } else {
        ", with one more system call for each wake-up"
    };
    Ok(format!("for all users{cost}"))
}

fn shared_memory() -> Result<String> {
    let space = statvfs("/dev/shm")?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    ensure!(free >= 256 << 20, "only {} are free", out::bytes(free));
    Ok(format!("{} are free", out::bytes(free)))
}

fn budget() -> Result<String> {
    let limit = common::host::memory_bytes();
    ensure!(
        limit >= 4 * memory::BUDGET_MIN,
        "the limit is {}",
        out::bytes(limit)
    );
    Ok(format!(
        "a mount uses up to {} of {} for buffers",
        out::bytes(memory::set_budget(None)),
        out::bytes(limit)
    ))
}

pub(super) fn io_uring() -> Finding {
    let tried = storage::try_io_uring().context("disks would use threads, which need more CPU");
    Warning.unless("io_uring", tried.map(|()| String::from("available, and it can keep the lock of a disk")),
        "a container needs the seccomp profile Unconfined, and the sysctl kernel.io_uring_disabled must be 0")
}

pub(super) fn of_disk(disk: &Path) -> [Finding; 2] {
    let shown = || disk.display().to_string();
    let named = |result: Result<&str>| {
        result
            .map(|it| format!("{}: {it}", shown()))
            .with_context(shown)
    };
    [
        Failure.unless(
            "O_DIRECT",
            named(direct_io(disk)),
            "use XFS or ext4, in a directory that belongs to the user of the server",
        ),
        Warning.unless(
            "write cache",
            named(write_cache(disk)),
            "use a local disk with power-loss protection, and do not mount it with nobarrier",
        ),
    ]
}

fn direct_io(disk: &Path) -> Result<&'static str> {
    let file = tempfile::tempfile_in(disk)?;
    fcntl_setfl(&file, OFlags::DIRECT)?;
    file.write_all_at(&BufPool::new(0).allocate_zeroed(64 << 10), 0)?;
    file.sync_data()?;
    Ok("works")
}

fn write_cache(disk: &Path) -> Result<&'static str> {
    let number = fs::metadata(disk)?.dev();
    let device = format!("/sys/dev/block/{}:{}", major(number), minor(number));
    // A partition has the queue of its disk.
    let read = |up| fs::read_to_string(format!("{device}/{up}/queue/write_cache"));
    let mode = read(".")
        .or_else(|_| read(".."))
        .ok()
        .context("it is not on a block device")?;
    ensure!(
        mode.trim() == "write through",
        "the cache is volatile, so each write waits for a flush"
    );
    Ok("the device needs no flushes")
}

/// Whether this machine has an RDMA card.
pub(super) fn has_cards() -> bool {
    fs::read_dir("/sys/class/infiniband").is_ok_and(|it| it.count() > 0)
}

pub(super) async fn of_cards(env: &Env) -> Vec<Finding> {
    let Some(rdma) = Transports::rdma().rdma.filter(|_| has_cards()) else {
        return vec![Warning.unless("RDMA", Ok(String::from("no card, so TCP is used")), "")];
    };
    let cards = rdma.addresses(env).await.map_err(anyhow::Error::msg);
    let cards = cards.map(|all| Vec::from_iter(all.iter().map(ToString::to_string)).join("; "));
    let needed = if has_capability(CapabilitySet::IPC_LOCK) {
        0
    } else {
        memory::budget_max()
    };
    vec![
        Warning.unless("RDMA", cards, "see docs/operate/rdma.md"),
        Warning.unless(
            "locked memory",
            limit(Resource::Memlock, needed, out::bytes),
            "raise `ulimit -l`, or LimitMEMLOCK in systemd",
        ),
    ]
}
