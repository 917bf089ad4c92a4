//! Which metadata server a client asks (protocol MS1 and N3).
//!
//! A client has one server: the live one that rendezvous hashing gives its id, or else the next one
//! that answers. A client with leases has its term there, and only the renewal of that term decides
//! when it turns to another one.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use discovery::RoutingCache;
use handover::{Counter, Handover, monotonic_ns};
use tokio::sync::watch;
use types::{
    id::{ClientId, InodeId},
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    status::StatusCode,
    timeouts::META_ATTEMPT_LIMIT,
    version::RoutingVersion,
};

/// If the owner of an inode did not answer, it is not asked again for this long.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// After that, one request tries the owner again, with this time limit. The same applies to a
/// server that the managers do not hear.
const TRIAL_LIMIT: Duration = Duration::from_secs(1);
/// A client turns to the first server of its order when that has been alive for this long.
const RETURN_AFTER: Duration = Duration::from_secs(60);

/// Chooses the metadata server of a client, and another one when that does not answer.
#[derive(Debug)]
pub(super) struct Servers {
    env: Env,
    /// Determines the order of the servers.
    seed: u64,
    state: Mutex<State>,
    is_following: AtomicBool,
    /// The value of `moves` when the client has last left a server that was silent.
    left: watch::Sender<Option<u64>>,
    /// The last server that has stopped granting terms, and in whose place another one does.
    replaced: watch::Sender<Arc<str>>,
}

#[derive(Debug, Default)]
struct State {
    /// The servers of this map in the order of this client, each with whether it is alive. The
    /// others follow the live ones, because a server that only the managers cannot reach may be the
    /// one that serves.
    order: (Option<RoutingVersion>, Vec<(Arc<str>, bool)>),
    current: Option<Arc<str>>,
    /// The server that has granted the last term, and whether it has failed to renew that.
    home: Option<(Arc<str>, bool)>,
    /// How often `current` has changed.
    moves: u64,
    /// Since when the first server has been first, and has not been tried.
    first_since: Option<Instant>,
    /// Owners that did not answer, and until when they are not asked.
    silent: BTreeMap<Arc<str>, Instant>,
}

/// The server for one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chosen {
    pub(super) address: Arc<str>,
    /// How long to wait for its answer.
    pub(super) limit: Duration,
    /// See `FollowRequest::moves`.
    pub(super) moves: u64,
    /// It is not the server of this client, but that of an inode.
    pub(super) is_owner: bool,
    /// There are other servers that could be asked.
    pub(super) has_others: bool,
}

/// See `Servers::following`.
#[derive(Debug)]
pub(crate) struct Following<'a>(&'a Servers);

impl Drop for Following<'_> {
    fn drop(&mut self) {
        self.0.is_following.store(false, Relaxed);
    }
}

impl State {
    fn turn_to(&mut self, address: Option<Arc<str>>) {
        self.moves += u64::from(self.current != address);
        self.current = address;
    }

    fn find_alive(&self, address: &str) -> Option<bool> {
        let found = self.order.1.iter().find(|(other, _)| **other == *address);
        found.map(|(_, is_alive)| *is_alive)
    }
}

impl Servers {
    pub(super) fn new(env: &Env, client: ClientId, handover: &Handover) -> Self {
        // The next process of a mount has to count higher than this one.
        let moves = handover
            .counter(Counter::Polled)
            .map_or(0, |_| monotonic_ns());
        Self {
            env: env.clone(),
            seed: u64::try_from((client.0 ^ client.0 >> 64) & u128::from(u64::MAX))
                .unwrap_or_default(),
            state: Mutex::new(State {
                moves,
                ..State::default()
            }),
            is_following: AtomicBool::new(false),
            left: watch::Sender::new(None),
            replaced: watch::Sender::default(),
        }
    }

