//! Claims about bulk data.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use common::{buf::Watch, env::IoThreads, testing::sealed_memory};

use super::{
    Bulk, BulkIndex, Checksum, Duration, Echo, Fill, FillInParts, FillLate, Fixture, Measure,
    Measured, Parts, PushRange, StatusCode, Subject, caller, calls::code, join_all, marked,
};

fn range(destination: u16, offset: u32, length: u32, byte: u8) -> PushRange {
    PushRange {
        destination: BulkIndex(destination),
        offset,
        length,
        byte,
    }
}

/// Many pushes at once, of 0 bytes up to megabytes, into whole buffers and into parts of one
/// buffer. Each byte lands where it was pushed, and no other byte changes.
pub(crate) async fn pushes_land_at_their_offsets(subject: Subject) {
    let fixture = Fixture::new(subject);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let mut tail = marked(&client, 3 << 20);
    let head = tail.split_to(1 << 20);
    let destinations = vec![head, marked(&client, 0), tail, marked(&client, 5000)];
    let mut expected: Vec<Vec<u8>> = destinations.iter().map(|buf| buf.to_vec()).collect();
    let mut ranges: Vec<PushRange> = (0..64)
        .map(|i| range(0, i * 16_384, 16_384, u8::try_from(i).expect("small")))
        .collect();
    ranges.extend([
        range(1, 0, 0, 1),
        range(2, 17, 2_000_000, 100),
        range(3, 4999, 1, 101),
        range(3, 5000, 0, 102),
        range(3, 0, 3, 103),
    ]);
    for range in &ranges {
        let (offset, length) = (range.offset as usize, range.length as usize);
        expected[usize::from(range.destination.0)][offset..offset + length].fill(range.byte);
    }
    let bulk = Bulk {
        sources: Vec::new(),
        destinations,
    };
    let reply = fixture.call::<Fill>(&client, &address, &ranges, bulk).await;
    let results = reply.result.expect("answered");
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(reply.destinations.len(), expected.len());
    for (index, (found, expected)) in reply.destinations.iter().zip(&expected).enumerate() {
        assert!(found[..] == expected[..], "destination {index}");
    }
}

/// Any number of small and large sources arrive in buffers that are aligned for O_DIRECT.
pub(crate) async fn sources_arrive_equal_and_aligned(subject: Subject) {
    let fixture = Fixture::new(subject);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    for lengths in [
        vec![],
        vec![1],
        vec![0, 4096, 5000],
        vec![4 << 20, 3, 1 << 20],
    ] {
        let sources: Vec<_> = lengths
            .iter()
            .map(|length| {
                let mut buf = client.buffers().allocate(*length);
                for (index, byte) in buf.iter_mut().enumerate() {
                    *byte = (index % 251).to_le_bytes()[0];
                }
                buf.freeze()
            })
            .collect();
        let expected: Vec<Measured> = sources
            .iter()
            .map(|source| Measured {
                length: source.len() as u64,
                checksum: Checksum::of(source),
                aligned: true,
            })
            .collect();
        let count = u16::try_from(sources.len()).expect("few");
        let bulk = Bulk {
            sources,
            destinations: Vec::new(),
        };
        let reply = fixture.call::<Measure>(&client, &address, &count, bulk);
        assert_eq!(reply.await.result, Ok(expected));
    }
    let missing = fixture.ask::<Measure>(&client, &address, &1).await;
    assert_eq!(code(&missing), Some(StatusCode::InvalidArgument));
}

/// The handler gets an error, the destination keeps its bytes, and the connection stays open.
pub(crate) async fn a_push_outside_is_refused_and_nothing_else(subject: Subject) {
    let fixture = Fixture::new(subject);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let ranges = vec![
        range(0, 1, 100, 1),
        range(0, 101, 0, 2),
        range(1, 0, 1, 3),
        range(0, u32::MAX, 1, 4),
    ];
    let bulk = Bulk::destination(marked(&client, 100));
    let reply = fixture.call::<Fill>(&client, &address, &ranges, bulk).await;
    for result in reply.result.expect("answered") {
        assert_eq!(code(&result), Some(StatusCode::InvalidArgument));
    }
    assert!(reply.destinations[0].iter().all(|byte| *byte == 0xee));
    assert_eq!(
        fixture.ask::<Echo>(&client, &address, &vec![1]).await,
        Ok(vec![1])
    );
}

