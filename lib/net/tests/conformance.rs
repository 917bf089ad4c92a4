//! The conformance suite: `tests/main.rs` runs each of these tests, called claims, on every
//! transport.
//!
//! A claim gets a `Subject`, which makes endpoints that reach each other. It panics when the
//! transport does not fulfil it.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use common::{
    buf::{BUF_ALIGN, BufPool, RegisteredBuf},
    env::{Env, Instant},
    shutdown::Shutdown,
};
use futures::future::join_all;
use net::{
    Bulk, Endpoint, Incoming, MemNetwork, NetConfig, Parts, Rdma, Reply, Router, ServeError,
    Server, Transports,
    protection::{Afterwards, Grants, Protection, SecretKey},
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Barrier, Semaphore};
use types::{
    access::{Principal, Role},
    checksum::Checksum,
    envelope::RequestFields,
    id::{ClientId, RequestId},
    rpc::{BulkIndex, Caller, Rpc, Service},
    status::{Status, StatusCode},
    user::{Groups, Identity},
};

mod bulk;
mod calls;
mod failures;

pub(crate) use bulk::{
    a_late_push_of_a_cancelled_call_changes_no_buffer, a_push_outside_is_refused_and_nothing_else,
    a_reply_follows_the_pushes_before_it, a_thread_has_connections_of_its_own,
    bytes_are_sent_from_the_memory_of_a_program_only_while_that_is_allowed,
    bytes_land_in_the_memory_of_a_program_only_during_its_loan, pushes_land_at_their_offsets,
    results_come_while_other_parts_go_on, sources_arrive_equal_and_aligned,
};
pub(crate) use calls::{
    a_deadline_ends_the_call_but_not_the_handler, a_panicking_handler_is_an_internal_error,
    a_request_carries_caller_and_deadline, a_thousand_calls_are_under_way_at_once,
    an_endpoint_calls_itself, an_unknown_method_is_unsupported, echo_returns_the_request,
    what_is_too_large_is_refused_and_nothing_else,
};
pub(crate) use failures::{
    a_dead_peer_costs_little, a_killed_server_makes_its_calls_unreachable,
    a_stopping_server_answers_what_is_under_way, a_taken_address_is_refused_by_name,
    calls_reach_a_server_that_came_back,
};

/// A transport under test.
#[derive(Debug)]
pub(crate) struct Subject {
    transports: Transports,
    listen: String,
    dead: String,
}

impl Subject {
    /// tcp on the loopback interface.
    pub(crate) fn tcp() -> Self {
        Self {
            transports: Transports::tcp(),
            listen: "127.0.0.1:0".to_owned(),
            // The discard port, at which no server listens.
            dead: "127.0.0.1:9".to_owned(),
        }
    }

    /// Shared memory within this host.
    pub(crate) fn shm() -> Self {
        Self {
            transports: Transports::shm(),
            ..Self::tcp()
        }
    }

    /// TCP, encrypted.
    pub(crate) fn encrypted() -> Self {
        Self::tcp().protected(Afterwards::Encrypted)
    }

    /// TCP, encrypted until both sides have greeted each other.
    pub(crate) fn identified() -> Self {
        Self::tcp().protected(Afterwards::Plain)
    }

    /// Shared memory between processes that know each other's keys.
    pub(crate) fn identified_shm() -> Self {
        Self::shm().protected(Afterwards::Encrypted)
    }

    fn protected(self, afterwards: Afterwards) -> Self {
        let key = SecretKey::generate().expect("random numbers");
        let protection = Protection::new(&key, afterwards).expect("a key");
        let principal = Principal {
            name: "both sides".to_owned(),
            role: Role::Admin,
            node: None,
            invited: false,
        };
        protection.set_principals(
            [(protection.own_key().expect("a key"), principal)].into(),
            Grants::new(),
        );
        Self {
            dead: protection.address(&self.dead),
            transports: self.transports.protected(Some(protection)),
            ..self
        }
    }

    fn config(&self) -> NetConfig {
        let mut config = NetConfig::default();
        if self.transports.rdma.is_some() {
            // After a slow greeting on an emulated machine, the connection would use TCP.
            config.connect_ms_max = 5000;
        }
        config
    }

    /// Whether the server accesses the buffers of a call directly. Then they come back only when it
    /// has replied.
    fn is_direct(&self) -> bool {
        self.transports.shared_memory || self.transports.rdma.is_some()
    }

    /// RDMA between the cards of this host.
    ///
    /// # Errors
    /// A sentence that says why this host cannot use RDMA.
    pub(crate) async fn rdma() -> Result<Self, String> {
        let rdma = Rdma::everywhere();
        let addresses = rdma.addresses(&Env::real()).await?;
        // If there are several cards, client and server use different ones.
        let listen = match addresses.last().map(|address| address.ip) {
            Some(IpAddr::V4(ip)) => SocketAddr::new(ip.into(), 0).to_string(),
            // The GIDs of InfiniBand do not belong to network interfaces.
            _ => Self::tcp().listen,
        };
        let mut transports = Transports::default();
        transports.rdma = Some(rdma);
        Ok(Self {
            transports,
            listen,
            ..Self::tcp()
        })
    }