    /// While the result lives, only the failures of `Follow` count.
    pub(super) fn following(&self) -> Following<'_> {
        self.is_following.store(true, Relaxed);
        Following(self)
    }

    /// The server to ask: the owner of the inode if it has not been silent lately, or else that of
    /// this client.
    pub(super) fn choose(&self, map: &RoutingInfo, about: Option<InodeId>) -> Option<Chosen> {
        let mut state = self.state.lock();
        self.update(&mut state, map);
        let address = state.current.clone()?;
        let is_unheard = state.find_alive(&address) == Some(false) && state.order.1[0].1;
        let chosen = Chosen {
            address,
            limit: if is_unheard {
                TRIAL_LIMIT
            } else {
                META_ATTEMPT_LIMIT
            },
            moves: state.moves,
            is_owner: false,
            has_others: state.order.1.len() > 1,
        };
        let owner = about.and_then(|inode| map.metadata_server_for(inode.0)?.addresses.first());
        let Some(owner) = owner.filter(|owner| **owner != *chosen.address) else {
            return Some(chosen);
        };
        let limit = match state.silent.get_mut(owner.as_str()) {
            Some(until) if *until > self.env.now() => return Some(chosen),
            Some(until) => {
                *until = self.env.now() + SILENT_FOR;
                TRIAL_LIMIT
            }
            None => META_ATTEMPT_LIMIT,
        };
        let (address, is_owner) = (owner.as_str().into(), true);
        Some(Chosen {
            address,
            limit,
            is_owner,
            ..chosen
        })
    }

    fn update(&self, state: &mut State, map: &RoutingInfo) {
        if state.order.0 != Some(map.version) {
            let others = map
                .nodes
                .values()
                .filter(|it| it.kind == NodeKind::Meta && it.status != NodeStatus::Alive);
            let nodes = map
                .metadata_servers_for(self.seed)
                .into_iter()
                .chain(others);
            let order = nodes.filter_map(|it| {
                Some((
                    it.addresses.first()?.as_str().into(),
                    it.status == NodeStatus::Alive,
                ))
            });
            let before = std::mem::replace(&mut state.order, (Some(map.version), order.collect()));
            if before.1.first() != state.order.1.first() {
                state.first_since = Some(self.env.now());
            }
        }
        let first = state.order.1.first().cloned();
        let is_due = |since: Instant| since + RETURN_AFTER <= self.env.now();
        let returns = first.as_ref().is_some_and(|(first, is_alive)| {
            *is_alive
                && state.current.as_ref() != Some(first)
                && state.first_since.is_some_and(is_due)
        });
        if returns
            || state
                .current
                .as_ref()
                .is_none_or(|it| state.find_alive(it).is_none())
        {
            state.turn_to(first.map(|(address, _)| address));
        }
    }

    /// Takes the result of an attempt. `failure` is set if the server was silent or does not serve.
    pub(super) fn note(
        &self,
        map: &RoutingInfo,
        chosen: &Chosen,
        failure: Option<StatusCode>,
        follows: bool,
    ) {
        if follows {
            self.note_term(&chosen.address, failure.is_none());
        }
        if failure.is_none() && !chosen.is_owner {
            return;
        }
        let (mut state, now) = (self.state.lock(), self.env.now());
        self.update(&mut state, map);
        if chosen.is_owner {
            match failure {
                Some(_) => state
                    .silent
                    .insert(chosen.address.clone(), now + SILENT_FOR),
                None => state.silent.remove(&chosen.address),
            };
        } else if state.moves == chosen.moves && (follows || !self.is_following.load(Relaxed)) {
            // Callers that failed at the same server all continue with the next one.
            let order = &state.order.1;
            let index = order.iter().position(|(it, _)| *it == chosen.address);
            let next = order.get(index.map_or(0, |index| (index + 1) % order.len()));
            let next = next.map(|(address, _)| address.clone());
            state.turn_to(next);
            if index == Some(0) {
                state.first_since = Some(now);
            }
            if state.moves != chosen.moves && failure != Some(StatusCode::NotReady) {
                self.left.send_replace(Some(chosen.moves));
            }
        }
    }

    /// A server that is cut off from its log keeps its requests, and cannot know that another one
    /// has taken over (protocol GR12).
    fn note_term(&self, address: &Arc<str>, is_granted: bool) {
        let mut state = self.state.lock();
        if let Some((_, has_failed)) = state.home.as_mut().filter(|(home, _)| home == address) {
            *has_failed = !is_granted;
        } else if is_granted
            && let Some((before, true)) = state.home.replace((address.clone(), false))
        {
            state
                .silent
                .insert(before.clone(), self.env.now() + SILENT_FOR);
            self.replaced.send_replace(before);
        }
    }

    /// Returns when it is no use to wait for this server any longer: another request has found it
    /// silent, or the managers have.
    pub(super) async fn until_silent(&self, chosen: &Chosen, routing: &RoutingCache) {
        let has_failed = |map: &Arc<RoutingInfo>| {
            let node = map.nodes.values().find(|it| {
                it.addresses
                    .first()
                    .is_some_and(|it| **it == *chosen.address)
            });
            node.is_none_or(|node| node.status != NodeStatus::Alive)
                && map.metadata_server_for(0).is_some()
        };
        let (mut maps, mut left) = (routing.subscribe(), self.left.subscribe());
        let mut replaced = self.replaced.subscribe();
        let is_replaced = async {
            while replaced.changed().await.is_ok() && *replaced.borrow() != chosen.address {}
        };
        let was_alive = !has_failed(&maps.borrow());
        tokio::select! {
            Ok(()) = async { maps.wait_for(has_failed).await.map(drop) }, if was_alive => {}
            Ok(()) = async { left.wait_for(|left| *left >= Some(chosen.moves)).await.map(drop) }, if !chosen.is_owner => {}
            () = is_replaced => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use types::id::NodeId;

    use super::*;
    use crate::meta::tests::node;

    const SILENCE: Option<StatusCode> = Some(StatusCode::Unreachable);

    fn map(alive: &[u32], failed: &[u32]) -> RoutingInfo {
        let mut map = RoutingInfo {
            version: RoutingVersion(u64::from(alive.iter().sum::<u32>())),
            ..RoutingInfo::default()
        };
        map.nodes
            .extend([node(9, NodeKind::Storage, NodeStatus::Alive)]);
        map.nodes.extend(
            alive
                .iter()
                .map(|id| node(*id, NodeKind::Meta, NodeStatus::Alive)),
        );
        map.nodes.extend(
            failed
                .iter()
                .map(|id| node(*id, NodeKind::Meta, NodeStatus::Failed)),
        );
        map
    }

    fn servers(env: &Env, client: u128) -> Servers {
        Servers::new(env, ClientId(client), &Handover::default())
    }

    #[tokio::test(start_paused = true)]
    async fn clients_are_spread_and_try_the_servers_that_are_alive_first() {
        let (env, map) = (Env::seeded(1), map(&[1, 2], &[3]));
        assert_eq!(servers(&env, 1).choose(&RoutingInfo::default(), None), None);
        let firsts =
            (1..20).map(|client| servers(&env, client).choose(&map, None).unwrap().address);
        assert_eq!(
            firsts.collect::<BTreeSet<_>>(),
            ["node-1", "node-2"].map(Arc::from).into()
        );
        let servers = servers(&env, 1);
        let tried = [(); 4].map(|()| {
            let chosen = servers.choose(&map, None).unwrap();
            // The second caller that has failed there moves no further.
            (0..2).for_each(|_| servers.note(&map, &chosen, SILENCE, false));
            chosen
        });
        assert_eq!(
            (&*tried[2].address, tried[2].limit),
            ("node-3", TRIAL_LIMIT)
        );
        assert!(tried[0].address != tried[1].address && tried[0].address == tried[3].address);
        assert!(tried.is_sorted_by(|one, next| one.moves < next.moves));
    }

    /// Checks protocol MS1.
    #[tokio::test(start_paused = true)]
    async fn a_client_with_leases_moves_only_with_its_term_and_returns_after_a_minute() {
        let (env, map) = (Env::seeded(1), map(&[1, 2], &[]));
        let servers = servers(&env, 1);
        let (_following, first) = (servers.following(), servers.choose(&map, None).unwrap());
        let present = || servers.choose(&map, None).unwrap().address;
        servers.note(&map, &first, SILENCE, false);
        assert_eq!(present(), first.address);
        servers.note(&map, &first, SILENCE, true);
        env.sleep(RETURN_AFTER - Duration::from_millis(1)).await;
        assert_ne!(present(), first.address);
        env.sleep(Duration::from_millis(1)).await;
        assert_eq!(present(), first.address);
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_does_not_answer_is_not_asked_for_a_while() {
        let (env, map) = (Env::seeded(1), map(&[1, 2], &[]));
        let servers = servers(&env, 1);
        let other = NodeId(
            if &*servers.choose(&map, None).unwrap().address == "node-1" {
                2
            } else {
                1
            },
        );
        let inode = (1..)
            .map(InodeId)
            .find(|it| map.metadata_server_for(it.0).unwrap().id == other);
        let asked = || servers.choose(&map, inode).filter(|it| it.is_owner);
        let owner = asked().unwrap();
        assert_eq!(owner.limit, META_ATTEMPT_LIMIT);
        servers.note(&map, &owner, SILENCE, false);
        assert_eq!(asked(), None);
        env.sleep(SILENT_FOR).await;
        // One request tries it again, and the others do so after that has succeeded.
        assert_eq!(
            (asked().map(|it| it.limit), asked()),
            (Some(TRIAL_LIMIT), None)
        );
        servers.note(&map, &owner, None, false);
        assert_eq!(asked(), Some(owner));
    }
}
