//! What is fetched for the reads that programs and the kernel make.

use std::collections::BTreeSet;

use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop, prop_assert, proptest};

use super::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const PAGE: u64 = 4 * KIB;
const GIB: u64 = 1 << 30;

/// What became of a sequence of reads, in bytes.
#[derive(Debug, Default)]
struct Replay {
    pattern: Pattern,
    /// Pages that were fetched and not read yet.
    ready: BTreeSet<u64>,
    /// Pages that the page cache has.
    cached: BTreeSet<u64>,
    read: u64,
    hits: u64,
    fetched: u64,
    fetches: u64,
    /// Fetched although a program has read it already, or the other way round.
    twice: u64,
}

fn pages(range: &Range<u64>) -> Range<u64> {
    range.start / PAGE..range.end.div_ceil(PAGE)
}

impl Replay {
    fn read(&mut self, read: Range<u64>, file_end: u64) {
        let length = read.end - read.start;
        let wanted = self.pattern.read(&read, file_end);
        for piece in wanted {
            assert!(piece.start < piece.end && piece.end <= file_end);
            assert!(piece.end - piece.start <= PIECE_BYTES);
            if pages(&piece).any(|page| self.ready.contains(&page)) {
                continue;
            }
            self.fetches += 1;
            self.fetched += piece.end - piece.start;
            for page in pages(&piece) {
                if self.cached.contains(&page) || !self.ready.insert(page) {
                    self.twice += PAGE;
                }
            }
        }
        self.read += length;
        let is_hit = pages(&read).all(|page| self.ready.contains(&page));
        if is_hit {
            self.hits += length;
            self.pattern.note_use();
        }
        for page in pages(&read) {
            if self.ready.remove(&page) && !is_hit {
                self.twice += PAGE;
            }
            self.cached.insert(page);
        }
    }

    fn of(reads: impl IntoIterator<Item = Range<u64>>, file_end: u64) -> Self {
        let mut replay = Self::default();
        for read in reads {
            replay.read(read, file_end);
        }
        replay
    }
}

/// Requests of `length` bytes in order.
fn in_order(start: u64, end: u64, length: u64) -> Vec<Range<u64>> {
    let count = (end - start) / length;
    let reads = (0..count).map(|n| start + n * length..start + (n + 1) * length);
    reads.collect()
}

/// What Linux 6.18 sends for `memcpy` of a mapped range, with 4 MiB of read-ahead: the copy runs
/// backwards, and each page fault reads the page and 2 MiB before it.
fn mapped_backwards(start: u64, end: u64) -> Vec<Range<u64>> {
    let mut reads = in_order(end - 4 * MIB, end, MIB);
    let mut at = end - 4 * MIB;
    while at >= start + 2 * MIB + PAGE {
        at -= 2 * MIB + PAGE;
        reads.extend([
            at + MIB..at + 2 * MIB,
            at..at + MIB,
            at + 2 * MIB..at + 2 * MIB + PAGE,
        ]);
    }
    reads
}

#[test]
fn files_that_are_read_in_order_are_fetched_ahead() {
    for length in [16 * KIB, 128 * KIB, 512 * KIB, MIB] {
        let replay = Replay::of(in_order(0, 64 * MIB, length), 64 * MIB);
        assert!(replay.hits >= 57 * MIB, "{length}: {replay:?}");
        assert_eq!(replay.twice, 0, "{length}");
        // Nothing behind the end.
        assert!(replay.ready.is_empty());
    }
}

#[test]
fn mapped_files_that_are_copied_backwards_are_fetched_ahead() {
    // A program has read the header of the file before.
    let header = in_order(0, 4 * MIB, MIB);
    let reads = [header, mapped_backwards(4 * MIB, 128 * MIB)].concat();
    let replay = Replay::of(reads, GIB);
    assert!(replay.hits >= 110 * MIB, "{}", replay.hits);
    assert_eq!(replay.twice, 0);
    // Nothing behind the copied range, also when the copy has reached the header.
    assert!(replay.fetched <= 128 * MIB, "{}", replay.fetched);
}

#[test]
fn as_much_is_fetched_as_was_read_up_to_the_limit() {
    let mut pattern = Pattern::default();
    let mut pieces = Vec::new();
    for read in in_order(0, 40 * MIB, MIB) {
        let end = read.end;
        pattern.read(&read, GIB);
        pieces.push((pattern.runs[0].fetched_to - end) / MIB);
        pattern.note_use();
    }
    assert_eq!(pieces[..10], [0, 0, 0, 0, 0, 0, 1, 2, 3, 4]);
    assert_eq!(pieces[22..], [REACH_MAX; 18]);
}

