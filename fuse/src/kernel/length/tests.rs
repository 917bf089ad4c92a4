//! Events in the orders in which the kernel would show or store zeros.

use common::env::Env;

use super::{Verdict::*, *};

impl KernelLength {
    /// An answer at once, while no program writes the file.
    fn quietly(&mut self, length: u64, now: Instant) {
        self.sent(attributes(length), caller(READER, now), Use::Closed, now);
    }

    /// An answer at once, while a program writes the file.
    fn beside_writer(&mut self, length: u64, now: Instant) {
        self.sent(attributes(length), caller(READER, now), Use::Written, now);
    }

    /// A notification that passes, and that the kernel gets at once.
    fn notice(&mut self, now: Instant) {
        assert_eq!(self.notify(now), None);
        self.notified(Duration::ZERO, now);
    }

    fn refuses(&mut self, offset: u64, data: &[u8], now: Instant) -> bool {
        self.check_write(offset, data, caller(WRITER, now))
    }
}

const READER: u32 = 1;
const WRITER: u32 = 2;

fn attributes(length: u64) -> Attributes {
    let permissions = [0o644, 0, 0];
    Attributes {
        length,
        permissions,
    }
}

fn caller(thread: u32, received: Instant) -> Caller {
    Caller { thread, received }
}

/// A length that ends in the third page.
fn full() -> u64 {
    2 * page() + 1800
}

/// A file of that length, and a time at which the kernel has known that for long.
fn settled() -> (KernelLength, Instant) {
    let (mut length, start) = (KernelLength::default(), Env::real().now());
    length.quietly(full(), start);
    (length, start + STALL_MAX)
}

fn read(range: Range<u64>, end: u64, received: Instant) -> ShortRead {
    ShortRead {
        range,
        end,
        thread: 1,
        received,
        blocked_writes: Vec::new(),
    }
}

#[test]
fn a_read_up_to_the_known_end_is_always_answered() {
    let (mut length, now) = settled();
    assert_eq!(length.notify(now), None);
    let whole = read(0..3 * page(), full(), now);
    length.set_truncating(true);
    assert_eq!(length.judge(&whole, now), Answer);
    assert_eq!(length.notify(now), None);
}

#[test]
fn a_disturbed_read_fails_when_its_repetition_can_be_answered() {
    let disturbances: [fn(&mut KernelLength, Instant); 2] =
        [KernelLength::notice, |length, now| {
            length.written(10, false, now)
        }];
    for disturb in disturbances {
        let (mut length, now) = settled();
        disturb(&mut length, now);
        let (first, later) = (read(0..page(), 50, now), now + SETTLING);
        assert_eq!(length.judge(&first, now), Wait);
        assert_eq!(length.notify(now), Some(now + CALM));
        assert_eq!(length.judge(&first, later), Fail);
        let repeated = read(0..page(), 50, later);
        assert_eq!(length.judge(&repeated, later), Shorten);
        assert_eq!(length.notify(later), Some(later + SETTLING));
        length.processed(later);
        assert_eq!(length.judge(&repeated, later), Answer);
    }
}

#[test]
fn a_read_fails_if_it_blocks_a_write_across_the_length_of_the_kernel() {
    let (mut length, now) = settled();
    let mut short = read(0..page(), 50, now);
    assert_eq!(length.writer(), None);
    length.refuses(0, &[1], now);
    assert_eq!(length.writer(), Some(WRITER));
    assert!(length.may_be_cut(&short));
    assert!(!length.may_be_cut(&read(0..3 * page(), full(), now)));
    for (range, verdict) in [
        (0..full() + 1, Fail),
        (0..full(), Shorten),
        (full()..full() + 1, Shorten),
    ] {
        let (mut length, thread) = (length.clone(), WRITER + 100);
        short.blocked_writes = vec![super::BlockedWrite { thread, range }];
        assert_eq!(length.judge(&short, now), verdict);
        assert_eq!(length.writer(), Some(thread));
    }
}

#[test]
fn read_ahead_behind_the_end_fails_once() {
    let (mut length, now) = settled();
    let ahead = read(0..3 * page(), 50, now);
    assert_eq!(length.judge(&ahead, now), Fail);
    assert_eq!(length.judge(&ahead, now), Shorten);
    length.processed(now);
    // Now the kernel knows the length, but these pages would be wrong as soon as the file grows.
    assert_eq!(length.judge(&ahead, now), Fail);
}

#[test]
fn notifications_wait_until_the_thread_has_processed_a_shorter_read() {
    let (mut length, now) = settled();
    assert_eq!(length.judge(&read(0..page(), 50, now), now), Shorten);
    let later = now + 10 * SETTLING;
    assert!(length.notify(later).is_some() && length.pass(later).is_some());
    length.processed(later);
    assert_eq!(length.notify(later), None);
}

