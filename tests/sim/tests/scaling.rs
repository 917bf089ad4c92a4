//! Counts and simulated times of metadata servers on FoundationDB. They do not depend on the machine.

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
