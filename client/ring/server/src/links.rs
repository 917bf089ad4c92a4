//! Memory that programs register with a symbolic link in the directory `3fs-virt/iovs` of the
//! mount.
//!
//! A program makes a file in `/dev/shm`, and then a link to it whose name contains the id of the
//! memory. It may remove the file right after that, so the daemon opens it before the link is
//! complete. The memory stays registered until the link is removed or the program ends. The id in
//! the name is a secret: all programs of the user can open the memory with it, also those in other
//! containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::{AsFd as _, AsRawFd as _, OwnedFd},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::{
    env::{Env, WallTime},
    sync::Mutex,
};
use files::{FileSystem, UserPermits};
use handover::{Counter, Handover, Kind};
use ring::protocol::message::MemoryId;
use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags, fstat, fstatfs, open, openat2},
    io::Errno,
};
use types::status::{Status, StatusCode};

use crate::{
    memory::{Memory, ids::Memories},
    process::{self, Process},
    quota::{Quotas, Resource},
    records::{Left, LinkRecord, Taken},
};

/// The type of a memory file system (statfs(2)).
const TMPFS: i64 = 0x0102_1994;
/// Where the memory of programs is.
const SHARED_MEMORY: &[u8] = b"/dev/shm/";
/// How long opening a file may take. A program can mount a file system of its own there, which
/// never answers.
const OPEN_LIMIT: Duration = Duration::from_secs(10);
/// The threads that open files for one user at a time. Those that never return stay among them.
const OPENING_MAX: usize = 4;

/// The program that makes or removes a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Program {
    /// Its user.
    pub user: u32,
    /// Its group.
    pub group: u32,
    /// The calling thread; 0 if it is in another PID namespace, and then it cannot make links.
    pub thread: u32,
}

/// A link to memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Identifies the link. Numbers are never used twice.
    pub number: u64,
    /// The path to which it leads.
    pub target: Vec<u8>,
    /// Who has made it.
    pub owner: Program,
    /// When it was made.
    pub made: WallTime,
}

#[derive(Debug)]
struct Known {
    link: Link,
    id: MemoryId,
    memory: Arc<Memory>,
    process: i32,
    _left: Left,
}

#[derive(Debug, Default)]
struct Names {
    links: BTreeMap<Vec<u8>, Known>,
    /// The last number, if there is no counter for the next process.
    last: u64,
    /// The processes that are watched.
    watched: BTreeSet<i32>,
}

/// The links in `3fs-virt/iovs`, and the memory that programs have registered with them. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct Links {
    env: Env,
    handover: Handover,
    names: Arc<Mutex<Names>>,
    memories: Arc<Memories>,
    quotas: Arc<Quotas>,
    opening: Arc<UserPermits>,
}

impl Links {
    pub(crate) fn new(files: &FileSystem, memories: &Arc<Memories>, quotas: &Arc<Quotas>) -> Self {
        Self::with(files.env(), files.handover(), memories, quotas)
    }

    fn with(
        env: &Env,
        handover: &Handover,
        memories: &Arc<Memories>,
        quotas: &Arc<Quotas>,
    ) -> Self {
        Self {
            env: env.clone(),
            handover: handover.clone(),
            names: Arc::default(),
            memories: memories.clone(),
            quotas: quotas.clone(),
            opening: Arc::new(UserPermits::new(OPENING_MAX)),
        }
    }

    /// Takes over the links of a previous process.
    pub(crate) fn resume(&self, left: Vec<Taken<LinkRecord>>) {
        for mut link in left {
            let LinkRecord {
                number,
                owner: [user, group, thread],
                process,
                ..
            } = link.content;
            let Some(process) = Process::find(process) else {
                continue;
            };
            let file = link.files.pop().ok_or(Errno::BADF);
            let tenant = process::tenant(user, process.id.unsigned_abs());
            let memory = file.and_then(|file| Memory::open(&self.env, &self.quotas, tenant, file));
            let (Ok(memory), Ok(id)) = (memory.map(Arc::new), id_in(&link.content.name)) else {
                continue;
            };
            // If the memory is known already, its session has taken it over.
            let _added = self.memories.add(user, id, &memory).is_ok();
            let known = Known {
                link: Link {
                    number,
                    target: link.content.target,
                    owner: Program {
                        user,
                        group,
                        thread,
                    },
                    made: WallTime(link.content.made),
                },
                id,
                memory,
                process: process.id,
                _left: link.left,
            };
            self.names.lock().links.insert(link.content.name, known);
            self.watch(process);
        }
    }

