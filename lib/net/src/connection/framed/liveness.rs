//! Tells a slow connection from a dead one (protocol GR1).
//!
//! While a server has requests, it regularly says how many bytes it has received. So its client
//! sees whether a payload still moves, however long that takes. The client counts intervals and not
//! time, so a pause of its own process counts only once. Idle connections have no timers.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use tokio::sync::Notify;
use types::timeouts::{DEAD_INTERVALS, PROGRESS_INTERVAL};

use super::{CloseReason, budget::Progress, calls::CallTable, connections::Peer, writer::OutFrame};
use crate::frame::{FLAG_PAUSED, HEADER_LENGTH, Header, Kind};

/// What a client knows about the progress of a connection.
#[derive(Default)]
pub(super) struct Liveness {
    /// Notified by each call that is watched.
    pub(super) called: Notify,
    /// Counts all bytes from the server.
    pub(super) received: Arc<Progress>,
    /// Those of them that have only said that a request stands still.
    ignored: AtomicU64,
    /// The bytes that the server has confirmed.
    confirmed: AtomicU64,
}

impl Liveness {
    /// Takes a Progress frame, after `sent` bytes were given to the kernel.
    pub(super) fn note(&self, report: &Header, sent: u64) {
        let confirmed = report.request_id;
        let stands_still = self.confirmed.swap(confirmed, Relaxed) == confirmed && confirmed < sent;
        if stands_still && report.flags & FLAG_PAUSED == 0 {
            self.ignored.fetch_add(HEADER_LENGTH as u64, Relaxed);
        }
    }

    /// A number that changes with each sign of progress.
    fn signs(&self) -> u64 {
        self.received
            .bytes()
            .wrapping_sub(self.ignored.load(Relaxed))
    }
}

/// At a client: resets the connection when it is dead.
pub(super) async fn watch(calls: Arc<CallTable>) {
    let (liveness, link) = (&calls.liveness, &calls.link);
    let mut silent = 0;
    liveness.called.notified().await;
    while silent < DEAD_INTERVALS {
        let before = liveness.signs();
        link.env.sleep(PROGRESS_INTERVAL).await;
        let has_moved = liveness.signs() != before;
        silent = if has_moved { 0 } else { silent + 1 };
        let is_idle = calls.table.lock().as_mut().is_none_or(|table| {
            table.unanswered_since.take_if(|_| has_moved);
            table.calls.is_empty()
        });
        if is_idle {
            liveness.called.notified().await;
            silent = 0;
        }
    }
    link.progress.is_dead.store(true, Relaxed);
    calls.close(&CloseReason::Dead);
}

/// At a server: sends Progress frames while there are requests.
pub(super) async fn report(peer: Arc<Peer>) {
    peer.watched.notified().await;
    loop {
        peer.link.env.sleep(PROGRESS_INTERVAL).await;
        if peer.requests_under_way() == 0 {
            peer.watched.notified().await;
        } else if !peer.link.progress.is_waiting() {
            let mut header = Header::new(Kind::Progress);
            header.request_id = peer.payload.progress.bytes();
            if peer.outstanding.available_permits() == 0 {
                header.flags = FLAG_PAUSED;
            }
            peer.link
                .try_send(OutFrame::new(&header, Vec::new(), Vec::new()).at_once(true));
        }
    }
}
