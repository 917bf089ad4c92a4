//! Reads when one replica is slow: how long they take, and what that costs.

use common::{buf::Unwatched, testing::sealed_memory};

use super::*;
use crate::{
    Content,
    storage::{Found, ReadRange, ReplicaChoice},
};

const MS: Duration = Duration::from_millis(1);
const LENGTH: usize = 4096;

/// All reads ask the head first, so only hedging decides how fast they are.
async fn with_head(percent: u32) -> Fixture {
    let fixture = Fixture::with(StorageOptions {
        replica_choice: ReplicaChoice::Head,
        hedge_percent: percent,
        hedge_delay_min: 5 * MS,
        ..StorageOptions::default()
    })
    .await;
    fixture.write(0, &pattern(CHUNK as usize)).await.unwrap();
    for node in 1..=NODES {
        fixture.slow(node, MS);
    }
    fixture
}

impl Fixture {
    fn slow(&self, node: u32, by: Duration) {
        self.disk.lock().slow.insert(NodeId(node), by);
    }

    /// Reads the first chunk, checks it, and returns how long that took.
    async fn timed_read(&self) -> Duration {
        let started = self.env.now();
        assert_eq!(self.read(0, LENGTH).await, pattern(LENGTH));
        self.env.now() - started
    }

    /// The clock is paused, so it moves only when the answers have also arrived.
    async fn until_all_reads_are_served(&self) {
        let (deadline, mut are_served) = (self.env.now() + 5000 * MS, false);
        while !are_served {
            assert!(self.env.now() < deadline, "a replica has not answered");
            are_served = {
                let disk = self.disk.lock();
                disk.read_from.len() == disk.read_requests.len()
            };
            self.env.sleep(MS).await;
        }
    }

