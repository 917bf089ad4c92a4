//! A short sample of the campaign. `tests/suites/campaign/run` runs it at full length.

use std::process::Command;

use tests::{binary, run};

/// In this time, almost every kind of fault occurs once.
const SECONDS: &str = "80";
/// The seed is fixed, so that a problem can be found again. With this seed, two storage nodes soon
/// have no route to each other.
const SEED: &str = "44";
/// The exit code if the system lacks something.
const CANNOT: i32 = 3;

#[test]
fn faults_lose_no_data_and_cause_no_long_stalls() {
    let dir = tempfile::Builder::new()
        .prefix("campaign-")
        .tempdir_in(binary::scratch())
        .expect("a directory can be made");
    let mut campaign = Command::new(env!("CARGO_BIN_EXE_penstock-campaign"));
    campaign
        .args(["--seconds", SECONDS, "--seed", SEED, "--dir"])
        .arg(dir.path())
        .env("PENSTOCK_BIN", binary::path());
    // Stalls above a limit are failures.
    let ended = run::run(&mut campaign);
    if ended.code == Some(CANNOT) {
        return common::testing::skip(ended.stderr.trim());
    }
    if ended.code != Some(0) {
        let kept = dir.keep();
        panic!("{}{}\nkept: {}", ended.stdout, ended.stderr, kept.display());
    }
    let report = ended.stdout.rfind("campaign with seed");
    for line in report.map_or("", |at| &ended.stdout[at..]).lines() {
        run::note(line);
    }
}
