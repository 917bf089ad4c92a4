//! Compares all pairs of targets with two chunks, of which each has up to three versions.

use types::{checksum::Checksum, id::InodeId, version::ChunkVersion};

use super::*;

type Chunks = [Option<ChunkMeta>; 2];

/// The states of a chunk whose last version was made in one of these versions of the chain.
fn states(index: u32, chain_versions: &[u32]) -> Vec<Option<ChunkMeta>> {
    let mut states = vec![None];
    for &chain_version in chain_versions {
        for (committed, is_pending) in [
            (0, true),
            (1, false),
            (1, true),
            (2, false),
            (2, true),
            (3, false),
        ] {
            let chain_version = ChainVersion(chain_version);
            let checksum = |version| Checksum(10 * version + chain_version.0);
            states.push(Some(ChunkMeta {
                id: ChunkId {
                    inode: InodeId(7),
                    index,
                },
                exists: committed > 0,
                length: committed,
                commit_version: ChunkVersion(committed),
                chain_version,
                checksum: checksum(committed),
                tag: None,
                pending: is_pending.then(|| PendingMeta {
                    update_version: ChunkVersion(committed + 1),
                    exists: true,
                    length: committed + 1,
                    chain_version,
                    checksum: checksum(committed + 1),
                    tag: None,
                }),
            }));
        }
    }
    states
}

fn for_all_pairs(chain_versions: &[u32], check: impl Fn(&Chunks, &Chunks)) {
    let mut targets = Vec::new();
    for first in states(0, chain_versions) {
        targets.extend(
            states(1, chain_versions)
                .into_iter()
                .map(|second| [first.clone(), second]),
        );
    }
    for mine in &targets {
        for theirs in &targets {
            check(mine, theirs);
        }
    }
}

fn versions(chunks: &Chunks) -> [u32; 2] {
    chunks
        .each_ref()
        .map(|it| it.as_ref().map_or(0, |it| newest(it).update_version.0))
}

/// A horizon that has forgotten 100 versions of other files, or a lost one.
fn horizon(is_lost: bool) -> Horizon {
    if is_lost {
        return Horizon::unknown();
    }
    let mut horizon = Horizon::default();
    horizon.sum = 100;
    horizon
}

fn alone(chunks: &Chunks, is_lost: bool) -> Rank {
    Rank::of(horizon(is_lost).sum + u64::from(versions(chunks).iter().sum::<u32>()))
}

fn compared(mine: &Chunks, theirs: &Chunks, lost: [bool; 2]) -> Comparison {
    let mut found = Comparison::new(horizon(lost[0]));
    found.their_horizon = horizon(lost[1]);
    for (own, other) in mine.iter().zip(theirs) {
        found.add_difference(own.as_ref(), other.as_ref());
        found.count_theirs(other.as_slice());
    }
    found
}

/// The rank and the versions of the target that is opened later.
fn opened(mine: &Chunks, theirs: &Chunks, lost: [bool; 2]) -> (ReplicaRank, [u32; 2]) {
    let (found, mut versions) = (compared(mine, theirs, lost), versions(mine));
    let relation = match found.verdict(false) {
        Verdict::Decided(relation) => relation,
        Verdict::TooDifferent => panic!("two chunks are not too many"),
        Verdict::Merge => {
            let mut gain = 0;
            for (chunk, version, lead) in &found.newer {
                versions[chunk.index as usize] = version.update_version.0;
                gain += u64::from(*lead);
            }
            Relation::Merged { gain }
        }
    };
    (
        alone(mine, lost[0]).after(&found, relation).reported(),
        versions,
    )
}

/// Checks protocol DU4. Within one version of the chain, any version may have been acknowledged.
#[test]
fn the_target_with_the_highest_rank_has_the_newest_version_of_each_chunk() {
    for lost in [[false, false], [false, true], [true, false], [true, true]] {
        for_all_pairs(&[1], |mine, theirs| {
            let newest = [0, 1].map(|index| versions(mine)[index].max(versions(theirs)[index]));
            let (rank, merged) = opened(mine, theirs, lost);
            let their_rank = alone(theirs, lost[1]).reported();
            assert!(
                (rank < their_rank || merged == newest)
                    && (rank > their_rank || versions(theirs) == newest),
                "{mine:?} {theirs:?} {lost:?}"
            );
        });
    }
}

#[test]
fn the_verdict_does_not_depend_on_which_target_is_opened_first() {
    for_all_pairs(&[1, 2], |mine, theirs| {
        let [one, other] =
            [(mine, theirs), (theirs, mine)].map(|(a, b)| compared(a, b, [false; 2]));
        if one.mine.latest.or(one.theirs.latest).is_none() {
            return;
        }
        let mirrored = match one.verdict(false) {
            Verdict::Decided(Relation::Ahead { undone }) => {
                Verdict::Decided(Relation::Behind { undone })
            }
            Verdict::Decided(Relation::Behind { undone }) => {
                Verdict::Decided(Relation::Ahead { undone })
            }
            verdict => verdict,
        };
        assert_eq!(other.verdict(false), mirrored, "{mine:?} {theirs:?}");
    });
}

#[test]
fn no_version_of_the_latest_version_of_the_chain_is_given_up() {
    for_all_pairs(&[1, 2], |mine, theirs| {
        let found = compared(mine, theirs, [false; 2]);
        let is_latest = |index: usize| {
            versions(theirs)[index] > versions(mine)[index]
                && theirs[index]
                    .as_ref()
                    .is_some_and(|it| it.chain_version.0 == 2)
        };
        let is_ahead = matches!(
            found.verdict(false),
            Verdict::Decided(Relation::Ahead { .. })
        );
        assert!(!(is_ahead && (0..2).any(is_latest)), "{mine:?} {theirs:?}");
        assert_eq!(found.verdict(true), Verdict::Merge);
    });
}

#[test]
fn after_a_failed_merge_a_lost_horizon_does_not_let_an_old_disk_win() {
    let state = |index, at: usize| states(index, &[1]).swap_remove(at);
    // The old disk lacks a committed version, and has a pending one of its own.
    let (old, repaired) = ([state(0, 2), state(1, 1)], [state(0, 4), None]);
    for (mine, theirs, lost) in [
        (&old, &repaired, [false, true]),
        (&repaired, &old, [true, false]),
    ] {
        let found = compared(mine, theirs, lost);
        assert_eq!(found.verdict(false), Verdict::Merge);
        let rank = alone(mine, lost[0]).after(&found, found.fallback().unwrap());
        assert_eq!(rank.reported() > alone(theirs, lost[1]).reported(), lost[0]);
    }
}
