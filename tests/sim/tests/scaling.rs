//! Counts and simulated times of metadata servers on FoundationDB. They do not depend on the
//! machine.

use std::time::Duration;

use sim::scaling::{Trial, measure, rounds};

#[test]
fn changes_of_files_need_two_rounds_of_reads() {
    let found = rounds().unwrap();
    eprintln!("{found:?}");
    assert!(
        found.len() == 6 && found.iter().all(|(_, rounds)| (1..=2).contains(rounds)),
        "{found:?}"
    );
}

#[test]
fn many_clients_share_their_commits() {
    let measured = measure(Trial::saturating(1, false)).unwrap();
    assert!(
        measured.commits_per_create < 0.25,
        "{}",
        measured.commits_per_create
    );
}

#[test]
fn eight_servers_create_six_times_as_much_as_one_and_twice_as_much_in_one_directory() {
    for (share_directory, factor) in [(false, 6.0), (true, 2.0)] {
        let [one, eight] =
            [1, 8].map(|servers| measure(Trial::saturating(servers, share_directory)).unwrap());
        let figures = [one.creates_per_second, eight.creates_per_second];
        eprintln!("{figures:?}");
        assert!(figures[1] >= factor * figures[0], "{figures:?}");
    }
}

#[test]
fn the_clients_of_other_servers_do_not_notice_a_dead_one() {
    let trial = Trial {
        clients: 9,
        duration: Duration::from_secs(6),
        kills: true,
        ..Trial::saturating(3, false)
    };
    let longest = measure(trial).unwrap().longest;
    eprintln!("{longest:?}");
    for (is_hit, limit_ms) in [(false, 100), (true, 6000)] {
        let pauses = longest.iter().filter(|it| it.1 == is_hit).map(|it| it.0);
        assert!(
            pauses.max().is_some_and(|it| it.as_millis() < limit_ms),
            "{longest:?}"
        );
    }
}

/// Protocol M10, S6 and S7, with a tenth of the size of 3FS. `penstock-sim --large 180 16` has the
/// whole size.
#[test]
fn large_events_change_each_chain_only_as_often_as_necessary() {
    let (size, mut costs) = (
        sim::scaling::large::Size {
            nodes: 20,
            disks: 8,
            clients: 20,
        },
        Vec::new(),
    );
    sim::scaling::large::measure(size, &mut |cost| costs.push(cost)).unwrap();
    // 640 chains, and 96 targets on each node. A target that returns is syncing for a moment,
    // unless all have died together.
    let changes: Vec<u64> = costs.iter().map(|cost| cost.chain_changes).collect();
    assert_eq!(
        changes[..8],
        [0, 0, 0, 96, 2 * 96, 192, 2 * 192, 0],
        "{costs:#?}"
    );
    assert!(changes[8] <= 2 * 640, "{costs:#?}");
    assert!(
        costs.iter().all(|cost| cost.time.as_secs() <= 20),
        "{costs:#?}"
    );
}
