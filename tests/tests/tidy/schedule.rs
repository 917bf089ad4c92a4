//! Rules for what the test commands run and compile.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
};

use tests::{binary, run};

use super::files;

/// A longer shift does not fit behind `scripts/test full` in CI.
const SHIFT_MINUTES_MAX: u32 = 12;

fn read(path: &str) -> String {
    fs::read_to_string(binary::workspace().join(path)).expect("the file can be read")
}

/// A line of tests/schedule.
struct Entry {
    when: String,
    minutes: u32,
    suite: String,
    parts: Vec<String>,
}

fn entries() -> Vec<Entry> {
    let entry = |line: &str| {
        let mut words = line.split_whitespace().map(str::to_owned);
        let mut next = || words.next().expect("a line has three columns");
        Entry {
            when: next(),
            minutes: next().parse().expect("the minutes are a number"),
            suite: next(),
            parts: words.collect(),
        }
    };
    read("tests/schedule")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(entry)
        .collect()
}

/// A suite that is split names its parts in a line `# parts:` of its script.
#[test]
fn each_suite_or_each_of_its_parts_is_scheduled_once() {
    let names = |suite: &str, parts: &[String]| match parts {
        [] => vec![suite.to_owned()],
        _ => parts.iter().map(|part| format!("{suite} {part}")).collect(),
    };
    let mut existing = Vec::new();
    for directory in fs::read_dir(binary::workspace().join("tests/suites")).unwrap() {
        let suite = directory.unwrap().file_name().into_string().unwrap();
        let parts: Vec<String> = read(&format!("tests/suites/{suite}/run"))
            .lines()
            .filter_map(|line| line.strip_prefix("# parts: "))
            .flat_map(|line| line.split(' ').map(str::to_owned))
            .collect();
        existing.extend(names(&suite, &parts));
    }
    let mut scheduled: Vec<String> = entries()
        .iter()
        .flat_map(|entry| names(&entry.suite, &entry.parts))
        .collect();
    existing.sort();
    scheduled.sort();
    assert_eq!(scheduled, existing);
}

#[test]
fn shifts_are_short_and_numbered_from_one() {
    let mut minutes: BTreeMap<usize, u32> = BTreeMap::new();
    for entry in entries() {
        if entry.when != "full" && entry.when != "release" {
            let shift = entry.when.parse().expect("a shift has a number");
            *minutes.entry(shift).or_default() += entry.minutes;
        }
    }
    assert!(minutes.keys().copied().eq(1..=minutes.len()), "{minutes:?}");
    let are_short = minutes.values().all(|sum| *sum <= SHIFT_MINUTES_MAX);
    assert!(are_short, "{minutes:?}");
}

/// Each crate with its features, if a command has these options.
fn features(options: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["tree", "--workspace", "--prefix=none", "--format={p} {f}"])
        .args(options.split_whitespace())
        .current_dir(binary::workspace());
    let tree = run::run(&mut cargo).expect_ok("cargo tree").stdout;
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    lines.map(str::to_owned).collect()
}

#[test]
fn the_quick_tests_use_the_libraries_that_were_built_for_the_program() {
    let script = read("scripts/test");
    let options = script
        .lines()
        .find_map(|line| line.strip_prefix("without_extras=(")?.strip_suffix(')'))
        .expect("scripts/test excludes packages");
    let different: Vec<String> = features(options)
        .difference(&features(""))
        .filter(|line| !line.starts_with("penstock-kv-fdb "))
        .cloned()
        .collect();
    files::expect_none("tests/features must add features to", &different);
}