#[test]
fn one_page_fault_is_no_pattern() {
    // Each page fault of a mapped file reads 4 MiB around the page.
    let faults = (0..100).map(|n| n * n * 7919 % 1_000_003 * MIB + n * PAGE);
    let reads = faults.flat_map(|at| in_order(at, at + 4 * MIB, MIB));
    let replay = Replay::of(reads, 1024 * GIB);
    assert!(replay.ready.len() as u64 * PAGE < 100 * MIB);
    assert_eq!(replay.twice, 0);
}

/// What Linux sends when a program copies a tensor of a mapped file, with 1 MiB of read-ahead.
fn mapped_forwards(start: u64, length: u64) -> Vec<Range<u64>> {
    in_order(start - MIB / 2, start + length + 3 * MIB / 2, MIB)
}

#[test]
fn small_tensors_are_fetched_in_whole_chunks_and_nothing_behind_them() {
    let starts = [40, 16, 88, 64, 28].map(|mib| mib * MIB);
    let reads = starts.map(|start| mapped_forwards(start, 4 * MIB));
    let replay = Replay::of(reads.concat(), GIB);
    assert_eq!((replay.hits, replay.twice), (5 * 5 * MIB, 0));
    assert_eq!((replay.fetches, replay.fetched), (5 * 6, 5 * 11 * MIB / 2));
}

#[test]
fn the_rest_of_a_chunk_is_used_by_the_read_that_closes_a_gap() {
    let later = mapped_forwards(20 * MIB, 4 * MIB);
    let gap = in_order(16 * MIB + MIB / 2, later[0].start, MIB);
    let replay = Replay::of([later, gap].concat(), GIB);
    assert_eq!((replay.hits, replay.twice), (7 * MIB, 0));
}

#[test]
fn whole_chunks_are_fetched_from_the_second_request_of_a_page_fault() {
    // As Linux 6.18 sends them.
    let (start, third) = (7 * MIB + MIB / 2, 9 * MIB + MIB / 2 - PAGE);
    let first = vec![start..start + MIB, start + MIB..third];
    let replay = Replay::of([first, in_order(third, third + 3 * MIB, MIB)].concat(), GIB);
    assert_eq!((replay.hits, replay.fetches), (4 * MIB - PAGE, 5));
}

#[test]
fn a_slow_program_does_not_get_the_rest_of_a_chunk() {
    let mut pattern = Pattern::default();
    for read in mapped_forwards(40 * MIB, 40 * MIB) {
        pattern.note_pause(PACE_TIME);
        assert_eq!(pattern.read(&read, GIB), []);
    }
}

#[test]
fn the_gap_before_an_earlier_tensor_is_fetched_completely() {
    let earlier = mapped_forwards(20 * MIB + 64 * KIB, 4 * MIB);
    let gap_end = earlier[0].start;
    let mut reads = [earlier, mapped_forwards(4 * MIB, 14 * MIB)].concat();
    reads.push(reads[reads.len() - 1].end..gap_end);
    let replay = Replay::of(reads, GIB);
    assert_eq!((replay.hits, replay.twice), (20 * MIB + 64 * KIB, 0));
}

#[test]
fn strides_are_fetched_ahead_in_both_directions() {
    let forwards = (0..100).map(|n| n * MIB..n * MIB + 64 * KIB);
    let backwards = (0..100).map(|n| (400 - n) * MIB..(400 - n) * MIB + 64 * KIB);
    let both = forwards.clone().zip(backwards.clone());
    let both = both.flat_map(|(one, other)| [one, other]);
    let replays = [
        (Replay::of(forwards, GIB), 100),
        (Replay::of(backwards, GIB), 100),
        (Replay::of(both, GIB), 200),
    ];
    for (replay, count) in replays {
        assert!(replay.hits >= (count - 8) * 64 * KIB, "{}", replay.hits);
        assert_eq!(replay.twice, 0);
        assert!(replay.ready.len() as u64 * PAGE <= 2 * REACH_MAX * 64 * KIB);
    }
}

