//! The buffer against a plain array of bytes.

use std::{mem::ManuallyDrop, os::fd::AsFd as _};

use common::env::Env;
use proptest::prelude::{ProptestConfig, any, prop, prop_oneof, proptest};

use super::*;

const CHUNK: u32 = 64 << 10;
const MILLISECOND: Duration = Duration::from_millis(1);

static NO_HANDOVER: Handover = Handover::NONE;

fn pool() -> BufPool {
    BufPool::new(1 << 20)
}

fn memory(pool: &BufPool) -> Memory<'_> {
    Memory {
        pool,
        handover: &NO_HANDOVER,
        inode: InodeId(5),
        request: 0,
        seen_ns: 0,
    }
}

fn write(buffer: &mut WriteBuffer, offset: u64, bytes: &[u8], now: Instant) {
    buffer.write(memory(&pool()), offset, Source::Borrowed(bytes), now);
}

/// The content of the file on the chains after a batch.
fn apply(file: &mut Vec<u8>, batch: &Batch) {
    for (at, bytes) in &batch.runs {
        let at = *at as usize;
        if file.len() < at + bytes.len() {
            file.resize(at + bytes.len(), 0);
        }
        file[at..at + bytes.len()].copy_from_slice(bytes);
    }
}

#[test]
fn a_complete_segment_is_sent_at_once_and_as_one_piece() {
    let (mut buffer, pool, now) = (WriteBuffer::new(CHUNK), pool(), Env::real().now());
    let part = vec![7; 1000];
    for at in (0..u64::from(CHUNK)).step_by(1000) {
        assert!(buffer.next(memory(&pool)).is_none());
        let left = usize::try_from(u64::from(CHUNK) - at).unwrap().min(1000);
        write(&mut buffer, at, &part[..left], now);
    }
    let batch = buffer.next(memory(&pool)).unwrap();
    assert_eq!(
        (batch.segment_id, batch.reason),
        (SegmentId::Segment(0), Reason::Now)
    );
    assert_eq!(batch.runs.len(), 1);
    assert_eq!(batch.runs[0].1.len(), CHUNK as usize);
    assert_eq!(buffer.end(), u64::from(CHUNK));
    buffer.sent(batch.segment_id);
    assert_eq!((buffer.is_empty(), buffer.memory()), (true, 0));
}

#[test]
fn the_next_batch_of_a_segment_waits_for_the_previous_one() {
    let (mut buffer, pool, now) = (WriteBuffer::new(CHUNK), pool(), Env::real().now());
    write(&mut buffer, 10, b"old", now);
    let number = buffer.rush();
    let first = buffer.next(memory(&pool)).unwrap();
    write(&mut buffer, 11, b"new", now);
    write(&mut buffer, u64::from(CHUNK), b"other", now);
    let later = buffer.rush();
    let other = buffer.next(memory(&pool)).unwrap();
    assert_eq!(other.segment_id, SegmentId::Segment(1));
    assert!(buffer.next(memory(&pool)).is_none());
    let mut out = [0; 6];
    assert_eq!(buffer.read(9, &mut out), vec![1..5]);
    assert_eq!(&out, b"\0onew\0");
    buffer.sent(first.segment_id);
    assert!(buffer.has_sent(number) && !buffer.has_sent(later));
    let second = buffer.next(memory(&pool)).unwrap();
    assert_eq!(&*second.runs[0].1, b"new");
    buffer.sent(second.segment_id);
    assert!(!buffer.has_sent(later));
    buffer.sent(other.segment_id);
    assert!(buffer.has_sent(later) && buffer.is_empty());
}

#[test]
fn bytes_are_sent_when_they_are_idle_or_old() {
    let (mut buffer, pool, start) = (WriteBuffer::new(CHUNK), pool(), Env::real().now());
    write(&mut buffer, 0, b"idle", start);
    buffer.tick(start + IDLE - MILLISECOND);
    assert!(!buffer.has_ready());
    buffer.tick(start + IDLE);
    let batch = buffer.next(memory(&pool)).unwrap();
    assert_eq!(batch.reason, Reason::Age);
    buffer.sent(batch.segment_id);
    // A program that writes all the time.
    let mut now = start;
    while buffer.next(memory(&pool)).is_none() {
        assert!(now - start <= AGE_MAX);
        write(&mut buffer, 0, b"busy", now);
        now += MILLISECOND;
        buffer.tick(now);
    }
    assert_eq!(now - start, AGE_MAX);
}

