//! The methods and messages of the metadata service. Names are bytes, because Linux does not define an encoding.
//! Retries of changes with the same `Caller::request` take effect only once (protocol N2).

mod checks;
mod data_sets;
mod deferred;
mod leases;
mod limits;
mod peers;
mod publishing;
mod trees;

use serde::{Deserialize, Serialize};

pub use self::{
    checks::{Correction, FileState, MarkLackingRequest, UsageReply, UsageRequest},
    data_sets::{
        AddDataSetRequest, BindUploadRequest, ChangeDataSetRequest, CheckUploadReply,
        CheckUploadRequest, CountUseRequest, DataSetChange, Described, IMPORTED_MAX, ImportReply,
        ImportRequest, LISTED_MAX, ListObjectsReply, ListObjectsRequest, ListRemovedReply,
        ListUploadedReply, ListUploadedRequest, ListedObject, NoteUploadRequest, PruneRequest,
        PublishCopyRequest, inodes_needed,
    },
    deferred::{DeferredAttributes, Ownership},
    leases::{Away, FollowReply, FollowRequest, GiveBackRequest, ReclaimRequest, StillOpen},
    limits::{
        CacheUse, RecountReply, RecountRequest, ReserveRequest, Reserved, SetLimitsRequest,
        USES_MAX,
    },
    peers::{
        AdmitRequest, AskRequest, Changer, DoneRequest, Ending, Reader, RecallReply, RecallRequest,
        RecallWait, TellRequest,
    },
    publishing::{CreateUnnamedRequest, PublishRequest, UNNAMED_MAX},
    trees::{InnerTree, ProvideTreeRequest, RaiseLimitsRequest, TreeLimits},
};
use crate::{
    capability::Capability,
    cluster::layout::Layout,
    id::{ChainId, ChainTableId, InodeId, LockOwner, SessionId},
    namespace::{
        data_set::{DataSet, DataSetUse},
        dentry::Dentry,
        inode::{Inode, InodeFlags, Modified, SpecialKind},
        limit::{LimitId, LimitedDirectory},
        lock::FileLock,
        upload::Upload,
    },
    rpc::{
        backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
        callers::{ADMINS, CLIENTS, META, MOVERS, VIEWERS},
        methods,
    },
    version::TruncateVersion,
};

