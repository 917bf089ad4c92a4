//! Many ranges in one call, and many calls at the same time: which of them share a request, and
//! that a failure delays no other range.

use std::collections::BTreeSet;

use super::*;
use crate::storage::{RangeRead, RangeWritten, ReadRange, WriteRange, channel::CHANNELS_MAX};
use discovery::gather::{BYTES_MAX, ENTRIES_MAX};

const SMALL: usize = 4096;

/// The content of this range.
fn bytes_of(number: usize) -> Vec<u8> {
    vec![u8::try_from(number % 251).unwrap(); SMALL]
}

impl Fixture {
    fn write_range(&self, number: usize) -> WriteRange<'_> {
        WriteRange {
            inode: INODE,
            layout: &self.layout,
            offset: (number * SMALL) as u64,
            data: self.pool.copy_from(&bytes_of(number)).freeze(),
        }
    }

    fn read_range(&self, number: usize, length: usize) -> ReadRange<'_> {
        let mut buf = self.pool.allocate(length);
        buf.fill(0xee);
        ReadRange {
            inode: INODE,
            layout: &self.layout,
            offset: (number * SMALL) as u64,
            buf,
        }
    }

    /// Writes this many ranges. Returns the results in their order.
    async fn write_ranges(&self, count: usize) -> Vec<Result<(), Status>> {
        let ranges = (0..count).map(|number| self.write_range(number));
        let mut writes = self.client.write_many(ranges.collect());
        let mut results: Vec<_> = (0..count).map(|_| None).collect();
        while let Some(RangeWritten { index, result }) = writes.next().await {
            assert!(results[index].replace(result).is_none(), "{index} twice");
        }
        results.into_iter().map(Option::unwrap).collect()
    }

    /// Reads this many ranges, and checks their content.
    async fn read_ranges(&self, count: usize) {
        let ranges = (0..count).map(|number| self.read_range(number, SMALL));
        let mut reads = self.client.read_many(ranges);
        let mut seen = BTreeSet::new();
        while let Some(RangeRead { index, result, buf }) = reads.next().await {
            result.unwrap();
            assert_eq!(buf[..], bytes_of(index)[..], "range {index}");
            assert!(seen.insert(index));
        }
        assert_eq!(seen.len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn small_ranges_for_one_node_share_requests() {
    let fixture = Fixture::new().await;
    let count = 200;
    assert!(fixture.write_ranges(count).await.iter().all(Result::is_ok));
    // One head for both chains, 12 pages to a request: 17 requests hold 200 updates.
    let requests = fixture.disk.lock().update_requests.clone();
    assert_eq!((requests.len(), requests[0], requests[16]), (17, 12, 8));
    fixture.read_ranges(count).await;
    let disk = fixture.disk.lock();
    let ranges: usize = disk.read_requests.iter().map(|(_, ranges)| ranges).sum();
    assert_eq!(ranges, count);
    // Three replicas with about 67 ranges each.
    let lengths: Vec<_> = disk
        .read_requests
        .iter()
        .map(|(_, ranges)| *ranges)
        .collect();
    assert!(lengths.len() <= 6, "{lengths:?}");
    assert!(lengths.iter().all(|length| *length <= ENTRIES_MAX));
    let nodes: BTreeSet<_> = disk.read_requests.iter().map(|(node, _)| *node).collect();
    assert_eq!(nodes.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn calls_of_one_range_at_the_same_time_share_requests() {
    let fixture = Fixture::new().await;
    let offset = |number: usize| (number * SMALL) as u64;
    let bytes: Vec<_> = (0..40).map(bytes_of).collect();
    let writes = (0..40).map(|number| fixture.write(offset(number), &bytes[number]));
    let results = futures::future::join_all(writes).await;
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(fixture.disk.lock().update_requests, [12, 12, 12, 4]);
    let reads = (0..40).map(|number| fixture.read(offset(number), SMALL));
    assert_eq!(futures::future::join_all(reads).await, bytes);
    // One for each replica.
    assert_eq!(fixture.disk.lock().read_requests.len(), 3);
    // A single call has a request of its own and starts at once.
    let started = fixture.env.now();
    assert_eq!(fixture.read(0, SMALL).await, bytes[0]);
    assert_eq!(fixture.env.now(), started);
    assert_eq!(fixture.disk.lock().read_requests.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_call_with_more_updates_than_channels_leaves_some_for_others() {
    let fixture = Fixture::new().await;
    let ranges = (0..CHANNELS_MAX + 100).map(|number| fixture.write_range(number));
    let mut writes = fixture.client.write_many(ranges.collect());
    let mut ended = 0;
    while let Some(written) = writes.next().await {
        written.result.unwrap();
        if ended % 100 == 0 {
            // While the other updates make no progress.
            fixture.write(0, &bytes_of(0)).await.unwrap();
        }
        ended += 1;
    }
    assert_eq!(ended, CHANNELS_MAX + 100);
}

#[tokio::test(start_paused = true)]
async fn a_range_over_several_chunks_is_one_result_in_its_own_buffer() {
    let fixture = Fixture::new().await;
    let count = 5 * CHUNK as usize / SMALL;
    assert!(fixture.write_ranges(count).await.iter().all(Result::is_ok));
    let long = fixture.read_range(3, 3 * CHUNK as usize);
    let short = fixture.read_range(1, SMALL);
    let starts = [long.buf.as_ptr(), short.buf.as_ptr()];
    let nothing = ReadRange {
        buf: fixture.pool.allocate(0),
        ..fixture.read_range(0, 0)
    };
    let mut reads = fixture.client.read_many(vec![long, short, nothing]);
    let mut ends = [0; 3];
    while let Some(RangeRead { index, result, buf }) = reads.next().await {
        result.unwrap();
        ends[index] += 1;
        if index < 2 {
            assert_eq!(buf.as_ptr(), starts[index]);
        }
        for (place, entry) in buf.chunks(SMALL).enumerate() {
            let first = [3, 1, 0][index];
            assert_eq!(entry, bytes_of(first + place), "range {index}");
        }
    }
    assert_eq!(ends, [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn large_ranges_do_not_share_requests() {
    let fixture = Fixture::new().await;
    let layout = Layout {
        chunk_size: 1 << 20,
        ..fixture.layout.clone()
    };
    let ranges = (0..6_u64).map(|number| WriteRange {
        inode: INODE,
        layout: &layout,
        offset: number << 20,
        data: fixture.pool.allocate_zeroed(BYTES_MAX / 2 + 1).freeze(),
    });
    let mut writes = fixture.client.write_many(ranges.collect());
    while let Some(written) = writes.next().await {
        written.result.unwrap();
    }
    assert_eq!(fixture.disk.lock().update_requests, [1; 6]);
}

/// The other ranges of the request end at once.
#[tokio::test(start_paused = true)]
async fn a_range_that_fails_is_repeated_and_holds_up_nobody() {
    let fixture = Fixture::new().await;
    let count = 40;
    for _ in 0..12 {
        fixture.fault(1, Fault::Refuse(StatusCode::ChannelBusy));
    }
    let started = fixture.env.now();
    let ranges = (0..count).map(|number| fixture.write_range(number));
    let mut writes = fixture.client.write_many(ranges.collect());
    let mut late = 0;
    while let Some(written) = writes.next().await {
        written.result.unwrap();
        let took = fixture.env.now() - started;
        late += usize::from(took > Duration::ZERO);
    }
    // Each of the first twelve was refused once.
    assert_eq!(late, 12);
    {
        let disk = fixture.disk.lock();
        assert_eq!(disk.update_requests.iter().sum::<usize>(), count + 12);
        let mut tags = BTreeSet::new();
        let runs = disk.arrived.iter().map(|(_, tag, _)| tag.channel);
        assert_eq!(runs.filter(|channel| !tags.insert(*channel)).count(), 12);
        assert_eq!(tags.len(), count);
    }
    fixture.read_ranges(count).await;

    // Reads are retried range by range too: one replica fails the first five ranges.
    for _ in 0..5 {
        fixture.fault(2, Fault::Refuse(StatusCode::LeaseExpired));
    }
    fixture.disk.lock().read_requests.clear();
    fixture.read_ranges(count).await;
    let disk = fixture.disk.lock();
    let ranges = disk.read_requests.iter().map(|(_, ranges)| ranges);
    assert_eq!(ranges.sum::<usize>(), count + 5);
}

/// The outcome of all updates in it is unknown: each is repeated under its own tag, with its own
/// content.
#[tokio::test(start_paused = true)]
async fn a_lost_reply_of_a_batch_repeats_each_update_under_its_own_tag() {
    let fixture = Fixture::patient().await;
    fixture.fault(1, Fault::LoseReply);
    let count = 10;
    assert!(fixture.write_ranges(count).await.iter().all(Result::is_ok));
    let disk = fixture.disk.lock();
    assert_eq!(disk.update_requests[0], count);
    assert_eq!(disk.update_requests[1..].iter().sum::<usize>(), count);
    let key = |(_, tag, bytes): &(NodeId, UpdateTag, Vec<u8>)| (tag.channel, tag.seq.0, bytes[0]);
    let first: BTreeSet<_> = disk.arrived[..count].iter().map(key).collect();
    let again: BTreeSet<_> = disk.arrived[count..].iter().map(key).collect();
    assert_eq!((first.len(), &first), (count, &again));
}

#[tokio::test(start_paused = true)]
async fn a_refused_range_is_an_error_of_its_own() {
    let fixture = Fixture::new().await;
    fixture.fault(1, Fault::Refuse(StatusCode::NoSpace));
    let mut codes = Vec::new();
    for result in fixture.write_ranges(4).await {
        codes.push(result.err().map(|status| status.code));
    }
    assert_eq!(codes, [Some(StatusCode::NoSpace), None, None, None]);

    let far = ReadRange {
        offset: types::layout::FILE_LENGTH_MAX,
        ..fixture.read_range(0, SMALL)
    };
    let ranges = vec![far, fixture.read_range(1, SMALL)];
    let mut reads = fixture.client.read_many(ranges);
    let mut codes = [None; 2];
    while let Some(read) = reads.next().await {
        codes[read.index] = read.result.err().map(|status| status.code);
    }
    assert_eq!(codes, [Some(StatusCode::FileTooLarge), None]);
}

/// More updates than channels, from several calls at the same time. All of them have to wait for
/// channels.
#[tokio::test(start_paused = true)]
async fn calls_that_need_more_channels_than_there_are_all_end() {
    let fixture = Fixture::new().await;
    let count = CHANNELS_MAX + 100;
    let calls = (0..3).map(|_| fixture.write_ranges(count));
    let all = futures::future::join_all(calls);
    let limit = Duration::from_secs(10);
    let results = fixture.env.timeout(limit, all).await.unwrap();
    assert!(results.iter().flatten().all(Result::is_ok));
    fixture.read_ranges(count).await;
}

/// A call that is dropped has released its channels. Late updates of it are not taken for new ones.
#[tokio::test(start_paused = true)]
async fn a_call_that_is_given_up_retires_its_channels() {
    let fixture = Fixture::new().await;
    fixture.fault(1, Fault::LoseReply);
    let limit = Duration::from_secs(1);
    let call = fixture.write_ranges(5);
    assert!(fixture.env.timeout(limit, call).await.is_err());
    assert!(fixture.write_ranges(5).await.iter().all(Result::is_ok));
    let disk = fixture.disk.lock();
    let channels = disk.arrived.iter().map(|(_, tag, _)| tag.channel);
    let channels: BTreeSet<_> = channels.collect();
    assert_eq!(channels.len(), 10);
}