#[test]
fn appended_bytes_and_others_are_never_here_together() {
    let (mut buffer, pool, now) = (WriteBuffer::new(CHUNK), pool(), Env::real().now());
    assert!(buffer.accepts(5, true) && buffer.accepts(5, false));
    buffer.append(memory(&pool), 100, Source::Borrowed(b"one "), now);
    buffer.append(memory(&pool), 104, Source::Borrowed(b"two"), now);
    assert!(buffer.accepts(5, true) && !buffer.accepts(5, false));
    assert!(!buffer.accepts(SEGMENT_BYTES_MAX as usize, true));
    assert_eq!(buffer.end(), 0);
    buffer.rush();
    let batch = buffer.next(memory(&pool)).unwrap();
    assert_eq!(batch.segment_id, SegmentId::End);
    assert_eq!((batch.runs[0].0, &*batch.runs[0].1), (100, &b"one two"[..]));
    assert!(buffer.accepts(5, true) && !buffer.accepts(5, false));
    buffer.sent(batch.segment_id);
    write(&mut buffer, 0, b"x", now);
    assert!(!buffer.accepts(5, true) && buffer.accepts(5, false));
}

#[derive(Clone, Debug)]
enum Step {
    Write(u64, usize, u8, bool),
    Read(u64, usize),
    Tick,
    Rush,
    Send,
    Sent(usize),
}

