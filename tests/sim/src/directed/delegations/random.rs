//! Draws the calls of several users.
//!
//! Most calls concern the newest names, because only their changes can still be in the write-back
//! log. Most calls succeed, because the generator follows the names that exist.

use std::collections::BTreeSet;

use common::env::Env;
use files::{Access, Allocation, CreateOptions, NewMode};
use types::{
    acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE, ExtendedAcl, NamedRights},
    lock::LockMode,
    rpc::meta::{AttrChange, RenameMode, XattrMode},
};

use super::{
    PUBLIC, below,
    program::{Call, Content, HandleCall, InodeCall, NameCall, set_times},
    shorter_than,
};
use crate::load::CHUNK_SIZE;

const USERS: [u32; 4] = [0, 1000, 1001, 1003];
const GROUPS: [u32; 3] = [1000, 1001, 2000];
const DESCRIPTORS: u64 = 3;
/// A directory has few names, so that calls meet existing ones and those that were just removed.
const NAMES: usize = 12;
/// So many of the newest paths get most of the calls.
const NEWEST: usize = 3;
const FILE_MODES: [u32; 7] = [0o666, 0o666, 0o644, 0o660, 0o600, 0o444, 0o755];
const DIRECTORY_MODES: [u32; 7] = [0o777, 0o777, 0o1777, 0o2777, 0o3775, 0o755, 0o700];
const USER_XATTRS: [&[u8]; 2] = [b"user.a", b"user.b"];

/// A path that exists.
struct Known {
    path: String,
    is_directory: bool,
}

pub(super) struct Generator {
    env: Env,
    /// The oldest one comes first.
    known: Vec<Known>,
    open: BTreeSet<u64>,
    uid: u32,
}

