//! Recognises how the programs read one file, and decides what to fetch before they ask for it.
//!
//! `Pattern` does no I/O and has no clock. It is told of each read and returns the ranges to fetch.
//! Two patterns count:
//!
//! - **Runs**: reads that adjoin each other, in either direction. The kernel sends several requests
//!   in parallel, so they arrive in any order; a run consists of all that touch. Nothing is fetched
//!   before a run is longer than [`BURST_READS`] of its longest reads, because the kernel asks for
//!   more than a program uses. Then at most as much is fetched ahead as the run has read since. So
//!   a run that ends has fetched little in vain. Only the rest of a chunk is fetched earlier.
//! - **Strides**: reads of the same length at a constant distance, forwards or backwards, from the
//!   fourth one on.
//!
//! How far ahead data is fetched also depends on its use: it starts with [`REACH_START`] pieces and
//! grows up to [`REACH_MAX`] while programs use the data soon. When data is dropped unused, the
//! reach is halved. And it never exceeds what programs have read in about the last [`PACE_TIME`].
//! So a program that reads slowly and evenly, for example behind a slow link, gets only what it can
//! use before it is too old.
//!
//! Several runs and strides of one file can be under way at the same time. Random reads match
//! neither, and nothing is fetched for them.
//!
//! Large reads backwards are common: glibc's `memcpy` copies a mapped range from its end to its
//! start if source and destination have similar positions in their pages.

use std::{cmp::Reverse, iter, ops::Range, time::Duration};

/// The longest range that is fetched with one read: the longest request of the kernel.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// The shortest range that a run fetches.
const PIECE_BYTES_MIN: u64 = 64 << 10;
/// How many pieces are fetched ahead of a run, and how many reads ahead of a stride: at first, and
/// at most. The kernel sends several requests together. With fewer pieces at first, some orders of
/// their arrival got little read-ahead.
const REACH_START: u64 = 4;
const REACH_MAX: u64 = 16;
/// The number of requests that a program causes when it uses 4 MiB of a mapped file: the kernel
/// reads two more around them. A single page fault causes four with `-o readahead=4096`.
const BURST_READS: u64 = 6;
/// Half the time for which fetched data may be used.
const PACE_TIME: Duration = Duration::from_millis(500);
/// Steps of equal length that make a stride.
const STEPS_MIN: u64 = 3;
/// How many runs and strides are remembered, and for how many reads a long run is preferred to a
/// short one.
const RUNS_MAX: usize = 32;
const STRIDES_MAX: usize = 16;
const LONG_RUN_READS: u64 = 1024;
/// A stride can start at one of this many last reads, so that as many programs can read in turn.
const STARTS_MAX: usize = 4;
/// After this many reads for which nothing was fetched, because fetched data was not used, it is
/// tried again.
const READS_UNTIL_RETRY: u64 = 64;

/// The runs and strides among the recent reads of one file.
#[derive(Debug)]
pub(super) struct Pattern {
    /// The number of reads so far.
    reads: u64,
    runs: Vec<Run>,
    strides: Vec<Stride>,
    /// The last reads that belong to no run.
    starts: Vec<Range<u64>>,
    /// How far ahead to fetch. It grows while fetched data is used soon, and shrinks, down to 0,
    /// when it is not used.
    reach: u64,
    /// Reads while `reach` was 0.
    without_reach: u64,
    /// About how many bytes were read in the last `PACE_TIME`.
    pace: u64,
}

/// Reads that adjoin each other.
#[derive(Clone, Debug)]
struct Run {
    start: u64,
    end: u64,
    /// The numbers of the reads that have moved the start and the end. The later one shows the
    /// direction.
    start_moved: u64,
    end_moved: u64,
    /// The bytes that were read, and the longest read.
    bytes: u64,
    longest: u64,
    /// Everything between these two was read or is fetched.
    fetched_from: u64,
    fetched_to: u64,
}

impl Run {
    fn new(read: &Range<u64>, number: u64) -> Self {
        let bytes = read.end - read.start;
        Self {
            start: read.start,
            end: read.end,
            start_moved: number,
            end_moved: number,
            bytes,
            longest: bytes,
            fetched_from: read.start,
            fetched_to: read.end,
        }
    }

    fn last_moved(&self) -> u64 {
        self.start_moved.max(self.end_moved)
    }

    /// The longest gap in a run. The kernel skips pages that it already has, and may send a short
    /// request late.
    fn gap_max(&self) -> u64 {
        self.longest / 4
    }

    /// Whether two runs are parts of one.
    fn adjoins(&self, other: &Self) -> bool {
        let gap = self.gap_max().min(other.gap_max());
        self.start <= other.end + gap && other.start <= self.end + gap
    }

