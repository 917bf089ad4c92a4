//! Parts that work only halfway.

use common::env::Mistake;
use sim::directed::partial::{self, Defect};

/// Checks protocol GR2 to GR4.
#[test]
fn a_defect_of_any_node_costs_one_short_pause() {
    for defect in [
        Defect::Deaf,
        Defect::Mute,
        Defect::SmallMtu,
        Defect::Stalled,
    ] {
        for (seed, position) in (1..=9).zip((0..3).cycle()) {
            let (pause, changes) = partial::pause(seed, position, defect).unwrap();
            assert!(
                pause.as_secs() < 8 && changes == 1,
                "{defect:?}, seed {seed}: {pause:?}, {changes}"
            );
        }
    }
}

/// Checks protocol GR1 and FA2.
#[test]
fn a_burst_takes_as_long_as_its_slowest_link_needs() {
    for is_at_head in [false, true] {
        assert_eq!(partial::burst(is_at_head).unwrap().as_secs(), 40);
    }
}

#[test]
fn a_chain_goes_on_only_after_its_target_has_stepped_down() {
    assert_eq!(
        [None, Some(Mistake::SkipStepDown)].map(partial::reads_old_data),
        [Ok(false), Ok(true)]
    );
}

#[test]
fn a_target_returns_only_after_its_earlier_writes() {
    assert_eq!(partial::after_a_late_write(None), Ok(Vec::new()));
    assert!(
        !partial::after_a_late_write(Some(Mistake::ReopenEarly))
            .unwrap()
            .is_empty()
    );
}

/// Checks protocol GR11.
#[test]
fn a_mount_that_cannot_write_takes_no_new_write_lease() {
    assert_eq!(partial::wait_for_a_stuck_writer().unwrap().as_secs(), 0);
}

#[test]
fn a_new_metadata_server_waits_for_a_mount_that_cannot_reach_it() {
    assert_eq!(
        [None, Some(Mistake::ForgetTerms)].map(partial::finds_a_removed_file),
        [Ok(false), Ok(true)]
    );
}
