//! Decides which of the configured directories a node uses as disks, and under which index. Pure.
//!
//! | in the directory | used |
//! | --- | --- |
//! | the mark of a disk of this node | under its own index, at any position in the configuration |
//! | a new mark that replaces a lost disk | under the index of the lost disk, whose targets are then resynced |
//! | another new mark | under a free index |
//! | no mark | only while the node has no targets: then it is marked, and gets a free index |
//! | the mark of another node or cluster, or of a disk that was found already | no |
//!
//! A directory that is not used is reported under an index as well, so that operators see the
//! reason. If possible, that is the index of a missing disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use common::collect::CollectTree as _;
use types::{
    id::{ClusterId, DiskId, DiskIndex, NodeId},
    routing::RoutingInfo,
};

use super::mark::{Mark, Owner};

/// What was found in a configured directory.
#[derive(Clone, Debug)]
pub(crate) struct FoundDirectory {
    pub(crate) dir: PathBuf,
    /// Its mark, none, or why the mark cannot be read.
    pub(crate) mark: Result<Option<Mark>, String>,
}

/// What the cluster knows of this node.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The disks on which the node has targets.
    pub(crate) in_use: BTreeSet<DiskIndex>,
    /// The disks on which its targets were opened last.
    pub(crate) opened: BTreeSet<DiskId>,
}

/// The decision for a configured directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskDecision {
    pub(crate) index: DiskIndex,
    pub(crate) verdict: Verdict,
}

/// Whether a configured directory is used as a disk, and as which one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A disk of this node.
    Known(DiskId),
    /// A new disk that has its mark already.
    New,
    /// A new disk that gets its mark first.
    Unmarked,
    /// Not used, with the reason.
    Refused(String),
}

/// Why a directory is not used.
enum Refusal {
    /// It has no mark. The advice depends on which disks are missing.
    Unmarked,
    Other(String),
}

impl Membership {
    /// `None` for the empty map with which a process starts.
    pub(crate) fn of(map: &RoutingInfo, node: NodeId) -> Option<Self> {
        let targets = map.targets.values();
        let targets: Vec<_> = targets.filter(|target| target.node == node).collect();
        Some(Self {
            cluster: map.cluster?,
            node,
            in_use: targets.iter().map(|target| target.disk).collect(),
            opened: targets
                .iter()
                .filter_map(|target| target.opened_on)
                .collect(),
        })
    }

    /// Whether the node has no data yet. Then an empty directory cannot be a disk that is not
    /// mounted.
    pub(crate) fn is_new(&self) -> bool {
        self.in_use.is_empty()
    }
}

/// Decides for each directory, in their order. There are at most as many as indexes.
pub(crate) fn admit(membership: &Membership, found: &[FoundDirectory]) -> Vec<DiskDecision> {
    let mut taken: BTreeMap<DiskIndex, &Path> = BTreeMap::new();
    let mut decided: BTreeMap<usize, DiskDecision> = BTreeMap::new();
    let mut refused: BTreeMap<usize, Refusal> = BTreeMap::new();
    // Disks that have an index keep it, so they are handled first. Of an old disk and the one that
    // replaced it, the latter keeps it.
    let mut order: Vec<usize> = (0..found.len()).collect();
    order.sort_by_key(|&position| rank(membership, &found[position]));
    for position in order {
        match judge(membership, &taken, &found[position]) {
            Ok((index, verdict)) => {
                taken.insert(index, &found[position].dir);
                decided.insert(position, DiskDecision { index, verdict });
            }
            Err(refusal) => drop(refused.insert(position, refusal)),
        }
    }
    let mut reported: BTreeSet<DiskIndex> = taken.keys().copied().collect_tree();
    let missing: BTreeSet<DiskIndex> = membership
        .in_use
        .difference(&reported)
        .copied()
        .collect_tree();
    for (position, refusal) in refused {
        let by_position = u8::try_from(position).ok().map(DiskIndex);
        let free = |index: &DiskIndex| !reported.contains(index);
        let index = by_position
            .filter(|index| missing.contains(index) && free(index))
            .or_else(|| missing.iter().copied().find(free))
            .or_else(|| indexes().find(free))
            .unwrap_or_default();
        reported.insert(index);
        let verdict = Verdict::Refused(match refusal {
            Refusal::Unmarked => unmarked(&found[position].dir, &missing),
            Refusal::Other(reason) => reason,
        });
        decided.insert(position, DiskDecision { index, verdict });
    }
    decided.into_values().collect()
}

