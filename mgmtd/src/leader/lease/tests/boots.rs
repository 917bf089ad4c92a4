//! Several processes with the id of one node (protocol M3).

use super::*;

const WAITS: Result<(), StatusCode> = Err(StatusCode::Conflict);
const REPLACED: Result<(), StatusCode> = Err(StatusCode::StaleHeartbeat);
/// The times at which two processes have begun, by their own clocks.
const EARLIER: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(2);

fn beat(world: &mut World, ms: u64, began: Duration) -> Result<(), StatusCode> {
    let heartbeat = world.at(ms).heartbeat(1, BootId::new(began, 0).0);
    world.send(&heartbeat).map(drop).map_err(|it| it.code)
}

#[tokio::test(start_paused = true)]
async fn late_heartbeats_of_a_dead_process_do_not_disturb_the_living_one() {
    let world = &mut World::settled();
    assert_eq!(beat(world, 100, LATER), Ok(()));
    assert_eq!([110, 120].map(|ms| beat(world, ms, EARLIER)), [WAITS; 2]);
    assert_eq!(beat(world, 600, LATER), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn the_late_first_heartbeat_of_a_dead_process_with_a_later_clock_is_undone() {
    let world = &mut World::settled();
    assert_eq!([EARLIER, LATER].map(|it| beat(world, 100, it)), [Ok(()); 2]);
    assert_eq!(
        [600, 2599, 2600, 3100].map(|ms| beat(world, ms, EARLIER)),
        [WAITS, WAITS, Ok(()), Ok(())]
    );
}

#[tokio::test(start_paused = true)]
async fn a_replaced_process_stays_excluded_after_its_successor_has_failed() {
    let world = &mut World::settled();
    assert_eq!(
        [EARLIER, LATER, LATER].map(|it| beat(world, 100, it)),
        [Ok(()); 3]
    );
    world.at(2600).decide();
    assert_eq!(world.status(1), NodeStatus::Failed);
    assert_eq!(
        [2700, 9000].map(|ms| beat(world, ms, EARLIER)),
        [REPLACED; 2]
    );
}

#[tokio::test(start_paused = true)]
async fn a_process_whose_clock_was_set_back_is_accepted_a_lease_after_the_last_sign_of_the_other() {
    let world = &mut World::settled();
    assert_eq!(beat(world, 100, LATER), Ok(()));
    assert_eq!(beat(world, 200, EARLIER), WAITS);
    assert_eq!(beat(world, 300, LATER), Ok(()));
    assert_eq!(
        [2299, 2300].map(|ms| beat(world, ms, EARLIER)),
        [WAITS, Ok(())]
    );
    assert_eq!(beat(world, 2400, LATER), REPLACED);
}

#[tokio::test(start_paused = true)]
async fn of_two_living_processes_the_earlier_one_is_excluded_also_if_it_is_heard_last() {
    let world = &mut World::settled();
    for ms in (0..2000).step_by(500) {
        assert_eq!(
            [LATER, EARLIER].map(|it| beat(world, ms, it)),
            [Ok(()), WAITS]
        );
    }
    assert_eq!(beat(world, 2000, LATER), Ok(()));
    assert_eq!(
        [2000, 9000].map(|ms| beat(world, ms, EARLIER)),
        [REPLACED; 2]
    );
}

#[tokio::test(start_paused = true)]
async fn an_unknown_process_that_was_answered_at_another_address_is_refused() {
    let world = &mut World::settled();
    let mut unknown = world.heartbeat(1, 9);
    unknown.addresses = vec!["elsewhere:1".to_owned()];
    let check = |world: &World, heartbeat: &Heartbeat| {
        let checked = world
            .table
            .check_registration(heartbeat, &world.cluster.routing);
        checked.map_err(|it| it.code)
    };
    assert_eq!([100, 200].map(|ms| beat(world, ms, EARLIER)), [Ok(()); 2]);
    assert_eq!(check(world, &unknown), Ok(()));
    unknown
        .extensions
        .set(types::extension::Tag::CHANGES_SINCE, &HeartbeatNumber(1))
        .unwrap();
    assert_eq!(check(world, &unknown), REPLACED);
    // Now the addresses in the map may be those of a dead process.
    assert_eq!(beat(world, 300, LATER), Ok(()));
    assert_eq!(check(world, &unknown), Ok(()));
}