methods! { Meta:
    /// lookup: finds the inode of a name.
    Lookup = 1, "meta.lookup", NameRequest => Inode, by CLIENTS;
    /// stat.
    GetAttr = 2, "meta.get_attr", InodeRequest => Inode, by CLIENTS;
    /// chmod, chown, utimensat, truncate.
    SetAttr = 3, "meta.set_attr", SetAttrRequest => Inode, by CLIENTS;
    /// open(O_CREAT): creates a file, or opens the existing one unless `exclusive` is set.
    Create = 4, "meta.create", CreateRequest => CreateReply, by CLIENTS;
    /// Opens a file; for writing it stores a session.
    Open = 5, "meta.open", OpenRequest => Inode, by CLIENTS;
    /// Ends a write session with the final length.
    Close = 6, "meta.close", CloseRequest => Inode, by CLIENTS;
    /// Reports a length (periodic, durable for fsync).
    Sync = 7, "meta.sync", SyncRequest => Inode, by CLIENTS;
    /// mkdir.
    Mkdir = 8, "meta.mkdir", MkdirRequest => NewName, by CLIENTS;
    /// symlink.
    Symlink = 9, "meta.symlink", SymlinkRequest => NewName, by CLIENTS;
    /// link.
    Link = 10, "meta.link", LinkRequest => NewName, by CLIENTS;
    /// unlink.
    Unlink = 11, "meta.unlink", UnlinkRequest => ChangedNames, by CLIENTS;
    /// rmdir.
    Rmdir = 12, "meta.rmdir", NameRequest => ChangedNames, by CLIENTS;
    /// rename.
    Rename = 13, "meta.rename", RenameRequest => ChangedNames, by CLIENTS;
    /// readdir: a page of a directory, with attributes if requested.
    ReadDir = 14, "meta.read_dir", ReadDirRequest => ReadDirReply, by CLIENTS;
    /// statfs.
    StatFs = 15, "meta.stat_fs", () => StatFsReply, by CLIENTS;
    /// getxattr: the value of an extended attribute.
    GetXattr = 16, "meta.get_xattr", XattrRequest => Vec<u8>, by CLIENTS;
    /// listxattr: the names of all extended attributes that the caller can see.
    ListXattrs = 17, "meta.list_xattrs", InodeRequest => Vec<Vec<u8>>, by CLIENTS;
    /// setxattr.
    SetXattr = 18, "meta.set_xattr", SetXattrRequest => (), by CLIENTS;
    /// removexattr.
    RemoveXattr = 19, "meta.remove_xattr", XattrRequest => (), by CLIENTS;
    /// mknod: creates a fifo, socket or device.
    MakeNode = 20, "meta.make_node", MakeNodeRequest => NewName, by CLIENTS;
    /// fcntl(F_SETLK), flock: takes or releases a lock. Fails with `Locked` when another owner has a conflicting lock.
    SetLock = 21, "meta.set_lock", SetLockRequest => (), by CLIENTS;
    /// fcntl(F_GETLK): finds a lock that conflicts with the given one.
    GetLock = 22, "meta.get_lock", GetLockRequest => Option<FileLock>, by CLIENTS;
    /// Waits until no other owner has a conflicting lock, or for a few seconds. Takes no lock. Returns whether there is
    /// none.
    AwaitLock = 25, "meta.await_lock", GetLockRequest => bool, by CLIENTS;
    /// Opens a file to run it as a program. It stores a session that keeps other clients from writing the file. `Close`
    /// ends it.
    Run = 26, "meta.run", RunRequest => Inode, by CLIENTS;
    /// Sets the layout that new files below a directory get.
    SetLayout = 23, "meta.set_layout", SetLayoutRequest => Inode, by ADMINS;
    /// Removes a directory with everything in it: its name at once, the content in the background.
    RemoveTree = 24, "meta.remove_tree", NameRequest => (), by ADMINS;
    /// Keeps a version of all records for a backup. Only for the superuser.
    BeginBackup = 30, "meta.begin_backup", () => BeginBackupReply, by ADMINS;
    /// A page of the records that `BeginBackup` keeps.
    ReadBackup = 31, "meta.read_backup", ReadBackupRequest => ReadBackupReply, by ADMINS;
    /// Releases the records that `BeginBackup` keeps.
    EndBackup = 32, "meta.end_backup", () => (), by ADMINS;
    /// A page of the files that have lost chunks, found when the namespace was restored from a backup. Only for the
    /// superuser.
    ListLacking = 33, "meta.list_lacking", ListLackingRequest => LackingReply, by ADMINS;
    /// Makes holes of the chunks that a file has lost, so that it can be read. Only for the superuser.
    AcceptLoss = 34, "meta.accept_loss", InodeRequest => Inode, by ADMINS;
    /// Records that a backup is complete. The argument is the time of its version, in nanoseconds since 1970. Only for
    /// the superuser.
    NoteBackup = 35, "meta.note_backup", u64 => (), by ADMINS;
    /// The time of the newest complete backup.
    LastBackup = 36, "meta.last_backup", () => Option<u64>, by VIEWERS;
    /// Makes an empty directory the top of a tree (protocol AU21).
    CreateTree = 37, "meta.create_tree", InodeRequest => Inode, by ADMINS;
    /// Renews what the client may know without asking, and waits for a moment for notices of changes (protocol LE3).
    Follow = 91, "meta.follow", FollowRequest => FollowReply, by CLIENTS;
    /// Makes the clients of another server give up what a transaction is about to change (protocol MS4). `None` if that server is not the
    /// process that the request names.
    Tell = 92, "meta.tell", TellRequest => Option<Vec<Reader>>, by META;
    /// Ends what a `Tell` or an `Admit` has begun (protocol MS5).
    Done = 93, "meta.done", DoneRequest => (), by META;
    /// Makes a client of another server give back write leases (protocol MS9). `None` if the client has left that server.
    Recall = 94, "meta.recall", RecallRequest => Option<RecallReply>, by META;
    /// Asks clients of another server for locks or spare bytes (protocol MS10). The result is whether any has answered.
    Ask = 95, "meta.ask", AskRequest => bool, by META;
    /// Lets an operation add to a quota or cache that is nearly full, until `Done` (protocol MS10).
    Admit = 96, "meta.admit", AdmitRequest => crate::limit::Amount, by META;
    /// Gives back a write lease: the server knows of everything that the client has written to the file (protocol LE10).
    GiveBack = 41, "meta.give_back", GiveBackRequest => (), by CLIENTS;
    /// Opens a file for writing and gives the client its write lease, so that it can send old data (protocol DU3). False if another client
    /// has changed the file, or has it open for writing. The client ends the session in any case.
    Reclaim = 90, "meta.reclaim", ReclaimRequest => bool, by CLIENTS;
    /// Ends write sessions of several files, each as `Close` does. `None` if nothing was changed, because one of them needs a request of its
    /// own.
    CloseAll = 42, "meta.close_all", Vec<CloseRequest> => Option<Vec<Inode>>, by CLIENTS;
    /// A capability with all rights that the caller's grant has to the chunks of a file (protocol AU12). `None` if the caller has no grant.
    GetCapability = 43, "meta.get_capability", CapabilityRequest => Option<Capability>, by CLIENTS;
    /// The attributes of a file, and whether another client has it open for writing or a truncate is under way.
    GetWriters = 64, "meta.get_writers", InodeRequest => (Inode, bool), by CLIENTS;
    /// Binds a new directory to a bucket, or changes the options of a data set that exists (protocol DS1). This and the following
    /// methods are only for the superuser.
    AddDataSet = 50, "meta.add_data_set", AddDataSetRequest => DataSet, by ADMINS;
    /// All data sets, and how much they were used.
    ListDataSets = 51, "meta.list_data_sets", () => Vec<(DataSet, DataSetUse)>, by MOVERS.and(VIEWERS);
    /// Processes a page of a listing of the bucket: adds, replaces and counts files.
    ImportObjects = 52, "meta.import_objects", ImportRequest => ImportReply, by MOVERS;
    /// Begins or ends work on a data set.
    ChangeDataSet = 53, "meta.change_data_set", ChangeDataSetRequest => DataSet, by MOVERS.and(ADMINS);
    /// Removes some files of a data set that is being removed. `None` if it does not exist any more.
    PruneDataSet = 54, "meta.prune_data_set", InodeRequest => Option<DataSet>, by MOVERS;
    /// Adds to what is known about the use of a data set. For all users.
    CountUse = 55, "meta.count_use", CountUseRequest => (), by CLIENTS;
    /// A page of the files of a data set in the order of their keys.
    ListObjects = 56, "meta.list_objects", ListObjectsRequest => ListObjectsReply, by MOVERS.and(ADMINS);
    /// Removes files whose objects have vanished. Returns how many of the keys it has looked at, from the first one on.
    PruneObjects = 57, "meta.prune_objects", PruneRequest => u32, by MOVERS;
    /// Says what up to `LISTED_MAX` inodes stand for. `None` for one that does not exist or belongs to no data set. The last ones can be missing.
    DescribeObjects = 58, "meta.describe_objects", Vec<InodeId> => Vec<Option<Described>>, by MOVERS;
    /// Replaces a file of a data set by a copy that programs can change (protocol DS24).
    PublishCopy = 59, "meta.publish_copy", PublishCopyRequest => (), by MOVERS;
    /// Begins a session that keeps a file if it is removed, and that hinders no program (protocol DS14). `Close` ends it. Returns false for a file
    /// that can be executed, which gets none.
    KeepFile = 65, "meta.keep_file", RunRequest => bool, by MOVERS;
    /// Whether files are in the bucket. `None` if the directory is not uploaded. For all users.
    CheckUpload = 66, "meta.check_upload", CheckUploadRequest => Option<CheckUploadReply>, by CLIENTS;
    /// The objects of a data set that have to be removed from the bucket (protocol DS26). For all users who may list its directories.
    ListRemoved = 67, "meta.list_removed", ListUploadedRequest => ListRemovedReply, by CLIENTS;
    /// Lets the finished files of a directory appear in a bucket (protocol DS14), or ends that if there is no target.
    BindUpload = 60, "meta.bind_upload", BindUploadRequest => (), by ADMINS;
    /// All uploads.
    ListUploads = 61, "meta.list_uploads", () => Vec<Upload>, by MOVERS.and(VIEWERS);
    /// Notes the state of an upload, and what was uploaded.
    NoteUpload = 62, "meta.note_upload", NoteUploadRequest => (), by MOVERS;
    /// A page of what was uploaded.
    ListUploaded = 63, "meta.list_uploaded", ListUploadedRequest => ListUploadedReply, by MOVERS;
    /// Does the same as `RemoveTree` if the user could remove each name in the tree (protocol TR4). Returns false and changes nothing if
    /// the tree has too many names to check them.
    RemoveSmallTree = 70, "meta.remove_small_tree", NameRequest => bool, by CLIENTS;
    /// Creates several files without names, for `Publish`.
    CreateUnnamed = 71, "meta.create_unnamed", CreateUnnamedRequest => Vec<Inode>, by CLIENTS;
    /// Gives a file without a name its length and its name, and ends its session (protocol TR7).
    Publish = 72, "meta.publish", PublishRequest => ChangedNames, by CLIENTS;
    /// Sets or removes the quota of a directory (protocol QU1). Returns false if its content needs `Recount`.
    SetQuota = 75, "meta.set_quota", SetLimitsRequest => bool, by ADMINS;
    /// The same for the limits of a cache directory (protocol TR6). Only for its owner.
    SetCache = 76, "meta.set_cache", SetLimitsRequest => bool, by CLIENTS;
    /// Counts a page of the names in a directory for the same limits as the directory (protocol QU4).
    Recount = 77, "meta.recount", RecountRequest => RecountReply, by CLIENTS;
    /// A page of the quotas and cache directories that follow the given one. The last page is empty.
    ListLimits = 78, "meta.list_limits", Option<LimitId> => Vec<LimitedDirectory>, by ADMINS;
    /// The quota for which an inode counts.
    GetQuota = 79, "meta.get_quota", InodeRequest => Option<LimitedDirectory>, by CLIENTS;
    /// Takes space in the quota of a file (protocol QU3). `None` if its bytes are not limited.
    Reserve = 80, "meta.reserve", ReserveRequest => Option<Reserved>, by CLIENTS;
    /// Notes that files of cache directories were used.
    NoteUses = 81, "meta.note_uses", Vec<(InodeId, CacheUse)> => (), by CLIENTS;
    /// Gives back what a file has reserved beyond the bytes of the request (protocol QU5).
    Unreserve = 82, "meta.unreserve", ReserveRequest => (), by CLIENTS;
    /// Says that the client has done what the notice `Fact::Unused` with this number asks for (protocol LE14).
    Answer = 83, "meta.answer", u64 => (), by CLIENTS;
    /// Finds the inodes of many names in one directory. The client must not cache the result.
    LookupAll = 84, "meta.lookup_all", NamesRequest => Vec<Option<Inode>>, by CLIENTS;
    /// Like `BeginBackup`, also on FoundationDB. Returns whether all pages will have one version, and the time in nanoseconds since 1970 (protocol CK1).
    BeginCheck = 85, "meta.begin_check", () => (bool, u64), by ADMINS;
    /// An inode as it is stored, with its writers. It recalls no lease (protocol CK4).
    InspectFile = 86, "meta.inspect_file", InodeRequest => Option<FileState>, by ADMINS;
    /// Marks a file as lacking chunks. Returns false if it has changed (protocol CK5).
    MarkLacking = 87, "meta.mark_lacking", MarkLackingRequest => bool, by ADMINS;
    /// Adds to a counter that is wrong (protocol CK5).
    CorrectCounter = 88, "meta.correct_counter", Correction => (), by ADMINS;
    /// Sums up a part of what is below a directory. It recalls no lease.
    SumUsage = 89, "meta.sum_usage", UsageRequest => UsageReply, by ADMINS;
    /// The quota or the cache that was set on this very directory.
    GetLimits = 97, "meta.get_limits", LimitId => Option<LimitedDirectory>, by ADMINS;
    /// Makes a tree with limits inside of a tree, or returns the one that has the name (protocol KU2). This and the following methods are for
    /// root in the outer tree (protocol KU4). Their changes are durable when they return.
    ProvideTree = 98, "meta.provide_tree", ProvideTreeRequest => InnerTree, by CLIENTS;
    /// The inner tree with this name, if there is one.
    FindInnerTree = 99, "meta.find_inner_tree", NameRequest => Option<InnerTree>, by CLIENTS;
    /// Raises the limits of an inner tree, and never lowers one (protocol KU5).
    RaiseLimits = 100, "meta.raise_limits", RaiseLimitsRequest => Option<InnerTree>, by CLIENTS;
    /// Like `RemoveTree`. Returns false and changes nothing if no inner tree has this name.
    RemoveInnerTree = 101, "meta.remove_inner_tree", NameRequest => bool, by CLIENTS;
}

