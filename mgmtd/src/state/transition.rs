//! The state machine of a chain (protocol section 3): computes the next state of a chain from the
//! local states of its targets. It is pure: without a clock and randomness, the same input gives
//! the same output.
//!
//! The table is in `docs/internals/design/replication.md`. A test reads it from there and compares
//! it with `evaluate` for every chain of up to four targets. `check_transition` checks the rules
//! that every change must obey. `evaluate` applies it to its own result, so a wrong rule stops the
//! manager before the change reaches the log.

use std::cmp::Reverse;

use types::{
    chain::{Chain, ChainTarget},
    id::TargetId,
    target::{LocalState, PublicState},
    version::ReplicaRank,
};

#[cfg(test)]
mod tests;

/// Why a chain or a change of one is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransitionError {
    /// A target was added or removed, or is there twice.
    #[error("the set of targets changed")]
    TargetSet,
    /// The version is not the old one plus 1.
    #[error("the version is not the next one")]
    Version,
    /// The targets are not ordered by state.
    #[error("the targets are not in the order of their states")]
    Order,
    /// More than one target is being resynced, or no target serves that could resync it.
    #[error(
        "there is more than one Syncing target, or a Syncing target in a chain that does not serve"
    )]
    Syncing,
    /// A target is LastServing although another one serves.
    #[error("a target is LastServing although another serves")]
    LastServing,
    /// No target serves, and none is known to hold every acknowledged write.
    #[error("no target serves and none is LastServing")]
    Lost,
    /// A target serves although it may lack acknowledged writes.
    #[error("target {target} serves but may lack acknowledged writes")]
    Incomplete {
        /// The target.
        target: TargetId,
    },
    /// No target serves, and a target that holds every acknowledged write is not in the last
    /// serving set.
    #[error("target {target} left the last serving set while no target serves")]
    Forgotten {
        /// The target.
        target: TargetId,
    },
}

/// Returns the next version of a chain for these local states of its targets, or `None` if nothing
/// changes. `rank` is the rank that a target has reported (protocol DU4).
///
/// # Panics
/// When the result breaks an invariant: because of a bug here, or because the chain was invalid
/// before.
pub fn evaluate(
    chain: &Chain,
    local: &dyn Fn(TargetId) -> LocalState,
    rank: &dyn Fn(TargetId) -> ReplicaRank,
) -> Option<Chain> {
    let old = in_order(&chain.targets);
    let serving = serving_after(&old, local, rank);
    let mut syncing = None;
    let mut targets: Vec<ChainTarget> = old
        .iter()
        .map(|target| {
            let state = if serving.contains(&target.id) {
                PublicState::Serving
            } else {
                not_serving(*target, local(target.id), !serving.is_empty(), &mut syncing)
            };
            ChainTarget {
                id: target.id,
                state,
            }
        })
        .collect();
    targets.sort_by_key(|target| position(target.state));
    if targets == chain.targets {
        return None;
    }
    let new = Chain {
        id: chain.id,
        version: chain.version.next(),
        targets,
        preferred: chain.preferred.clone(),
        rare: chain.rare.clone(),
    };
    if let Err(error) = check_transition(chain, &new) {
        panic!("the new state of chain {} breaks a rule: {error}", chain.id);
    }
    Some(new)
}

/// Lets the other targets of the last serving set serve together with the one that `evaluate` has
/// chosen, if they have the same chunks (protocol S6). They have missed no write, so they need no
/// resync.
pub(crate) fn with_equal_targets(
    old: &Chain,
    mut new: Chain,
    are_equal: &dyn Fn([TargetId; 2]) -> bool,
) -> Chain {
    let has_served_last = |id| old.state_of(id) == Some(PublicState::LastServing);
    let Some(head) = new.head().filter(|head| has_served_last(*head)) else {
        return new;
    };
    for target in &mut new.targets {
        if has_served_last(target.id) && are_equal([head, target.id]) {
            target.state = PublicState::Serving;
        }
    }
    new.targets = in_order(&new.targets);
    new
}

/// Groups the targets by state. Within a group they keep their order.
pub(crate) fn in_order(targets: &[ChainTarget]) -> Vec<ChainTarget> {
    let mut targets = targets.to_vec();
    targets.sort_by_key(|target| position(target.state));
    targets
}