fn rank(membership: &Membership, found: &FoundDirectory) -> u8 {
    match &found.mark {
        Ok(Some(Mark::Used(owner))) if membership.opened.contains(&owner.id) => 0,
        Ok(Some(Mark::Used(_))) => 1,
        Ok(Some(Mark::New { replaces: Some(_) })) => 2,
        Ok(Some(Mark::New { replaces: None }) | None) | Err(_) => 3,
    }
}

fn judge(
    membership: &Membership,
    taken: &BTreeMap<DiskIndex, &Path>,
    found: &FoundDirectory,
) -> Result<(DiskIndex, Verdict), Refusal> {
    let refuse = |reason: String| Err(Refusal::Other(reason));
    let free = || {
        let mut indexes = indexes();
        let free =
            indexes.find(|index| !taken.contains_key(index) && !membership.in_use.contains(index));
        free.ok_or_else(|| Refusal::Other("all 256 indexes of disks are in use".to_owned()))
    };
    match &found.mark {
        Err(reason) => refuse(reason.clone()),
        Ok(Some(Mark::Used(owner))) => {
            if let Some(reason) = foreign(membership, owner) {
                return refuse(reason);
            }
            match taken.get(&owner.index) {
                None => Ok((owner.index, Verdict::Known(owner.id))),
                Some(other) => refuse(format!(
                    "this is disk {} of this node, and so is {}; take one of them out of `disks`",
                    owner.index,
                    other.display()
                )),
            }
        }
        Ok(Some(Mark::New {
            replaces: Some(lost),
        })) => match taken.get(lost) {
            Some(there) => refuse(format!(
                "this new disk was to replace disk {lost}, but that is not lost: it is {}; run `penstock admin disk init {}` again, without \
                 --replace or with another number",
                there.display(),
                found.dir.display()
            )),
            // Its replicas may have been made elsewhere by now. Then a rebalance fills the new
            // disk.
            None => Ok((*lost, Verdict::New)),
        },
        Ok(Some(Mark::New { replaces: None })) => Ok((free()?, Verdict::New)),
        Ok(None) if membership.is_new() => Ok((free()?, Verdict::Unmarked)),
        Ok(None) => Err(Refusal::Unmarked),
    }
}

/// Why a disk with an owner does not belong to this node.
fn foreign(membership: &Membership, owner: &Owner) -> Option<String> {
    let whose = if owner.cluster != membership.cluster {
        format!("another cluster, {}", owner.cluster)
    } else if owner.node != membership.node {
        format!("node {}, and this is node {}", owner.node, membership.node)
    } else {
        return None;
    };
    Some(format!(
        "this disk belongs to {whose}; name the right directory in `disks`. If nothing on it is needed, remove all that is in \
         the directory, and run `penstock admin disk init` on it"
    ))
}

/// The advice for a directory without a mark.
fn unmarked(dir: &Path, missing: &BTreeSet<DiskIndex>) -> String {
    let init = format!("`penstock admin disk init {}", dir.display());
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    let advice = match &missing[..] {
        [] => format!(
            "If a disk should be mounted there, mount it, and start the node again. To use it as a new disk, run {init}`"
        ),
        [only] => format!(
            "Disk {only} of this node is missing: mount it, and start the node again. If it is lost, run {init} --replace {only}` to have its data \
             copied to this one"
        ),
        many => format!(
            "Disks {} of this node are missing: mount them, and start the node again. If one is lost, run {init} --replace N`, with its number, to have \
             its data copied to this one",
            many.join(", ")
        ),
    };
    format!("no disk is in this directory, and nothing is written there. {advice}")
}