/// The most names in a request of `LookupAll`.
pub const NAMES_MAX: usize = 256;

/// Refers to several names in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamesRequest {
    /// The directory.
    pub parent: InodeId,
    /// The names in it.
    pub names: Vec<Vec<u8>>,
}

/// Refers to a name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: Vec<u8>,
}

/// Refers to an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRequest {
    /// The inode.
    pub inode: InodeId,
}

/// Requests a capability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilityRequest {
    /// The file.
    pub inode: InodeId,
    /// The client is about to write. So the file loses its setuid bit and similar privileges now.
    pub writes: bool,
}

/// Requests a page of the files that have lost chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLackingRequest {
    /// The last file of the previous page.
    pub after: Option<InodeId>,
}

/// A page of the files that have lost chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LackingReply {
    /// The files, with their paths at the time of the restore.
    pub files: Vec<(InodeId, Vec<u8>)>,
    /// Whether there are more files.
    pub more: bool,
}

/// Refers to an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrRequest {
    /// The inode that has it.
    pub inode: InodeId,
    /// The name, including its namespace, as in `user.origin`.
    pub name: Vec<u8>,
}

/// How setxattr(2) treats existing and missing attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Sets the attribute in any case.
    Any,
    /// XATTR_CREATE: fails if the attribute exists.
    Create,
    /// XATTR_REPLACE: fails if the attribute does not exist.
    Replace,
}

