//! Names the identity behind each change of an operator in the log output of the manager
//! (protocol AU10).

use std::fmt::Debug;

use net::Incoming;
use types::{rpc::Rpc, status::Status};

/// The most characters of a request in one line. A request can name thousands of chains.
const REQUEST_CHARS_MAX: usize = 1000;

/// Describes a request for `record`. `Debug` escapes line breaks, so a caller cannot forge a line.
pub(crate) fn describe(request: &dyn Debug) -> String {
    let text = format!("{request:?}");
    text.chars().take(REQUEST_CHARS_MAX).collect()
}

/// Logs who has asked for a change, and its result. Failures are logged as well, because a change
/// whose request has timed out may still take effect.
pub(crate) fn record<M: Rpc>(
    incoming: &Incoming,
    request: &str,
    result: Result<M::Response, Status>,
) -> Result<M::Response, Status> {
    log(incoming, M::NAME, request, result.as_ref().err());
    result
}

fn log(incoming: &Incoming, method: &str, request: &str, failure: Option<&Status>) {
    let client = incoming.identified.as_deref();
    tracing::info!(
        by = client.map(|client| client.principal.name.as_str()),
        key = client.map(|client| tracing::field::display(client.key)),
        peer = %incoming.peer,
        method,
        request = %request,
        failure = failure.map(|status| tracing::field::debug(status.code)),
        "a change was requested"
    );
}