    /// `later` has the latest read. If it has a direction, it keeps it.
    fn join(self, later: Self) -> Self {
        let (start, mut start_moved) = if self.start <= later.start {
            (self.start, self.start_moved)
        } else {
            (later.start, later.start_moved)
        };
        let (end, mut end_moved) = if self.end >= later.end {
            (self.end, self.end_moved)
        } else {
            (later.end, later.end_moved)
        };
        if later.start_moved != later.end_moved {
            (start_moved, end_moved) = (later.start_moved, later.end_moved);
        }
        Self {
            start,
            end,
            start_moved,
            end_moved,
            bytes: self.bytes + later.bytes,
            longest: self.longest.max(later.longest),
            fetched_from: self.fetched_from.min(later.fetched_from),
            fetched_to: self.fetched_to.max(later.fetched_to),
        }
    }

    /// How many bytes were read since this counts as a run.
    fn proven_bytes(&self) -> u64 {
        self.bytes.saturating_sub(BURST_READS * self.longest)
    }

    /// The next range to fetch, if it begins less than `window` bytes ahead.
    fn next(&mut self, window: u64, file_end: u64) -> Option<Range<u64>> {
        // A read that needs more than two pieces needs a copy, and a read of which some is missing
        // is read twice.
        let unit = self.longest.max(window).max(1).next_power_of_two();
        let unit = unit.clamp(PIECE_BYTES_MIN, PIECE_BYTES);
        if self.end_moved >= self.start_moved {
            let from = self.fetched_to;
            let to = (from + unit - from % unit).min(file_end);
            let is_near = from < to && from < self.end + window;
            is_near.then(|| {
                self.fetched_to = to;
                from..to
            })
        } else {
            let to = self.fetched_from;
            let from = to.saturating_sub(1) / unit * unit;
            let is_near = from < to && to + window > self.start;
            is_near.then(|| {
                self.fetched_from = from;
                from..to
            })
        }
    }
}

/// Reads of the same length at a constant distance.
#[derive(Debug)]
struct Stride {
    last: Range<u64>,
    step: i64,
    steps: u64,
    /// How many reads ahead are fetched.
    fetched: u64,
    /// The number of the last read.
    moved: u64,
}

impl Stride {
    fn ahead(&self, steps: u64) -> Option<Range<u64>> {
        let distance = self.step.checked_mul(i64::try_from(steps).ok()?)?;
        let start = self.last.start.checked_add_signed(distance)?;
        let end = self.last.end.checked_add_signed(distance)?;
        Some(start..end)
    }
}

impl Default for Pattern {
    fn default() -> Self {
        Self {
            reads: 0,
            runs: Vec::new(),
            strides: Vec::new(),
            starts: Vec::new(),
            reach: REACH_START,
            without_reach: 0,
            pace: 0,
        }
    }
}

impl Pattern {
    /// Notes a read that is not empty. Returns what to fetch, most urgent first. The file ends at
    /// `file_end`.
    pub(super) fn read(&mut self, read: &Range<u64>, file_end: u64) -> Vec<Range<u64>> {
        self.reads += 1;
        if self.reach == 0 {
            self.without_reach += 1;
            if self.without_reach > READS_UNTIL_RETRY {
                (self.reach, self.without_reach) = (1, 0);
            }
        }
        let contains = |run: &Run| run.start <= read.start && read.end <= run.end;
        let fills_gap = |run: &Run| contains(run) && read.end - read.start <= run.gap_max();
        if self.runs.iter().any(fills_gap) {
            return Vec::new();
        }
        // The kernel does not read the same bytes again while it has them. So this is another pass
        // over the file.
        self.runs.retain(|run| !contains(run));
        let mut run = Run::new(read, self.reads);
        let adjoining = self.runs.extract_if(.., |other| other.adjoins(&run));
        let mut adjoining: Vec<_> = adjoining.collect();
        // The longest run determines the direction. The others are requests that arrived early, or
        // were read before.
        adjoining.sort_by_key(|other| Reverse(other.bytes));
        let is_alone = adjoining.is_empty();
        let before = adjoining.iter().filter(|other| other.start < read.start);
        let fetched_to = before.map(|other| other.fetched_to).max();
        for other in adjoining {
            run = other.join(run);
        }
        let wanted = if is_alone {
            self.stride(read, file_end)
        } else {
            // Requests that are sent together leave gaps until all have arrived. These look like
            // strides.
            let is_outside = |read: &Range<u64>| read.start < run.start || read.end > run.end;
            self.strides.retain(|stride| is_outside(&stride.last));
            self.starts.retain(is_outside);
            let own = fetched_to.map(|to| self.by_chunks(read, to, &mut run, file_end));
            self.continue_run(&mut run, own.unwrap_or_default(), file_end)
        };
        self.remember(run);
        self.pace = self.pace.saturating_add(read.end - read.start);
        wanted
    }

    /// So much time has passed since the last read.
    pub(super) fn note_pause(&mut self, pause: Duration) {
        let left = PACE_TIME.saturating_sub(pause).as_micros();
        let pace = u128::from(self.pace) * left / PACE_TIME.as_micros();
        self.pace = u64::try_from(pace).unwrap_or(self.pace);
    }

    /// Fetched data was used soon after it had arrived.
    pub(super) fn note_use(&mut self) {
        self.reach = (self.reach + 1).min(REACH_MAX);
    }

