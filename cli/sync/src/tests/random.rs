//! Random trees, each determined by a seed. All use the same few names, so one tree in the place of
//! another one has each kind of conflict.

use std::{
    ffi::OsStr,
    fs::{self, File},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, lchown, symlink},
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use rustix::fs::{CWD, FileType, Mode};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    MIB, Trees,
    trees::{self, acl, as_ordinary_user, describe, set_mode, set_time, set_xattr},
};
use crate::{Change, Event};

const NAMES: [&[u8]; 6] = [
    b"a",
    b"b",
    b"-c d",
    b"line\nbreak",
    b"\xff\xfe",
    &[b'n'; 255],
];
const SEED_COUNT: u64 = 12;

struct Maker {
    seed: u64,
    draw_count: u64,
    /// The names so far that can get hard links.
    files: Vec<PathBuf>,
}

impl Maker {
    fn below(&mut self, limit: u64) -> u64 {
        self.draw_count += 1;
        xxh3_64_with_seed(&self.draw_count.to_le_bytes(), self.seed) % limit
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.below(choices.len() as u64)).unwrap()].clone()
    }

    fn fill(&mut self, directory: &Path, depth: u32) {
        for name in NAMES {
            let path = directory.join(OsStr::from_bytes(name));
            match self.below(10) {
                0 if depth > 0 => continue,
                0..=3 if depth < 3 => {
                    fs::create_dir(&path).unwrap();
                    self.fill(&path, depth + 1);
                    continue;
                }
                4 if !self.files.is_empty() => {
                    fs::hard_link(self.pick(&self.files.clone()), &path).unwrap();
                    continue;
                }
                5 => symlink(self.pick(&["a", "b", "../a", "missing"]), &path).unwrap(),
                6 => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0).unwrap(),
                _ => self.write(&path),
            }
            self.set_attributes(&path);
            self.files.push(path);
        }
        self.set_attributes(directory);
    }

    fn write(&mut self, path: &Path) {
        let file = File::create(path).unwrap();
        let is_sparse = self.below(4) == 0;
        for _ in 0..self.below(4) {
            let offset = if is_sparse { self.below(3 * MIB) } else { 0 };
            let bytes = self
                .below(u64::MAX)
                .to_le_bytes()
                .repeat(self.pick(&[1, 100, 3000]));
            file.write_all_at(&bytes, offset).unwrap();
        }
        if is_sparse {
            file.set_len(self.below(4 * MIB)).unwrap();
        }
    }

    fn set_attributes(&mut self, path: &Path) {
        let kind = path.symlink_metadata().unwrap().file_type();
        if rustix::process::geteuid().is_root() {
            lchown(
                path,
                Some(self.pick(&[0, 1000])),
                Some(self.pick(&[0, 2000])),
            )
            .unwrap();
            if self.below(5) == 0 {
                set_xattr(path, "trusted.mark", &[self.pick(b"xy")]);
            }
        }
        if kind.is_file() || kind.is_dir() {
            if self.below(3) == 0 {
                set_xattr(
                    path,
                    self.pick(&["user.a", "user.b"]),
                    &vec![7; self.pick(&[0, 9, 2000])],
                );
            }
            for name in ["access", "default"]
                .iter()
                .take(1 + usize::from(kind.is_dir()))
            {
                if self.below(4) == 0 {
                    set_xattr(
                        path,
                        &format!("system.posix_acl_{name}"),
                        &acl(self.pick(&[5, 6])),
                    );
                }
            }
        }
        if kind.is_dir() {
            set_mode(path, self.pick(&[0o755, 0o700, 0o555, 0o2775, 0o1777]));
        } else if !kind.is_symlink() {
            set_mode(path, self.pick(&[0o644, 0o400, 0o664, 0o4755, 0o2750]));
        }
        // Two trees must not have different files with the same length and time.
        set_time(
            path,
            i64::try_from(self.below(1 << 31)).unwrap() - (1 << 20),
        );
    }
}

