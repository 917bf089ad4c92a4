//! Inodes: the attributes of files, directories, symlinks and special files. Their names are stored
//! in directory entries.

mod rare;

use serde::{Deserialize, Serialize};

pub use self::rare::RareInode;
use super::acl::Acls;
use crate::{
    acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE},
    cluster::layout::Layout,
    codec::Versioned,
    extension::TooNew,
    fileset::{FilesetId, Origin},
    id::{ClientId, InodeId},
    layer::Stack,
    rare::Rare,
    version::TruncateVersion,
};

/// The kind of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A fifo, socket or device. Only the kernels of the clients give it a meaning.
    Special(SpecialKind),
}

/// The kinds of inodes that mknod(2) creates, besides regular files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpecialKind {
    /// A named pipe.
    Fifo,
    /// The name of a Unix socket.
    Socket,
    /// A device with access by bytes.
    CharacterDevice,
    /// A device with access by blocks.
    BlockDevice,
}

/// Times in nanoseconds since 1970-01-01 UTC. Programs can set the first two, also to times
/// before 1970. The server sets the others to its current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    /// Last access.
    pub atime_ns: i64,
    /// Last change of content.
    pub mtime_ns: i64,
    /// Last change of the inode.
    pub ctime_ns: u64,
    /// Creation.
    pub birth_ns: u64,
}

/// A client's clock may be ahead of the server's by this much: an hour. Otherwise the server's time
/// counts.
pub const CLOCKS_DIFFER_NS: u64 = 3600 * 1_000_000_000;

/// The modification time of a file after a report of its length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modified {
    /// The present time of the server.
    #[default]
    Now,
    /// When the client wrote last, in nanoseconds since 1970. Its programs have seen this time.
    At(u64),
    /// As before. The server knows the time of the last write, or a program has set another one
    /// since.
    Before,
}

impl Times {
    /// The times of an inode that is created now.
    pub fn new(now_ns: u64) -> Self {
        Self {
            atime_ns: signed(now_ns),
            mtime_ns: signed(now_ns),
            ctime_ns: now_ns,
            birth_ns: now_ns,
        }
    }

    /// Updates the times after a change of the content.
    pub fn written(&mut self, now_ns: u64) {
        self.mtime_ns = signed(now_ns);
        self.changed(now_ns);
    }

    /// Updates the times after a writer's report. A client that alone writes the file calculates
    /// the same for its programs.
    pub fn reported(&mut self, modified: Modified, now_ns: u64) {
        match modified {
            // Otherwise another client has written since, or the clock of this one is wrong.
            Modified::At(ns)
                if signed(ns) >= self.mtime_ns && ns <= now_ns.saturating_add(CLOCKS_DIFFER_NS) =>
            {
                self.written(ns);
            }
            Modified::Now | Modified::At(_) => self.written(now_ns),
            // The content has changed nevertheless.
            Modified::Before => self.changed(0),
        }
    }

    /// Updates the change time after any change. It rises even if the clock does not: clients use
    /// it to tell which of two answers is newer.
    pub fn changed(&mut self, now_ns: u64) {
        self.ctime_ns = now_ns.max(self.ctime_ns.saturating_add(1));
    }
}

/// Converts the server's time to the type of times that programs can set. It fits until 2262.
pub fn signed(now_ns: u64) -> i64 {
    i64::try_from(now_ns).unwrap_or(i64::MAX)
}

/// The intent of an unfinished truncate. It is stored in the inode, so that it survives crashes
/// (protocol L5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TruncateIntent {
    /// The new length.
    pub length: u64,
}

/// Who has changed the content of a file. A client that was cut off finds out with it whether
/// others have written meanwhile (protocol LE12). Times are those of the server, in nanoseconds
/// since 1970. **Each change has a later time than the one before,** whatever the clocks say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenBy {
    /// The lowest bits of the id of the client that has reported the last change. 0: none
    client: u32,
    last_ns: u64,
    /// When another client than this one has reported a change for the last time. 0: never
    others_ns: u64,
}

