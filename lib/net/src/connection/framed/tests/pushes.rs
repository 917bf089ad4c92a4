//! Pushes for many destinations arrive whole, whether they share a frame or not.

use super::*;
use crate::{Incoming, Push};

enum Scatter {}

/// Fills each destination from this offset on, except for its last byte, the last one first.
impl Rpc for Scatter {
    const SERVICE: Service = Service::Test;
    const METHOD: u16 = 3;
    const NAME: &'static str = "test.Scatter";
    const CALLERS: types::access::Roles = types::access::Roles::ALL;
    type Request = usize;
    type Response = ();
}

fn content(index: u16, length: usize) -> Vec<u8> {
    let byte = |at: usize| u8::try_from((at + 7 * usize::from(index)) % 251).unwrap();
    (0..length).map(byte).collect()
}

async fn scatter(pool: BufPool, offset: usize, incoming: Arc<Incoming>) -> Result<(), Status> {
    let push = |index| {
        let length = incoming.destination_length(BulkIndex(index))?;
        Some(Push {
            destination: BulkIndex(index),
            offset,
            data: pool
                .copy_from(&content(index, length)[offset..length - 1])
                .freeze(),
        })
    };
    let mut pushes = Vec::from_iter((0..).map_while(push));
    pushes.reverse();
    let bytes = pushes.iter().map(|it| it.data.len()).sum();
    let permit = incoming.permit_push(bytes).await?;
    incoming.push_all(permit, pushes, crate::Next::Reply).await
}

#[tokio::test]
async fn each_push_fills_only_its_part_of_its_destination() {
    let fixture = Fixture::new(NetConfig::default());
    let (serving, client) = (fixture.endpoint(), fixture.endpoint());
    let router = Router::with_state(serving.buffers()).on::<Scatter, _>(scatter);
    let served = serving.serve("127.0.0.1:0", Arc::new(router), fixture.shutdown.signal());
    let address = served.await.unwrap().address();
    let check = async |(count, most, offset): (u16, u64, usize)| {
        let length = |_| 2 + usize::try_from(fixture.env.random_below(most)).unwrap();
        let lengths = Vec::from_iter((0..count).map(length));
        let bulk = Bulk {
            sources: Vec::new(),
            destinations: Vec::from_iter(
                lengths
                    .iter()
                    .map(|it| client.buffers().allocate_zeroed(*it)),
            ),
        };
        let (caller, deadline) = (caller(), fixture.deadline());
        let reply = client
            .call::<Scatter>(&address, &caller, &offset, bulk, deadline)
            .await;
        assert_eq!(
            (reply.result, reply.destinations.len()),
            (Ok(()), lengths.len())
        );
        for ((index, found), length) in (0..).zip(reply.destinations).zip(lengths) {
            let mut expected = content(index, length);
            expected[..offset].fill(0);
            expected[length - 1] = 0;
            assert!(found[..] == expected, "{index} of {count}, {length} bytes");
        }
    };
    // At the same time, so that frames follow each other in the stream.
    let cases = [
        (1, 9000),
        (2, 1),
        (64, 100),
        (64, 9000),
        (512, 3000),
        (3, 1 << 20),
    ];
    let cases = cases.map(|(count, most)| [(count, most, 0), (count, most, 1)]);
    for _ in 0..5 {
        futures::future::join_all(cases.into_iter().flatten().map(&check)).await;
    }
}