    fn asked(&self, node: u32) -> usize {
        let disk = self.disk.lock();
        let asked = disk.read_requests.iter().filter(|(id, _)| id.0 == node);
        asked.count()
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_that_is_late_is_answered_by_a_second_replica() {
    let fixture = with_head(5).await;
    for _ in 0..100 {
        assert!(fixture.timed_read().await <= 3 * MS);
    }
    assert_eq!((fixture.asked(1), fixture.asked(2)), (100, 0));
    fixture.slow(1, 2000 * MS);
    for _ in 0..5 {
        // The shortest delay of 5 ms, and the time of the second replica.
        let took = fixture.timed_read().await;
        assert!(took <= 10 * MS, "{took:?}");
    }
    assert_eq!((fixture.asked(1), fixture.asked(2)), (105, 5));
}

#[tokio::test(start_paused = true)]
async fn the_budget_is_kept_when_every_read_is_late() {
    let fixture = with_head(5).await;
    for _ in 0..100 {
        fixture.timed_read().await;
    }
    // Much slower than the others, but faster than the delay so far: the next 200 reads are all
    // late at first.
    let (mut quick, reads) = (0, 1000);
    for n in 0..reads {
        // Slower and slower, so that the recent reads never make this time look normal.
        fixture.slow(1, (20 + n) * MS);
        quick += u32::from(fixture.timed_read().await < (20 + n) * MS);
    }
    let seconds = fixture.asked(2) + fixture.asked(3);
    assert!(
        seconds as u32 >= quick && quick >= 40,
        "{quick} of {seconds}"
    );
    // One twentieth of all reads, and the ten of the initial budget.
    assert!(seconds <= (100 + reads as usize) / 20 + 10, "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn without_a_budget_no_read_is_sent_twice() {
    let fixture = with_head(0).await;
    fixture.slow(1, 2000 * MS);
    assert!(fixture.timed_read().await >= 2000 * MS);
    assert_eq!((fixture.asked(1), fixture.asked(2)), (1, 0));
}

/// The slow replica answers in the end. Its bytes must not get into a buffer that the caller owns
/// by then.
#[tokio::test(start_paused = true)]
async fn a_late_answer_of_the_loser_reaches_no_buffer() {
    let fixture = with_head(100).await;
    fixture.slow(1, 1000 * MS);
    let mut buf = fixture.pool.allocate(LENGTH);
    buf.fill(0xee);
    let (client, layout) = (&fixture.client, &fixture.layout);
    let (result, mut buf) = client.read(Content::Chunks(INODE, layout), 0, buf).await;
    result.unwrap();
    assert_eq!(buf[..], pattern(LENGTH)[..]);
    // The caller uses its buffer for something else, and so does the next owner of the slow
    // replica's buffer.
    buf.fill(0x11);
    let mut next = fixture.pool.allocate(LENGTH);
    next.fill(0x22);
    fixture.env.sleep(5000 * MS).await;
    assert_eq!(fixture.disk.lock().read_from.len(), 2);
    assert!(buf.iter().all(|byte| *byte == 0x11));
    assert!(next.iter().all(|byte| *byte == 0x22));
}

#[tokio::test(start_paused = true)]
async fn the_first_good_answer_wins_also_when_the_second_replica_fails() {
    let fixture = with_head(100).await;
    fixture.slow(1, 300 * MS);
    fixture.fault(2, Fault::Refuse(StatusCode::LeaseExpired));
    let took = fixture.timed_read().await;
    assert!((300..310).contains(&took.as_millis()), "{took:?}");
    // The opposite case: the first answer is late and wrong, the second one later and right.
    fixture.slow(2, 400 * MS);
    fixture.fault(1, Fault::Corrupt);
    let took = fixture.timed_read().await;
    assert!((400..520).contains(&took.as_millis()), "{took:?}");
    // The first replica had to verify its bytes.
    assert_eq!((fixture.asked(1), fixture.asked(2)), (3, 2));
}

/// Checks protocol ZC2, ZC4 and ZC5.
#[tokio::test(start_paused = true)]
async fn only_right_bytes_of_the_first_replica_stay_in_the_memory_of_a_program() {
    let (fixture, (memory, _file)) = (with_head(100).await, sealed_memory(LENGTH));
    let read = async || {
        memory.write(0, &[7; LENGTH]).unwrap();
        let loan = memory.lend(0..LENGTH, true, Arc::new(Unwatched)).unwrap();
        let read = fixture
            .client
            .read(Content::Chunks(INODE, &fixture.layout), 0, loan.buf());
        let (found, buf) = read.await;
        assert!(
            found == Ok(Found::All) && buf.as_ref().is_none_or(|buf| buf[..] == pattern(LENGTH))
        );
        let was_damaged = loan.was_damaged();
        drop(loan);
        fixture.until_all_reads_are_served().await;
        let mut landed = vec![0; LENGTH];
        memory.read(0, &mut landed).unwrap();
        (buf.is_some(), was_damaged, landed)
    };
    assert_eq!(read().await, (false, false, pattern(LENGTH)));
    fixture.fault(1, Fault::Corrupt);
    assert_eq!(read().await, (true, true, vec![0; LENGTH]));
    fixture.slow(1, 1000 * MS);
    assert_eq!(read().await, (true, false, vec![7; LENGTH]));
}

#[tokio::test(start_paused = true)]
async fn a_late_request_for_many_ranges_is_answered_by_the_others_for_each() {
    let fixture = with_head(100).await;
    let missing = 20;
    fixture.slow(1, 2000 * MS);
    let range = |number: usize| {
        let mut buf = fixture.pool.allocate(512);
        buf.fill(0xee);
        ReadRange {
            inode: if number < missing { INODE } else { InodeId(1) },
            layout: &fixture.layout,
            offset: 512 * number as u64,
            buf,
        }
    };
    // Ten reads of missing chunks, which are answers as well.
    let ranges = (0..missing + 10).map(range);
    let started = fixture.env.now();
    let mut reads = fixture.client.read_many(ranges);
    let mut ended = 0;
    while let Some(read) = reads.next().await {
        read.result.unwrap();
        let at = 512 * read.index;
        if read.index < missing {
            assert_eq!(read.buf[..], pattern(at + 512)[at..]);
        } else {
            assert!(read.buf.iter().all(|byte| *byte == 0));
        }
        ended += 1;
    }
    assert_eq!(ended, missing + 10);
    let took = fixture.env.now() - started;
    assert!(took <= 150 * MS, "{took:?}");
}

/// With the adaptive choice, a replica that becomes slow costs a few late reads. Then it is not
/// asked any more.
#[tokio::test(start_paused = true)]
async fn one_slow_replica_slows_hardly_any_read() {
    let fixture = Fixture::new().await;
    fixture.write(0, &pattern(CHUNK as usize)).await.unwrap();
    for node in 1..=NODES {
        fixture.slow(node, MS);
    }
    let mut slowest = Duration::ZERO;
    let (mut late, reads) = (0, 1000);
    for n in 0..reads {
        if n == 200 {
            fixture.slow(2, 500 * MS);
        }
        let took = fixture.timed_read().await;
        late += usize::from(took > 3 * MS);
        slowest = slowest.max(took);
    }
    assert!(late <= 5 && slowest <= 20 * MS, "{late} late, {slowest:?}");
    let seconds = fixture.disk.lock().read_requests.len() - reads;
    assert!(seconds <= reads / 20 + 10, "{seconds}");
}
