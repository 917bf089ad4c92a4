//! The fetched data of one file: ranges that do not overlap. Data leaves with the first read that
//! gets it, because the page cache has it then.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{buf::RegisteredBuf, env::Instant};
use tokio::sync::watch;

/// No read gets data whose fetch began longer than this before the read. Unused data is kept as
/// long as this.
pub(super) const AGE_MAX: Duration = Duration::from_secs(1);

/// The memory of one fetch. It counts as used until this is dropped.
#[derive(Debug)]
pub(super) struct Memory {
    bytes: usize,
    used: Arc<AtomicUsize>,
}

impl Memory {
    /// `None` when more than `max` would be used.
    pub(super) fn reserve(used: &Arc<AtomicUsize>, bytes: usize, max: usize) -> Option<Self> {
        let add = |now: usize| now.checked_add(bytes).filter(|sum| *sum <= max);
        let order = Ordering::Relaxed;
        used.try_update(order, order, add).ok()?;
        Some(Self {
            bytes,
            used: used.clone(),
        })
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A fetch that is under way.
#[derive(Debug)]
struct Pending {
    number: u64,
    range: Range<u64>,
    began: Instant,
    memory: Vec<Memory>,
    /// Dropped at the end of the fetch, for which reads wait.
    end: watch::Sender<()>,
}

/// Fetched data, or what is left of it.
#[derive(Debug)]
struct Ready {
    buf: RegisteredBuf,
    began: Instant,
    since: Instant,
    memory: Arc<Vec<Memory>>,
    is_whole: bool,
}

/// What there is for a read.
#[derive(Debug)]
pub(super) enum Taken {
    /// Not all of the range.
    Nothing,
    /// All of it, but some is still being fetched. The receiver fails when such a fetch has ended.
    Pending(watch::Receiver<()>),
    /// All of it, in order.
    Ready(Vec<Part>),
}

/// Fetched data for a part of a read.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) buf: RegisteredBuf,
    /// When its fetch ended.
    pub(super) since: Instant,
}

/// The ranges of one file that are being fetched, or wait for their first read.
#[derive(Debug, Default)]
pub(super) struct Fetched {
    pending: Vec<Pending>,
    ready: BTreeMap<u64, Ready>,
}

impl Fetched {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.ready.is_empty()
    }

    /// Whether there is data that no read waits for.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether some of a range is there or is being fetched.
    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        let overlaps = |fetch: &Pending| overlap(&fetch.range, range);
        self.pending.iter().any(overlaps) || !self.ready_in(range).is_empty()
    }

    /// Notes that a range is being fetched.
    pub(super) fn begin(
        &mut self,
        number: u64,
        range: Range<u64>,
        memory: Vec<Memory>,
        now: Instant,
    ) {
        self.pending.push(Pending {
            number,
            range,
            began: now,
            memory,
            end: watch::Sender::new(()),
        });
    }

    /// Ends a fetch that has failed.
    pub(super) fn fail(&mut self, number: u64) {
        self.pending.retain(|fetch| fetch.number != number);
    }

    /// Ends a fetch. If it was forgotten meanwhile, drops the data.
    pub(super) fn complete(&mut self, number: u64, buf: RegisteredBuf, now: Instant) {
        let mut pending = self.pending.iter();
        let Some(index) = pending.position(|fetch| fetch.number == number) else {
            return;
        };
        let fetch = self.pending.swap_remove(index);
        let ready = Ready {
            buf,
            began: fetch.began,
            since: now,
            memory: Arc::new(fetch.memory),
            is_whole: true,
        };
        self.ready.insert(fetch.range.start, ready);
    }

    /// Takes the data of a range for a read that began at `asked`.
    pub(super) fn take(&mut self, range: &Range<u64>, asked: Instant) -> Taken {
        let (mut at, mut waits_for) = (range.start, None);
        while at < range.end {
            let is_fresh = |began: Instant| began + AGE_MAX >= asked;
            let before = self.ready.range(..=at).next_back();
            let ready = before.map(|(start, ready)| (start + ready.buf.len() as u64, ready.began));
            if let Some((end, _)) = ready.filter(|(end, began)| *end > at && is_fresh(*began)) {
                at = end;
                continue;
            }
            let mut pending = self.pending.iter();
            match pending.find(|fetch| fetch.range.contains(&at) && is_fresh(fetch.began)) {
                Some(fetch) => {
                    at = fetch.range.end;
                    waits_for.get_or_insert_with(|| fetch.end.subscribe());
                }
                None => {
                    // The program reads all of it now, so the rest is not needed any more.
                    drop(self.cut(range));
                    return Taken::Nothing;
                }
            }
        }
        match waits_for {
            Some(end) => Taken::Pending(end),
            None => Taken::Ready(self.cut(range)),
        }
    }

    /// Drops the data that is ready and fulfils the condition, given the end of its fetch. Returns
    /// whether a whole fetch was in vain.
    pub(super) fn drop_unused(&mut self, is_old: impl Fn(Instant) -> bool) -> bool {
        let mut is_wasted = false;
        self.ready.retain(|_, ready| {
            let is_dropped = is_old(ready.since);
            is_wasted |= is_dropped && ready.is_whole;
            !is_dropped
        });
        is_wasted
    }

    /// The positions of data that overlaps a range, in order.
    fn ready_in(&self, range: &Range<u64>) -> Vec<u64> {
        let before = self.ready.range(..range.end).rev();
        let inside = before
            .take_while(|(start, ready)| *start + ready.buf.len() as u64 > range.start)
            .map(|(start, _)| *start);
        let mut starts: Vec<_> = inside.collect();
        starts.reverse();
        starts
    }

    /// Removes the data of a range.
    fn cut(&mut self, range: &Range<u64>) -> Vec<Part> {
        let length = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let mut parts = Vec::new();
        for start in self.ready_in(range) {
            let Some(ready) = self.ready.remove(&start) else {
                continue;
            };
            let mut after = ready.buf;
            let before = after.split_to(length(range.start.saturating_sub(start)));
            let first = start + before.len() as u64;
            let inside = after.split_to(after.len().min(length(range.end - first)));
            let end = first + inside.len() as u64;
            for (at, buf) in [(start, before), (end, after)] {
                if !buf.is_empty() {
                    let rest = Ready {
                        buf,
                        began: ready.began,
                        since: ready.since,
                        memory: ready.memory.clone(),
                        is_whole: false,
                    };
                    self.ready.insert(at, rest);
                }
            }
            parts.push(Part {
                buf: inside,
                since: ready.since,
            });
        }
        parts
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}
