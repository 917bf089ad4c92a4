//! Calls to a server with several paths. `paths` decides, and this module runs the checks. For the
//! pool, each path is a peer of its own.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use common::{env::Instant, sync::Mutex};
use tokio::sync::Notify;
use types::{
    access::{at_with_key_of, has_key, paths},
    rpc::Service,
    status::{Detail, Status, StatusCode},
};

use super::Endpoint;
use crate::{
    connection::{Connection, Outgoing, RawReply},
    metrics,
    paths::{Choice, Paths},
    pool::{Peer, Purpose},
    protection::Protection,
    rpc::probe::CheckPath,
};

/// More than the largest packet of Ethernet.
static CHECK: [u8; 10_000] = [0; _];
const CHECK_LIMIT: Duration = Duration::from_secs(2);

/// The path of a call is checked after this time. The polls for leases are a little shorter.
const LATE: Duration = Duration::from_millis(700);

/// The paths to one server.
pub(super) struct Multipath {
    peers: Vec<Arc<Peer>>,
    /// The payload that each path has carried.
    carried: Vec<::metrics::Counter>,
    paths: Mutex<Paths>,
    checked: Notify,
}

/// Counts the bytes of a call on its path, until it is dropped.
pub(super) struct UnderWay {
    server: Arc<Multipath>,
    index: usize,
    bytes: usize,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.server.paths.lock().release(self.index, self.bytes);
    }
}

impl Endpoint {
    fn multipath(&self, address: &str) -> Arc<Multipath> {
        let mut known = self.0.multipaths.lock();
        if let Some(server) = known.get(address) {
            return server.clone();
        }
        // Only the key shows that all paths lead to the same server.
        let is_verified =
            has_key(address) && self.protection().and_then(Protection::own_key).is_some();
        let hosts = paths(address).take(if is_verified { usize::MAX } else { 1 });
        let peers: Vec<_> = hosts
            .map(|host| self.0.pool.peer(&at_with_key_of(host, address)))
            .collect();
        let first = usize::try_from(self.0.env.random_below(peers.len() as u64)).unwrap_or(0);
        let server = Arc::new(Multipath {
            carried: peers
                .iter()
                .map(|it| metrics::path_bytes(&it.name))
                .collect(),
            paths: Mutex::new(Paths::new(peers.len(), first)),
            checked: Notify::new(),
            peers,
        });
        known.insert(address.to_owned(), server.clone());
        server
    }

    fn check(&self, server: Arc<Multipath>, index: usize) {
        let endpoint = self.clone();
        // Heartbeats must still pass a port that drops large packets.
        let bytes = match self.0.pool.purpose() {
            Purpose::Heartbeats => Bytes::new(),
            Purpose::Shared | Purpose::Thread | Purpose::UpdatesOfThread => {
                Bytes::from_static(&CHECK)
            }
        };
        self.0.pool.spawn(async move {
            let (env, peer, caller) = (endpoint.env(), &server.peers[index], endpoint.own_caller());
            let asked =
                endpoint.ask::<CheckPath>(&peer.address, &caller, &bytes, env.now() + CHECK_LIMIT);
            let has_passed = asked.await.is_ok();
            if !has_passed {
                metrics::path_failed(&peer.name);
            }
            server.paths.lock().checked(env.now(), index, has_passed);
            server.checked.notify_waiters();
        });
    }

    /// See `Paths::choose` for `bytes`, and `Pool::get` for `longest`.
    pub(super) async fn choose_path(
        &self,
        address: &str,
        bytes: Option<usize>,
        longest: usize,
        deadline: Instant,
    ) -> Result<(Arc<dyn Connection>, UnderWay), Status> {
        let (env, server) = (self.env(), self.multipath(address));
        loop {
            let (checked, now) = (server.checked.notified(), env.now());
            let choice = server
                .paths
                .lock()
                .choose(now, bytes, |index| self.check(server.clone(), index));
            match choice {
                Choice::Wait(_) if now >= deadline => {
                    let why = format!(
                        "{} did not answer in time",
                        types::access::without_key(address)
                    );
                    return Err(Status::new(StatusCode::DeadlineExceeded, why));
                }
                Choice::Wait(until) => drop(env.timeout_at(until.min(deadline), checked).await),
                Choice::Use(index) => {
                    let under_way = UnderWay {
                        server: server.clone(),
                        index,
                        bytes: bytes.unwrap_or(0),
                    };
                    match self
                        .0
                        .pool
                        .get(&server.peers[index], longest, deadline)
                        .await
                    {
                        Err(status)
                            if status.code == StatusCode::Unreachable
                                && server.paths.lock().failed(env.now(), index) => {}
                        connection => return Ok((connection?, under_way)),
                    }
                }
            }
        }
    }

    async fn until_lost(&self, UnderWay { server, index, .. }: &UnderWay) -> Status {
        let (env, check) = (self.env(), |index| self.check(server.clone(), index));
        env.sleep(LATE).await;
        while !server.paths.lock().is_lost(env.now(), *index, check) {
            env.sleep(LATE / 7).await;
        }
        let why = format!(
            "{} is silent, and another address of that server is not",
            server.peers[*index].name
        );
        Status::new(StatusCode::Unreachable, why)
    }

    /// Sends a request once. Only its caller knows whether it may be repeated (protocol LK4).
    pub(super) async fn send_on_any_path(
        &self,
        address: &str,
        longest: usize,
        outgoing: Outgoing,
    ) -> RawReply {
        let bytes = (outgoing.service == Service::Storage as u16).then(|| {
            let sources = outgoing.bulk.sources.iter().map(|it| it.len());
            let destinations = outgoing.bulk.destinations.iter().map(|it| it.len());
            sources
                .chain(destinations)
                .chain(outgoing.program.iter().map(|it| it.buf.len()))
                .sum()
        });
        let (connection, on) = match self
            .choose_path(address, bytes, longest, outgoing.deadline)
            .await
        {
            Ok(chosen) => chosen,
            Err(status) => {
                return RawReply::unsent(
                    status.with_detail(Detail::NotSent),
                    outgoing.bulk.destinations,
                );
            }
        };
        // Terms and the log of the namespace cannot wait for the connection to die. A large call
        // does, because it would be sent twice if its link is only saturated.
        let is_small =
            outgoing.is_watched() && longest <= self.0.config.bulk_threshold_bytes as usize;
        let reply = tokio::select! {
            biased;
            reply = async { self.send_on(&*connection, outgoing).reply().await } => reply,
            status = self.until_lost(&on), if is_small => RawReply { result: Err(status), destinations: Vec::new() },
        };
        let (mut paths, now) = (on.server.paths.lock(), self.env().now());
        match reply.result.as_ref().map_err(|status| status.code) {
            // A server can also answer with this code.
            Err(StatusCode::Unreachable) if !connection.is_open() => {
                paths.failed(now, on.index);
            }
            Err(StatusCode::Unreachable | StatusCode::DeadlineExceeded | StatusCode::Cancelled) => {
            }
            _ => {
                paths.answered(now, on.index);
                on.server.carried[on.index].increment(on.bytes as u64);
            }
        }
        reply
    }
}
