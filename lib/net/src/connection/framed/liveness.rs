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

use super::{budget::Progress, connections::Peer, link::Link, writer::OutFrame};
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

/// At a client: returns when the connection is dead. After each interval, `is_idle` is told whether
/// there was progress.
pub(super) async fn until_dead(liveness: &Liveness, link: &Link, is_idle: impl Fn(bool) -> bool) {
    let mut silent = 0;
    liveness.called.notified().await;
    while silent < DEAD_INTERVALS {
        let before = liveness.signs();
        link.env.sleep(PROGRESS_INTERVAL).await;
        let has_moved = liveness.signs() != before;
        silent = if has_moved { 0 } else { silent + 1 };
        if is_idle(has_moved) {
            liveness.called.notified().await;
            silent = 0;
        }
    }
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
            if peer.outstanding.available() == 0 {
                header.flags = FLAG_PAUSED;
            }
            peer.link
                .try_send(OutFrame::new(&header, Vec::new(), Vec::new()).at_once(true));
        }
    }
}