fn make(top: &Path, seed: u64) {
    fs::create_dir_all(top).unwrap();
    Maker {
        seed,
        draw_count: 0,
        files: Vec::new(),
    }
    .fill(top, 0);
}

/// Runs a test for each seed, as this user and as an ordinary one. With odd seeds, the destination
/// has another tree.
fn for_each_seed(test: impl Fn(&mut Trees) + Sync) {
    for seed in 0..SEED_COUNT {
        let run = || {
            eprintln!("seed {seed}");
            let mut trees = Trees::new();
            trees.limits.batch_files = 7;
            make(&trees.source, seed);
            if seed % 2 == 1 {
                make(&trees.destination, seed + SEED_COUNT);
            }
            test(&mut trees);
        };
        if seed % 4 < 2 {
            run()
        } else {
            as_ordinary_user(run)
        }
    }
}

#[test]
fn the_copy_is_exact_and_a_second_run_changes_nothing() {
    for_each_seed(|trees| {
        let before = describe(&trees.source);
        trees.sync("--delete --verify");
        assert_eq!(trees.run("--delete").changes, []);
        assert_eq!(describe(&trees.source), before);
    });
}

#[test]
fn a_dry_run_changes_nothing_and_lists_what_a_run_does() {
    for_each_seed(|trees| {
        let look = || {
            trees
                .destination
                .exists()
                .then(|| describe(&trees.destination))
        };
        let before = look();
        let planned = trees.run("--delete --dry-run --verify");
        assert_eq!((look(), &*planned.failures), (before, &[][..]));
        let done = trees.run("--delete");
        // Any name of a file can be the one that is copied. A directory that gets other names is
        // not listed as updated.
        let [planned, done] = [planned, done].map(|ran| {
            let changes = ran.changes.into_iter().filter(|it| it.0 != Change::Update);
            let mut changes = Vec::from_iter(changes.map(|it| (it.1, it.0 == Change::Delete)));
            changes.sort();
            changes
        });
        assert_eq!(planned, done);
    });
}

#[test]
fn shards_that_run_together_make_an_exact_copy() {
    for_each_seed(|trees| {
        let trees = &*trees;
        std::thread::scope(|scope| {
            for number in 1..=3 {
                let options = format!("--delete --verify --shard {number}/3");
                scope.spawn(move || assert_eq!(trees.run(&options).failures, []));
            }
        });
        trees.expect_equal();
    });
}

#[test]
fn shards_that_run_one_after_the_other_copy_each_name_once() {
    for_each_seed(|trees| {
        let all = trees.run("--delete --dry-run").counts;
        let shards = [3, 1, 2].map(|it| trees.run(&format!("--delete --shard {it}/3")).counts);
        trees.expect_equal();
        let copied = shards.iter().map(|it| it.copied + it.linked);
        assert_eq!(copied.sum::<u64>(), all.copied + all.linked);
    });
}

#[test]
fn runs_that_are_stopped_leave_only_whole_files_and_are_continued() {
    for_each_seed(|trees| {
        trees::make_removable(&trees.destination);
        let _is_missing = fs::remove_dir_all(&trees.destination).is_err();
        for stop_at in [3, 9, 20] {
            let event_count = AtomicU64::new(0);
            let ran = trees.watch("", &|event, progress| {
                if let Event::Changed(Change::Copy | Change::Link, path) = event
                    && path.symlink_metadata().unwrap().is_file()
                {
                    let source = trees
                        .source
                        .join(path.strip_prefix(&trees.destination).unwrap());
                    assert_eq!(trees::extents(path), trees::extents(&source));
                }
                if event_count.fetch_add(1, Ordering::Relaxed) == stop_at {
                    progress.stop();
                }
            });
            assert_eq!(ran.unwrap().failures, []);
        }
        trees.sync("");
    });
}