impl WrittenBy {
    /// Notes that a client has changed the content now.
    pub fn note(&mut self, client: ClientId, now_ns: u64) {
        if self.client != short(client) {
            (self.client, self.others_ns) = (short(client), self.last_ns);
        }
        self.last_ns = now_ns.max(self.last_ns.saturating_add(1));
    }

    /// When the last change was reported, in whole seconds since 1970. 0: never
    pub fn last_s(&self) -> u64 {
        self.last_ns / 1_000_000_000
    }

    /// Whether another client has reported a change after this time.
    pub fn others_since(&self, client: ClientId, since_ns: u64) -> bool {
        let is_last = self.client == short(client);
        since_ns
            < if is_last {
                self.others_ns
            } else {
                self.last_ns
            }
    }
}

/// The id of a client is random, so its lowest bits are enough. Never 0.
fn short(client: ClientId) -> u32 {
    let bits = client.0 & u128::from(u32::MAX);
    u32::try_from(bits).unwrap_or_default().max(1)
}

/// The attributes that depend on the kind of the inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InodeData {
    /// A regular file.
    File {
        /// Exact when no write session exists, else a lower bound.
        length: u64,
        /// Increases with each truncate.
        truncate_version: TruncateVersion,
        /// The layout, which determines where its chunks are.
        layout: Layout,
        /// The truncate that is under way, if any.
        truncating: Option<TruncateIntent>,
        /// How many bytes of the length no chunk holds, according to the last count. Writers report
        /// when the holes have to be counted again.
        holes: u64,
        /// Who has written it.
        written_by: WrittenBy,
    },
    /// A directory.
    Directory {
        /// The parent directory. The root is its own parent.
        parent: InodeId,
        /// The layout for new files below this directory, if one was set.
        layout: Option<Layout>,
    },
    /// A symbolic link.
    Symlink {
        /// The path that it contains.
        target: Vec<u8>,
    },
    /// A fifo, a socket or a device.
    Special {
        /// The kind of special file.
        kind: SpecialKind,
        /// The device number, as Linux encodes it in 32 bits (`new_encode_dev`); 0 for a fifo or
        /// socket.
        device: u32,
    },
}

impl InodeData {
    /// The attributes of a new file.
    pub fn empty_file(layout: Layout) -> Self {
        Self::File {
            length: 0,
            truncate_version: TruncateVersion(0),
            layout,
            truncating: None,
            holes: 0,
            written_by: WrittenBy::default(),
        }
    }

    /// The attributes of a new directory. It inherits the layout of its parent.
    pub fn directory_in(parent: &Inode) -> Self {
        Self::Directory {
            parent: parent.id,
            layout: parent.layout_below().cloned(),
        }
    }
}

/// Properties of an inode that are either set or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeFlags(u32);

impl InodeFlags {
    /// No flag.
    pub const NONE: Self = Self(0);
    /// The inode counts for a quota or a cache directory (protocol QU1).
    pub const COUNTED: Self = Self(1);
    /// Nothing of the inode can change, and neither can its names (`chattr +i`, protocol N10).
    pub const IMMUTABLE: Self = Self(2);
    /// Like `IMMUTABLE`, but data can be appended to a file, and names added to a directory
    /// (`chattr +a`).
    pub const APPEND_ONLY: Self = Self(4);
    /// The flags that the superuser can change.
    pub const PROTECTING: Self = Self(Self::IMMUTABLE.0 | Self::APPEND_ONLY.0);
    /// The holes of the file include those of all reported writes (protocol DU10). A report that
    /// may have changed them clears this, and the count at the end of the last session sets it
    /// again.
    pub const HOLES_KNOWN: Self = Self(8);
    /// The inode may have locks. They have keys of their own, which must be removed together with
    /// it.
    pub const HAS_LOCKS: Self = Self(16);
    /// The inode may have extended attributes, the mark of lost chunks, or the upload of a
    /// directory. Their keys must be removed together with it.
    pub const HAS_EXTRAS: Self = Self(32);
    /// The inode belongs to a data set that is uploaded too, so programs can remove or replace it
    /// (protocol DS22).
    pub const REPLACEABLE: Self = Self(64);
    /// Updates of the top layer may arrive although the file has no session: a writer was lost, or
    /// has left an update whose outcome is unknown. Only a seal ends this (protocol SN2).
    pub const MAY_BE_WRITTEN: Self = Self(128);
    /// The inode is `.snapshots` or lies below it, so programs cannot change it (protocol SN8).
    pub const IN_SNAPSHOT: Self = Self(256);
    /// The directory, or one below it, has a policy or has had one (protocol HI1).
    pub const HAS_POLICIES: Self = Self(512);
    /// A writer has died while it had the file open, so the file is not uploaded. The next open for
    /// writing clears this (protocol DS30).
    pub const UNFINISHED: Self = Self(1024);
    /// The flags that snapshots and clones keep.
    pub const OF_CONTENT: [Self; 3] = [Self::HOLES_KNOWN, Self::HAS_EXTRAS, Self::UNFINISHED];