    /// Fetched data was dropped before a program asked for it: programs do not read that far, or
    /// that fast.
    pub(super) fn note_waste(&mut self) {
        self.reach /= 2;
        self.restart();
    }

    /// Some of the returned ranges are not there. Later reads return what they still need.
    pub(super) fn restart(&mut self) {
        for run in &mut self.runs {
            (run.fetched_from, run.fetched_to) = (run.start, run.end);
        }
        for stride in &mut self.strides {
            stride.fetched = 0;
        }
    }

    /// Fetches a read itself if it lies in two chunks, with the rest of the second one if the
    /// program will probably need that soon. Otherwise each of the kernel's longest requests would
    /// cause two requests to storage nodes. Its run was fetched up to `fetched_to` before.
    fn by_chunks(
        &self,
        read: &Range<u64>,
        fetched_to: u64,
        run: &mut Run,
        file_end: u64,
    ) -> Vec<Range<u64>> {
        let middle = (read.start + 1).next_multiple_of(PIECE_BYTES);
        // The second request after a page fault is a page shorter than the others.
        let is_long = read.end - read.start > PIECE_BYTES / 4 * 3;
        let goes_on = is_long && read.end == run.end && self.pace.min(self.reach) > 0;
        let is_needed = goes_on || fetched_to > read.start;
        if !is_needed || middle >= read.end || fetched_to >= read.end {
            return Vec::new();
        }
        let rest = if goes_on {
            middle.saturating_add(PIECE_BYTES).min(file_end)
        } else {
            0
        };
        let end = read.end.max(rest);
        run.fetched_to = run.fetched_to.max(end);
        // The first piece is usually there, and is then not fetched again.
        vec![read.start..middle, middle..end]
    }

    /// Adds to `wanted` what lies ahead of a run.
    fn continue_run(
        &self,
        run: &mut Run,
        mut wanted: Vec<Range<u64>>,
        file_end: u64,
    ) -> Vec<Range<u64>> {
        let reach = self.pace.min(self.reach * PIECE_BYTES);
        let window = run.proven_bytes().min(reach);
        if window > 0 {
            wanted.extend(iter::from_fn(|| run.next(window, file_end)));
        }
        // Some of it may have been read already, out of order or by another program. The rest of
        // such a piece stays, because a read of which some is missing is read twice.
        wanted.retain_mut(|piece| {
            for other in &self.runs {
                if other.start <= piece.start {
                    piece.start = piece.start.max(other.end);
                } else {
                    piece.end = piece.end.min(other.start);
                }
            }
            !piece.is_empty()
        });
        wanted
    }

    fn stride(&mut self, read: &Range<u64>, file_end: u64) -> Vec<Range<u64>> {
        let number = self.reads;
        let reach = self.reach.min(self.pace / (read.end - read.start));
        let continued = self
            .strides
            .iter_mut()
            .find(|stride| stride.ahead(1).as_ref() == Some(read));
        let Some(stride) = continued else {
            self.start_strides(read);
            return Vec::new();
        };
        stride.last = read.clone();
        stride.steps += 1;
        stride.moved = number;
        stride.fetched = stride.fetched.saturating_sub(1);
        if stride.steps < STEPS_MIN || read.end - read.start > PIECE_BYTES {
            return Vec::new();
        }
        let window = (stride.steps - STEPS_MIN + 1).min(reach);
        let next = stride.fetched + 1..=window;
        stride.fetched = stride.fetched.max(window);
        let wanted = next.filter_map(|steps| stride.ahead(steps));
        wanted.filter(|range| range.end <= file_end).collect()
    }

    /// The read may be the second of a stride that began with one of the last reads.
    fn start_strides(&mut self, read: &Range<u64>) {
        for start in &self.starts {
            let step = i64::try_from(i128::from(read.start) - i128::from(start.start));
            let has_same_length = start.end - start.start == read.end - read.start;
            if let (Ok(step), true) = (step, has_same_length) {
                self.strides.push(Stride {
                    last: read.clone(),
                    step,
                    steps: 1,
                    fetched: 0,
                    moved: self.reads,
                });
            }
        }
        while self.strides.len() > STRIDES_MAX {
            // The shortest ones are forgotten first, among them the oldest.
            let strides = self.strides.iter().enumerate();
            let least = strides.min_by_key(|(_, stride)| {
                let is_long = stride.steps >= STEPS_MIN;
                stride.moved + if is_long { LONG_RUN_READS } else { 0 }
            });
            let Some((index, _)) = least else { break };
            self.strides.swap_remove(index);
        }
        if self.starts.len() == STARTS_MAX {
            self.starts.remove(0);
        }
        self.starts.push(read.clone());
    }

    fn remember(&mut self, run: Run) {
        if self.runs.len() == RUNS_MAX {
            let runs = self.runs.iter().enumerate();
            let least = runs.min_by_key(|(_, run)| {
                let is_long = run.proven_bytes() > 0;
                run.last_moved() + if is_long { LONG_RUN_READS } else { 0 }
            });
            if let Some((index, _)) = least {
                self.runs.swap_remove(index);
            }
        }
        self.runs.push(run);
    }
}

#[cfg(test)]
mod tests;
