//! Measures the network between this process and a server: the transport, the time of a small
//! request, and the bandwidth in both directions. Every server answers (`rpc::probe`).

use std::time::Duration;

use bytes::Bytes;
use common::env::{Env, Instant};
use futures::future::join_all;
use types::{id::ClientId, status::Status};

use crate::{
    buf::Bulk,
    endpoint::Endpoint,
    rpc::probe::{BYTES, ECHO_BYTES, Echo, Fill, Release, Take},
};

/// The requests at the same time for the bandwidth.
const REQUESTS: usize = 16;
/// The number of small requests.
const ROUND_TRIPS: u32 = 100;
/// How long a request may take.
const LIMIT: Duration = Duration::from_secs(10);

/// The result of `measure`.
#[derive(Clone, Debug)]
pub struct Measured {
    /// `tcp`, `shm` or `rdma`.
    pub transport: &'static str,
    /// The average time of a request without payload.
    pub round_trip: Duration,
    /// Bytes per second from the server.
    pub read: f64,
    /// Bytes per second to the server.
    pub write: f64,
}

/// Asks a server for its release. This is also the cheapest way to find out whether it can be
/// reached.
///
/// # Errors
/// When the server cannot be reached, or does not answer in time.
pub async fn release(
    endpoint: &Endpoint,
    address: &str,
    deadline: Instant,
) -> Result<String, Status> {
    endpoint
        .ask::<Release>(address, &endpoint.own_caller(), &(), deadline)
        .await
}

/// Asks a server whether it refuses these clients, and has ended all their requests.
///
/// # Errors
/// When the server cannot be reached, or does not answer in time.
pub async fn has_evicted(
    endpoint: &Endpoint,
    address: &str,
    clients: &[ClientId],
    deadline: Instant,
) -> Result<bool, Status> {
    endpoint
        .ask::<crate::rpc::probe::HasEvicted>(
            address,
            &endpoint.own_caller(),
            &clients.to_vec(),
            deadline,
        )
        .await
}

/// Sends several large packets to a server and back (protocol GR2). Returns how long that has
/// taken. The connection is a new one, because old ones have queues, and can outlive a change of a
/// firewall.
///
/// # Errors
/// When no connection can be made, or it makes no progress.
pub async fn echo(
    endpoint: &Endpoint,
    address: &str,
    deadline: Instant,
) -> Result<Duration, Status> {
    static ZEROS: [u8; ECHO_BYTES] = [0; _];
    let (env, endpoint) = (endpoint.env(), endpoint.for_urgent_calls());
    endpoint.connection_to(address, 0, deadline).await?;
    let (began, bytes) = (env.now(), Bytes::from_static(&ZEROS));
    endpoint
        .ask::<Echo>(address, &endpoint.own_caller(), &bytes, deadline)
        .await?;
    Ok(env.now().saturating_duration_since(began))
}

/// Measures the network to a server, for `duration` in each direction.
///
/// # Errors
/// When the server cannot be reached, or does not answer in time.
pub async fn measure(
    env: &Env,
    endpoint: &Endpoint,
    address: &str,
    duration: Duration,
) -> Result<Measured, Status> {
    let caller = endpoint.own_caller();
    let ask = async || {
        let deadline = env.now() + LIMIT;
        endpoint.ask::<Fill>(address, &caller, &(), deadline).await
    };
    ask().await?;
    let started = env.now();
    for _ in 0..ROUND_TRIPS {
        ask().await?;
    }
    let round_trip = env.now().saturating_duration_since(started) / ROUND_TRIPS;
    let allocate = || endpoint.buffers().allocate_zeroed(BYTES);
    let read = async || {
        let (bulk, deadline) = (Bulk::destination(allocate()), env.now() + LIMIT);
        let reply = endpoint.call::<Fill>(address, &caller, &(), bulk, deadline);
        reply.await.result
    };
    let source = allocate().freeze();
    let write = async || {
        let (bulk, deadline) = (Bulk::source(source.clone()), env.now() + LIMIT);
        let reply = endpoint.call::<Take>(address, &caller, &(), bulk, deadline);
        reply.await.result
    };
    Ok(Measured {
        transport: endpoint.transport_to(address, env.now() + LIMIT).await?,
        round_trip,
        read: bandwidth(env, duration, read).await?,
        write: bandwidth(env, duration, write).await?,
    })
}

/// Repeats a request with `BYTES` of payload, and returns the bytes per second.
async fn bandwidth(
    env: &Env,
    duration: Duration,
    request: impl AsyncFn() -> Result<(), Status>,
) -> Result<f64, Status> {
    let started = env.now();
    let repeat = async || {
        let mut bytes = 0.0;
        while env.now().saturating_duration_since(started) < duration {
            request().await?;
            bytes += BYTES as f64;
        }
        Ok::<_, Status>(bytes)
    };
    let results = join_all((0..REQUESTS).map(|_| repeat())).await;
    let took = env.now().saturating_duration_since(started).as_secs_f64();
    let bytes: f64 = results.into_iter().sum::<Result<f64, Status>>()?;
    Ok(bytes / took)
}