    /// The link with this name.
    pub fn find(&self, name: &[u8]) -> Option<Link> {
        let names = self.names.lock();
        names.links.get(name).map(|known| known.link.clone())
    }

    /// The link with this number.
    pub fn get(&self, number: u64) -> Option<Link> {
        let names = self.names.lock();
        let mut links = names.links.values().map(|known| &known.link);
        links.find(|link| link.number == number).cloned()
    }

    /// Makes a link, and registers the memory to which it leads.
    ///
    /// # Errors
    /// `InvalidArgument` when the name or the target is not as described above, `NotFound` when
    /// there is no such file, `AccessDenied` when the file belongs to another user, `NotPermitted`
    /// when the end of the program cannot be noticed, `Exists`, and `NoSpace` when the user has too
    /// much memory.
    pub async fn add(&self, owner: Program, name: &[u8], target: &[u8]) -> Result<Link, Status> {
        let id = id_in(name)?;
        let file = target.strip_prefix(SHARED_MEMORY);
        // A longer path would be resolved with the rights of this process.
        let is_name = |file: &&[u8]| !file.is_empty() && !file.contains(&b'/') && *file != b"..";
        let file = file.filter(is_name).ok_or_else(|| {
            let message = "memory has to be a file directly in /dev/shm";
            Status::new(StatusCode::InvalidArgument, message)
        })?;
        let file = file.to_vec();
        let tenant = process::tenant(owner.user, owner.thread);
        let opened = async {
            let permit = self.opening.acquire(tenant).await;
            let share = self.quotas.take(tenant, Resource::Openings, 1)?;
            let open = move || -> Result<_, Errno> {
                let _held = (permit, share);
                let process = Process::of_thread(owner.thread).ok_or(Errno::SRCH)?;
                let file = open_memory(owner, &file)?;
                Ok((process, file))
            };
            self.env.blocking(open).await
        };
        let opened = self.env.timeout(OPEN_LIMIT, opened).await;
        let opened = opened.unwrap_or(Err(Errno::TIMEDOUT));
        let (process, file) = opened.map_err(|errno| refused("open", errno))?;
        let memory = Memory::open(&self.env, &self.quotas, tenant, file);
        let memory = Arc::new(memory.map_err(|errno| refused("use", errno))?);
        let known = Known {
            link: Link {
                number: 0,
                target: target.to_vec(),
                owner,
                made: self.env.wall(),
            },
            id,
            memory,
            process: process.id,
            _left: Left::default(),
        };
        let link = self.insert(name, known)?;
        self.watch(process);
        Ok(link)
    }

    fn insert(&self, name: &[u8], mut known: Known) -> Result<Link, Status> {
        let mut names = self.names.lock();
        if names.links.contains_key(name) {
            return Err(Status::new(StatusCode::Exists, "the link exists"));
        }
        let user = known.link.owner.user;
        let added = self.memories.add(user, known.id, &known.memory);
        added.map_err(|errno| refused("register", errno))?;
        names.last += 1;
        let last = self.handover.counter(Counter::RingLink);
        let number = last.map(|last| last.fetch_add(1, Ordering::Relaxed) + 1);
        known.link.number = number.unwrap_or(names.last);
        let link = known.link.clone();
        known._left = self.keep(name, &known);
        names.links.insert(name.to_vec(), known);
        Ok(link)
    }

    /// Leaves a link to the next process.
    fn keep(&self, name: &[u8], known: &Known) -> Left {
        let held = self.handover.hold(&[known.memory.file().as_fd()]);
        let owner = known.link.owner;
        let link = LinkRecord {
            name: name.to_vec(),
            target: known.link.target.clone(),
            number: known.link.number,
            owner: [owner.user, owner.group, owner.thread],
            made: known.link.made.0,
            process: known.process,
            held: held.number(),
        };
        Left {
            kept: self.handover.keep(Kind::RingLink, &link),
            _held: held,
        }
    }

    /// Removes a link. Sessions that have opened the memory keep it.
    ///
    /// # Errors
    /// `NotFound`, and `NotPermitted` when another user has made it.
    pub fn remove(&self, user: u32, name: &[u8]) -> Result<(), Status> {
        let removed = {
            let mut names = self.names.lock();
            let owner = names.links.get(name).map(|known| known.link.owner.user);
            match owner {
                None => return Err(Status::new(StatusCode::NotFound, "no such link")),
                Some(owner) if user != 0 && user != owner => {
                    let message = "another user has made the link";
                    return Err(Status::new(StatusCode::NotPermitted, message));
                }
                Some(_) => names.links.remove(name),
            }
        };
        self.forget(removed);
        Ok(())
    }