fn step() -> impl prop::strategy::Strategy<Value = Step> {
    use prop::strategy::Strategy as _;
    let offset = || prop_oneof![0..300_u64, 65_000..66_000_u64, 0..250_000_u64];
    let length = || prop_oneof![1..40_usize, 1..5000_usize, 60_000..140_000_usize];
    prop_oneof![
        8 => (offset(), length(), any::<u8>(), any::<bool>())
            .prop_map(|(at, length, fill, owned)| Step::Write(at, length, fill, owned)),
        4 => (offset(), length()).prop_map(|(at, length)| Step::Read(at, length)),
        1 => prop::strategy::Just(Step::Tick),
        1 => prop::strategy::Just(Step::Rush),
        4 => prop::strategy::Just(Step::Send),
        4 => (0..8_usize).prop_map(Step::Sent),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Programs read what they wrote at any time, and the chains have it at the end. Batches reach
    /// the chains in any order between `next` and `sent`.
    #[test]
    fn reads_and_chains_have_what_was_written(
        steps in prop::collection::vec(step(), 1..120),
        dies in any::<bool>(),
    ) {
        let (pool, mut now) = (BufPool::shared(1 << 20), Env::real().now());
        let handover = Handover::create().unwrap();
        handover.set_buffers(&pool);
        let memory = Memory {
            handover: &handover,
            ..memory(&pool)
        };
        let mut buffer = WriteBuffer::new(CHUNK);
        let (mut expected, mut chains) = (Vec::<u8>::new(), Vec::<u8>::new());
        let mut under_way: Vec<Batch> = Vec::new();
        for step in steps {
            now += MILLISECOND;
            match step {
                Step::Write(at, length, fill, owned) => {
                    let bytes = vec![fill; length];
                    let source = if  owned  {
Source::Owned(pool.copy_from(&bytes))
} else {
Source::Borrowed(&bytes)
};
                    buffer.write(memory, at, source, now);
                    let end = at as usize + length;
                    if expected.len() < end {
                        expected.resize(end, 0);
                    }
                    expected[at as usize..end].fill(fill);
                }
                Step::Read(at, length) => {
                    let at = at as usize;
                    let mut out: Vec<u8> = (at..at + length)
                        .map(|at| chains.get(at).copied().unwrap_or(0))
                        .collect();
                    buffer.read(at as u64, &mut out);
                    for (index, byte) in out.iter().enumerate() {
                        assert_eq!(*byte, expected.get(at + index).copied().unwrap_or(0));
                    }
                }
                Step::Tick => buffer.tick(now),
                Step::Rush => { buffer.rush(); }
                Step::Send => under_way.extend(buffer.next(memory)),
                Step::Sent(index) if index < under_way.len() => {
                    let batch = under_way.swap_remove(index);
                    apply(&mut chains, &batch);
                    buffer.sent(batch.segment_id);
                }
                Step::Sent(_) => {}
            }
            assert!(buffer.end() as usize <= expected.len());
        }
        if dies {
            let buffers = pool.memory().unwrap().as_fd().try_clone_to_owned().unwrap();
            let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
            let _left = ManuallyDrop::new((buffer, under_way));
            let next = Handover::take_over(file, vec![(1, buffers)]).unwrap();
            for run in next.found::<RunRecord>(Kind::Written) {
                let (location, length) = run.content.location(run.kept.get(RunRecord::EXTENT));
                let bytes = next.load(&pool, location, length).unwrap();
                let (at, end) = (run.content.offset as usize, run.content.offset as usize + length);
                if chains.len() < end {
                    chains.resize(end, 0);
                }
                chains[at..end].copy_from_slice(&bytes);
            }
            assert_eq!(chains, expected);
            return Ok(());
        }
        let number = buffer.rush();
        while !buffer.has_sent(number) {
            under_way.extend(buffer.next(memory));
            let batch = under_way.pop().unwrap();
            apply(&mut chains, &batch);
            buffer.sent(batch.segment_id);
        }
        assert!(under_way.is_empty() && buffer.is_empty());
        assert_eq!((buffer.memory(), buffer.sending, buffer.sending_bytes), (0, 0, 0));
        assert!(buffer.oldest.is_empty() && buffer.ready.is_empty());
        assert_eq!(chains, expected);
    }
}

#[test]
fn the_next_process_knows_whether_an_append_is_complete() {
    let (pool, handover) = (BufPool::shared(1 << 20), Handover::create().unwrap());
    handover.set_buffers(&pool);
    let mut memory = Memory {
        handover: &handover,
        ..memory(&pool)
    };
    let (mut buffer, now) = (WriteBuffer::new(CHUNK), Env::real().now());
    for (request, text) in [(1 << 50 | 7, "one "), (8, "two")] {
        memory.request = request;
        buffer.append(memory, 100, Source::Borrowed(text.as_bytes()), now);
    }
    let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
    let _left = ManuallyDrop::new(buffer);
    let next = Handover::take_over(file, Vec::new()).unwrap();
    let [run] = &next.found::<RunRecord>(Kind::Written)[..] else {
        panic!("there is one run");
    };
    let note = run.kept.get(RunRecord::EXTENT);
    assert!(note.is_last(8) && !note.is_last(1 << 50 | 7) && !note.is_last(9));
    assert!(run.content.appends && run.content.location(note).1 == 7);
}

/// Checks protocol LE12.
#[test]
fn joined_bytes_are_only_as_new_as_the_oldest_of_them() {
    let (pool, now) = (BufPool::shared(1 << 20), Env::real().now());
    // The second write extends the first, overwrites it, or lies just before it.
    for (second, seen_ns) in [(12, 7), (12, 3), (10, 3), (10, 0), (8, 7), (8, 3)] {
        let handover = Handover::create().unwrap();
        handover.set_buffers(&pool);
        let mut memory = Memory {
            handover: &handover,
            ..memory(&pool)
        };
        let mut buffer = WriteBuffer::new(CHUNK);
        for (offset, seen_ns) in [(10, 5), (second, seen_ns)] {
            memory.seen_ns = seen_ns;
            buffer.write(memory, offset, Source::Borrowed(b"ab"), now);
        }
        buffer.rush();
        let batch = buffer.next(memory).unwrap();
        assert_eq!(batch.seen_ns, seen_ns.min(5), "{second}");
        let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
        let _left = ManuallyDrop::new((buffer, batch));
        let next = Handover::take_over(file, Vec::new()).unwrap();
        let [run] = &next.found::<RunRecord>(Kind::Written)[..] else {
            panic!("there is one run");
        };
        assert_eq!(run.kept.get(RunRecord::SEEN_NS), seen_ns.min(5), "{second}");
    }
}