fn position(state: PublicState) -> usize {
    PublicState::ALL
        .iter()
        .position(|candidate| *candidate == state)
        .expect("ALL names every state")
}

/// Returns the targets that serve in the new chain: those that served and are alive, or else the
/// alive target of the last serving set with the highest rank, the first of equal ones; and a
/// target whose resync is complete.
fn serving_after(
    old: &[ChainTarget],
    local: &dyn Fn(TargetId) -> LocalState,
    rank: &dyn Fn(TargetId) -> ReplicaRank,
) -> Vec<TargetId> {
    let alive = |state: PublicState| {
        old.iter()
            .filter(move |target| target.state == state && local(target.id).is_alive())
            .map(|target| target.id)
    };
    let mut serving: Vec<TargetId> = alive(PublicState::Serving).collect();
    if serving.is_empty() {
        serving.extend(alive(PublicState::LastServing).min_by_key(|target| Reverse(rank(*target))));
    }
    serving.extend(
        alive(PublicState::Syncing).filter(|target| local(*target) == LocalState::UpToDate),
    );
    serving
}

/// Returns the new state of a target that does not serve in the new chain.
fn not_serving(
    target: ChainTarget,
    local: LocalState,
    one_serves: bool,
    syncing: &mut Option<TargetId>,
) -> PublicState {
    let can_resync = match target.state {
        PublicState::Serving | PublicState::LastServing if one_serves => false,
        PublicState::Serving | PublicState::LastServing => return PublicState::LastServing,
        PublicState::Syncing | PublicState::Waiting | PublicState::Offline => true,
    };
    match local {
        LocalState::Offline => PublicState::Offline,
        LocalState::Online if can_resync && one_serves && syncing.is_none() => {
            *syncing = Some(target.id);
            PublicState::Syncing
        }
        LocalState::Online | LocalState::UpToDate => PublicState::Waiting,
    }
}

/// Checks the rules that every chain must obey.
///
/// # Errors
/// The first rule that is broken.
pub fn check_chain(chain: &Chain) -> Result<(), TransitionError> {
    let states: Vec<PublicState> = chain.targets.iter().map(|target| target.state).collect();
    if !states.is_sorted_by_key(|state| position(*state)) {
        return Err(TransitionError::Order);
    }
    let count = |state| states.iter().filter(|other| **other == state).count();
    let serving = count(PublicState::Serving);
    let last_serving = count(PublicState::LastServing);
    if count(PublicState::Syncing) > usize::from(serving > 0) {
        return Err(TransitionError::Syncing);
    }
    match (serving, last_serving) {
        // The shards of a member of a group can be rebuilt (protocol EC8).
        (0, 0) if chain.group().is_none() => Err(TransitionError::Lost),
        (1.., 1..) => Err(TransitionError::LastServing),
        _ => Ok(()),
    }
}

/// Checks the rules for changes that follow from heartbeats (protocol C3). Actions of operators
/// have their own rules.
///
/// # Errors
/// The first rule that is broken.
pub fn check_transition(old: &Chain, new: &Chain) -> Result<(), TransitionError> {
    if sorted_ids(old) != sorted_ids(new) {
        return Err(TransitionError::TargetSet);
    }
    if new.version.0 != old.version.0 + 1 {
        return Err(TransitionError::Version);
    }
    check_chain(new)?;
    let one_served = old.serving().next().is_some();
    for target in new.serving() {
        let complete = match old.state_of(target) {
            Some(PublicState::Serving | PublicState::LastServing) => true,
            Some(PublicState::Syncing) => one_served,
            Some(PublicState::Waiting | PublicState::Offline) | None => false,
        };
        if !complete {
            return Err(TransitionError::Incomplete { target });
        }
    }
    if new.serving().next().is_none() {
        let complete = old.targets.iter().filter(|t| t.state.holds_everything());
        for target in complete {
            if new.state_of(target.id) != Some(PublicState::LastServing) {
                return Err(TransitionError::Forgotten { target: target.id });
            }
        }
    }
    Ok(())
}

pub(crate) fn sorted_ids(chain: &Chain) -> Vec<TargetId> {
    let mut ids: Vec<TargetId> = chain.targets.iter().map(|target| target.id).collect();
    ids.sort_unstable();
    ids
}