    fn forget(&self, removed: impl IntoIterator<Item = Known>) {
        for known in removed {
            let user = known.link.owner.user;
            self.memories.forget(user, known.id, &known.memory);
        }
    }

    /// Removes the links of a process when it ends.
    fn watch(&self, process: Process) {
        let id = process.id;
        if !self.names.lock().watched.insert(id) {
            return;
        }
        let links = self.clone();
        let _task = self.env.spawn("ring-links", async move {
            process.end().await;
            let removed: BTreeMap<_, _> = {
                let mut names = links.names.lock();
                names.watched.remove(&id);
                let all = std::mem::take(&mut names.links).into_iter();
                let (removed, kept) = all.partition(|(_, known)| known.process == id);
                names.links = kept;
                removed
            };
            links.forget(removed.into_values());
        });
    }
}

fn refused(what: &str, errno: Errno) -> Status {
    let code = match errno {
        Errno::SRCH => {
            let message = "the program is in another PID namespace than the mount, so its end cannot be noticed";
            return Status::new(StatusCode::NotPermitted, message);
        }
        Errno::NOENT => StatusCode::NotFound,
        Errno::ACCESS => StatusCode::AccessDenied,
        Errno::EXIST => StatusCode::Exists,
        Errno::MFILE | Errno::NFILE | Errno::NOMEM => StatusCode::NoSpace,
        Errno::TIMEDOUT => StatusCode::DeadlineExceeded,
        _ => StatusCode::InvalidArgument,
    };
    Status::new(code, format!("cannot {what} the memory: {errno}"))
}

/// The id of the memory in the name of a link: 32 hexadecimal digits, perhaps followed by the size
/// of blocks, as in `.b4096`. The size has no effect.
fn id_in(name: &[u8]) -> Result<MemoryId, Status> {
    let text = std::str::from_utf8(name).unwrap_or_default();
    let mut parts = text.split('.');
    let digits = parts.next().unwrap_or_default().replace('-', "");
    let id = u128::from_str_radix(&digits, 16);
    let is_hex = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let are_blocks = parts.all(|part| {
        let size = part.strip_prefix('b');
        size.is_some_and(|size| !size.is_empty() && size.bytes().all(|b| b.is_ascii_digit()))
    });
    match id {
        Ok(id) if is_hex && are_blocks => Ok(id.to_be_bytes()),
        _ => {
            let message = "the name has to be the id of memory; rings cannot be made with links";
            Err(Status::new(StatusCode::InvalidArgument, message))
        }
    }
}

