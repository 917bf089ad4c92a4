//! The small reads that a ring has started together (protocol BA3). They share their permits, their
//! time limit, their trace and their readings of the clock. Each gets its result as soon as that is
//! known.

use std::{pin::pin, sync::Arc};

use common::trace;
use files::{BatchRead, Needs, Portion, Route};
use handover::HandoverRecord;
use ring::Direction;
use rustix::io::Errno;

use crate::{
    failure::Failure,
    io::{Done, Io, Kind, Results},
    metrics::{self, Copied},
    quota::Share,
    shared::RingSessions,
};

const NAME: &str = "ring.read";

/// Small reads of one ring that share their permits and their time limit.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) shared: Arc<RingSessions>,
    pub(crate) kind: Arc<Kind>,
    /// With their ids. `None` after the result.
    pub(crate) reads: Vec<Option<(Io, u32, HandoverRecord)>>,
    /// For those that have no result.
    pub(crate) share: Option<Share>,
}

impl Batch {
    pub(crate) async fn perform(mut self, results: &Results) {
        let (shared, kind) = (self.shared.clone(), self.kind.clone());
        let (files, started) = (&shared.files, shared.files.env().now());
        let bytes: usize = self.reads.iter().flatten().map(|(io, ..)| io.bytes()).sum();
        // All for the first file, so that a batch takes the lock once.
        if let Some((first, ..)) = self.reads.iter().flatten().next() {
            kind.count(&shared, first, bytes as u64, self.reads.len() as u64);
        }
        let (mut memory, mut permit) = (None, None);
        // The only read of a ring does not wait behind what other rings of its user have queued,
        // which can take a slow disk many seconds. The limit of rings bounds these reads.
        if self.share.is_some() || self.reads.len() > 1 {
            memory = Some(
                shared
                    .budget
                    .take(kind.tenant, Route::Batches, kind.priority, bytes)
                    .await,
            );
            permit = Some(
                files
                    .admit(kind.tenant, Needs::Storage(Route::Batches))
                    .await,
            );
        }
        // The time limit begins after this. Otherwise I/Os would fail only because there are many.
        let errno = match permit.transpose() {
            Ok(_permit) => match files.operation(
                kind.requester()
                    .run(self.read(&shared, results, memory, started)),
            ) {
                Some(limited) => {
                    let request = trace::Request {
                        id: trace::TraceId::new(files.env()),
                        operation: NAME,
                        from: None,
                        started,
                    };
                    return trace::watch(files.env(), request, pin!(limited)).await;
                }
                // The mount ends.
                None => Errno::NOTCONN,
            },
            Err(status) => Failure::from(status).errno(NAME),
        };
        for (_, id, kept) in self.reads.into_iter().flatten() {
            results.add(id, Err(errno), kept);
        }
    }

    async fn read(
        &mut self,
        shared: &RingSessions,
        results: &Results,
        mut memory: Option<Portion>,
        started: common::env::Instant,
    ) {
        let ranges = self.reads.iter().map(|read| {
            let (io, ..) = read.as_ref().expect("no read has a result yet");
            let length = u32::try_from(io.length).unwrap_or(u32::MAX);
            BatchRead {
                handle: io.file.open.handle,
                offset: io.file_offset,
                length,
            }
        });
        let (mut batch, mut ended) = (
            shared.files.read_many(ranges),
            Vec::with_capacity(self.reads.len()),
        );
        let mut left = self.reads.len();
        while batch.next(&mut ended).await {
            let (count, mut bytes, mut copied) = (ended.len(), 0, 0);
            let copy = |(index, read): files::BatchResult| {
                let Some((io, id, kept)) = self.reads[index].take() else {
                    return;
                };
                let result = read
                    .map_err(|status| Failure::from(status).errno(NAME))
                    .and_then(|(buf, _)| {
                        let buf = buf.as_deref().unwrap_or_default();
                        copied += buf.len();
                        io.memory
                            .write(io.memory_offset, buf)
                            .map(|()| Done::verified(buf.len()))
                    });
                bytes += io.bytes();
                results.add(id, result, kept);
            };
            self.kind.stalls.watch_each(ended.drain(..), copy).await;
            if let Some(memory) = &mut memory {
                memory.give_back(bytes);
            }
            drop(self.share.as_mut().map(|share| share.split(count as u64)));
            metrics::copied(Copied::Small, copied);
            let now = shared.files.env().now();
            metrics::ios(
                Direction::Read,
                now.saturating_duration_since(started),
                count,
            );
            left -= count;
            if left == 0 {
                trace::ends_at(now);
            }
        }
    }
}
