//! Bad input: trees that overlap, links that lead out, and files that cannot be read or are wrong.

use std::{
    fs,
    os::unix::fs::{FileExt as _, symlink},
};

use super::{
    MIB, Trees,
    trees::{as_ordinary_user, describe, set_mode, set_time, temporary_names, write},
};
use crate::{Change, Event};

fn refusal(trees: &Trees, options: &str) -> String {
    let before = describe(trees.top.path());
    let failure = trees.watch(options, &|_, _| {}).unwrap_err();
    assert_eq!(describe(trees.top.path()), before);
    failure.reason
}

#[test]
fn trees_that_overlap_are_refused() {
    let mut trees = Trees::new();
    write(&trees.source.join("a/b/file"), "content");
    symlink(trees.source.join("a"), trees.outside.join("link")).unwrap();
    for inside in [
        "source",
        "source/a/b",
        "source/new",
        "outside/link/new",
        "outside/../source/.",
    ] {
        trees.destination = trees.top.path().join(inside);
        assert!(refusal(&trees, "").contains("lies inside it"), "{inside}");
    }
    (trees.source, trees.destination) = (trees.outside.join("link/b"), trees.source.clone());
    assert!(refusal(&trees, "--delete").contains("the source lies inside it"));
}

#[test]
fn tops_that_are_missing_or_no_directories_are_refused() {
    let mut trees = Trees::new();
    write(&trees.outside.join("file"), "content");
    for (name, remedy) in [("file", "must be directories"), ("no/parent", "mkdir")] {
        trees.destination = trees.outside.join(name);
        assert!(refusal(&trees, "").contains(remedy));
    }
    trees.destination = trees.outside.clone();
    assert!(refusal(&trees, "--delete").contains("the source is empty"));
    trees.source = trees.source.join("missing");
    assert!(refusal(&trees, "--delete").contains("No such file or directory; check the path"));
}

#[test]
fn no_link_leads_out_of_the_trees() {
    let trees = Trees::new();
    let (source, copy, outside) = (&trees.source, &trees.destination, &trees.outside);
    for name in ["directory/file", "file", "hard"] {
        write(&source.join(name), "inside");
        write(&outside.join(name), "beyond");
        set_time(&source.join(name), 5);
        set_time(&outside.join(name), 5);
        set_mode(&source.join(name), 0o666);
    }
    symlink(outside, source.join("link")).unwrap();
    fs::create_dir_all(copy.join("surplus")).unwrap();
    for name in ["directory", "file"] {
        symlink(outside.join(name), copy.join(name)).unwrap();
        symlink(outside.join(name), copy.join("surplus").join(name)).unwrap();
    }
    fs::hard_link(outside.join("hard"), copy.join("hard")).unwrap();
    fs::hard_link(source.join("hard"), source.join("hard too")).unwrap();
    let before = describe(outside);
    trees.sync("--delete");
    assert_eq!(describe(outside), before);
}

#[test]
fn a_name_that_becomes_a_link_during_the_run_is_not_followed() {
    let trees = Trees::new();
    let (source, copy, outside) = (&trees.source, &trees.destination, &trees.outside);
    write(&source.join("a/file"), "inside");
    write(&source.join("b/file"), "inside");
    write(&outside.join("secret"), "beyond");
    let before = describe(outside);
    let ran = trees.watch("--jobs 1", &|event, _| {
        if matches!(event, Event::Changed(Change::MakeDirectory, path) if path.ends_with("a")) {
            for path in [source.join("b"), copy.join("a")] {
                fs::rename(&path, path.with_extension("moved")).unwrap();
                symlink(outside, path).unwrap();
            }
        }
    });
    assert_eq!(ran.unwrap().failed(), [("list", &*source.join("b"))]);
    assert_eq!(describe(outside), before);
    assert!(!copy.join("b").exists());
}

#[test]
fn each_unreadable_name_is_reported_once_and_nothing_is_deleted() {
    for (name, action) in [("b/file", "read"), ("b", "list")] {
        as_ordinary_user(|| {
            let trees = Trees::new();
            for name in ["a/file", "b/file", "c/file"] {
                write(&trees.source.join(name), "content");
                write(
                    &trees.destination.join(name).with_file_name("surplus"),
                    "old",
                );
            }
            set_mode(&trees.source.join(name), 0);
            for options in ["--delete --dry-run", "--delete --verify"] {
                let ran = trees.run(options);
                assert_eq!(ran.failed(), [(action, &*trees.source.join(name))]);
                assert!(
                    ran.failures[0]
                        .reason
                        .starts_with("Permission denied; check")
                );
                assert_eq!((ran.counts.copied, ran.counts.deleted), (2, 0));
                assert!(ran.summary.was_delete_skipped);
            }
            assert!(trees.destination.join("a/surplus").exists());
            assert_eq!(trees.run("--verify").counts.verified, 2);
        });
    }
}

#[test]
fn deleting_ends_when_the_source_goes_away() {
    let trees = Trees::new();
    for name in ["a", "b"] {
        write(&trees.source.join(name).join("file"), "content");
        write(&trees.destination.join(name).join("surplus"), "old");
    }
    let ran = trees.watch("--delete --jobs 1", &|event, _| {
        if matches!(event, Event::Changed(Change::Delete, _)) {
            fs::remove_dir_all(&trees.source).unwrap();
        }
    });
    assert!(ran.unwrap().summary.was_delete_skipped);
    assert!(
        ["a/file", "b/file", "b/surplus"]
            .iter()
            .all(|it| trees.destination.join(it).exists())
    );
}

#[test]
fn a_file_that_cannot_get_its_name_leaves_nothing_behind() {
    let mut trees = Trees::new();
    trees.limits.batch_files = 100;
    write(&trees.source.join("a"), "content");
    write(&trees.source.join("b/file"), "content");
    let obstacle = trees.destination.join("a");
    let ran = trees.watch("--jobs 1", &|event, _| {
        if matches!(event, Event::Changed(Change::MakeDirectory, path) if path.ends_with("b")) {
            // The whole file still waits for its batch.
            assert_eq!(temporary_names(&trees.destination), 1);
            fs::create_dir(&obstacle).unwrap();
        }
    });
    assert_eq!(ran.unwrap().failed(), [("create", &*obstacle)]);
    assert_eq!(temporary_names(&trees.destination), 0);
    trees.sync("");
}

#[test]
fn verify_finds_and_repairs_wrong_bytes_also_in_holes() {
    let trees = Trees::new();
    for name in ["data", "hole", "right"] {
        write(&trees.source.join(name), "content");
        let file = fs::File::options()
            .write(true)
            .open(trees.source.join(name));
        file.unwrap().set_len(3 * MIB).unwrap();
        set_time(&trees.source.join(name), 5);
    }
    trees.sync("");
    let wrong = ["data", "hole"].map(|it| trees.destination.join(it));
    for (path, offset) in wrong.iter().zip([1, 2 * MIB]) {
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(b"!", offset).unwrap();
        set_time(path, 5);
    }
    assert_eq!(trees.run("").counts.unchanged, 3);
    for options in ["--verify --dry-run", "--verify"] {
        let ran = trees.run(options);
        assert_eq!(
            ran.failed(),
            [("verify", &*wrong[0]), ("verify", &*wrong[1])]
        );
    }
    assert_eq!(trees.sync("--verify").verified, 3);
}