/// Sets an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetXattrRequest {
    /// The inode.
    pub inode: InodeId,
    /// The name, including its namespace.
    pub name: Vec<u8>,
    /// The value: any bytes.
    pub value: Vec<u8>,
    /// How existing and missing attributes are treated.
    pub mode: XattrMode,
}

/// Sets the layout of files that are created in a directory from now on. New subdirectories inherit it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLayoutRequest {
    /// The directory.
    pub inode: InodeId,
    /// `None` stands for the configuration of the metadata server.
    pub layout: Option<LayoutWish>,
}

/// The wanted values of a directory's layout. For the others the current ones are kept, or those of the metadata
/// server's configuration are used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutWish {
    /// The chain table, which determines the chains and thereby the disks.
    pub table: Option<ChainTableId>,
    /// Bytes per chunk, a power of two.
    pub chunk_size: Option<u32>,
    /// How many chains each file is spread over.
    pub stripe_size: Option<u32>,
}

/// Takes or releases a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLockRequest {
    /// The file.
    pub inode: InodeId,
    /// The owner of the lock.
    pub owner: LockOwner,
    /// The requested change.
    pub change: LockChange,
    /// A program gets the refusal. So the server first asks the clients in the way whether they have closed the file (protocol LE14).
    pub is_last_attempt: bool,
}