/// A push of many megabytes is complete when the reply arrives, also when several run at once.
pub(crate) async fn a_reply_follows_the_pushes_before_it(subject: Subject) {
    let fixture = Fixture::new(subject);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let length: u32 = 8 << 20;
    let calls = (0..6_u8).map(|byte| {
        let (client, address, fixture) = (&client, &address, &fixture);
        async move {
            let bulk = Bulk::destination(marked(client, length as usize));
            let ranges = vec![range(0, 0, length, byte)];
            let reply = fixture.call::<Fill>(client, address, &ranges, bulk).await;
            assert_eq!(reply.result, Ok(vec![Ok(())]));
            assert!(reply.destinations[0].iter().all(|found| *found == byte));
        }
    });
    join_all(calls).await;
}

/// Each result comes with its buffer, which is filled. A caller that takes only a reply gets no
/// results before it.
pub(crate) async fn results_come_while_other_parts_go_on(subject: Subject) {
    let fixture = Fixture::new(subject);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let lengths = [5000_u32, 100, 300_000, 0];
    let ranges: Vec<PushRange> = (0..)
        .zip(lengths)
        .map(|(part, length)| range(part, 0, length, 1 + part.to_le_bytes()[0]))
        .collect();
    let bulk = || Bulk {
        sources: Vec::new(),
        destinations: lengths
            .iter()
            .map(|length| marked(&client, *length as usize))
            .collect(),
    };
    let (mut received, signal) = (Vec::new(), fixture.finished.clone());
    let (caller, deadline) = (caller(), fixture.deadline());
    let parts = Parts {
        request: &ranges,
        count: ranges.len(),
        bulk: bulk(),
    };
    let hand_on = |parts: Vec<u16>, bufs: Vec<(usize, _)>| {
        // The server waits for this.
        signal.add_permits(1);
        received.push((parts, bufs));
    };
    client
        .call_in_parts::<FillInParts>(&address, &caller, parts, deadline, hand_on)
        .await
        .expect("answered");
    assert_eq!(received.len(), lengths.len());
    for (part, (parts, bufs)) in received.iter().enumerate() {
        assert_eq!(
            parts.iter().map(|part| usize::from(*part)).sum::<usize>(),
            part
        );
        let [(place, buf)] = &bufs[..] else {
            panic!("{} buffers with part {part}", bufs.len());
        };
        assert_eq!((*place, buf.len()), (part, lengths[part] as usize));
        assert!(buf.iter().all(|byte| *byte == ranges[part].byte));
    }
    let whole = fixture.call::<FillInParts>(&client, &address, &ranges, bulk());
    let refused = whole.await.result;
    assert_eq!(code(&refused), Some(StatusCode::InvalidArgument));
}

/// The server pushes after the caller has stopped waiting. No buffer that was reused changes, and
/// none of another call. If the server writes to buffers directly, this one is not reused before
/// the server has replied.
pub(crate) async fn a_late_push_of_a_cancelled_call_changes_no_buffer(subject: Subject) {
    let mut fixture = Fixture::new(subject);
    // Everything on one connection, so that the order of its frames shows what has been read.
    fixture.config.bulk_connections = 0;
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    // Connecting can take longer than the call waits.
    let answer = fixture.ask::<Echo>(&client, &address, &vec![]).await;
    assert_eq!(answer, Ok(vec![]));
    let length: u32 = 1 << 20;
    let caller = caller();
    for _ in 0..2 {
        let buf = marked(&client, length as usize);
        let memory = buf.as_ptr().addr();
        let request = range(0, 0, length, 9);
        let (bulk, deadline) = (Bulk::destination(buf), fixture.deadline());
        let call = client.call::<FillLate>(&address, &caller, &request, bulk, deadline);
        let dropped = fixture.env.timeout(Duration::from_millis(30), call).await;
        assert!(dropped.is_err(), "the call was dropped before its reply");
        let recycled = marked(&client, length as usize);
        let is_back = recycled.as_ptr().addr() == memory;
        assert_eq!(is_back, !fixture.subject.is_direct());
        // Another call, usually with that very buffer, while the push is on its way.
        fixture.released.add_permits(1);
        let bulk = Bulk::destination(recycled);
        let ranges = vec![range(0, 10, 20, 5)];
        let reply = fixture.call::<Fill>(&client, &address, &ranges, bulk).await;
        assert_eq!(reply.result, Ok(vec![Ok(())]));
        fixture.finished(1).await;
        // A reply on the same connection arrives after everything that was sent before it.
        let bulk = Bulk::destination(marked(&client, length as usize));
        let nothing = vec![];
        let last = fixture.call::<Fill>(&client, &address, &nothing, bulk);
        // Its buffer may be the one of the dropped call, so it is freed at once.
        assert_eq!(last.await.result, Ok(vec![]));
        let found = &reply.destinations[0];
        let is_right =
            |(at, byte): (usize, &u8)| *byte == if (10..30).contains(&at) { 5 } else { 0xee };
        assert!(found.iter().enumerate().all(is_right));
        let limit = fixture.deadline();
        let is_free = || {
            let free: Vec<_> = (0..8).map(|_| marked(&client, length as usize)).collect();
            free.iter().any(|buf| buf.as_ptr().addr() == memory)
        };
        while !is_back && !is_free() {
            assert!(fixture.env.now() < limit, "the buffer never comes back");
            fixture.env.sleep(Duration::from_millis(5)).await;
        }
    }
}

