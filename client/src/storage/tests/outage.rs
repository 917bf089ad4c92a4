//! An unavailable chain does not delay updates for other chains, nor its own updates once it is
//! back.

use types::rare::Rare;

use super::*;
use crate::storage::channel::CHANNELS_MAX;

/// A file of one chain. `base` is the place of the chain in the table.
fn layout_on(base: u32) -> Layout {
    Layout {
        table: ChainTableId(1),
        table_version: ChainTableVersion(1),
        chunk_size: CHUNK,
        stripe_size: 1,
        base,
        seed: 1,
        rare: Rare::NONE,
    }
}

/// The map of the fixture, but no replica of the first chain serves.
fn without_the_first_chain(version: u64) -> RoutingInfo {
    let mut map = map(version, 1);
    let chain = map.chains.get_mut(&ChainId(1)).unwrap();
    for target in &mut chain.targets {
        target.state = PublicState::Offline;
    }
    map
}

/// Writes the beginning of a chunk.
async fn write(fixture: &Fixture, layout: &Layout, number: usize) -> Result<(), Status> {
    let data = fixture.pool.copy_from(b"abc").freeze();
    let offset = number as u64 * u64::from(CHUNK);
    fixture.client.write(INODE, layout, offset, data).await
}

#[tokio::test(start_paused = true)]
async fn updates_for_an_unavailable_chain_do_not_delay_those_for_others() {
    let fixture = Fixture::new().await;
    fixture.routing.offer(without_the_first_chain(2));
    let (unavailable, healthy) = (layout_on(0), layout_on(1));
    let count = CHANNELS_MAX + 200;
    let waiting = (0..count).map(|number| write(&fixture, &unavailable, number));
    let waiting = futures::future::join_all(waiting);
    let others = async {
        // So that the updates for the unavailable chain come first.
        fixture.env.sleep(Duration::from_secs(1)).await;
        for number in count..count + 100 {
            let started = fixture.env.now();
            write(&fixture, &healthy, number).await.unwrap();
            let took = fixture.env.now() - started;
            assert!(took < Duration::from_millis(100), "{took:?}");
        }
        assert_eq!(fixture.disk.lock().chunks.len(), 100);
        fixture.routing.offer(map(3, 1));
    };
    let limit = Duration::from_secs(10);
    let ended = async { tokio::join!(waiting, others) };
    let (results, ()) = fixture.env.timeout(limit, ended).await.unwrap();
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(fixture.disk.lock().chunks.len(), count + 100);
}

#[tokio::test(start_paused = true)]
async fn after_many_unknown_outcomes_new_updates_start_at_once() {
    let fixture = Fixture::new().await;
    for _ in 0..20 * CHANNELS_MAX {
        fixture.fault(1, Fault::LoseReply);
    }
    let (layout, count) = (layout_on(0), CHANNELS_MAX / 2);
    let lost = (0..count).map(|number| write(&fixture, &layout, number));
    for result in futures::future::join_all(lost).await {
        assert_eq!(result.unwrap_err().outcome, Outcome::Unknown);
    }
    assert!(!fixture.disk.lock().faults[&NodeId(1)].is_empty());
    fixture.disk.lock().faults.clear();
    let new = (0..count).map(|number| write(&fixture, &layout, number));
    let new = futures::future::join_all(new);
    let results = fixture.env.timeout(Duration::from_secs(1), new).await;
    assert!(results.unwrap().iter().all(Result::is_ok));
}

/// Checks protocol W15.
#[tokio::test(start_paused = true)]
async fn a_retry_states_its_age_and_ends_when_the_chain_has_forgotten_that_time() {
    let fixture = Fixture::new().await;
    fixture.fault(1, Fault::Fail(StatusCode::Overloaded));
    fixture.fault(1, Fault::Fail(StatusCode::Abandoned));
    fixture.disk.lock().update_takes = Duration::from_secs(2);
    let failure = write(&fixture, &layout_on(0), 0).await.unwrap_err();
    assert_eq!(failure.code, StatusCode::Abandoned);
    assert_eq!(failure.outcome, types::status::Outcome::Unknown);
    assert_eq!(fixture.disk.lock().update_ages_s, [0, 3]);
}