fn indexes() -> impl Iterator<Item = DiskIndex> {
    (0..=u8::MAX).map(DiskIndex)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Result<Option<Mark>, String> = Ok(Some(Mark::New { replaces: None }));

    /// A disk on which targets were opened last.
    const REPLACEMENT: DiskId = DiskId(1000);

    fn used(node: u32, index: u8) -> Result<Option<Mark>, String> {
        Ok(Some(Mark::Used(Owner {
            id: DiskId(u128::from(index)),
            cluster: ClusterId(1),
            node: NodeId(node),
            index: DiskIndex(index),
        })))
    }

    fn replacing(index: u8) -> Result<Option<Mark>, String> {
        let replaces = Some(DiskIndex(index));
        Ok(Some(Mark::New { replaces }))
    }

    /// The decisions for node 1 with targets on these disks, in short: the index, and `known`,
    /// `new`, `unmarked`, or the reason.
    fn admitted(in_use: &[u8], marks: &[Result<Option<Mark>, String>]) -> Vec<(u8, String)> {
        let membership = Membership {
            cluster: ClusterId(1),
            node: NodeId(1),
            in_use: in_use.iter().copied().map(DiskIndex).collect(),
            opened: BTreeSet::from([REPLACEMENT]),
        };
        let found = |(number, mark): (usize, &Result<Option<Mark>, String>)| FoundDirectory {
            dir: format!("/{number}").into(),
            mark: mark.clone(),
        };
        let found: Vec<FoundDirectory> = marks.iter().enumerate().map(found).collect();
        let short = |admission: DiskDecision| {
            let verdict = match admission.verdict {
                Verdict::Known(_) => "known".to_owned(),
                Verdict::New => "new".to_owned(),
                Verdict::Unmarked => "unmarked".to_owned(),
                Verdict::Refused(reason) => reason,
            };
            (admission.index.0, verdict)
        };
        admit(&membership, &found).into_iter().map(short).collect()
    }

    fn expect(admitted: &[(u8, String)], wanted: &[(u8, &str)]) {
        assert_eq!(admitted.len(), wanted.len());
        for ((index, verdict), (wanted_index, part)) in admitted.iter().zip(wanted) {
            assert!(verdict.contains(part), "`{part}` is not in: {verdict}");
            assert_eq!(index, wanted_index, "{verdict}");
        }
    }

    #[test]
    fn a_disk_keeps_its_index_wherever_it_stands() {
        let (zero, one, two) = (used(1, 0), used(1, 1), used(1, 2));
        let all = [two.clone(), zero.clone(), one];
        expect(
            &admitted(&[0, 1, 2], &all),
            &[(2, "known"), (0, "known"), (1, "known")],
        );
        expect(
            &admitted(&[0, 1, 2], &[zero, two]),
            &[(0, "known"), (2, "known")],
        );
    }

    #[test]
    fn only_a_node_without_targets_takes_what_has_no_mark() {
        let unmarked = Ok(None);
        let all = [unmarked.clone(), used(1, 0), unmarked.clone()];
        expect(
            &admitted(&[], &all),
            &[(1, "unmarked"), (0, "known"), (2, "unmarked")],
        );
        let lost = admitted(&[0, 1], &[used(1, 0), unmarked.clone()]);
        expect(&lost, &[(0, "known"), (1, "disk init /1 --replace 1`")]);
        // No disk is missing, so this never was a disk of this node.
        let added = admitted(&[0], &[used(1, 0), unmarked.clone()]);
        expect(&added, &[(0, "known"), (1, "disk init /1`")]);
        let both = admitted(&[0, 5], &[unmarked.clone(), unmarked]);
        expect(&both, &[(0, "Disks 0, 5"), (5, "--replace N`")]);
    }

    #[test]
    fn a_new_disk_takes_the_place_of_a_lost_one_or_a_free_one() {
        let disks = [replacing(1), NEW, used(1, 0), NEW];
        expect(
            &admitted(&[0, 1, 3], &disks),
            &[(1, "new"), (2, "new"), (0, "known"), (4, "new")],
        );
        let there = admitted(&[0], &[used(1, 0), replacing(0)]);
        expect(&there, &[(0, "known"), (1, "that is not lost: it is /0")]);
        // The cluster has healed, so no chain has a target there any more.
        expect(&admitted(&[0], &[replacing(7)]), &[(7, "new")]);
    }

    #[test]
    fn disks_of_others_and_copies_are_refused() {
        let twice = admitted(&[0], &[used(1, 0), used(1, 0)]);
        expect(&twice, &[(0, "known"), (1, "and so is /0")]);
        expect(
            &admitted(&[0], &[used(2, 0)]),
            &[(0, "belongs to node 2, and this is node 1")],
        );
        let mut newer = used(1, 0);
        if let Ok(Some(Mark::Used(owner))) = &mut newer {
            owner.id = REPLACEMENT;
        }
        let replaced = admitted(&[0], &[used(1, 0), newer]);
        expect(&replaced, &[(1, "and so is /1"), (0, "known")]);
        let mut foreign = used(1, 0);
        if let Ok(Some(Mark::Used(owner))) = &mut foreign {
            owner.cluster = ClusterId(2);
        }
        expect(&admitted(&[0], &[foreign]), &[(0, "another cluster")]);
        // It hides no other disk.
        let broken = admitted(&[0, 1], &[Err("an error".to_owned()), used(1, 0)]);
        expect(&broken, &[(1, "an error"), (0, "known")]);
    }

    #[test]
    fn every_directory_gets_an_index_of_its_own() {
        let marks: Vec<_> = (0..=u8::MAX).map(|index| used(1, index / 2)).collect();
        let admitted = admitted(&[200], &marks);
        let indexes: BTreeSet<u8> = admitted.iter().map(|(index, _)| *index).collect();
        assert_eq!(indexes.len(), 256);
    }
}