/// A change of an owner's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// Takes a lock. It replaces the owner's locks in its range.
    Lock(FileLock),
    /// Releases all bytes from the first to the last one.
    Unlock(u64, u64),
}

/// Requests a conflicting lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetLockRequest {
    /// The file.
    pub inode: InodeId,
    /// The owner. Its own locks do not conflict.
    pub owner: LockOwner,
    /// The lock that the owner wants to take.
    pub lock: FileLock,
}

/// A new value for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The current time of the server.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

/// Which attributes to change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttrChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// The length. This truncates or extends the file.
    pub length: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// The flags among `InodeFlags::PROTECTING`. A request with them changes nothing else.
    pub flags: Option<InodeFlags>,
}

/// Changes attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttrRequest {
    /// The inode.
    pub inode: InodeId,
    /// The new attributes.
    pub change: AttrChange,
    /// The write session, if the request is for an open file. ftruncate(2) needs no permission.
    pub session: Option<SessionId>,
}

/// Creates or opens a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name. Empty for a file without a name (O_TMPFILE), which needs a session and ends with it, unless it gets a name by
    /// then.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the directory has a default ACL.
    pub umask: u32,
    /// O_EXCL: fails if the name exists.
    pub exclusive: bool,
    /// Opens the file for writing with this session.
    pub session: Option<SessionId>,
    /// The layout to use instead of the one of the directory.
    pub layout: Option<Layout>,
}

