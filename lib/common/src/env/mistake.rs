//! The mistakes that tests plant in the product's code, to prove that their checks would find them.
//!
//! The code asks `Env::makes_mistake` where it could make one, so a search for a variant finds its
//! place. Only `Env::seeded_with` plants a mistake. A real process never makes one.

/// A deliberate violation of one rule of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    // Chains and storage nodes.
    /// A node keeps answering when its lease has expired (M4).
    SkipLease,
    /// An update that the successor did not accept is committed as if there were no successor
    /// (W11).
    AcknowledgeEarly,
    /// A read returns a pending version (D2).
    ServePending,
    /// The retry of an update runs again (W2).
    ForgetChannels,
    /// The version of a removed chunk is forgotten, so a late message about the chunk is accepted
    /// (W12).
    ForgetFloors,
    /// A resync skips a range of chunks although the digests of the two targets differ.
    TrustAnyDigest,
    /// The engine reuses the slot of a replaced version before the change is durable (E5).
    ReuseEarly,

    // Moves and failures of targets.
    /// A move takes the old target out of service before the new one serves (OP3).
    HandOverEarly,
    /// A chain gets another move before its first one has ended (OP1).
    SecondMove,
    /// The old target of a move is resynced and serves again before it is removed (OP3).
    ResyncOldTarget,
    /// A node deletes the targets that the map lacks (OP4).
    DeleteUnlisted,
    /// A node reports a target as deleted before that is durable.
    ReportDeletionEarly,
    /// Two copies to one disk begin together, and their space is counted once (OP9).
    ShareSpace,
    /// A chain continues without a target that has left, before another one was heard from (OP16).
    SkipHeartbeat,
    /// A chain serves again with the first of its last serving targets that returns.
    TrustFirstDisk,

    // Files, leases and access.
    /// A client uses a cached name after a notice about it (LE4).
    KeepName,
    /// A client caches a reply although a notice has arrived since the request (LE4).
    KeepOvertakenReply,
    /// A client keeps answers of an earlier term (UN4).
    KeepOtherTerm,
    /// A removal that has waited for long does not ask again which clients have the file open
    /// (LE5).
    AskOnce,
    /// A close returns before the data and the length are stored (CL11).
    CloseEarly,
    /// A client gives back the right to manage locks before others can see what
    /// it has written (LE9).
    ReturnEarly,
    /// A new metadata server does not wait for the terms of the previous one (LE7).
    ForgetTerms,
    /// A client releases a lock before others can see what it has written (N9).
    UnlockEarly,
    /// A client that was cut off does not check whether others have written since (LE12).
    SendOldData,
    /// The metadata server answers before it has synced a commit (DU7).
    SyncLater,
    /// A storage node serves reads without checking their capabilities (AU14).
    SkipCapability,
    /// The removal of a key returns before the servers have confirmed it (AU4).
    SkipConfirmation,

    // Several metadata servers on one store.
    /// A lease is granted although its mark is not stored (MS2).
    GrantWithoutMark,
    /// A lease is granted although its mark was stored only after the request read (MS2).
    MarkAfterRead,
    /// A transaction joins a round whose version was requested before it began (RO1).
    ReuseSnapshot,
    /// A change does not conflict with a new mark (MS3).
    MarksWithoutConflict,
    /// A change is announced only to the servers that have marked its first unit (MS4).
    TellFirstUnit,
    /// A server confirms the change of another server before its own clients have (MS4).
    AnswerTellEarly,
    /// A server grants a lease before the change of another server has ended (MS4).
    GrantBeforeDone,
    /// A commit with an unknown outcome counts as ended, so it can take effect after leases were
    /// granted again (MS5).
    DoneAfterUnknown,
    /// A mark stays in use after a change with an unknown outcome, which can therefore still take
    /// effect (MS5).
    KeepDoubtedMark,
    /// A mark is removed while a client has a lease that rests on it (MS6).
    ClearHeldMark,
    /// The removal of a mark has no conflict, so it can remove a mark that is in use again (MS6).
    ClearWithoutConflict,
    /// A server renews its record although other servers have retired it (MS7).
    RenewWhenRetired,
    /// The record of a server is removed while its clients have terms (MS8).
    RemoveRecordEarly,

    // The namespace on the chains.
    /// An entry is written although the log does not end there (NL4).
    AppendAnywhere,
    /// A server answers reads and grants terms although its appends do not succeed (NL3).
    ReadWithoutLog,

    // Layers.
    /// A top layer is frozen without a seal, so it can still change (LY5).
    FreezeWithoutSeal,
    /// A head accepts an update of a sealed layer (LY4).
    WriteSealed,
    /// A seal does not wait for the updates that are under way (LY4).
    SealWithoutWaiting,
    /// The retry of an update that has run is refused, and runs again in the next top layer (LY4).
    SealBeforeTags,
    /// A top layer is sealed only on its first chain (LY5).
    SealOneChain,
    /// A top layer is sealed only on the chains that its known length reaches (LY5).
    SealBelowLength,
    /// A layer that was frozen without a seal does not get one later (LY5).
    NoLateSeal,
    /// A node serves a client that still takes a sealed layer for the top (LY9).
    ReadSealed,
    /// A client keeps reading with an old stack (LY9).
    KeepStack,
    /// A removed chunk of a retired layer is read as a hole (LY8).
    RetiredIsHole,
    /// A layer that a chain has forgotten counts as one without chunks (GW1).
    ForgottenIsNew,
    /// A chunk is copied to the top layer although another client has done that (LY3).
    CopyUpAgain,
    /// A truncate leaves the limits of frozen layers as they are (LY7).
    CutOnlyTop,
    /// A frozen file gets the length that writers have reported, not that of its chunks (LY5).
    LengthFromReports,
    /// A file is frozen in the record of its clone, but not in that of the source (LY8).
    FillLeavesSource,
    /// A merge overlooks a truncate that has happened meanwhile (RW4).
    SwapForgetsLimit,
    /// A merge installs its layer although it has lost its reference to it (RW4).
    SwapWithoutReference,

    // Filesets and snapshots.
    /// A snapshot does not wait for the walks of its fileset (SN1).
    SnapshotDuringWalk,
    /// A snapshot does not wait until the files with writers are frozen (SN2).
    SnapshotWithWriters,
    /// A snapshot overlooks a writer that has lost its session, whose updates can still arrive
    /// (SN2).
    ForgetLostSession,
    /// A file with several names loses the filesets of its other names (VO2).
    LinkForgetsFilesets,
    /// A directory can be moved out of its fileset (VO3).
    DirectoryLeaves,
    /// The content of a moved directory does not join its new filesets (VO3).
    RenameWithoutWalk,
    /// A saved record is removed although an older snapshot needs it (SN7).
    DropHistory,

    // Erasure coding.
    /// A client reads zeros for a shard that its member lacks (EC5).
    MissingShardIsHole,
    /// A coded layer replaces the replicas although not all of its shards are stored (RW3).
    GiveUpReplicasEarly,
    /// A rebuild ends although too few other members serve to show all stripes (EC8).
    RebuildFromStaleMember,

    // Partial failures.
    /// A chain goes on without a target that is set aside, before it has stepped down (GR4).
    SkipStepDown,
    /// A target is reopened while an earlier update still runs (GR6).
    ReopenEarly,
    /// An old request runs although its result may have been removed (HM3).
    RunOldRequest,
    /// A client that returns relies on its locks without asking whether they still exist (HM4).
    TrustOldLocks,
    /// The write of a killed program is repeated instead of cancelled (HM6).
    RepeatAbandoned,
    /// A storage node accepts the requests of an evicted client (FA4).
    ServeEvicted,
}