#[test]
fn short_reads_of_two_pages_disturb_each_other() {
    let (settled, now) = settled();
    let first = read(0..page(), 0, now);
    let second = read(page()..2 * page(), page(), now);
    for (earlier, later, verdict) in [(&first, &second, Answer), (&second, &first, Fail)] {
        let mut length = settled.clone();
        assert_eq!(length.judge(earlier, now), Shorten);
        assert_eq!(length.judge(later, now), Wait);
        length.processed(now);
        assert_eq!(length.judge(later, now + SETTLING), verdict);
    }
}

#[test]
fn a_read_waits_for_a_notification_however_long_that_takes() {
    let (mut length, now) = settled();
    assert_eq!(length.notify(now), None);
    let later = now + 2 * STALL_MAX;
    assert_eq!(length.judge(&read(0..page(), 50, later), later), Wait);
}

#[test]
fn a_read_that_may_be_older_than_a_notification_fails() {
    let late = |prepare: fn(&mut KernelLength, Instant), delay: Duration| {
        let (mut length, now) = settled();
        assert_eq!(length.judge(&read(0..2 * page(), 50, now), now), Fail);
        length.notice(now + SETTLING);
        prepare(&mut length, now + 3 * SETTLING);
        length.judge(&read(0..page(), 50, now + delay), now + delay)
    };
    assert_eq!(late(|_, _| {}, STALL_MAX / 2), Fail);
    assert_eq!(late(|_, _| {}, 2 * STALL_MAX), Shorten);
    assert_eq!(late(|it, now| it.quietly(50, now), STALL_MAX / 2), Shorten);
    let by_other =
        |it: &mut KernelLength, now| it.sent(attributes(50), caller(WRITER, now), Use::Closed, now);
    assert_eq!(late(by_other, STALL_MAX / 2), Fail);
}

#[test]
fn an_answer_with_a_greater_length_is_cancelled_first() {
    let (mut length, now) = settled();
    length.quietly(full(), now);
    let later = now + STALL_MAX / 2;
    let short = read(0..page(), 50, later);
    assert_eq!(length.judge(&short, later), Notify);
    length.notice(later);
    assert_eq!(length.judge(&short, later + SETTLING), Fail);
}

#[test]
fn a_growth_ends_when_a_read_has_found_a_shorter_file() {
    let (mut length, now) = settled();
    length.beside_writer(full() + 1, now);
    length.notice(now);
    let later = now + 2 * STALL_MAX;
    let short = read(0..page(), 50, later);
    let mut growing = length.clone();
    assert!(growing.begin_to_grow(now));
    assert_eq!([(); 2].map(|()| growing.judge(&short, later)), [Fail; 2]);
    assert_eq!(length.judge(&short, later), Shorten);
    assert!(length.growth().is_none() && !length.begin_to_grow(now));
}

#[test]
fn answers_that_the_kernel_may_ignore_never_lower_its_length() {
    let (mut length, now) = settled();
    for step in 1..100 {
        length.disturb(now);
        length.quietly(step, now);
    }
    assert_eq!(length.summary().longest, full());
    // This one waits for a growth.
    length.beside_writer(100, now + SETTLING);
    assert!(length.growth().is_some());
    assert_eq!(length.summary().longest, full());
}

#[test]
fn a_file_with_zeros_in_its_pages_grows_only_after_they_were_dropped() {
    let (mut length, now) = settled();
    let read_to = |length: &mut KernelLength, end| {
        let last = read(2 * page()..3 * page(), end, now);
        assert_eq!(length.judge(&last, now), Answer);
    };
    length.quietly(full() + 1, now);
    read_to(&mut length, full() + 1);
    length.written(full() + 2, false, now);
    length.quietly(full() + 2, now);
    assert_eq!(length.growth(), None);
    length.written(full() + 3, true, now);
    let first = length.growth().unwrap();
    read_to(&mut length, full() + 3);
    length.quietly(full() + 4, now);
    length.grown(first, now);
    let second = length.growth().unwrap();
    assert_eq!((first.length, second.length), (full() + 3, full() + 4));
    length.grown(second, now);
    length.quietly(full() + 5, now);
    assert_eq!(length.growth(), None);
}

#[test]
fn only_other_threads_wait_for_the_end_of_a_truncate() {
    let (mut length, now) = settled();
    let short = read(0..page(), 50, now);
    length.set_truncating(true);
    assert_eq!(length.judge(&short, now), Wait);
    length.set_truncating(false);
    length.truncated(50, short.thread, now);
    assert_eq!(length.judge(&short, now), Answer);
    let other = ShortRead { thread: 2, ..short };
    assert_eq!(length.judge(&other, now), Wait);
    let (mut waiting, later) = (length.clone(), now + SETTLING);
    assert_eq!(waiting.judge(&other, later), WaitFor(short.thread));
    waiting.end_wait(later);
    assert_eq!(waiting.judge(&other, later), Answer);
    length.written(50, false, now);
    assert_eq!(length.judge(&other, now), Answer);
}

