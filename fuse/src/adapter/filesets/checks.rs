//! Notes which system calls the kernel has allowed a thread in a directory, for its next ioctl
//! there (protocol HI4). The calls use reserved names, and change nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use client::{CheckName, KernelChecks};
use common::{env::Env, sync::Mutex};
use fuse_session::{Entry, Header, Operation, Reply, Request, abi};

use crate::core::CHECKED_NODES;

/// So many checks are kept for each user. A program uses its check at once.
const CHECKS_MAX: usize = 256;
/// The most users with checks.
const USERS_MAX: usize = 1024;
/// How long the kernel may use the attributes of the pretended file and directory. It uses them in
/// the call that has looked them up.
const VALIDITY: Duration = Duration::from_secs(3600);

/// A system call that has reached the mount. Landlock has a right for each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    MakeDirectory,
    ReadTrustedAttribute,
    ReadFile,
    WriteFile,
    /// This needs the rights to create and to remove a file.
    RenameFile,
    RemoveDirectory,
    MakeSymlink,
}

/// What one thread has shown in one directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Passed {
    thread: u32,
    directory: u64,
    secret: u128,
    /// The number of the pretended file. That of the directory is the next one. The mount chooses
    /// it, because an open names no directory.
    node: u64,
    calls: u8,
}

impl Passed {
    pub(super) fn has(self, call: Call) -> bool {
        self.calls & 1 << call as u8 != 0
    }

    fn add(&mut self, call: Call) {
        self.calls |= 1 << call as u8;
    }

    /// What an honest program claims after these calls.
    pub(super) fn claims(self) -> KernelChecks {
        KernelChecks {
            secret: self.secret,
            may_change: self.has(Call::MakeDirectory),
            is_root: self.has(Call::ReadTrustedAttribute),
        }
    }
}

/// The checks that no ioctl has used yet.
#[derive(Debug)]
pub(in crate::adapter) struct PassedChecks {
    env: Env,
    by_user: Mutex<BTreeMap<u32, VecDeque<Passed>>>,
}

impl PassedChecks {
    pub(in crate::adapter) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            by_user: Mutex::default(),
        }
    }

    /// Answers a request that belongs to a check. Returns the reply of any other request.
    pub(in crate::adapter) fn answer(&self, request: &Request<'_>, reply: Reply) -> Option<Reply> {
        let header = request.header;
        let (name, call) = match request.operation {
            _ if CHECKED_NODES.contains(&header.inode) => {
                self.answer_node(request, reply);
                return None;
            }
            Operation::Lookup { name } => (name, None),
            Operation::MkDir { name, .. } => (name, Some(Call::MakeDirectory)),
            Operation::GetXattr { name, .. } => (name, Some(Call::ReadTrustedAttribute)),
            Operation::RmDir { name } => (name, Some(Call::RemoveDirectory)),
            Operation::SymLink { name, .. } => (name, Some(Call::MakeSymlink)),
            Operation::Rename {
                name,
                new_directory,
                ..
            } if new_directory == header.inode => (name, Some(Call::RenameFile)),
            _ => return Some(reply),
        };
        let Some((kind, secret)) = CheckName::parse(name) else {
            return Some(reply);
        };
        let file = self.note(header, secret, call).node;
        match (call, kind) {
            (Some(_), _) => reply.error(libc::ECANCELED),
            (None, CheckName::Missing) => reply.error(libc::ENOENT),
            (None, CheckName::File) => _ = reply.entry(&entry(file, header)),
            (None, CheckName::Directory) => _ = reply.entry(&entry(file + 1, header)),
        }
        None
    }

    /// Answers a request about the pretended file or directory.
    fn answer_node(&self, Request { header, operation }: &Request<'_>, reply: Reply) {
        match *operation {
            Operation::GetAttr => {
                return reply.attributes(&entry(header.inode, *header).attributes, VALIDITY);
            }
            Operation::GetXattr { .. } => return reply.error(libc::ENODATA),
            Operation::Open { flags } => {
                let mut users = self.by_user.lock();
                let mut own = users.get_mut(&header.uid).into_iter().flatten();
                let is_opened = |it: &Passed| (it.thread, it.node) == (header.thread, header.inode);
                if let Some(passed) = own.find(|it| is_opened(it)) {
                    let access = flags & libc::O_ACCMODE;
                    if access == libc::O_RDONLY || access == libc::O_RDWR {
                        passed.add(Call::ReadFile);
                    }
                    if access == libc::O_RDWR {
                        passed.add(Call::WriteFile);
                    }
                }
            }
            _ => {}
        }
        reply.error(libc::ECANCELED);
    }

    fn note(&self, header: Header, secret: u128, call: Option<Call>) -> Passed {
        let mut passed = self.take(header, secret);
        if let Some(call) = call {
            passed.add(call);
        }
        let mut users = self.by_user.lock();
        if users.len() >= USERS_MAX {
            users.pop_last();
        }
        let own = users.entry(header.uid).or_default();
        own.truncate(CHECKS_MAX - 1);
        own.push_front(passed);
        passed
    }

    /// Removes what the thread of a request has shown in its directory.
    pub(super) fn take(&self, header: Header, secret: u128) -> Passed {
        let mut users = self.by_user.lock();
        let mut own = users.remove(&header.uid).unwrap_or_default();
        let wanted = (header.thread, header.inode, secret);
        let position = own
            .iter()
            .position(|it| (it.thread, it.directory, it.secret) == wanted);
        let found = position.and_then(|position| own.remove(position));
        if !own.is_empty() {
            users.insert(header.uid, own);
        }
        found.unwrap_or_else(|| {
            let pairs = (CHECKED_NODES.end - CHECKED_NODES.start) / 2;
            Passed {
                thread: header.thread,
                directory: header.inode,
                secret,
                node: CHECKED_NODES.start + 2 * self.env.random_below(pairs),
                calls: 0,
            }
        })
    }
}

/// A pretended file, or a directory if the number is odd. It belongs to the caller, who may
/// therefore remove it from a sticky directory.
fn entry(node: u64, header: Header) -> Entry {
    let kind = if node.is_multiple_of(2) {
        libc::S_IFREG
    } else {
        libc::S_IFDIR
    };
    Entry {
        node,
        attributes: abi::fuse_attr {
            ino: node,
            mode: kind | 0o700,
            nlink: 1,
            uid: header.uid,
            gid: header.gid,
            ..abi::fuse_attr::default()
        },
        generation: 0,
        valid: VALIDITY,
        named: Duration::ZERO,
    }
}
