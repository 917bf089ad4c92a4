//! What an open file has reserved in its quota, and how much of that it has used
//! (protocol QU3, QU5).

use std::{ops::Range, time::Duration};

use common::{env::Instant, sync::Mutex};
use types::{id::SessionId, rpc::meta::Reserved};

use super::filled::Filled;

/// A file that has not got more data for this long gives back its spare bytes.
const IDLE: Duration = Duration::from_secs(5);

/// The space of an open file in its quota.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    /// Locked while a request changes the space, so that the server gets these requests in their
    /// order.
    pub(crate) asking: tokio::sync::Mutex<()>,
    /// Locked after the buffer and the view of the file were read.
    pub(crate) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) filled: Filled,
    /// The space, and the session that has reserved it.
    pub(crate) reserved: Option<(SessionId, Reserved)>,
    /// When the file has last got more data or space.
    pub(crate) grown: Option<Instant>,
    /// The bytes of all writes that have got their space. Both sums wrap.
    pub(crate) begun: u64,
    /// The part of `begun` whose writes have reached the buffer or the chains, or have failed.
    pub(crate) ended: u64,
}

/// A write that has got its space. A count of the data of the file may lack it until this is
/// dropped, so its space is not given back.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Filling<'a>(Option<(&'a Reservation, u64)>);

impl Drop for Filling<'_> {
    fn drop(&mut self) {
        if let Some((reservation, bytes)) = self.0 {
            let mut state = reservation.state.lock();
            state.ended = state.ended.wrapping_add(bytes);
        }
    }
}

impl Reservation {
    /// Notes that a write fills a range. `state` is the locked state of this reservation.
    pub(crate) fn begin(&self, state: &mut State, range: &Range<u64>) -> Filling<'_> {
        let bytes = range.end - range.start;
        state.begun = state.begun.wrapping_add(bytes);
        Filling(Some((self, bytes)))
    }

    /// To be called before a session ends. If it is the last one, the server releases the space.
    pub(crate) fn ends(&self, session: SessionId) {
        self.state.lock().reserved.take_if(|it| it.0 == session);
    }

    /// Whether the file has spare bytes that it has not needed for a while.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        let state = self.state.lock();
        let spare = state
            .reserved
            .filter(|it| it.1.bytes > state.filled.bytes());
        spare.is_some() && state.grown.is_none_or(|grown| grown + IDLE <= now)
    }
}