    /// RDMA between processes that know each other's keys.
    pub(crate) async fn identified_rdma() -> Result<Self, String> {
        Ok(Self::rdma().await?.protected(Afterwards::Plain))
    }

    /// A network inside the process.
    pub(crate) fn mem() -> Self {
        Self {
            transports: Transports::with_mem(MemNetwork::new()),
            listen: "mem://server".to_owned(),
            dead: "mem://unused".to_owned(),
        }
    }
}

/// Managers and metadata servers encrypt everything (protocol AU16).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn a_server_that_encrypts_declines_rdma() {
    for (afterwards, expected) in [(Afterwards::Plain, "rdma"), (Afterwards::Encrypted, "tcp")] {
        let subject = Subject::rdma().await.unwrap();
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let subject = subject.protected(afterwards);
        let [server, client] = [(); 2].map(|()| {
            let (transports, pool) = (subject.transports.clone(), BufPool::new(0));
            Endpoint::new(&env, transports, pool, subject.config())
        });
        let served = server.serve(&subject.listen, Arc::new(Router::new()), shutdown.signal());
        let address = served.await.expect("the port is free").address();
        let transport = client.transport_to(&address, env.now() + Duration::from_secs(20));
        assert_eq!(transport.await, Ok(expected));
    }
}

macro_rules! methods {
    ($($name:ident = $number:literal, $request:ty => $response:ty;)*) => {$(
        enum $name {}

        impl Rpc for $name {
            const SERVICE: Service = Service::Test;
            const METHOD: u16 = $number;
            const NAME: &'static str = concat!("test.", stringify!($name));
            const CALLERS: types::access::Roles = types::access::Roles::ALL;
            type Request = $request;
            type Response = $response;
        }
    )*};
}

methods! {
    Echo = 1, Vec<u8> => Vec<u8>;
    Fill = 2, Vec<PushRange> => Vec<Result<(), Status>>;
    Measure = 3, u16 => Vec<Measured>;
    Gather = 4, () => ();
    Sleep = 5, u64 => ();
    Panic = 6, () => ();
    Produce = 7, u64 => Vec<u8>;
    FillLate = 8, PushRange => Result<(), Status>;
    WhoAndWhen = 9, () => (Caller, u64);
    Unserved = 10, () => ();
    FillInParts = 11, Vec<PushRange> => Vec<u16>;
}

/// Bytes to push.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct PushRange {
    destination: BulkIndex,
    offset: u32,
    length: u32,
    byte: u8,
}

/// What the server found out about a source.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Measured {
    length: u64,
    checksum: Checksum,
    aligned: bool,
}

/// `Gather` answers when this many calls have arrived.
const GATHERED: usize = 1000;

/// How long a claim may take on a slow machine.
const LIMIT: Duration = Duration::from_secs(20);

struct Fixture {
    env: Env,
    subject: Subject,
    config: NetConfig,
    /// A permit for each `Sleep` that has begun.
    begun: Arc<Semaphore>,
    /// Each `FillLate` takes a permit before it pushes.
    released: Arc<Semaphore>,
    /// A permit for each `Sleep` or `FillLate` that ran to its end.
    finished: Arc<Semaphore>,
    shutdown: Shutdown,
}

impl Fixture {
    fn new(subject: Subject) -> Self {
        Self {
            env: Env::real(),
            config: subject.config(),
            subject,
            begun: Arc::new(Semaphore::new(0)),
            released: Arc::new(Semaphore::new(0)),
            finished: Arc::new(Semaphore::new(0)),
            shutdown: Shutdown::new(),
        }
    }

    fn endpoint(&self) -> Endpoint {
        let transports = self.subject.transports.clone();
        let buffers = transports.buffers(64 << 20);
        Endpoint::new(&self.env, transports, buffers, self.config.clone())
    }

    async fn serve_at(&self, endpoint: &Endpoint, listen: &str) -> Result<Server, ServeError> {
        let router = router(self, endpoint);
        let signal = self.shutdown.signal();
        endpoint.serve(listen, Arc::new(router), signal).await
    }

    async fn serve(&self, endpoint: &Endpoint) -> Server {
        let served = self.serve_at(endpoint, &self.subject.listen).await;
        served.expect("the address is free")
    }

    fn deadline(&self) -> Instant {
        self.env.now() + LIMIT
    }

    async fn ask<M: Rpc>(
        &self,
        endpoint: &Endpoint,
        address: &str,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let deadline = self.deadline();
        endpoint
            .ask::<M>(address, &caller(), request, deadline)
            .await
    }

    async fn call<M: Rpc>(
        &self,
        endpoint: &Endpoint,
        address: &str,
        request: &M::Request,
        bulk: Bulk,
    ) -> Reply<M::Response> {
        let deadline = self.deadline();
        endpoint
            .call::<M>(address, &caller(), request, bulk, deadline)
            .await
    }