/// ZC2 and ZC5. The server is late, and writes to the range after the loan has ended.
pub(crate) async fn bytes_land_in_the_memory_of_a_program_only_during_its_loan(subject: Subject) {
    const LENGTH: u32 = 300_000;
    let (fixture, caller, part) = (Fixture::new(subject), caller(), 100..100 + LENGTH as usize);
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let (memory, _file) = sealed_memory(1 << 20);
    let lend = || {
        memory
            .lend(part.clone(), true, Arc::new(common::buf::Unwatched))
            .expect("it is inside")
    };
    let has = |byte| {
        let mut bytes = vec![0; 1 << 20];
        memory.read(0, &mut bytes).expect("it is inside");
        (0..)
            .zip(bytes)
            .all(|(at, found)| found == if part.contains(&at) { byte } else { 0 })
    };
    let (loan, ranges) = (lend(), vec![range(0, 0, 7, 5), range(0, 7, LENGTH - 7, 5)]);
    let call =
        client.call_into::<Fill>(&address, &caller, &ranges, [loan.buf()], fixture.deadline());
    let reply = call.await;
    drop(loan);
    assert_eq!(reply.result, Ok(vec![Ok(()), Ok(())]));
    let transport = client.transport_to(&address, fixture.deadline()).await;
    let lands = transport != Ok("shm");
    assert_eq!(reply.destinations.is_empty(), lands, "{transport:?}");
    assert!(
        reply
            .destinations
            .iter()
            .all(|buf| buf[..] == [5; LENGTH as usize])
    );
    let landed = if lands { 5 } else { 0 };
    assert!(has(landed));

    let (loan, late) = (lend(), range(0, 0, LENGTH, 9));
    let call =
        client.call_into::<FillLate>(&address, &caller, &late, [loan.buf()], fixture.deadline());
    let end_the_loan = async {
        fixture
            .begun
            .acquire()
            .await
            .expect("never closed")
            .forget();
        drop(loan);
        fixture.released.add_permits(1);
        fixture.finished(1).await;
    };
    // With RDMA, the connection breaks.
    let (reply, ()) = tokio::join!(call, end_the_loan);
    assert_eq!(reply.result.is_err(), transport == Ok("rdma"));
    assert!(has(landed));
    for _ in 0..3 {
        let loan = lend();
        let call =
            client.call_into::<Fill>(&address, &caller, &ranges, [loan.buf()], fixture.deadline());
        assert!(call.await.result.is_ok() && has(landed));
    }
    several_destinations_land(&fixture, &client, &address, lands).await;
}