    /// Whether all of `flags` are set.
    pub fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Those of the flags that are `PROTECTING`.
    #[must_use]
    pub fn protecting(self) -> Self {
        Self(self.0 & Self::PROTECTING.0)
    }

    /// Whether the flags allow a write to a file, which `appends` or not.
    pub fn allow_write(self, appends: bool) -> bool {
        !self.contains(Self::IMMUTABLE) && (appends || !self.contains(Self::APPEND_ONLY))
    }

    /// Sets or clears `flags`.
    pub fn set(&mut self, flags: Self, is_set: bool) {
        self.0 = self.0 & !flags.0 | if is_set { flags.0 } else { 0 };
    }
}

/// An inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    /// Its identity.
    pub id: InodeId,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permission bits with setuid, setgid and sticky: `mode & 0o7777`.
    pub mode: u32,
    /// The number of names. For a directory that is returned to a client, it also includes `.` and
    /// the `..` of its subdirectories.
    pub nlink: u32,
    /// Its times.
    pub times: Times,
    /// The part of the ACLs that is not in the mode.
    pub acls: Acls,
    /// The data set that the file or directory belongs to, by its directory (protocol DS1). The
    /// content of such a file never changes, and chunks that do not exist are fetched from a
    /// bucket.
    pub data_set: Option<InodeId>,
    /// The attributes that depend on the kind.
    pub data: InodeData,
    /// The tree that it belongs to, by its top directory (protocol AU21). Inodes get it from their
    /// directory, and never leave it.
    pub tree: Option<InodeId>,
    /// Its flags.
    pub flags: InodeFlags,
    /// Its rare fields.
    pub rare: Rare<RareInode>,
}

impl Versioned for Inode {
    const VERSION: u16 = 10;
}

impl Inode {
    /// The kind.
    pub fn kind(&self) -> FileKind {
        match &self.data {
            InodeData::File { .. } => FileKind::File,
            InodeData::Directory { .. } => FileKind::Directory,
            InodeData::Symlink { .. } => FileKind::Symlink,
            InodeData::Special { kind, .. } => FileKind::Special(*kind),
        }
    }

    /// Increases with each truncate of a file; 0 for other inodes.
    pub fn truncate_version(&self) -> TruncateVersion {
        match self.data {
            InodeData::File {
                truncate_version, ..
            } => truncate_version,
            _ => TruncateVersion::default(),
        }
    }

    /// The length as stat(2) shows it. A truncate that is under way counts as finished.
    pub fn length(&self) -> u64 {
        match &self.data {
            InodeData::File {
                truncating: Some(intent),
                ..
            } => intent.length,
            InodeData::File { length, .. } => *length,
            InodeData::Directory { .. } | InodeData::Special { .. } => 0,
            InodeData::Symlink { target } => target.len() as u64,
        }
    }

    /// The used space in bytes, for stat(2).
    pub fn used(&self) -> u64 {
        match self.data {
            InodeData::File { holes, .. } => self.length().saturating_sub(holes),
            _ => self.length(),
        }
    }

    /// Whether chunks hold all bytes of a file, except for what its writers have not reported yet.
    pub fn is_dense(&self) -> bool {
        self.flags.contains(InodeFlags::HOLES_KNOWN)
            && matches!(self.data, InodeData::File { holes: 0, .. })
    }