    /// Waits until this many calls of `Sleep` are under way.
    async fn begun(&self, count: u32) {
        self.take(&self.begun, count).await;
    }

    /// Waits until this many handlers have run to their ends.
    async fn finished(&self, count: u32) {
        self.take(&self.finished, count).await;
    }

    async fn take(&self, signal: &Semaphore, count: u32) {
        let taken = self.env.timeout(LIMIT, signal.acquire_many(count));
        let permits = taken.await.expect("handlers run").expect("never closed");
        permits.forget();
    }
}

fn caller() -> Caller {
    Caller {
        client: ClientId(0xabcd_0000_0000_0000_0000),
        request: RequestId(77),
        identity: Identity {
            uid: 1000,
            gid: 100,
            groups: Groups::Known(vec![4, 20]),
        },
        grant: None,
        fields: RequestFields::default(),
    }
}

/// A buffer filled with a byte that no range has.
fn marked(endpoint: &Endpoint, length: usize) -> RegisteredBuf {
    let mut buf = endpoint.buffers().allocate(length);
    buf.fill(0xee);
    buf
}

fn router(fixture: &Fixture, endpoint: &Endpoint) -> Router {
    let (env, finished) = (&fixture.env, &fixture.finished);
    let (begun, released) = (fixture.begun.clone(), fixture.released.clone());
    let arrived = begun.clone();
    let gathered = Arc::new(Barrier::new(GATHERED));
    let [sleep_timer, clock] = [env.clone(), env.clone()];
    let pool = || endpoint.buffers().clone();
    let [fill_pool, late_pool, part_pool] = [pool(), pool(), pool()];
    let [slept, filled, heard] = [finished.clone(), finished.clone(), finished.clone()];
    Router::new()
        .on::<Echo, _>(async |(), bytes, _| Ok(bytes))
        .on::<Panic, _>(async |(), (), _| panic!("this panic belongs to a test"))
        .on::<Produce, _>(async |(), length, _| Ok(vec![7; usize::try_from(length).unwrap_or(0)]))
        .on::<Gather, _>(move |(), (), _| {
            let gathered = gathered.clone();
            async move {
                gathered.wait().await;
                Ok(())
            }
        })
        .on::<Sleep, _>(move |(), ms, _| {
            let (timer, slept) = (sleep_timer.clone(), slept.clone());
            begun.add_permits(1);
            async move {
                timer.sleep(Duration::from_millis(ms)).await;
                slept.add_permits(1);
                Ok(())
            }
        })
        .on::<WhoAndWhen, _>(move |(), (), incoming| {
            let left = incoming.deadline.saturating_duration_since(clock.now());
            async move { Ok((incoming.caller.clone(), left.as_secs())) }
        })
        .on::<Measure, _>(async |(), count, incoming| {
            let mut measured = Vec::new();
            for index in 0..count {
                let data = incoming.pull(BulkIndex(index))?;
                assert_eq!(Some(data.len()), incoming.source_length(BulkIndex(index)));
                measured.push(Measured {
                    length: data.len() as u64,
                    checksum: Checksum::of(&data),
                    aligned: (data.as_ptr() as usize).is_multiple_of(BUF_ALIGN),
                });
            }
            Ok(measured)
        })
        .on::<Fill, _>(move |(), ranges, incoming| {
            let pool = fill_pool.clone();
            async move {
                let pushes = ranges.iter().map(|range| push(&pool, &incoming, *range));
                Ok(join_all(pushes).await)
            }
        })
        .on::<FillInParts, _>(move |(), ranges, incoming| {
            let (pool, heard) = (part_pool.clone(), heard.clone());
            async move { fill_in_parts(&pool, &heard, &ranges, &incoming).await }
        })
        .on::<FillLate, _>(move |(), range, incoming| {
            arrived.add_permits(1);
            let (released, pool, filled) = (released.clone(), late_pool.clone(), filled.clone());
            async move {
                released.acquire().await.expect("never closed").forget();
                let pushed = push(&pool, &incoming, range).await;
                filled.add_permits(1);
                Ok(pushed)
            }
        })
}

/// Sends the result of each range but the last before the reply, and continues when the caller has
/// received it.
async fn fill_in_parts(
    pool: &BufPool,
    heard: &Semaphore,
    ranges: &[PushRange],
    incoming: &Incoming,
) -> Result<Vec<u16>, Status> {
    for (part, range) in (0..).zip(ranges) {
        push(pool, incoming, *range).await?;
        if usize::from(part) + 1 == ranges.len() {
            return Ok(vec![part]);
        }
        let given_back = [range.destination];
        incoming
            .tell::<FillInParts>(&vec![part], &given_back)
            .await?;
        heard.acquire().await.expect("never closed").forget();
    }
    Ok(Vec::new())
}

async fn push(pool: &BufPool, incoming: &Incoming, range: PushRange) -> Result<(), Status> {
    let mut data = pool.allocate(range.length as usize);
    data.fill(range.byte);
    let offset = range.offset as usize;
    incoming
        .push(range.destination, offset, data.freeze())
        .await
}