#[test]
fn the_reach_depends_on_the_use_of_fetched_data() {
    let mut pattern = Pattern::default();
    let mut reads = in_order(0, GIB, MIB).into_iter();
    let mut ahead = |pattern: &mut Pattern, count| {
        for read in reads.by_ref().take(count) {
            pattern.read(&read, GIB);
        }
        (pattern.runs[0].fetched_to - pattern.runs[0].end) / MIB
    };
    // A program that needs the data late gets no more of it.
    assert_eq!(ahead(&mut pattern, 30), REACH_START);
    for reach in REACH_START + 1..=REACH_MAX {
        pattern.note_use();
        assert_eq!(ahead(&mut pattern, 1), reach);
    }
    pattern.note_use();
    assert_eq!(ahead(&mut pattern, 1), REACH_MAX);
    for reach in [8, 4, 2, 1, 0] {
        pattern.note_waste();
        assert_eq!(ahead(&mut pattern, 1), reach);
    }
    let until_retry = usize::try_from(READS_UNTIL_RETRY).unwrap();
    assert_eq!(ahead(&mut pattern, until_retry - 1), 0);
    assert_eq!(ahead(&mut pattern, 1), 1);
}

#[test]
fn a_file_that_is_read_again_is_fetched_again() {
    let mut pattern = Pattern::default();
    for _ in 0..3 {
        let mut fetched = 0;
        for read in in_order(0, 64 * MIB, MIB) {
            fetched += pattern.read(&read, 64 * MIB).len();
        }
        assert!(fetched >= 40, "{fetched}");
    }
}

/// In each group, the request that continues the run comes last.
#[test]
fn the_first_request_of_each_group_can_arrive_last() {
    let groups = [
        [0, 4, 2, 6, 5, 1, 7, 3],
        [14, 12, 9, 10, 13, 11, 15, 8],
        [23, 22, 17, 18, 19, 21, 20, 16],
        [26, 25, 31, 27, 29, 30, 28, 24],
    ];
    let reads = groups.concat().into_iter().chain(32..64);
    let replay = Replay::of(reads.map(|n| n * MIB..(n + 1) * MIB), 64 * MIB);
    assert!(replay.hits >= 40 * MIB, "{}", replay.hits);
}

/// Reads in order, where each of `window` requests that are sent together may come first.
fn shuffled(window: usize) -> impl Strategy<Value = Vec<Range<u64>>> {
    let windows = in_order(0, 64 * MIB, MIB);
    let windows: Vec<_> = windows.chunks(window).map(<[_]>::to_vec).collect();
    let shuffled = windows
        .into_iter()
        .map(|window| Just(window).prop_shuffle());
    shuffled
        .collect::<Vec<_>>()
        .prop_map(|windows| windows.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn requests_that_are_sent_together_can_arrive_in_any_order(reads in shuffled(8)) {
        let replay = Replay::of(reads, 64 * MIB);
        prop_assert!(replay.hits >= 40 * MIB, "{}", replay.hits);
        prop_assert!(replay.twice <= 4 * MIB, "{}", replay.twice);
    }

    #[test]
    fn several_programs_can_read_a_file_in_turn(order in prop::collection::vec(0..6_usize, 300)) {
        let mut next: Vec<_> = (0..6).map(|n| in_order(n * GIB, (n + 1) * GIB, 128 * KIB).into_iter()).collect();
        let reads = order.iter().filter_map(|program| next[*program].next());
        let replay = Replay::of(reads, 6 * GIB);
        prop_assert!(replay.hits >= 250 * 128 * KIB, "{}", replay.hits);
        // The positions of different programs may happen to form a stride.
        prop_assert!(replay.twice <= 8 * 128 * KIB, "{}", replay.twice);
    }

    #[test]
    fn nothing_is_fetched_for_random_reads(
        starts in prop::collection::vec(0..GIB / PAGE, 1000),
        length in prop::sample::select(vec![PAGE, 64 * KIB]),
    ) {
        let reads = starts.iter().map(|page| page * PAGE..page * PAGE + length);
        let replay = Replay::of(reads, 2 * GIB);
        prop_assert!(replay.fetched <= replay.read / 50, "{}", replay.fetched);
    }

    /// Whatever programs do, little is fetched in vain.
    #[test]
    fn fetched_bytes_are_limited_by_what_was_read(
        reads in prop::collection::vec((0..512_u64, 1..32_u64, any::<bool>()), 500),
    ) {
        let (mut replay, mut end) = (Replay::default(), 0);
        for (start, length, continues) in reads {
            let start = if continues { end } else { start * PAGE };
            end = start + length * PAGE;
            replay.read(start..end, GIB);
        }
        prop_assert!(replay.fetched <= 2 * replay.read + 100 * PIECE_BYTES_MIN);
    }
}
