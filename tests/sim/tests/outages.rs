//! Hard mounts and evictions.

use common::{env::Mistake, testing::by_effort};
use sim::directed::{jobs, outages};
use types::status::StatusCode;

/// Checks protocol HM3.
#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_old_requests_is_found() {
    assert_eq!(outages::old_unlink(22, None), Ok((Ok(()), true)));
    assert_eq!(
        outages::old_unlink(41, None),
        Ok((Err(StatusCode::Abandoned), true))
    );
    assert_eq!(
        outages::old_unlink(41, Some(Mistake::RunOldRequest)),
        Ok((Ok(()), false))
    );
}

/// Checks protocol NL3. Either server may be the one that serves at first.
#[test]
fn a_server_without_its_log_does_not_answer() {
    let lookups = |mistake| [0, 1].map(|it| outages::lookup_at_a_lonely_server(it, mistake));
    assert_eq!(lookups(None), [Ok(false), Ok(false)]);
    assert!(lookups(Some(Mistake::ReadWithoutLog)).contains(&Ok(true)));
}

/// Checks protocol HM4.
#[test]
fn waiting_extends_no_lock() {
    for (truncates, damaged) in [(false, '1'), (true, '\0')] {
        assert_eq!(
            [None, Some(Mistake::TrustOldLocks)]
                .map(|it| outages::change_under_a_lost_lock(truncates, it)),
            [Ok('2'), Ok(damaged)]
        );
    }
}

/// Checks protocol HM6.
#[test]
fn the_write_of_a_killed_program_is_cancelled() {
    assert_eq!(
        [None, Some(Mistake::RepeatAbandoned)].map(outages::write_of_a_killed_program),
        [Ok('2'), Ok('1')]
    );
}

/// Checks protocol FA4.
#[test]
fn an_evicted_client_loses_its_lock_and_writes_nothing() {
    assert_eq!(
        [None, Some(Mistake::ServeEvicted)].map(outages::write_of_an_evicted_client),
        [Ok(('2', 2)), Ok(('1', 2))]
    );
}

/// Checks protocol HM1.
#[test]
fn a_sample_of_seeds_with_outages_breaks_no_rule() {
    for seed in 1..=by_effort(4, 60, 20_000) {
        assert_eq!(jobs::run(seed, None).violations, [""; 0], "seed {seed}");
    }
}

#[test]
fn an_outage_of_two_hours_loses_and_repeats_no_edit() {
    for has_arrived in [false, true] {
        assert_eq!(
            outages::edits_in_an_outage(has_arrived),
            Ok((vec![0o700, 0o777, 0o777], usize::from(!has_arrived)))
        );
    }
}