#[test]
fn a_write_with_a_zero_behind_a_shorter_length_is_refused() {
    let (mut length, now) = settled();
    length.beside_writer(1000, now);
    assert!(length.summary().may_clear);
    assert!(length.refuses(1000, &[0; 500], now));
    assert!(length.refuses(999, &[1, 1, 0, 1], now));
    assert!(!length.refuses(1000, &[1; 500], now));
    assert!(!length.refuses(999, &[0, 1], now));
    assert!(!length.refuses(page(), &[0], now));
    // The mount may have been stopped since the kernel made this write.
    let later = now + Duration::from_secs(60);
    assert!(length.refuses(1000, &[0], later));
    assert!(!length.refuses(1000, &[0], later));
    length.disturb(later);
    assert!(!length.summary().may_clear);
}

#[test]
fn zeros_are_written_if_nothing_can_have_cleared_them() {
    let steps: [fn(&mut KernelLength, Instant); 4] = [
        |length, now| length.quietly(1000, now),
        |length, now| length.sent(attributes(1000), caller(WRITER, now), Use::Written, now),
        |length, now| {
            length.truncated(1000, READER, now);
            length.beside_writer(1000, now + SETTLING);
        },
        // A write has overtaken the answer.
        |length, now| {
            length.written(full() + 10, false, now);
            length.beside_writer(full(), now);
        },
    ];
    for (number, step) in steps.into_iter().enumerate() {
        let (mut length, now) = settled();
        step(&mut length, now);
        assert!(!length.refuses(0, &vec![0; 1 << 20], now), "{number}");
    }
}

#[test]
fn each_answer_may_clear_until_one_was_not_disturbed() {
    let (mut length, mut now) = settled();
    let mut round = |length: &mut KernelLength, end, is_busy| {
        now += Duration::from_secs(2);
        length.refuses(0, &[1], now);
        if is_busy {
            length.disturb(now);
        }
        length.beside_writer(end, now);
        length.refuses(end, &[0], now)
    };
    for step in 0..10 {
        assert!(round(&mut length, 1000 - step, true));
    }
    assert!(round(&mut length, 991, false));
    assert!(!round(&mut length, 991, true));
}

#[test]
fn a_file_with_a_writer_never_grows_through_an_answer() {
    let (mut length, now) = settled();
    // The kernel may have ignored this one.
    length.quietly(full() + 1, now);
    assert_eq!(length.growth(), None);
    length.beside_writer(full() + 1, now);
    length.grown(length.growth().unwrap(), now);
    length.beside_writer(full() + 1, now);
    assert_eq!(length.growth(), None);
    assert!(!length.refuses(full(), &[0; 10], now));
    // With other permissions it has to.
    let mut other = attributes(full() + 2);
    other.permissions[0] = 0o600;
    length.sent(other, caller(READER, now), Use::Written, now);
    assert_eq!(length.growth(), None);
    assert!(length.refuses(full(), &[0; 10], now));
}

#[test]
fn an_open_file_gets_a_greater_length_although_the_kernel_may_ignore_the_answer() {
    let (mut length, now) = settled();
    for growth in [Some(4 * page()), None] {
        length.sent(attributes(4 * page()), caller(READER, now), Use::Open, now);
        assert_eq!(length.growth().map(|it| it.length), growth);
        length
            .growth()
            .into_iter()
            .for_each(|it| length.grown(it, now));
    }
}

#[test]
fn the_next_process_continues() {
    let (mut first, now) = settled();
    let next = |first: &KernelLength| {
        let mut next = KernelLength::unknown();
        next.resume(first.summary(), now);
        next
    };
    let mut second = next(&first);
    assert!(!second.refuses(0, &[0; 10], now));
    assert_eq!(second.judge(&read(0..page(), 50, now), now), Wait);
    let inherited = read(0..page(), 50, now + CALM);
    assert_eq!(second.judge(&inherited, now + CALM), Fail);
    assert_eq!(second.judge(&inherited, now + CALM), Shorten);
    first.beside_writer(1000, now);
    assert!(next(&first).refuses(1000, &[0], now));
    // The kernel may have ignored that answer.
    assert_eq!(next(&first).judge(&read(0..page(), 1000, now), now), Wait);
}

#[test]
fn answers_that_cross_an_own_truncate_change_nothing() {
    let (mut length, now) = settled();
    let later = now + SETTLING;
    length.beside_writer(full() + 1, now);
    length.set_truncating(true);
    assert_eq!(length.growth(), None);
    assert!(!length.begin_to_grow(now));
    length.beside_writer(50, now);
    length.truncated(50, WRITER, later);
    length.set_truncating(false);
    assert!(!length.begin_to_grow(now));
    length.sent(attributes(full()), caller(READER, now), Use::Written, later);
    length.beside_writer(50, later);
    assert_eq!((length.growth(), length.summary().longest), (None, 50));
    assert!(!length.refuses(50, &[0], later));
}
