//! Tests of the simulation itself. To run many seeds:
//! `cargo run --release -p penstock-sim -- --seeds N`.

mod coded;
mod delegations;
mod outages;
mod partial;
mod scaling;

use std::{
    iter,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use common::{env::Mistake, testing::by_effort};
use sim::Load;

#[test]
fn the_same_seed_gives_the_same_log_twice() {
    for (load, seeds) in [
        (Load::Chunks, 1..=3),
        (Load::Files, 1..=3),
        (Load::Servers, 1..=2),
        (Load::Chains, 1..=2),
        (Load::Snapshots, 1..=2),
        (Load::Coded, 1..=2),
    ] {
        for seed in seeds {
            let (first, second) = (sim::run(seed, load), sim::run(seed, load));
            let differs = first.log.iter().zip(&second.log).find(|(a, b)| a != b);
            assert_eq!(differs, None, "{load:?}, seed {seed}");
            assert_eq!(first.checksum, second.checksum, "{load:?}, seed {seed}");
            assert!(first.log.len() > 25, "{load:?}, seed {seed}");
        }
    }
}

fn sample(load: Load) {
    let seeds = by_effort(2, 60, 5000);
    let (mut operations, mut faults) = (0, 0);
    for seed in 1..=seeds {
        let report = sim::run(seed, load);
        let violations = report.violations;
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
        assert_eq!(report.undecided, 0, "seed {seed}");
        operations += report.operations.0;
        faults += report.faults;
    }
    eprintln!("{load:?}: {seeds} seeds, {operations} operations, {faults} faults");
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
fn a_sample_of_seeds_with_three_serving_servers_breaks_no_rule() {
    sample(Load::Servers);
}

#[test]
fn a_sample_of_seeds_with_the_namespace_on_the_chains_breaks_no_rule() {
    sample(Load::Chains);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_marks_is_found() {
    find(sim::MARK_MISTAKES, Load::Servers, 2000);
}

/// Checks protocol LE5.
#[test]
fn a_mount_keeps_its_open_files_when_it_turns_to_another_server() {
    let lost = |seed, mistake| sim::directed::lost_open_files(seed, mistake).unwrap();
    // Not each seed hits the moment, and each change of the servers leads to other runs.
    let seed = (1..=20).find(|seed| lost(*seed, Some(Mistake::AskOnce)) != [0; 3]);
    assert_eq!(lost(seed.expect("the mistake is found"), None), [0; 3]);
}

/// Protocol MS7. A retired server once began again at once, and changes waited for it again and
/// again.
#[test]
fn two_servers_that_cannot_reach_each_other_are_one_pause() {
    let pause = sim::directed::pause_in_a_partition().unwrap();
    eprintln!("{pause:?}");
    assert!((3..12).contains(&pause.as_secs()), "{pause:?}");
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_on_the_chains_is_found() {
    find(sim::CHAIN_MISTAKES, Load::Chains, 1000);
}

#[test]
fn a_sample_of_seeds_with_snapshots_breaks_no_rule() {
    sample(Load::Snapshots);
}

#[test]
fn a_sample_of_seeds_with_quotas_breaks_no_rule() {
    sample(Load::Quotas);
}

/// A create arrived twice. One copy made the last file that its quota allowed, the client got the
/// refusal of the other one, and the session stayed.
#[test]
fn seeds_73_and_728_refuse_no_create_that_has_succeeded() {
    for seed in [73, 728] {
        assert_eq!(sim::run(seed, Load::Quotas).violations, [""; 0]);
    }
}

/// An operation had no time left to end the session of a removed file, which stayed in its quota.
#[test]
fn seed_19973_frees_a_file_that_was_closed_during_a_slow_removal() {
    assert_eq!(sim::run(19_973, Load::Quotas).violations, [""; 0]);
}

/// In the first, a disk that had lost a write won by an unacknowledged one (DU4). In the second, a
/// close stored its own session again (DU9).
#[test]
fn seeds_3846_and_7761_lose_no_write_and_keep_no_session() {
    for seed in [3846, 7761] {
        assert_eq!(sim::run(seed, Load::Quotas).violations, [""; 0]);
    }
}

/// That load ignores errors, so it would also pass if all its steps failed.
#[test]
fn the_load_with_quotas_restores_snapshots_and_reaches_the_limits() {
    let mut missing = vec![
        "step 2: Ok",
        "step 6: Ok",
        "step 7: Ok",
        "step 9: Ok",
        "QuotaExceeded",
    ];
    let has_all = (1..100).any(|seed| {
        let log = sim::run(seed, Load::Quotas).log;
        missing.retain(|text| !log.iter().any(|line| line.contains(text)));
        missing.is_empty()
    });
    assert!(has_all, "{missing:?}");
}

/// Protocol SN3. Faults make the first attempt pause the writers for so long that the next one
/// begins after more than two minutes.
#[test]
fn seeds_3723_and_7502_finish_a_snapshot_after_a_long_pause() {
    for seed in [3723, 7502] {
        assert_eq!(sim::run(seed, Load::Snapshots).violations, [""; 0]);
    }
}

/// Protocol N2. An unlink has failed at one server, and ran at another one seconds later, when the
/// file existed.
#[test]
fn seed_32_keeps_a_file_that_is_newer_than_a_failed_unlink() {
    assert_eq!(sim::run(32, Load::Snapshots).violations, [""; 0]);
}

/// Protocol LY4. A metadata server dies during a seal, which leaves a marker pending at the head,
/// and the file needs no seal afterwards.
#[test]
fn seed_19981_goes_on_after_an_abandoned_seal() {
    assert_eq!(sim::run(19981, Load::Snapshots).violations, [""; 0]);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_layers_is_found() {
    let (of_seals, others) = sim::LAYER_MISTAKES.split_at(3);
    assert_eq!(sim::directed::layers::wrong_reads(None), Ok(vec![]));
    let is_missed = |mistake: &&Mistake| {
        let wrong = sim::directed::layers::wrong_reads(Some(**mistake));
        eprintln!("{mistake:?}: {wrong:?}");
        wrong == Ok(vec![])
    };
    assert_eq!(
        others.iter().filter(is_missed).collect::<Vec<_>>(),
        Vec::<&Mistake>::new()
    );
    find(of_seals.iter().copied(), Load::Snapshots, 1000);
}

#[test]
fn short_attacks_fail() {
    sample(Load::Access);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_attacks_is_found() {
    find(
        [Mistake::SkipCapability, Mistake::SkipConfirmation],
        Load::Access,
        1000,
    );
}

#[test]
fn writers_that_pause_replace_no_synced_write() {
    sample(Load::Pauses);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_pauses_is_found() {
    find(sim::PAUSE_MISTAKES, Load::Pauses, 1000);
}

/// Every planted mistake must be found within this number of seeds. The rarest ones show in about
/// one of 100, and every change of the servers leads to other runs.
fn find(mistakes: impl IntoIterator<Item = Mistake>, load: Load, seeds: u64) {
    for mistake in mistakes {
        let (next, found) = (AtomicU64::new(1), OnceLock::new());
        let search = || {
            let untried = iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for seed in untried.take_while(|seed| *seed <= seeds && found.get().is_none()) {
                let report = sim::run_with(seed, load, Some(mistake));
                if !report.violations.is_empty() {
                    found.get_or_init(|| seed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(search);
            }
        });
        let found = found.get();
        eprintln!("{mistake:?}: found by seed {found:?}");
        assert!(found.is_some(), "{mistake:?}: not found in {seeds} seeds");
    }
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_is_found() {
    find(sim::MISTAKES, Load::Chunks, 1000);
}

#[test]
#[ignore = "the suite `simulation` runs it"]
fn every_planted_mistake_with_files_is_found() {
    find(sim::FILE_MISTAKES, Load::Files, 1000);
}

#[test]
fn the_deletion_of_an_old_target_survives_a_loss_of_power() {
    let failure = |mistake| {
        (1..=4).find_map(|seed| sim::directed::moves::interrupted_deletion(seed, mistake).err())
    };
    assert_eq!(failure(None), None);
    let found = failure(Some(Mistake::ReportDeletionEarly)).unwrap_or_default();
    assert!(found.contains("not idle"), "{found}");
}