impl Generator {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            known: Vec::new(),
            open: BTreeSet::new(),
            uid: USERS[1],
        }
    }

    fn below(&self, limit: usize) -> usize {
        below(&self.env, limit)
    }

    fn any<T: Copy>(&self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn byte(&self) -> u8 {
        self.env.random_u64().to_le_bytes()[0]
    }

    /// The user of the next call. It changes only now and then, because only owners defer edits.
    pub(super) fn next_user(&mut self) -> u32 {
        match self.below(24) {
            0 => self.uid = self.any(&USERS),
            1 | 2 => return self.any(&USERS),
            _ => {}
        }
        self.uid
    }

    /// Calls that fill a new directory so fast that the mount asks for it.
    pub(super) fn burst(&self, directory: &str) -> Vec<Call> {
        let mut calls = vec![Call::Name(directory.to_owned(), NameCall::Mkdir(PUBLIC))];
        for index in 0..24 {
            let content = Content {
                length: self.below(2000),
                pattern: self.byte(),
            };
            let call = if index < 16 {
                NameCall::Symlink
            } else {
                NameCall::Put(self.new_mode(&FILE_MODES), content)
            };
            calls.push(Call::Name(format!("{directory}/b{index}"), call));
        }
        calls
    }

    pub(super) fn next_call(&self) -> Call {
        let open = Vec::from_iter(self.open.iter().copied());
        match self.below(100) {
            0..2 => Call::Pause(shorter_than(&self.env, 2000)),
            2..10 => Call::Pause(shorter_than(&self.env, self.any(&[4, 30, 150]))),
            10..32 if !open.is_empty() => Call::Handle(self.any(&open), self.handle_call()),
            32..56 => self.inode_call(),
            _ => self.name_call(),
        }
    }

    /// Follows a call that has succeeded.
    pub(super) fn learn(&mut self, call: &Call) {
        match call {
            Call::Name(path, NameCall::Rename(new, mode)) => self.learn_rename(path, new, *mode),
            Call::Name(path, NameCall::Unlink | NameCall::Rmdir) => {
                self.known.retain(|it| it.path != *path);
            }
            Call::Name(path, added) => {
                if let NameCall::Create(descriptor, ..) = added {
                    self.open.insert(*descriptor);
                }
                self.known.retain(|it| it.path != *path);
                self.known.push(Known {
                    path: path.clone(),
                    is_directory: matches!(added, NameCall::Mkdir(_)),
                });
            }
            Call::Inode(_, InodeCall::Open(descriptor, _)) => {
                self.open.insert(*descriptor);
            }
            Call::Handle(descriptor, HandleCall::Close) => {
                self.open.remove(descriptor);
            }
            _ => {}
        }
    }

    /// Notes that the program has closed all files.
    pub(super) fn forget_descriptors(&mut self) {
        self.open.clear();
    }

    fn learn_rename(&mut self, old: &str, new: &str, mode: RenameMode) {
        if mode != RenameMode::Exchange && old != new {
            self.known.retain(|it| it.path != new);
        }
        for known in &mut self.known {
            if let Some(path) = moved(&known.path, old, new).or(moved(&known.path, new, old)) {
                known.path = path;
            }
        }
    }

    /// One of the paths for which `fits` holds. It is the top if there is none.
    fn path_that(&self, fits: impl Fn(&Known) -> bool) -> String {
        let newest = Vec::from_iter(self.known.iter().rev().filter(|it| fits(it)));
        let count = self.any(&[1, NEWEST, NEWEST, usize::MAX]).min(newest.len());
        let chosen = newest.get(self.below(count));
        chosen.map(|it| it.path.clone()).unwrap_or_default()
    }

    /// A path that is usually free.
    fn new_path(&self) -> String {
        let directory = self.path_that(|it| it.is_directory);
        format!("{directory}/n{}", self.below(NAMES))
    }

    /// A path that usually leads to this kind of inode. It is never the top.
    fn old_path(&self, is_directory: bool) -> String {
        let path = match self.below(16) {
            0 => String::new(),
            1 => self.path_that(|_| true),
            _ => self.path_that(|it| it.is_directory == is_directory),
        };
        if path.is_empty() {
            self.new_path()
        } else {
            path
        }
    }

    fn any_old_path(&self) -> String {
        self.old_path(self.below(4) == 0)
    }

    fn new_mode(&self, modes: &[u32]) -> NewMode {
        NewMode {
            mode: self.any(modes),
            umask: self.any(&[0, 0, 0o002, 0o022]),
        }
    }

    /// Most lengths are small. Some lie at the end of the first chunk, where a file ceases to be
    /// private.
    fn length(&self) -> usize {
        match self.below(80) {
            0 => self.below(2 << 20),
            1..4 => CHUNK_SIZE as usize - 1 + self.below(3),
            4..8 => self.below(200_000),
            8..20 => 0,
            _ => self.below(5000),
        }
    }

    fn content(&self) -> Content {
        Content {
            length: self.length(),
            pattern: self.byte(),
        }
    }

    fn access(&self) -> Access {
        self.any(&[
            Access::ReadWrite,
            Access::ReadWrite,
            Access::Write,
            Access::Read,
        ])
    }

    fn name_call(&self) -> Call {
        let (path, call) = match self.below(24) {
            0..5 => (
                self.new_path(),
                NameCall::Put(self.new_mode(&FILE_MODES), self.content()),
            ),
            5..10 => {
                let options = CreateOptions {
                    access: self.access(),
                    is_exclusive: self.below(2) == 0,
                    truncates: self.below(2) == 0,
                };
                let descriptor = self.env.random_below(DESCRIPTORS);
                let mode = self.new_mode(&FILE_MODES);
                (self.new_path(), NameCall::Create(descriptor, mode, options))
            }
            10..13 => (
                self.new_path(),
                NameCall::Mkdir(self.new_mode(&DIRECTORY_MODES)),
            ),
            13 => (self.new_path(), NameCall::Symlink),
            14..16 => (self.new_path(), NameCall::Link(self.old_path(false))),
            16..18 => {
                let mode = self.any(&[RenameMode::Replace, RenameMode::NoReplace]);
                (self.any_old_path(), NameCall::Rename(self.new_path(), mode))
            }
            18..20 => {
                let mode = self.any(&[
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                    RenameMode::ReplaceAndWhiteout,
                    RenameMode::NoReplaceAndWhiteout,
                ]);
                let new = if self.below(3) == 0 {
                    self.new_path()
                } else {
                    self.any_old_path()
                };
                (self.any_old_path(), NameCall::Rename(new, mode))
            }
            20..23 => (self.old_path(false), NameCall::Unlink),
            _ => (self.old_path(true), NameCall::Rmdir),
        };
        Call::Name(path, call)
    }

    fn inode_call(&self) -> Call {
        let xattr = self.any(&USER_XATTRS);
        let (path, call) = match self.below(24) {
            0..2 => {
                let descriptor = self.env.random_below(DESCRIPTORS);
                (
                    self.old_path(false),
                    InodeCall::Open(descriptor, self.access()),
                )
            }
            2..4 => (self.old_path(false), InodeCall::Get),
            4..8 => (self.any_old_path(), InodeCall::Stat),
            8 => (self.old_path(true), InodeCall::List),
            9..14 => (self.any_old_path(), InodeCall::Change(self.change())),
            14 => {
                let mode = self.any(&[0o777, 0o1777, 0o755, 0o555]);
                let change = AttrChange {
                    mode: Some(mode),
                    ..AttrChange::default()
                };
                (self.old_path(true), InodeCall::Change(change))
            }
            15..18 => {
                let mode = self.any(&[
                    XattrMode::Any,
                    XattrMode::Any,
                    XattrMode::Any,
                    XattrMode::Create,
                    XattrMode::Replace,
                ]);
                let value = vec![self.byte(); self.below(4)];
                (self.any_old_path(), InodeCall::SetXattr(xattr, value, mode))
            }
            18 => (self.any_old_path(), self.set_acl(ACCESS_ATTRIBUTE)),
            19..21 => (self.old_path(true), self.set_acl(DEFAULT_ATTRIBUTE)),
            21 => {
                let name = self.any(&[xattr, ACCESS_ATTRIBUTE, DEFAULT_ATTRIBUTE]);
                (self.any_old_path(), InodeCall::RemoveXattr(name))
            }
            22 => (self.any_old_path(), InodeCall::GetXattrs),
            _ => (self.old_path(true), InodeCall::SyncDirectory),
        };
        Call::Inode(path, call)
    }

    fn handle_call(&self) -> HandleCall {
        match self.below(24) {
            0..3 => HandleCall::Write(Some(0), self.content()),
            3..5 => HandleCall::Write(Some(self.length() as u64), self.content()),
            5..8 => HandleCall::Write(None, self.content()),
            8..10 => HandleCall::Read,
            10..12 => HandleCall::Stat,
            12..15 => HandleCall::Change(self.change()),
            15 => {
                let start = self.length() as u64;
                let allocation = Allocation {
                    zeroes: self.below(2) == 0,
                    extends: self.below(2) == 0,
                };
                HandleCall::Allocate(start..start + 1 + self.length() as u64, allocation)
            }
            16 => HandleCall::Sync,
            17 => HandleCall::Lock(self.any(&[LockMode::Shared, LockMode::Exclusive])),
            18 => HandleCall::Unlock,
            19 => HandleCall::Flush,
            _ => HandleCall::Close,
        }
    }

    /// No mode has a set-id bit, because it depends on timing when a write clears such a bit.
    fn change(&self) -> AttrChange {
        let mut change = AttrChange::default();
        match self.below(8) {
            0..3 => change.mode = Some(self.any(&[0o777, 0o777, 0o775, 0o755, 0o700, 0o444])),
            3 => (change.uid, change.gid) = (Some(self.any(&USERS)), Some(self.any(&GROUPS))),
            4 => change.gid = Some(self.any(&GROUPS)),
            5 => change.length = Some(self.length() as u64),
            _ => change = set_times(self.byte()),
        }
        change
    }

    fn set_acl(&self, name: &'static [u8]) -> InodeCall {
        let named = |id| NamedRights {
            id,
            rights: self.any(&[7, 7, 5, 0]),
        };
        let extended = ExtendedAcl {
            group: self.any(&[7, 5]),
            users: vec![named(self.any(&USERS[1..]))],
            groups: vec![named(self.any(&GROUPS))],
        };
        let acl = Acl {
            mode: self.any(&[0o777, 0o775, 0o750]),
            extended: (self.below(4) > 0).then(|| Box::new(extended)),
        };
        InodeCall::SetXattr(name, acl.to_attribute(), XattrMode::Any)
    }
}

/// The path after `old` was renamed to `new`, if that changes it.
fn moved(path: &str, old: &str, new: &str) -> Option<String> {
    let rest = path.strip_prefix(old)?;
    (rest.is_empty() || rest.starts_with('/')).then(|| format!("{new}{rest}"))
}