    /// Notes that a client has changed the content of a file.
    pub fn written_by(&mut self, client: ClientId, now_ns: u64) {
        if let InodeData::File { written_by, .. } = &mut self.data {
            written_by.note(client, now_ns);
        }
    }

    /// Notes that a request changes attributes, so that no earlier `Edit` undoes that. The version
    /// is odd, and so differs from those of edits.
    pub fn attributes_changed(&mut self, now_ns: u64) {
        self.times.changed(now_ns);
        if self.kind() == FileKind::File {
            let version = &mut self.rare.edit().attribute_version;
            *version = version.saturating_add(1) | 1;
        }
    }

    /// The ACL that an extended attribute stands for. `None` if it says no more than the mode.
    pub fn acl(&self, attribute: &[u8]) -> Option<Vec<u8>> {
        let acl = match attribute {
            ACCESS_ATTRIBUTE => &Acl {
                mode: self.mode & 0o777,
                extended: Some(self.acls.access.clone()?),
            },
            DEFAULT_ATTRIBUTE => self.acls.default.as_deref()?,
            _ => return None,
        };
        Some(acl.to_attribute())
    }

    /// When the last change of the content of a file was reported, or 0. All later changes count as
    /// made after this time.
    pub fn written_ns(&self) -> u64 {
        match &self.data {
            InodeData::File { written_by, .. } => written_by.last_ns,
            _ => 0,
        }
    }

    /// Whether another client has reported a change of the content of a file after this time.
    pub fn was_written_by_others(&self, client: ClientId, since_ns: u64) -> bool {
        match &self.data {
            InodeData::File { written_by, .. } => written_by.others_since(client, since_ns),
            _ => false,
        }
    }

    /// Whether it is the top directory of a tree.
    pub fn is_top_of_tree(&self) -> bool {
        self.tree == Some(self.id)
    }

    /// The tree in which its own tree lies, by the top directory (protocol KU3).
    pub fn outer_tree(&self) -> Option<InodeId> {
        self.rare.outer_tree
    }

