//! The methods that every server has for measurements of the network, and to tell its release
//! (`crate::probe`).

use std::sync::Arc;

use bytes::Bytes;
use common::buf::BufPool;
use types::{
    access::Roles,
    id::ClientId,
    rpc::{BulkIndex, Rpc, Service, callers},
    status::{Status, StatusCode},
};

use super::server::Incoming;

/// The payload of a request. A server refuses more.
pub(crate) const BYTES: usize = 1 << 20;

/// The size of a probe: several of the largest packets of Ethernet.
pub(crate) const ECHO_BYTES: usize = 32 << 10;

macro_rules! methods {
    ($($(#[$doc:meta])* $name:ident = $number:expr, $request:ty => $response:ty, by $callers:expr;)*) => {$(
        $(#[$doc])*
        pub(crate) enum $name {}

        impl Rpc for $name {
            const SERVICE: Service = Service::Test;
            const METHOD: u16 = $number;
            const NAME: &'static str = concat!("probe.", stringify!($name));
            const CALLERS: Roles = $callers;
            type Request = $request;
            type Response = $response;
        }
    )*};
}

methods! {
    /// Fills the destination, if there is one.
    Fill = 100, () => (), by callers::ADMINS;
    /// Gets the source.
    Take = 101, () => (), by callers::ADMINS;
    /// Returns the release of the server.
    Release = 102, () => String, by callers::ALL;
    /// Returns its request.
    Echo = 103, Bytes => Bytes, by callers::ALL;
    /// The same on a connection that others use too.
    CheckPath = crate::connection::CHECK_PATH, Bytes => Bytes, by callers::ALL;
    /// See `Incoming::has_evicted`.
    HasEvicted = 105, Vec<ClientId> => bool, by callers::ADMINS;
}

/// Answers `Fill`.
pub(super) async fn fill(pool: BufPool, incoming: Arc<Incoming>) -> Result<(), Status> {
    let Some(length) = incoming.destination_length(BulkIndex(0)) else {
        return Ok(());
    };
    if length > BYTES {
        let message = format!("at most {BYTES} bytes are filled");
        return Err(Status::new(StatusCode::InvalidArgument, message));
    }
    let push_permit = incoming.permit_push(length).await?;
    let data = pool.allocate_zeroed(length).freeze();
    incoming
        .push_all(
            push_permit,
            vec![crate::Push {
                destination: BulkIndex(0),
                offset: 0,
                data,
            }],
            crate::Next::Reply,
        )
        .await
}

/// Answers `Take`.
pub(super) fn take(incoming: &Incoming) -> std::future::Ready<Result<(), Status>> {
    std::future::ready(incoming.pull(BulkIndex(0)).map(drop))
}

/// Answers `Echo` and `CheckPath`.
pub(super) fn echo(bytes: Bytes) -> std::future::Ready<Result<Bytes, Status>> {
    std::future::ready(Ok(bytes.slice(..bytes.len().min(ECHO_BYTES))))
}
