//! The planted mistakes. Each leaves out one part of a rule, and the search must find a violation.
//! So each shows that this part is needed, and that the invariants notice when it is missing.

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mistake {
    // Epochs and grants (DG1).
    ForgetsEndedEpoch,
    GrantsTwice,
    GrantKeepsLeases,

    // Only the holder's batches change a delegated unit (DG3).
    ChangeReadsWithoutConflict,
    HolderSkipsRecall,
    ReadSkipsRecall,
    UsesRecalledGrant,

    // What the mount may defer (DG4).
    DefersWithoutTerm,
    DefersWithoutGroup,
    DefersWithoutCheck,
    DefersRenameOfCommittedFile,
    ReusesRemovedName,

    // Changes commit once and in order, and a batch never waits (DG6).
    RepeatsCommittedEntries,
    SkipsFailedChange,
    BatchReadsWithoutConflict,
    BatchWaitsForOtherHolder,
    BatchWaitsForPause,
    SenderSharesChannel,

    // Private files (DG7).
    ClosesTakenFileEarly,
    DropsBufferBeforeCommit,

    // Nothing overtakes a deferred change (DG9, DG10).
    RequestOvertakesLog,
    WriteOvertakesLog,
    FsyncOvertakesLog,
    FsyncIgnoresRefusedData,
    FsyncKeepsGroup,

    // The next process (DG12).
    HandoverResendsData,
    HandoverRetakesCreate,

    // A reserved id is neither gone nor an orphan (DG13).
    ReservationEndsAtExpiry,
    HorizonReadsTwice,
    AbandonsIdsWithoutCollector,

    // Chains that refuse data (DG15).
    LogWaitsForChain,
    RefusedDataFails,
    CommitsWithoutMark,
    ServerRenamesMarkedFile,

    // Snapshots (DG16).
    SnapshotIgnoresNewDirectory,
    ExpiredEpochAddsWork,

    // Silent holders (DG17, DG18).
    EpochOutlivesTerm,
    LookupWaitsForExpiry,
    MissingNameSkipsHolder,
    SilenceOutlivesEpoch,
    IgnoresClientRecord,
    TakesOverBeforeTermsEnd,
    ExpiryReadsWithoutConflict,

    // Revocation (DG19).
    RevokesBeforeExpiry,
    FreeNameIsEnough,

    // Recovery and the fence (DG20, DG21).
    NoFence,
    FenceKeepsWrites,
    FenceDropsRefusedData,
    HandoverLiftsFence,
}
