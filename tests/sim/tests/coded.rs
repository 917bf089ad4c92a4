//! Erasure coding in simulated clusters (protocol EC1 to EC11).

use sim::{CODE_MISTAKES, Load, directed::coded};

const NONE: Result<Vec<String>, String> = Ok(Vec::new());

#[test]
fn a_sample_of_seeds_with_coded_files_breaks_no_rule() {
    super::sample(Load::Coded);
}

/// Protocol RW3. The commit that gave a new layer its reference had an unknown result, and arrived
/// after the swap.
#[test]
fn seed_44_frees_a_layer_after_a_late_commit() {
    assert_eq!(sim::run(44, Load::Coded).violations, [""; 0]);
}

/// Protocol EC8. A disk is replaced while the operator has paused all jobs.
#[test]
fn seed_150_rebuilds_a_disk_after_a_pause_of_the_jobs() {
    assert_eq!(sim::run(150, Load::Coded).violations, [""; 0]);
}

/// A rebalance runs during the last checks of a scenario without faults.
#[test]
fn seed_404_keeps_all_replicas_during_a_late_rebalance() {
    assert_eq!(sim::run(404, Load::Coded).violations, [""; 0]);
}

/// Protocol OP17. One map shows both a rotation and the move after it.
#[test]
fn seed_5130_begins_a_drain_right_after_a_rotation() {
    assert_eq!(sim::run(5130, Load::Coded).violations, [""; 0]);
}

/// Protocol MS6. A slow mkdir runs again while the mark of its first attempt is cleared.
#[test]
fn seed_11333_tells_the_maker_of_a_directory_of_new_names() {
    assert_eq!(sim::run(11333, Load::Coded).violations, [""; 0]);
}

/// Protocol EC8, C6. A member is rebuilt on its own disk, and its node misses a map before it
/// serves.
#[test]
fn seed_12832_commits_the_pending_shards_of_a_rebuilt_member() {
    assert_eq!(sim::run(12832, Load::Coded).violations, [""; 0]);
}

#[test]
fn each_pair_of_lost_nodes_leaves_a_file_readable_and_three_give_an_error() {
    assert_eq!(coded::lost_pairs(), NONE);
}

#[test]
fn a_client_without_leases_copies_nothing_and_sees_a_new_stack() {
    assert_eq!(coded::reads_without_leases(), NONE);
}

#[test]
fn a_client_without_leases_reads_no_old_bytes_of_a_removed_file() {
    assert_eq!(coded::removal_without_leases(), NONE);
}

#[test]
fn a_node_that_is_lost_during_a_conversion_is_rebuilt() {
    assert_eq!(coded::death_during_a_conversion(true, None), NONE);
}

#[test]
fn a_replaced_disk_is_rebuilt_without_a_spare_node() {
    assert_eq!(coded::replaced_disks(), NONE);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_codes_is_found() {
    let trials = [
        coded::missing_shard,
        |mistake| coded::death_during_a_conversion(false, mistake),
        coded::interrupted_rebuild,
    ];
    for (trial, mistake) in trials.into_iter().zip(CODE_MISTAKES) {
        assert_eq!(trial(None), NONE, "without {mistake:?}");
        assert_ne!(trial(Some(mistake)), NONE, "{mistake:?}");
    }
}

/// Each shard is decoded from eight others, and checked with a ninth.
#[test]
fn a_rebuild_reads_nine_shards_for_each_one_and_is_spread_over_the_nodes() {
    let cost = coded::rebuild(14).unwrap();
    assert_eq!(cost.sent_bytes / cost.lost_bytes, 9, "{cost:?}");
    assert!(cost.senders == 13 && cost.receivers > 5, "{cost:?}");
}
