//! Mounts that defer changes (protocol DG1 to DG21). `PENSTOCK_SEED` repeats one seed.

use std::time::Duration;

use common::{
    env::Mistake,
    testing::{by_effort, seed_or},
};
use sim::{
    Report,
    directed::delegations::{
        Setup,
        faults::{self, Fault},
        locks, races,
        twins::{self, Variant},
    },
};

const SECOND: Duration = Duration::from_secs(1);
/// A failure shows so many of the last lines of the log.
const SHOWN_LINES: usize = 80;
const STORES: [Setup; 3] = [Setup::Embedded, Setup::Shared, Setup::Chains];

/// Runs this number of seeds, which use the setups one after the other.
fn sample(count: u64, setups: &[Setup], run: impl Fn(u64, Setup) -> Report) {
    let seeds = match seed_or(0) {
        0 => 1..=count,
        seed => seed..=seed,
    };
    for seed in seeds {
        let setup = setups[usize::try_from(seed - 1).expect("seeds are small") % setups.len()];
        eprintln!("PENSTOCK_SEED={seed}, {setup:?}");
        let Report {
            violations, log, ..
        } = run(seed, setup);
        assert!(
            violations.is_empty(),
            "{}\nPENSTOCK_SEED={seed}, {setup:?}: {}",
            log[log.len().saturating_sub(SHOWN_LINES)..].join("\n"),
            violations.join("\n")
        );
    }
}

fn compare(setups: &[Setup], variant: Variant) {
    sample(by_effort(1, 30, 3000), setups, |seed, setup| {
        twins::run(seed, setup, variant)
    });
}

fn interrupt(setups: &[Setup], fault: Fault) {
    eprintln!("{fault:?}");
    sample(by_effort(1, 15, 1000), setups, |seed, setup| {
        faults::run(seed, setup, fault)
    });
}

#[test]
fn a_sample_of_seeds_gives_equal_results_on_the_embedded_store() {
    compare(&[Setup::Embedded], Variant::Plain);
}

#[test]
fn a_sample_of_seeds_gives_equal_results_with_several_servers() {
    compare(&[Setup::Shared, Setup::Chains], Variant::Plain);
}

#[test]
fn a_sample_of_seeds_gives_equal_results_with_a_grant() {
    compare(&[Setup::Granted], Variant::Plain);
}

#[test]
fn a_sample_of_seeds_gives_equal_results_in_a_quota_that_gets_full() {
    compare(&STORES, Variant::Quota);
}

#[test]
fn a_sample_of_seeds_gives_equal_snapshots_and_an_equal_trash() {
    compare(&STORES, Variant::Snapshots);
}

#[test]
fn a_sample_of_seeds_gives_equal_results_when_two_mounts_alternate() {
    compare(
        &[Setup::Shared, Setup::Embedded, Setup::Granted],
        Variant::TwoMounts,
    );
}

#[test]
fn a_sample_of_seeds_gives_each_contested_name_one_winner() {
    sample(by_effort(2, 30, 3000), &STORES, races::run);
}

#[test]
fn a_sample_of_seeds_loses_nothing_while_the_mount_is_cut_off() {
    for seconds in [1, 5, 30, 150] {
        interrupt(&STORES, Fault::Cut(seconds * SECOND));
    }
}

#[test]
fn a_sample_of_seeds_loses_nothing_in_an_outage_of_two_hours() {
    sample(by_effort(1, 3, 60), &STORES, |seed, setup| {
        faults::run(seed, setup, Fault::Cut(7200 * SECOND))
    });
}

#[test]
fn a_sample_of_seeds_loses_nothing_when_the_metadata_server_dies() {
    interrupt(&STORES, Fault::DeadServer(SECOND));
    interrupt(
        &[Setup::Shared, Setup::Chains, Setup::Embedded],
        Fault::DeadServer(20 * SECOND),
    );
}

/// After 30 s, creates are committed without their data (protocol DG15).
#[test]
fn a_sample_of_seeds_loses_nothing_while_the_chains_are_dead() {
    for seconds in [5, 45] {
        interrupt(
            &[Setup::Embedded, Setup::Shared],
            Fault::DeadChains(seconds * SECOND),
        );
    }
}

/// Checks protocol DG16.
#[test]
fn a_sample_of_seeds_finds_all_closed_files_in_a_snapshot() {
    interrupt(&STORES, Fault::Snapshot);
}

/// Checks protocol DG6, DG7 and DG18.
#[test]
fn a_sample_of_seeds_leaves_a_prefix_of_whole_files_when_the_host_dies() {
    interrupt(&STORES, Fault::DeadHost);
}

/// Checks protocol DG19 to DG21.
#[test]
fn a_sample_of_seeds_fences_the_loser_of_a_name_and_saves_its_files() {
    interrupt(
        &[Setup::Embedded, Setup::Shared, Setup::Granted],
        Fault::LostName,
    );
}

/// Checks protocol LE9.
#[test]
fn the_next_owner_of_a_lock_sees_what_a_mount_with_all_locks_has_written() {
    sample(3, &STORES, |seed, setup| locks::run(seed, setup, None));
    let planted = locks::run(1, Setup::Embedded, Some(Mistake::ReturnEarly));
    let found = planted.violations.join("\n");
    assert!(found.contains("misses a write"), "{found}");
}
