//! The methods and messages of the metadata service. Names are bytes, because Linux does not define
//! an encoding. Retries of changes with the same `Caller::request` take effect only once
//! (protocol N2).

mod attributes;
mod checks;
mod data_sets;
mod delegations;
mod edits;
mod files;
mod filesets;
mod leases;
mod limits;
mod names;
mod peers;
mod publishing;
mod trees;

pub use self::{
    attributes::{
        AttrChange, InodeRequest, LayoutWish, SetAttrRequest, SetLayoutRequest, SetTime,
        SetXattrRequest, StatFsReply, XattrMode, XattrRequest,
    },
    checks::{Correction, FileState, MarkLackingRequest, UsageReply, UsageRequest},
    data_sets::{
        AddDataSetRequest, BindUploadRequest, ChangeDataSetRequest, CheckUploadReply,
        CheckUploadRequest, CountUseRequest, DataSetChange, Described, IMPORTED_MAX, ImportReply,
        ImportRequest, LISTED_MAX, ListObjectsReply, ListObjectsRequest, ListRemovedReply,
        ListUploadedReply, ListUploadedRequest, ListedObject, NoteUploadRequest, PruneRequest,
        PublishCopyRequest, inodes_needed,
    },
    delegations::{
        Deferred, DeferredChange, EPOCH, FileStep, LOG_BATCH_MAX, LogEntry, NewFile,
        PRIVATE_BYTES_MAX, RUN_LENGTH, RecallUnitsRequest, RefusedDataRequest, ReservedIds,
        UNITS_MAX, UnitQuotas, WriteBackReply, WriteBackRequest,
    },
    edits::{EDITS_MAX, ENTRIES_MAX, Edit, EditChange},
    files::{
        CapabilityRequest, CloseRequest, GetLockRequest, JournalEntry, LackingReply,
        LayerCapabilityRequest, LengthReport, ListLackingRequest, LockChange, Loss, OpenRequest,
        RunRequest, SetLockRequest, SetUnfinishedRequest, ShareRequest, SyncRequest, ThawRequest,
    },
    filesets::{
        At, AtDirectory, CloneProgress, CloneRequest, DiffEntry, DiffPage, DiffRequest, Difference,
        FilesetChange, FilesetPage, FilesetsRequest, PageAt, PolicyPage, ProvideCloneRequest,
        RestoreAction, RestoreRequest, RestoreStep, SnapshotPage, TrashPage, TrashRestored,
        TrashSelection, TrashWanted,
    },
    leases::{Away, FollowReply, FollowRequest, GiveBackRequest, ReclaimRequest, StillOpen},
    limits::{CacheUse, ReserveRequest, Reserved, SetLimitsRequest, USES_MAX},
    names::{
        ChangedNames, CreateReply, CreateRequest, Hold, LinkRequest, MakeNodeRequest, MkdirRequest,
        NAMES_MAX, NameRequest, NamesRequest, NewName, ROOTS_MAX, ReadDirEntry, ReadDirReply,
        ReadDirRequest, RenameMode, RenameRequest, SMALL_DIRECTORY_MAX, SymlinkRequest,
        UnlinkRequest, WholeDirectory,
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
    fileset::{Conversion, Destination, FilesetInfo, Policy, SnapshotInfo, Transfer},
    id::{ClientId, InodeId, LockOwner},
    namespace::{
        data_set::{DataSet, DataSetUse},
        inode::Inode,
        limit::{LimitId, LimitedDirectory},
        lock::FileLock,
        upload::Upload,
    },
    rpc::{
        backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
        callers::{ADMINS, CLIENTS, META, MOVERS, STORAGE, VIEWERS},
        methods,
    },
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
    /// Reports a length (periodically, and for fsync).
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
    /// fcntl(F_SETLK), flock: takes or releases a lock. Fails with `Locked` when another owner has
    /// a conflicting lock.
    SetLock = 21, "meta.set_lock", SetLockRequest => (), by CLIENTS;
    /// fcntl(F_GETLK): finds a lock that conflicts with the given one.
    GetLock = 22, "meta.get_lock", GetLockRequest => Option<FileLock>, by CLIENTS;
    /// Waits until no other owner has a conflicting lock, or for a few seconds. Takes no lock.
    /// Returns whether there is none.
    AwaitLock = 25, "meta.await_lock", GetLockRequest => bool, by CLIENTS;
    /// Opens a file to run it as a program. It stores a session that keeps other clients from
    /// writing the file. `Close` ends it.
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
    /// A page of the files that have lost chunks, found when the namespace was restored from a
    /// backup. Only for the superuser.
    ListLacking = 33, "meta.list_lacking", ListLackingRequest => LackingReply, by ADMINS;
    /// Makes holes of the chunks that a file has lost, so that it can be read. Only for the
    /// superuser.
    AcceptLoss = 34, "meta.accept_loss", InodeRequest => Inode, by ADMINS;
    /// Records that a backup is complete. The argument is the time of its version, in nanoseconds
    /// since 1970. Only for the superuser.
    NoteBackup = 35, "meta.note_backup", u64 => (), by ADMINS;
    /// The time of the newest complete backup.
    LastBackup = 36, "meta.last_backup", () => Option<u64>, by VIEWERS;
    /// Makes an empty directory the top of a tree (protocol AU21).
    CreateTree = 37, "meta.create_tree", InodeRequest => Inode, by ADMINS;
    /// Renews what the client may know without asking, and waits for a moment for notices of
    /// changes (protocol LE3).
    Follow = 91, "meta.follow", FollowRequest => FollowReply, by CLIENTS;
    /// Makes the clients of another server give up what a transaction is about to change
    /// (protocol MS4). `None` if that server is not the process that the request names.
    Tell = 92, "meta.tell", TellRequest => Option<Vec<Reader>>, by META;
    /// Ends what a `Tell` or an `Admit` has begun (protocol MS5).
    Done = 93, "meta.done", DoneRequest => (), by META;
    /// Makes a client of another server give back write leases (protocol CL17). `None` if the
    /// client has left that server.
    Recall = 94, "meta.recall", RecallRequest => Option<RecallReply>, by META;
    /// Asks clients of another server for locks or spare bytes (protocol MS10). The result is
    /// whether any has answered.
    Ask = 95, "meta.ask", AskRequest => bool, by META;
    /// Lets an operation add to a quota or cache that is nearly full, until `Done` (protocol MS10).
    Admit = 96, "meta.admit", AdmitRequest => crate::limit::Amount, by META;
    /// Gives back a write lease: the server knows of everything that the client has written to the
    /// file (protocol CL17).
    GiveBack = 41, "meta.give_back", GiveBackRequest => (), by CLIENTS;
    /// Checks whether a mount of 0.3.0 may send old data (protocol CL17). False if another client
    /// has changed the file, or has it open for writing.
    Reclaim = 90, "meta.reclaim", ReclaimRequest => bool, by CLIENTS;
    /// Reports and closes of a mount of 0.3.0 (protocol CL17). Each result is `None`, so the mount
    /// sends each entry as a request of its own.
    Batch = 130, "meta.batch", Vec<JournalEntry> => Vec<Option<Inode>>, by CLIENTS;
    /// A capability with all rights that the caller's grant has to the chunks of a file
    /// (protocol AU12). `None` if the caller has no grant.
    GetCapability = 43, "meta.get_capability", CapabilityRequest => Option<Capability>, by CLIENTS;
    /// The attributes of a file, and whether another client has it open for writing or a truncate
    /// is under way.
    GetWriters = 64, "meta.get_writers", InodeRequest => (Inode, bool), by CLIENTS;
    /// Binds a new directory to a bucket, or changes the options of a data set that exists
    /// (protocol DS1). This and the following methods are only for the superuser.
    AddDataSet = 50, "meta.add_data_set", AddDataSetRequest => DataSet, by ADMINS;
    /// All data sets, and how much they were used.
    ListDataSets = 51, "meta.list_data_sets", () => Vec<(DataSet, DataSetUse)>, by MOVERS.and(VIEWERS);
    /// Processes a page of a listing of the bucket: adds, replaces and counts files.
    ImportObjects = 52, "meta.import_objects", ImportRequest => ImportReply, by MOVERS;
    /// Begins or ends work on a data set.
    ChangeDataSet = 53, "meta.change_data_set", ChangeDataSetRequest => DataSet, by MOVERS.and(ADMINS);
    /// Removes some files of a data set that is being removed. `None` if it does not exist any
    /// more.
    PruneDataSet = 54, "meta.prune_data_set", InodeRequest => Option<DataSet>, by MOVERS;
    /// Adds to what is known about the use of a data set. For all users.
    CountUse = 55, "meta.count_use", CountUseRequest => (), by CLIENTS;
    /// A page of the files of a data set in the order of their keys.
    ListObjects = 56, "meta.list_objects", ListObjectsRequest => ListObjectsReply, by MOVERS.and(ADMINS);
    /// Removes files whose objects have vanished. Returns how many of the keys it has looked at,
    /// from the first one on.
    PruneObjects = 57, "meta.prune_objects", PruneRequest => u32, by MOVERS;
    /// Says what up to `LISTED_MAX` inodes stand for. `None` for one that does not exist or belongs
    /// to no data set. The last ones can be missing.
    DescribeObjects = 58, "meta.describe_objects", Vec<InodeId> => Vec<Option<Described>>, by MOVERS;
    /// Replaces a file of a data set by a copy that programs can change (protocol DS24).
    PublishCopy = 59, "meta.publish_copy", PublishCopyRequest => (), by MOVERS;
    /// Begins a session that keeps a file if it is removed, and that hinders no program
    /// (protocol DS14). `Close` ends it. Returns false for a file that can be executed, which gets
    /// none.
    KeepFile = 65, "meta.keep_file", RunRequest => bool, by MOVERS;
    /// Whether files are in the bucket. `None` if the directory is not uploaded. For all users.
    CheckUpload = 66, "meta.check_upload", CheckUploadRequest => Option<CheckUploadReply>, by CLIENTS;
    /// The objects of a data set that have to be removed from the bucket (protocol DS26). For all
    /// users who may list its directories.
    ListRemoved = 67, "meta.list_removed", ListUploadedRequest => ListRemovedReply, by CLIENTS;
    /// Says that the writer of a session has died on a client that lives (protocol DS30).
    SetUnfinished = 68, "meta.set_unfinished", SetUnfinishedRequest => (), by CLIENTS;
    /// Lets the finished files of a directory appear in a bucket (protocol DS14), or ends that if
    /// there is no target.
    BindUpload = 60, "meta.bind_upload", BindUploadRequest => (), by ADMINS;
    /// All uploads.
    ListUploads = 61, "meta.list_uploads", () => Vec<Upload>, by MOVERS.and(VIEWERS);
    /// Notes the state of an upload, and what was uploaded.
    NoteUpload = 62, "meta.note_upload", NoteUploadRequest => (), by MOVERS;
    /// A page of what was uploaded.
    ListUploaded = 63, "meta.list_uploaded", ListUploadedRequest => ListUploadedReply, by MOVERS;
    /// Does the same as `RemoveTree` if the user could remove each name in the tree (protocol TR4).
    /// Returns false and changes nothing if the tree has too many names to check them.
    RemoveSmallTree = 70, "meta.remove_small_tree", NameRequest => bool, by CLIENTS;
    /// Creates several files without names, for `Publish`.
    CreateUnnamed = 71, "meta.create_unnamed", CreateUnnamedRequest => Vec<Inode>, by CLIENTS;
    /// Gives a file without a name its length and its name, and ends its session (protocol TR7).
    Publish = 72, "meta.publish", PublishRequest => ChangedNames, by CLIENTS;
    /// Sets or removes the quota of a directory (protocol QU1). Returns false if its content needs
    /// `ContinueCount`.
    SetQuota = 75, "meta.set_quota", SetLimitsRequest => bool, by ADMINS;
    /// Sets or removes the limits of a cache directory (protocol TR6). Returns false if its content
    /// needs `ContinueCount`. Only for its owner.
    SetCache = 76, "meta.set_cache", SetLimitsRequest => bool, by CLIENTS;
    /// Makes one step of the count that follows when limits begin or end (protocol QU4). Returns
    /// the names that were visited so far, or `None` at the end.
    ContinueCount = 77, "meta.continue_count", LimitId => Option<u64>, by CLIENTS;
    /// A page of the quotas and cache directories that follow the given one. The last page is
    /// empty.
    ListLimits = 78, "meta.list_limits", Option<LimitId> => Vec<LimitedDirectory>, by ADMINS;
    /// The innermost quota of an inode, with no more free space than the outer ones have.
    GetQuota = 79, "meta.get_quota", InodeRequest => Option<LimitedDirectory>, by CLIENTS;
    /// Takes space in the quota of a file (protocol QU3). `None` if its bytes are not limited.
    Reserve = 80, "meta.reserve", ReserveRequest => Option<Reserved>, by CLIENTS;
    /// Notes that files of cache directories were used.
    NoteUses = 81, "meta.note_uses", Vec<(InodeId, CacheUse)> => (), by CLIENTS;
    /// Gives back what a file has reserved beyond the bytes of the request (protocol QU5).
    Unreserve = 82, "meta.unreserve", ReserveRequest => (), by CLIENTS;
    /// Says that the client has done what the notice `Fact::Unused` with this number asks for
    /// (protocol LE14).
    Answer = 83, "meta.answer", u64 => (), by CLIENTS;
    /// Finds the inodes of many names in one directory. The client must not cache the result.
    LookupAll = 84, "meta.lookup_all", NamesRequest => Vec<Option<Inode>>, by CLIENTS;
    /// Like `BeginBackup`, also on FoundationDB. Returns whether all pages will have one version,
    /// and the time in nanoseconds since 1970 (protocol CK1).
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
    /// Makes a tree with limits inside of a tree, or returns the one that has the name
    /// (protocol KU2). This and the following methods are for root in the outer tree
    /// (protocol KU4).
    ProvideTree = 98, "meta.provide_tree", ProvideTreeRequest => InnerTree, by CLIENTS;
    /// The inner tree with this name, if there is one.
    FindInnerTree = 99, "meta.find_inner_tree", NameRequest => Option<InnerTree>, by CLIENTS;
    /// Raises the limits of an inner tree, and never lowers one (protocol KU5).
    RaiseLimits = 100, "meta.raise_limits", RaiseLimitsRequest => Option<InnerTree>, by CLIENTS;
    /// Like `RemoveTree`. Returns false and changes nothing if no inner tree has this name.
    RemoveInnerTree = 101, "meta.remove_inner_tree", NameRequest => bool, by CLIENTS;
    /// Gives a file a top layer that the caller may write (protocol LY6).
    Thaw = 102, "meta.thaw", ThawRequest => Inode, by CLIENTS;
    /// copy_file_range(2): gives the layers of one file to another one (protocol LY11). Returns the
    /// destination. `None` if the bytes have to be copied.
    ShareLayers = 103, "meta.share_layers", ShareRequest => Option<Inode>, by CLIENTS;
    /// Like `GetCapability`, for a layer of a file (protocol LY10).
    GetLayerCapability = 104, "meta.get_layer_capability", LayerCapabilityRequest => Option<Capability>, by CLIENTS;
    /// Whether a file, a snapshot or the trash has the layer with this id, or a mount has reserved
    /// it.
    IsLayerUsed = 105, "meta.is_layer_used", InodeRequest => bool, by ADMINS;
    /// Which of up to 256 ids are those of files or layers that were removed for good (GW1).
    FindGone = 129, "meta.find_gone", Vec<InodeId> => Vec<InodeId>, by STORAGE;
    /// Makes a directory a fileset if it is none, and changes its settings (protocol VO1). The text
    /// becomes its label.
    SetFileset = 106, "meta.set_fileset", At<(FilesetChange, String)> => FilesetInfo, by CLIENTS;
    /// The fileset whose top this directory is.
    GetFileset = 107, "meta.get_fileset", At<()> => Option<FilesetInfo>, by CLIENTS;
    /// Makes the top of a fileset an ordinary directory again.
    RemoveFileset = 108, "meta.remove_fileset", At<()> => (), by CLIENTS;
    /// A page of the filesets.
    ListFilesets = 109, "meta.list_filesets", FilesetsRequest => FilesetPage, by VIEWERS;
    /// Takes a snapshot with this name of a fileset (protocol SN1).
    CreateSnapshot = 110, "meta.create_snapshot", At<Vec<u8>> => SnapshotInfo, by CLIENTS;
    /// Removes the snapshot with this name (protocol SN7).
    RemoveSnapshot = 111, "meta.remove_snapshot", At<Vec<u8>> => (), by CLIENTS;
    /// A page of the snapshots of a fileset whose names follow this one.
    ListSnapshots = 112, "meta.list_snapshots", At<Vec<u8>> => SnapshotPage, by CLIENTS;
    /// Compares pages of directories at two times (protocol SN11).
    DiffSnapshots = 113, "meta.diff_snapshots", At<DiffRequest> => Vec<DiffPage>, by CLIENTS;
    /// Makes a clone in a directory, or begins one that takes several steps (protocol CL1).
    BeginClone = 114, "meta.begin_clone", At<CloneRequest> => CloneProgress, by CLIENTS;
    /// The next step of the clone with this id (protocol CL6). With true, the clone is given up.
    ContinueClone = 115, "meta.continue_clone", At<(InodeId, bool)> => CloneProgress, by CLIENTS;
    /// A page of what was removed from a directory (protocol TS3).
    ListTrash = 116, "meta.list_trash", At<PageAt> => TrashPage, by CLIENTS;
    /// Gives removed files and directories their names back. The reply has the entry of a single
    /// name.
    RestoreTrash = 117, "meta.restore_trash", At<(PageAt, TrashWanted)> => (TrashPage, TrashRestored), by CLIENTS;
    /// Like `ListTrash`, and removes the entries of the page for good.
    EmptyTrash = 118, "meta.empty_trash", At<PageAt> => TrashPage, by CLIENTS;
    /// Like `ProvideTree`, with the content of another inner tree (protocol KU26).
    ProvideClone = 119, "meta.provide_clone", ProvideCloneRequest => InnerTree, by CLIENTS;
    /// Chooses the table to which the files of a fileset are converted, or none (protocol EC11).
    /// Only root may do this.
    SetConversion = 120, "meta.set_conversion", At<Option<Destination>> => (), by CLIENTS;
    /// That table, and how far the files are.
    GetConversion = 121, "meta.get_conversion", At<()> => Option<Conversion>, by CLIENTS;
    /// Makes the first steps of a restore, at least one, and returns their number (protocol HI3).
    RestoreSnapshot = 122, "meta.restore_snapshot", At<RestoreRequest> => usize, by CLIENTS;
    /// The directories at or below this one that have a policy (protocol CP7). The page begins
    /// after this position.
    ListPolicies = 123, "meta.list_policies", At<(Policy, Vec<InodeId>)> => PolicyPage, by CLIENTS;
    /// The quota and the cache that were set on this very directory.
    GetOwnLimits = 124, "meta.get_own_limits", At<()> => Vec<LimitedDirectory>, by CLIENTS;
    /// Replaces the first state of a copy at another site by the second one (protocol CP4).
    RecordTransfer = 125, "meta.record_transfer", At<[Option<Transfer>; 2]> => Option<Transfer>, by CLIENTS;
    /// The files that these clients have locked, or have open for writing.
    ListHeld = 126, "meta.list_held", Vec<ClientId> => Vec<InodeId>, by ADMINS;
    /// Ends the locks, sessions and write leases of evicted clients (protocol FA4).
    ReleaseHeld = 127, "meta.release_held", Vec<ClientId> => (), by ADMINS;
    /// Keeps the locks of a client that has a session again. Returns those that are gone (HM4).
    RenewLocks = 128, "meta.renew_locks", Vec<(InodeId, LockOwner)> => Vec<(InodeId, LockOwner)>, by CLIENTS;
    /// Commits the next entries of the write-back log of a mount (protocol DG6).
    WriteBack = 131, "meta.write_back", WriteBackRequest => WriteBackReply, by CLIENTS;
    /// Keeps the mark of a file whose data the chains have not taken, or clears it. Returns false
    /// if the data is not needed any more (protocol DG15).
    RefusedData = 132, "meta.refused_data", RefusedDataRequest => bool, by CLIENTS;
    /// Recalls delegations from a client of another server (protocol DG3). Returns for how many
    /// milliseconds that client has been silent. `None` if it has left that server.
    RecallUnits = 133, "meta.recall_units", RecallUnitsRequest => Option<u64>, by META;
    /// Lists small directories and those below them, depth first, as far as one reply holds them
    /// (protocol LE15).
    ReadTree = 134, "meta.read_tree", Vec<InodeId> => Vec<WholeDirectory>, by CLIENTS;
}
