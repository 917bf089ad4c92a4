//! The small writes that a ring has started together, for one file and one route (protocol BA3).
//! They are one operation of their user. Those that end together share the refresh of the page
//! cache.

use std::{future::poll_fn, mem, pin::pin, task::Poll};

use common::sync::Mutex;
use files::{Portion, Route};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use handover::HandoverRecord;
use ring::Direction;
use rustix::io::Errno;

use super::{Done, Io, Results, SingleIo};
use crate::{metrics, quota::Share};

/// Small writes of one ring that share their permits and their time limit.
#[derive(Debug)]
pub(crate) struct Writes {
    route: Route,
    /// Never empty.
    ios: Vec<SingleIo>,
    /// What the result of each needs. `None` after the result.
    owed: Vec<Option<Owed>>,
}

/// The id of an I/O, its record, and its share of the user's I/Os.
pub(crate) type Owed = (u32, HandoverRecord, Option<Share>);

/// The writes that have ended and have no result yet, by their position.
type Ended = Mutex<Vec<(usize, Result<Done, Errno>)>>;

impl Writes {
    pub(crate) fn new(route: Route) -> Self {
        let (ios, owed) = Default::default();
        Self { route, ios, owed }
    }

    /// Whether a write with this route belongs to these.
    pub(crate) fn takes(&self, io: &Io, route: Route) -> bool {
        self.route == route && self.ios[0].io.file.open.handle == io.file.open.handle
    }

    pub(crate) fn add(&mut self, io: SingleIo, owed: Owed) {
        self.ios.push(io);
        self.owed.push(Some(owed));
    }

    /// Gives each write its result when it is on all replicas, and programs on this machine see it.
    pub(crate) async fn perform(mut self, results: &Results) {
        let (first, ended) = (&self.ios[0], Ended::default());
        let (files, mut left) = (&first.shared.files, self.ios.len());
        let started = files.env().now();
        let mut writing = pin!(write_all(&self.ios, self.route, &ended).fuse());
        while left > 0 {
            let some = poll_fn(|context| {
                let _all = writing.as_mut().poll(context);
                let some = mem::take(&mut *ended.lock());
                if some.is_empty() {
                    Poll::Pending
                } else {
                    Poll::Ready(some)
                }
            })
            .await;
            let mut refresh = files.refresh_page_cache(first.io.file.open.handle);
            poll_fn(|context| {
                let refreshed = refresh.as_mut().poll(context);
                // The other writes can hold locks for which the refresh waits.
                if refreshed.is_pending() {
                    let _all = writing.as_mut().poll(context);
                }
                refreshed
            })
            .await;
            let took = files.env().now().saturating_duration_since(started);
            metrics::ios(Direction::Write, took, some.len());
            left -= some.len();
            for (index, result) in some {
                let (id, kept, share) = self.owed[index].take().expect("a write ends once");
                drop(share);
                results.add(id, result, kept);
            }
        }
    }
}

/// Adds each of the writes to `ended`.
async fn write_all(ios: &[SingleIo], route: Route, ended: &Ended) {
    let (first, portion) = (&ios[0], &Mutex::<Option<Portion>>::default());
    let write = |index: usize| async move {
        let it = &ios[index];
        let written = it.write(0..it.io.length).await;
        let result = written.map_err(|failure| failure.errno(it.name()));
        // A write that waits for its chain must not keep the memory of all others.
        if let Some(portion) = &mut *portion.lock() {
            portion.give_back(it.io.bytes());
        }
        ended.lock().push((index, result));
    };
    let work = pin!(async {
        // A set wakes its task once more, and with it another thread.
        if ios.len() == 1 {
            return write(0).await;
        }
        let mut running = FuturesUnordered::from_iter((0..ios.len()).map(write));
        while running.next().await.is_some() {}
    });
    let run = async {
        first.until_resumed().await?;
        let bytes: usize = ios.iter().map(|it| it.io.bytes()).sum();
        let count = ios.len() as u64;
        (first.kind).count(&first.shared, &first.io, bytes as u64, count);
        let run = first.run(route, bytes, portion, work).await;
        run.map_err(|failure| failure.errno(first.name()))
    };
    // Then none of them has begun.
    if let Err(errno) = run.await {
        let failed = (0..ios.len()).map(|index| (index, Err(errno)));
        ended.lock().extend(failed);
    }
}