/// Opens a file that a program has made in its own /dev/shm, which can be that of a container.
fn open_memory(Program { user, thread, .. }: Program, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // The thread waits for the reply, so it exists. The main thread of its process may have ended.
    let root = match open(format!("/proc/{thread}/root"), flags, Mode::empty()) {
        // Only root can open the directory of another user's process. Root must never use its own
        // instead, because a program in a container would get the files of the host.
        Err(Errno::ACCESS) if !rustix::process::geteuid().is_root() => {
            open("/", flags, Mode::empty())
        }
        root => root,
    }?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let directory = openat2(&root, SHARED_MEMORY, flags, Mode::empty(), resolve)?;
    // At first without access, because opening a device can have effects.
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = openat2(
        &directory,
        name,
        flags,
        Mode::empty(),
        ResolveFlags::BENEATH,
    )?;
    if fstatfs(&found)?.f_type != TMPFS {
        return Err(Errno::INVAL);
    }
    let attributes = fstat(&found)?;
    if FileType::from_raw_mode(attributes.st_mode) != FileType::RegularFile {
        return Err(Errno::INVAL);
    }
    if user != 0 && user != attributes.st_uid {
        return Err(Errno::ACCESS);
    }
    let path = format!("/proc/self/fd/{}", found.as_raw_fd());
    open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const NAME: &[u8] = b"00112233445566778899aabbccddeeff.b4096";
    const ID: MemoryId = [
        0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd, 0xee,
        0xff,
    ];

    fn links() -> Links {
        Links::with(
            &Env::real(),
            &Handover::default(),
            &Arc::default(),
            &Arc::new(Quotas::new(0)),
        )
    }

    /// A file in /dev/shm.
    fn shared(size: u64) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        file.as_file().set_len(size).unwrap();
        file
    }

    fn program(thread: u32) -> Program {
        Program {
            user: rustix::process::geteuid().as_raw(),
            group: 0,
            thread,
        }
    }

    #[test]
    fn names_contain_the_id() {
        assert_eq!(id_in(NAME), Ok(ID));
        assert_eq!(id_in(b"00112233-4455-6677-8899-AABBCCDDEEFF"), Ok(ID));
        let names: [&[u8]; 7] = [
            b"",
            b"\xff",
            &NAME[1..],
            b"+0112233445566778899aabbccddeeff",
            b"00112233445566778899aabbccddeeff.",
            b"00112233445566778899aabbccddeeff.b",
            b"00112233445566778899aabbccddeeff.r0",
        ];
        for name in names {
            assert!(id_in(name).is_err(), "{}", name.escape_ascii());
        }
    }

    #[tokio::test]
    async fn memory_is_registered_until_its_link_is_removed() {
        let (links, file) = (links(), shared(5000));
        let target = file.path().as_os_str().as_encoded_bytes().to_vec();
        let me = program(std::process::id());
        let link = links.add(me, NAME, &target).await.unwrap();
        // Programs remove the file at once.
        drop(file);
        assert_eq!(links.find(NAME).as_ref(), Some(&link));
        assert_eq!(links.memories.find(me.user, ID).unwrap().size(), 5000);
        assert!(links.memories.find(me.user + 1, ID).is_none());
        let code = |result: Result<Link, Status>| result.unwrap_err().code;
        let again = shared(1);
        let again = again.path().as_os_str().as_encoded_bytes();
        assert_eq!(code(links.add(me, NAME, again).await), StatusCode::Exists);
        assert_eq!(
            code(links.add(me, &NAME[..32], again).await),
            StatusCode::Exists
        );
        let refused = links.remove(me.user + 1, NAME).unwrap_err();
        assert_eq!(refused.code, StatusCode::NotPermitted);
        links.remove(me.user, NAME).unwrap();
        assert!(links.find(NAME).is_none() && links.memories.find(me.user, ID).is_none());
    }

    #[tokio::test]
    async fn only_shared_memory_of_the_user_is_opened() {
        let (links, file) = (links(), shared(1));
        let target = file.path().as_os_str().as_encoded_bytes();
        let me = program(std::process::id());
        let unknown = Program { thread: 0, ..me };
        let refused = links.add(unknown, NAME, target).await.unwrap_err();
        assert_eq!(refused.code, StatusCode::NotPermitted);
        let stranger = Program {
            user: 1 << 20,
            ..me
        };
        let refused = links.add(stranger, NAME, target).await.unwrap_err();
        assert_eq!(refused.code, StatusCode::AccessDenied);
        let targets: [&[u8]; 7] = [
            b"/dev/shm/..",
            b"/dev/shm/../../no-such-directory/file",
            b"/dev/null",
            b"/dev/shm/",
            b"/dev/shm/../null",
            b"/dev/shm/../../etc/passwd",
            b"shm/x",
        ];
        for target in targets {
            let refused = links.add(me, NAME, target).await.unwrap_err();
            assert_eq!(refused.code, StatusCode::InvalidArgument);
        }
        let missing = links.add(me, NAME, b"/dev/shm/no-such-file").await;
        assert_eq!(missing.unwrap_err().code, StatusCode::NotFound);
    }

    #[tokio::test]
    async fn links_end_with_their_process() {
        let (links, file) = (links(), shared(1));
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let target = file.path().as_os_str().as_encoded_bytes();
        let added = links.add(program(child.id()), NAME, target).await;
        assert!(added.is_ok() && links.find(NAME).is_some());
        child.kill().unwrap();
        child.wait().unwrap();
        while links.find(NAME).is_some() {
            links.env.sleep(Duration::from_millis(1)).await;
        }
    }

    /// A process without its main thread has no root directory either.
    #[tokio::test]
    async fn a_program_without_a_root_directory_does_not_get_ours() {
        let (links, file) = (links(), shared(1));
        let mut child = Command::new("true").spawn().unwrap();
        while std::fs::read_link(format!("/proc/{}/root", child.id())).is_ok() {
            links.env.sleep(Duration::from_millis(1)).await;
        }
        let target = file.path().as_os_str().as_encoded_bytes();
        let added = links.add(program(child.id()), NAME, target).await;
        child.wait().unwrap();
        // For other users, the directory of an ended process is like that of another user.
        assert!(added.is_err() || !rustix::process::geteuid().is_root());
    }
}