/// The result of `Create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateReply {
    /// The file.
    pub inode: Inode,
    /// If this request has created the file: the directory as it is afterwards.
    pub directory: Option<Inode>,
}

impl CreateReply {
    /// Whether this request has created the file.
    pub fn created(&self) -> bool {
        self.directory.is_some()
    }
}

/// The result of an operation that has added a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewName {
    /// The inode that the name refers to.
    pub inode: Inode,
    /// The directory as it is after the change.
    pub directory: Inode,
}

/// The result of an operation that removes or moves names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedNames {
    /// The directories of the names as they are after the change. One, if both names of a rename are in it.
    pub directories: Vec<Inode>,
    /// The inodes that had one of the names before. Their attributes have changed.
    pub inodes: Vec<InodeId>,
    /// The file that has lost its last name and is kept because the request contains a `Hold` for it.
    pub held: Option<InodeId>,
}

/// Opens a file. For O_TRUNC the client sends a `SetAttr` afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRequest {
    /// The inode.
    pub inode: InodeId,
    /// Open for reading. This checks the read permission.
    pub read: bool,
    /// Open for writing with this session.
    pub session: Option<SessionId>,
}

/// Opens a file to run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    /// The file.
    pub inode: InodeId,
    /// The session.
    pub session: SessionId,
}

/// A writer's report about a file's length (protocol L3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthReport {
    /// The highest offset that was written.
    pub end: u64,
    /// The truncate version that the writer has seen.
    pub truncate_version: TruncateVersion,
    /// There may be data beyond `end`, but the writer does not know it, because a write has failed, or a truncate by another client may
    /// have cut that data. The chains are asked for the length.
    pub ask_chains: bool,
    /// The writes may have created or filled holes, so the data in the chunks has to be counted.
    pub count_holes: bool,
    /// The modification time.
    pub modified: Modified,
    /// What programs have set without a request of its own.
    pub attributes: Option<DeferredAttributes>,
}

/// Ends a write session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseRequest {
    /// The file.
    pub inode: InodeId,
    /// The session.
    pub session: SessionId,
    /// The writer's report; `None` when nothing was written. With a report, mtime and ctime are set.
    pub length: Option<LengthReport>,
    /// The program may still use the file. If the file has no name any more, only the report counts and the session goes
    /// on: its end would remove the data. A report with an old truncate version is refused, and the session goes on too.
    pub keeps_removed: bool,
}

/// Reports a length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The file.
    pub inode: InodeId,
    /// The write session; `None` for a file that was opened for reading, for which fsync is allowed too.
    pub session: Option<SessionId>,
    /// The writer's report; `None` when nothing was written since the last one.
    pub length: Option<LengthReport>,
    /// Wait until everything is durable (fsync).
    pub durable: bool,
}

/// Creates a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MkdirRequest {
    /// The parent directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the parent has a default ACL.
    pub umask: u32,
}

/// Creates a symlink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SymlinkRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The path that it contains.
    pub target: Vec<u8>,
}

/// Creates a fifo, a socket or a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeNodeRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the directory has a default ACL.
    pub umask: u32,
    /// The kind of special file.
    pub kind: SpecialKind,
    /// The device number, as in `InodeData::Special`.
    pub device: u32,
}

/// Adds a name to an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRequest {
    /// The inode. It must not be a directory.
    pub inode: InodeId,
    /// If the file has no name: the session that keeps it.
    pub session: Option<SessionId>,
    /// The directory of the new name.
    pub parent: InodeId,
    /// The new name.
    pub name: Vec<u8>,
}

