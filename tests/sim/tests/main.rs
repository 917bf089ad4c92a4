//! Tests of the simulation itself. To run many seeds: `cargo run --release -p penstock-sim -- --seeds N`.

use sim::Load;

#[test]
fn the_same_seed_gives_the_same_log_twice() {
    for (load, seeds) in [(Load::Chunks, 1..=3), (Load::Files, 1..=3)] {
        for seed in seeds {
            let (first, second) = (sim::run(seed, load), sim::run(seed, load));
            let differs = first.log.iter().zip(&second.log).find(|(a, b)| a != b);
            assert_eq!(differs, None, "{load:?}, seed {seed}");
            assert_eq!(first.checksum, second.checksum, "{load:?}, seed {seed}");
            assert!(first.log.len() > 50, "{load:?}, seed {seed}");
        }
    }
}

/// The number of seeds in the sample.
const SAMPLE: u64 = 100;

fn sample(load: Load) {
    let (mut operations, mut faults) = (0, 0);
    for seed in 1..=SAMPLE {
        let report = sim::run(seed, load);
        let violations = report.violations;
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
        assert_eq!(report.undecided, 0, "seed {seed}");
        operations += report.operations.0;
        faults += report.faults;
    }
    eprintln!("{load:?}: {SAMPLE} seeds, {operations} operations, {faults} faults");
}

#[test]
fn a_sample_of_seeds_breaks_no_rule() {
    sample(Load::Chunks);
}

#[test]
fn a_sample_of_seeds_with_files_breaks_no_rule() {
    sample(Load::Files);
}

#[test]
fn short_attacks_fail_unless_a_check_is_missing() {
    sample(Load::Access);
    find(["skip-capability", "skip-confirmation"], Load::Access, 1000);
}

#[test]
fn writers_that_pause_replace_no_synced_write() {
    sample(Load::Pauses);
}

#[test]
fn every_planted_mistake_with_pauses_is_found() {
    find(sim::PAUSE_MISTAKES, Load::Pauses, 1000);
}

/// Every planted mistake must be found within this number of seeds. The rarest one shows in about one of 60, and every
/// change of the servers leads to other runs.
fn find(mistakes: impl IntoIterator<Item = &'static str>, load: Load, seeds: u64) {
    for mistake in mistakes {
        let is_found = |seed: &u64| {
            let report = sim::run_with(*seed, load, Some(mistake));
            !report.violations.is_empty()
        };
        let found = (1..=seeds).find(is_found);
        eprintln!("{mistake}: found by seed {found:?}");
        assert!(found.is_some(), "{mistake}: not found in {seeds} seeds");
    }
}

#[test]
fn every_planted_mistake_is_found() {
    find(sim::MISTAKES, Load::Chunks, 1000);
}

#[test]
fn every_planted_mistake_with_files_is_found() {
    find(sim::FILE_MISTAKES, Load::Files, 1000);
}

fn expect_clean(load: Load, seeds: &[u64]) {
    for seed in seeds {
        assert_eq!(sim::run(*seed, load).violations, [""; 0], "seed {seed}");
    }
}

/// The old target of a move was resynced and served again before the scheduler removed it, again and again.
#[test]
fn a_target_that_has_handed_over_is_not_resynced() {
    expect_clean(Load::Chunks, &[179, 496, 665, 939, 1108]);
}

/// A node reported a target as deleted, lost its power, and still had it.
#[test]
fn a_deletion_is_reported_when_it_is_durable() {
    expect_clean(Load::Chunks, &[883, 2071]);
}

/// A long read ended while its client had no term, and used a length from before a truncate of which it had been told.
#[test]
fn a_read_that_outlasts_its_term_heeds_the_notices_that_came_before() {
    expect_clean(Load::Files, &[461]);
}

/// A timer of a drifting clock ended a nanosecond before its deadline, so a task waited for it in a loop that never let time advance.
#[test]
fn a_run_with_drifting_clocks_comes_to_an_end() {
    expect_clean(Load::Access, &[60527]);
}