async fn several_destinations_land(
    fixture: &Fixture,
    client: &net::Endpoint,
    address: &str,
    lands: bool,
) {
    let ((memory, _file), caller) = (sealed_memory(4096), caller());
    let loans = [4..7, 1..3].map(|part| {
        memory
            .lend(part, true, Arc::new(common::buf::Unwatched))
            .expect("it is inside")
    });
    let (ranges, into) = (
        vec![range(0, 0, 3, 5), range(1, 0, 2, 6)],
        loans.each_ref().map(|it| it.buf()),
    );
    let reply = client
        .call_into::<Fill>(address, &caller, &ranges, into, fixture.deadline())
        .await;
    assert_eq!(reply.result, Ok(vec![Ok(()), Ok(())]));
    let (mut bytes, buffers) = (
        [9; 8],
        Vec::from_iter(reply.destinations.iter().map(|it| it.to_vec())),
    );
    memory.read(0, &mut bytes).expect("it is inside");
    if lands {
        assert_eq!((bytes, buffers), ([0, 6, 6, 0, 5, 5, 5, 0], vec![]))
    } else {
        assert_eq!((bytes, buffers), ([0; 8], vec![vec![5; 3], vec![6; 2]]))
    }
}

/// Allows so many accesses.
struct Allows(AtomicU32);

impl Watch for Allows {
    fn run(&self, access: &mut dyn FnMut()) {
        if self
            .0
            .try_update(Relaxed, Relaxed, |left| left.checked_sub(1))
            .is_ok()
        {
            access();
        }
    }
}

/// ZC6. A frame that has begun is completed with zeros, and the next call is not affected.
pub(crate) async fn bytes_are_sent_from_the_memory_of_a_program_only_while_that_is_allowed(
    subject: Subject,
) {
    // More than a socket takes at once.
    const LENGTH: usize = 12 << 20;
    let (fixture, caller) = (Fixture::new(subject), caller());
    let (server, client) = (fixture.endpoint(), fixture.endpoint());
    let address = fixture.serve(&server).await.address();
    let (memory, _file) = sealed_memory(LENGTH + 4096);
    let bytes: Vec<u8> = (1..=250).cycle().take(LENGTH).collect();
    memory.write(100, &bytes).expect("it is inside");
    let transport = client.transport_to(&address, fixture.deadline()).await;
    let is_copied = matches!(transport, Ok("shm" | "mem"));
    for allowed in [u32::MAX, 0, 1, u32::MAX] {
        let loan = memory.lend(100..100 + LENGTH, true, Arc::new(Allows(allowed.into())));
        let loan = loan.expect("it is inside");
        let call =
            client.call_from::<Measure>(&address, &caller, &1, loan.buf(), fixture.deadline());
        let result = call.await.result;
        assert_eq!(result.is_err(), is_copied && allowed == 0, "{result:?}");
        assert!(result.iter().flatten().all(|it| it.length == LENGTH as u64));
        let is_right = result.is_ok_and(|found| found[0].checksum == Checksum::of(&bytes));
        assert_eq!(is_right, !loan.was_damaged(), "{allowed}");
        // A card needs no permission, because it never waits for a page.
        let is_refused = allowed == 0 && transport != Ok("rdma");
        assert!(allowed == 1 || is_right != is_refused, "{allowed}");
        assert_eq!(
            loan.copied_bytes(),
            if is_copied && is_right { LENGTH } else { 0 }
        );
    }
}

/// BA5. The server moves such a connection to one of its threads, in the middle of the handshake.
pub(crate) async fn a_thread_has_connections_of_its_own(mut subject: Subject) {
    subject.transports.threads = Some(IoThreads::new(2, 2));
    let fixture = Fixture::new(subject);
    let (server, shared) = (fixture.endpoint(), fixture.endpoint());
    let served = fixture.serve(&server).await;
    let (address, ranges) = (served.address(), vec![range(0, 0, 5000, 7)]);
    let clients = [
        shared.for_one_thread(),
        shared.for_one_thread(),
        shared.for_one_thread(),
        shared,
    ];
    for client in clients.iter().cycle().take(8) {
        let bulk = Bulk::destination(marked(client, 5000));
        let reply = fixture.call::<Fill>(client, &address, &ranges, bulk).await;
        assert!(reply.result.is_ok() && reply.destinations[0][..] == [7; 5000]);
    }
    served.kill().await;
    let late = fixture.ask::<Echo>(&clients[0], &address, &vec![1]).await;
    assert_eq!(code(&late), Some(StatusCode::Unreachable));
}