/// Keeps a file that loses its last name until the session is closed, because the calling client has it open (protocol
/// N6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The session to store if the file that loses its last name is one of `inodes`.
    pub session: SessionId,
    /// Files that the client has open.
    pub inodes: Vec<InodeId>,
    /// The file that the client expects to remove. Its programs cannot open this file until the reply has arrived. Before another file is
    /// removed, the client is asked like all others (protocol DU8).
    pub expected: Option<InodeId>,
}

/// Removes a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlinkRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// Keeps the removed file if the client has it open. `None` if the client has no file open, and expects none.
    pub hold: Option<Hold>,
}

/// How rename treats the new name (renameat2(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces an existing file or empty directory.
    Replace,
    /// RENAME_NOREPLACE: fails if the new name exists.
    NoReplace,
    /// RENAME_EXCHANGE: exchanges the two names, which must both exist.
    Exchange,
    /// RENAME_WHITEOUT: like `Replace`, but the old name gets a whiteout, with which an overlay marks a removed file.
    ReplaceAndWhiteout,
    /// The same with RENAME_NOREPLACE.
    NoReplaceAndWhiteout,
}

impl RenameMode {
    /// Whether what has the new name is removed.
    pub fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::ReplaceAndWhiteout)
    }

    /// Whether the old name gets a whiteout.
    pub fn leaves_whiteout(self) -> bool {
        matches!(self, Self::ReplaceAndWhiteout | Self::NoReplaceAndWhiteout)
    }
}

/// Renames a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenameRequest {
    /// The old directory.
    pub parent: InodeId,
    /// The old name.
    pub name: Vec<u8>,
    /// The new directory.
    pub new_parent: InodeId,
    /// The new name.
    pub new_name: Vec<u8>,
    /// How the new name is treated.
    pub mode: RenameMode,
    /// Keeps the replaced file if the client has it open. `None` if the client has no file open, and expects none.
    pub hold: Option<Hold>,
}

/// Requests a page of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirRequest {
    /// The directory.
    pub inode: InodeId,
    /// Return the names after this one; empty for the first page. This works as a stable cursor, because entries are
    /// sorted in byte order.
    pub after: Vec<u8>,
    /// The most entries to return.
    pub limit: u32,
    /// Return the inodes as well (readdirplus).
    pub attributes: bool,
}

/// An entry in a page of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirEntry {
    /// The name.
    pub name: Vec<u8>,
    /// The directory entry.
    pub dentry: Dentry,
    /// The inode, if it was requested. Files can have none while another client writes one of them (protocol DU2).
    pub inode: Option<Inode>,
}

/// A page of a directory. The client adds `.` and `..`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirReply {
    /// The entries in byte order of their names.
    pub entries: Vec<ReadDirEntry>,
    /// Whether there are more entries.
    pub more: bool,
    /// The parent directory, for `..`.
    pub parent: InodeId,
}

/// The result of statfs(2). Sizes are divided by the number of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatFsReply {
    /// Total bytes.
    pub capacity_bytes: u64,
    /// The free bytes of all disks.
    pub free_bytes: u64,
    /// The part of them that new files can use if their directory has no layout. A chain takes no more than its fullest disk.
    pub available_bytes: u64,
    /// The approximate number of inodes.
    pub inode_count: u64,
    /// Chains that may soon refuse new chunks, because one of their disks is nearly full.
    pub full_chains: Vec<ChainId>,
    /// Chains with a disk that could be full within seconds. They include `full_chains`.
    pub filling_chains: Vec<ChainId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_need_inodes_too() {
        let needed = |keys: &[&str]| {
            let object = |key: &&str| ListedObject {
                key: (*key).to_owned(),
                length: 0,
                etag: String::new(),
                modified_ns: 0,
            };
            inodes_needed(&keys.iter().map(object).collect::<Vec<_>>())
        };
        assert_eq!(needed(&[]), 0);
        assert_eq!(needed(&["a", "b"]), 2);
        // The files b, d, e and f, and the directories a, a/c and b.
        assert_eq!(needed(&["a/", "a/b", "a/c/d", "a/c/e", "b/f"]), 7);
    }
}
