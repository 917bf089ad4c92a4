//! The scenarios: a program for each mount, the faults that can happen, and the planted mistakes
//! that must be found there. Several small searches are much cheaper than one that has everything.
//!
//! A program asks for each empty group at most once, because ids are never used twice.

use super::{
    faults::Fault::{self, *},
    mistakes::Mistake::{self, *},
    namespace::{
        Call::{self, *},
        Change::*,
        DIR_D, DIR_E,
        File::*,
        GROUP_FG, GROUP_H, GROUP_OLD,
        Name::*,
    },
};

pub struct Scenario {
    pub name: &'static str,
    pub programs: [&'static [Call]; 2],
    pub faults: &'static [Fault],
    /// How many faults happen in one run at most.
    pub fault_limit: u8,
    /// Whether `d/e` exists at the start.
    pub has_e: bool,
    /// Without expiry, a call that returns has waited for a term at most.
    pub has_expiry: bool,
    pub has_collector: bool,
    /// Whether servers go on recalling units that a mount is already returning. The mount ignores
    /// such recalls, and they double the number of states.
    pub has_needless_recalls: bool,
    pub mistakes: &'static [Mistake],
}

const DEFAULT: Scenario = Scenario {
    name: "",
    programs: [&[], &[]],
    faults: &[],
    fault_limit: 2,
    has_e: true,
    has_expiry: true,
    has_collector: false,
    has_needless_recalls: false,
    mistakes: &[],
};

pub const ALL: &[Scenario] = &[
    Scenario {
        name: "a copy beside a reader",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Close(F),
                Write(F, 2),
                Close(F),
                FsyncDirectory,
            ],
            &[Lookup(Y), List(DIR_D)],
        ],
        faults: &[Timeout, TermLapses, Handover, HostDies],
        mistakes: &[
            GrantKeepsLeases,
            ReadSkipsRecall,
            UsesRecalledGrant,
            DefersWithoutTerm,
            RepeatsCommittedEntries,
            ClosesTakenFileEarly,
            FsyncOvertakesLog,
            HandoverRetakesCreate,
            MissingNameSkipsHolder,
            EpochOutlivesTerm,
            ForgetsEndedEpoch,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a lock file guards a counter",
        programs: [
            &[
                Do(Open(X, Old)),
                Acquire(DIR_E | GROUP_FG),
                Do(Create(Z, F)),
                Write(Old, 2),
                Close(Old),
                Do(Unlink(Z)),
            ],
            &[
                Do(Create(Z, H)),
                Do(Open(X, Old)),
                Write(Old, 2),
                Close(Old),
                Do(Unlink(Z)),
            ],
        ],
        faults: &[Timeout, TermLapses, Handover],
        mistakes: &[
            ChangeReadsWithoutConflict,
            BatchReadsWithoutConflict,
            WriteOvertakesLog,
            RevokesBeforeExpiry,
            FreeNameIsEnough,
            NoFence,
            FenceKeepsWrites,
            HandoverLiftsFence,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a loser changes another directory",
        programs: [
            &[
                Acquire(DIR_D | DIR_E | GROUP_OLD | GROUP_FG),
                Do(Create(Z, F)),
                Do(Unlink(X)),
                Do(Create(X, G)),
                Write(G, 1),
                Close(G),
            ],
            &[Do(Create(Z, H)), Lookup(X)],
        ],
        faults: &[Timeout, TermLapses, Eviction],
        mistakes: &[SkipsFailedChange, ReusesRemovedName],
        ..DEFAULT
    },
    Scenario {
        name: "a loser sends an ordinary request",
        programs: [
            &[Acquire(DIR_E | GROUP_FG), Do(Create(Z, F)), Do(Unlink(X))],
            &[Do(Create(Z, H)), Lookup(X)],
        ],
        faults: &[
            Timeout, TermLapses, ServerDies, Handover, HostDies, Eviction,
        ],
        mistakes: &[RequestOvertakesLog],
        ..DEFAULT
    },
    Scenario {
        name: "a temporary name is cleaned up",
        programs: [
            &[
                Acquire(DIR_D | DIR_E | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Close(F),
                Do(Rename(Y, Z)),
            ],
            &[After(2), Do(Unlink(Y))],
        ],
        faults: &[Timeout, TermLapses, Handover, HostDies],
        has_collector: true,
        mistakes: &[
            DefersRenameOfCommittedFile,
            HorizonReadsTwice,
            ReservationEndsAtExpiry,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a group is revoked",
        programs: [
            &[
                Acquire(DIR_D | DIR_E | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Close(F),
                Do(Create(Z, G)),
                Write(G, 1),
                Close(G),
            ],
            &[After(4), Do(Open(Y, F)), Write(F, 2), Close(F)],
        ],
        faults: &[TermLapses, Handover, Eviction],
        has_collector: true,
        mistakes: &[
            DropsBufferBeforeCommit,
            HandoverResendsData,
            AbandonsIdsWithoutCollector,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a synced checkpoint replaces the last one",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Fsync(F),
                Close(F),
                Do(Rename(Y, X)),
            ],
            &[Lookup(X), Lookup(X)],
        ],
        faults: &[Timeout, ServerDies, HostDies],
        has_expiry: false,
        has_needless_recalls: true,
        mistakes: &[LookupWaitsForExpiry, HolderSkipsRecall, SenderSharesChannel],
        ..DEFAULT
    },
    Scenario {
        name: "a journal is synced and removed",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Fsync(F),
                Do(Unlink(Y)),
                Do(Create(X, G)),
            ],
            &[List(DIR_D)],
        ],
        faults: &[Timeout, TermLapses, Handover, HostDies],
        mistakes: &[FsyncKeepsGroup, DefersWithoutGroup],
        ..DEFAULT
    },
    Scenario {
        name: "the chains fill",
        programs: [
            &[
                Acquire(DIR_D | DIR_E | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Close(F),
                Do(Create(Z, G)),
                FsyncDirectory,
            ],
            &[After(4), Do(Create(Z, H))],
        ],
        faults: &[ChainsFill, TermLapses, Handover],
        mistakes: &[
            LogWaitsForChain,
            RefusedDataFails,
            CommitsWithoutMark,
            FsyncIgnoresRefusedData,
            FenceDropsRefusedData,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a file is replaced while the chains fill",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Create(Y, F)),
                Write(F, 1),
                Close(F),
                Do(Rename(Y, X)),
            ],
            &[Snapshot, Do(Rename(Y, X))],
        ],
        faults: &[ChainsFill, Timeout, HostDies],
        mistakes: &[ServerRenamesMarkedFile],
        ..DEFAULT
    },
    Scenario {
        name: "a snapshot of a new directory",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Mkdir),
                Do(Create(Z, F)),
                Write(F, 1),
                Close(F),
                Do(Mkdir),
            ],
            &[Snapshot, Lookup(Z)],
        ],
        faults: &[Timeout, TermLapses, Handover, HostDies],
        has_e: false,
        mistakes: &[
            BatchWaitsForPause,
            SnapshotIgnoresNewDirectory,
            ExpiredEpochAddsWork,
            DefersWithoutCheck,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "a holder returns and asks again",
        programs: [
            &[
                Acquire(DIR_D),
                Return(DIR_D),
                Acquire(DIR_D | GROUP_OLD),
                Do(Unlink(X)),
            ],
            &[Lookup(X), Do(Create(Y, H))],
        ],
        faults: &[Timeout, TermLapses, ServerChanges, ServerDies],
        mistakes: &[
            SilenceOutlivesEpoch,
            IgnoresClientRecord,
            TakesOverBeforeTermsEnd,
            ExpiryReadsWithoutConflict,
        ],
        ..DEFAULT
    },
    Scenario {
        name: "two holders want each other's directory",
        programs: [
            &[
                Acquire(DIR_D | GROUP_FG),
                Do(Create(Y, F)),
                Acquire(DIR_E),
                Do(Rename(Y, Z)),
            ],
            &[
                Acquire(DIR_E | GROUP_H),
                Do(Create(Z, H)),
                Acquire(DIR_D),
                Do(Rename(Z, Y)),
            ],
        ],
        faults: &[TermLapses],
        fault_limit: 1,
        mistakes: &[GrantsTwice, BatchWaitsForOtherHolder],
        ..DEFAULT
    },
];