    /// Makes an empty directory the top of a tree. If it is in a tree, that becomes its outer one.
    ///
    /// # Errors
    /// When it is in an inner tree already.
    pub fn begin_tree(&mut self) -> Result<(), &'static str> {
        if self.outer_tree().is_some() {
            return Err(
                "the directory is in an inner tree, and trees can be nested only one level deep",
            );
        }
        if let Some(outer) = self.tree {
            self.rare.edit().outer_tree = Some(outer);
        }
        self.tree = Some(self.id);
        Ok(())
    }

    /// The rare fields that a new inode gets from this directory.
    pub fn inherited(&self) -> Rare<RareInode> {
        let mut rare = self.inherited_without_filesets();
        if self.has_filesets() {
            rare.edit().membership = self.rare.membership.clone();
        }
        rare
    }

    /// The rare fields that a new inode gets from this directory if filesets leave it out.
    pub fn inherited_without_filesets(&self) -> Rare<RareInode> {
        let mut rare = Rare::<RareInode>::NONE;
        if let Some(outer) = self.outer_tree() {
            rare.edit().outer_tree = Some(outer);
        }
        rare
    }

    /// Whether it is a file that is not ordinary (protocol LY1).
    pub fn has_layers(&self) -> bool {
        self.rare.layers.is_some()
    }

    /// The layers of a file; none for other inodes.
    pub fn stack(&self) -> Stack {
        match &self.rare.layers {
            Some(stack) => stack.clone(),
            None if self.kind() == FileKind::File => Stack::ordinary(self.id),
            None => Stack::default(),
        }
    }

    /// From where a directory gets its entries, unless it has all of them.
    pub fn origin(&self) -> Option<&Origin> {
        self.rare.origin.as_deref()
    }

    /// The filesets that it is in, in ascending order. Ids without a record do not count.
    pub fn filesets(&self) -> &[FilesetId] {
        &self.rare.membership.filesets
    }

    /// Whether it is in a fileset, or has been.
    pub fn has_filesets(&self) -> bool {
        !self.filesets().is_empty() || self.rare.membership.stamp > 0
    }

    /// See `InodeFlags::IN_SNAPSHOT`.
    pub fn is_in_snapshot(&self) -> bool {
        self.flags.contains(InodeFlags::IN_SNAPSHOT)
    }

    /// The inode number for stat(2). In snapshots it is not the id, so that incremental backups
    /// recognise unchanged files.
    pub fn number(&self) -> u64 {
        self.rare.number.unwrap_or(self.id.0)
    }

    /// The parent of a directory, unless it is the root.
    pub fn parent(&self) -> Option<InodeId> {
        match self.data {
            InodeData::Directory { parent, .. } if parent != self.id => Some(parent),
            _ => None,
        }
    }

    /// See `RareInode::generation`.
    pub fn generation(&self) -> u64 {
        self.rare.generation
    }

    /// See `InodeFlags::REPLACEABLE`.
    pub fn is_replaceable(&self) -> bool {
        self.flags.contains(InodeFlags::REPLACEABLE)
    }

    /// See `InodeFlags::UNFINISHED`.
    pub fn is_unfinished(&self) -> bool {
        self.flags.contains(InodeFlags::UNFINISHED)
    }

    /// Whether the inode counts for a quota or a cache directory.
    pub fn is_counted(&self) -> bool {
        self.flags.contains(InodeFlags::COUNTED)
    }

    /// Whether the inode is immutable or append-only.
    pub fn is_protected(&self) -> bool {
        self.flags.protecting() != InodeFlags::NONE
    }

    /// See `InodeFlags::HAS_LOCKS`.
    pub fn has_locks(&self) -> bool {
        self.flags.contains(InodeFlags::HAS_LOCKS)
    }

    /// See `InodeFlags::HAS_EXTRAS`.
    pub fn has_extras(&self) -> bool {
        self.flags.contains(InodeFlags::HAS_EXTRAS)
    }

    /// Notes that the inode gets an extended attribute, or another record of
    /// `InodeFlags::HAS_EXTRAS`.
    pub fn note_extras(&mut self) {
        self.flags.set(InodeFlags::HAS_EXTRAS, true);
    }

    /// Checks that this release may use the inode and its layout (protocol OP30).
    ///
    /// # Errors
    /// When one of them needs a newer release.
    pub fn check_supported(&self) -> Result<(), TooNew> {
        if let InodeData::File { layout, .. }
        | InodeData::Directory {
            layout: Some(layout),
            ..
        } = &self.data
        {
            layout.rare.extensions.check("file")?;
        }
        self.rare.extensions.check("file")
    }

    /// Changes `is_counted`.
    pub fn set_counted(&mut self, is_counted: bool) {
        self.flags.set(InodeFlags::COUNTED, is_counted);
    }

    /// Whether it has a name, and all that is known of it lies in its own records. That excludes
    /// data sets, snapshots, and clones that are not filled yet.
    pub fn is_ordinary(&self) -> bool {
        self.nlink > 0
            && self.data_set.is_none()
            && self.origin().is_none()
            && !self.is_in_snapshot()
    }

    /// The layout that a directory passes on to new files, if one was set.
    pub fn layout_below(&self) -> Option<&Layout> {
        match &self.data {
            InodeData::Directory { layout, .. } => layout.as_ref(),
            _ => None,
        }
    }

    /// The layout of a file; `None` for other inodes.
    pub fn layout(&self) -> Option<&Layout> {
        match &self.data {
            InodeData::File { layout, .. } => Some(layout),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_finds_out_whether_others_have_written() {
        let (mine, other) = (ClientId(5 << 64 | 7), ClientId(8));
        let at = |seconds: u64| seconds * 1_000_000_000;
        let mut by = WrittenBy::default();
        assert!(!by.others_since(mine, 0));
        by.note(mine, at(10));
        assert!(!by.others_since(mine, 0) && by.others_since(other, at(10) - 1));
        by.note(other, at(20));
        // A report of the first client that was under way for a long time.
        by.note(mine, at(30));
        by.note(mine, at(31));
        assert!(by.others_since(mine, at(20) - 1) && !by.others_since(mine, at(20)));
        assert!(by.others_since(other, at(31) - 1) && !by.others_since(other, at(31)));
        // The clock of the next server is behind.
        by.note(other, at(25));
        assert!(by.others_since(mine, at(31)));
    }
}
