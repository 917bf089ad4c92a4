//! Tests on local directories. They pass as root and as an ordinary user.

mod failures;
mod random;
mod trees;

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use tempfile::TempDir;

use self::trees::{describe, set_mode, set_time, temporary_names, write};
use crate::{
    Change, Counts, Event, Failure, Progress, Shard, Summary, SyncArgs,
    job::{DEPTH_MAX, Limits},
    system::PAGE_NAMES,
    temporary::Temporary,
    volume::Durability,
};

const MIB: u64 = 1 << 20;

/// A source, a destination that does not exist yet, and a directory beside them.
struct Trees {
    top: TempDir,
    source: PathBuf,
    destination: PathBuf,
    outside: PathBuf,
    limits: Limits,
}

#[derive(Debug)]
struct Ran {
    summary: Summary,
    counts: Counts,
    changes: Vec<(Change, PathBuf)>,
    failures: Vec<Failure>,
}

impl Trees {
    fn new() -> Self {
        // In memory, because `syncfs` on a disk would wait for the data of all other programs.
        let top = tempfile::tempdir_in("/dev/shm").unwrap();
        let top = if trees::has_xattrs(top.path()) {
            top
        } else {
            tempfile::tempdir().unwrap()
        };
        let [source, destination, outside] =
            ["source", "copy", "outside"].map(|it| top.path().join(it));
        fs::create_dir(&source).unwrap();
        fs::create_dir(&outside).unwrap();
        let limits = Limits {
            checkpoint_bytes: MIB,
            ..Limits::of_process()
        };
        Self {
            top,
            source,
            destination,
            outside,
            limits,
        }
    }

    fn args(&self, options: &str) -> SyncArgs {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            args: SyncArgs,
        }
        let paths = [&self.source, &self.destination].map(|it| it.to_str().unwrap());
        let jobs = if options.contains("--jobs") {
            None
        } else {
            Some("--jobs=4")
        };
        let words = ["sync"]
            .into_iter()
            .chain(paths)
            .chain(jobs)
            .chain(options.split_whitespace());
        <Line as clap::Parser>::parse_from(words).args
    }

    /// Runs the command. `watch` sees each event, on the thread that has caused it.
    fn watch(
        &self,
        options: &str,
        watch: &(dyn Fn(Event<'_>, &Progress) + Sync),
    ) -> Result<Ran, Failure> {
        let (progress, changes, failures) =
            (Progress::default(), Mutex::new(vec![]), Mutex::new(vec![]));
        let summary = crate::run_within(self.limits, &self.args(options), &progress, &|event| {
            watch(event, &progress);
            match event {
                Event::Changed(change, path) => changes.lock().push((change, path.to_owned())),
                Event::Failed(failure) => failures.lock().push(failure.clone()),
            }
        })?;
        let mut failures = failures.into_inner();
        failures.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Ran {
            summary,
            counts: summary.counts,
            changes: changes.into_inner(),
            failures,
        })
    }

    fn run(&self, options: &str) -> Ran {
        self.watch(options, &|_, _| {}).unwrap()
    }

    /// Runs the command, which must leave equal trees.
    #[track_caller]
    fn sync(&self, options: &str) -> Counts {
        let ran = self.run(options);
        assert_eq!(ran.failures, []);
        self.expect_equal();
        ran.counts
    }

    #[track_caller]
    fn expect_equal(&self) {
        let (source, copy) = (describe(&self.source), describe(&self.destination));
        for (path, description) in &source {
            assert_eq!(Some(description), copy.get(path), "{path:?}");
        }
        assert_eq!(Vec::from_iter(source.keys()), Vec::from_iter(copy.keys()));
    }
}

impl Drop for Trees {
    fn drop(&mut self) {
        trees::make_removable(self.top.path());
    }
}

impl Ran {
    fn failed(&self) -> Vec<(&str, &Path)> {
        self.failures
            .iter()
            .map(|it| (it.action, it.path.as_path()))
            .collect()
    }
}

#[test]
fn a_change_of_attributes_alone_copies_no_content() {
    let trees = Trees::new();
    write(&trees.source.join("d/file"), "content");
    trees.sync("");
    set_mode(&trees.source.join("d/file"), 0o440);
    set_mode(&trees.source.join("d"), 0o700);
    let counts = trees.sync("");
    assert_eq!((counts.updated, counts.copied), (2, 0));
}

#[test]
fn surplus_names_stay_without_delete() {
    let trees = Trees::new();
    write(&trees.source.join("file"), "new");
    write(&trees.destination.join("old/file"), "old");
    assert_eq!(trees.run("").counts.deleted, 0);
    assert!(trees.destination.join("old/file").exists());
    assert_eq!(trees.sync("--delete").deleted, 2);
}

#[test]
fn a_private_directory_is_private_before_its_files_arrive() {
    let trees = Trees::new();
    write(&trees.source.join("secret"), "content");
    set_mode(&trees.source, 0o700);
    fs::create_dir(&trees.destination).unwrap();
    set_mode(&trees.destination, 0o755);
    let mode = || fs::metadata(&trees.destination).unwrap().mode() & 0o777;
    let ran = trees.watch("", &|_, _| assert_eq!(mode(), 0o700));
    assert_eq!(ran.unwrap().counts.copied, 1);
}

#[test]
fn equal_files_are_linked_exactly_as_in_the_source() {
    // Each digit is a name, and equal digits are names of one file.
    let layouts = ["0123", "0023", "0022", "0101", "0003", "0000"];
    let make = |top: &Path, layout: &str| {
        for (index, first) in layout.char_indices() {
            let (path, first) = (top.join(index.to_string()), top.join(first.to_string()));
            if path == first {
                write(&path, "same");
                set_time(&path, 5);
            } else {
                fs::hard_link(first, path).unwrap();
            }
        }
    };
    for wanted in layouts {
        for present in layouts {
            let trees = Trees::new();
            make(&trees.source, wanted);
            make(&trees.destination, present);
            trees.sync("");
        }
    }
}

#[test]
fn a_file_that_replaces_a_directory_keeps_its_hard_links() {
    let trees = Trees::new();
    write(&trees.source.join("a"), "content");
    fs::hard_link(trees.source.join("a"), trees.source.join("b")).unwrap();
    write(&trees.destination.join("b/old"), "old");
    assert_eq!(
        trees.run("").failed(),
        [("replace", &*trees.destination.join("b"))]
    );
    assert!(trees.destination.join("b/old").exists());
    trees.sync("--delete --verify");
}

#[test]
fn a_stopped_run_is_continued_within_a_large_file() {
    let trees = Trees::new();
    let content = Vec::from_iter((0..3 * MIB + 5).map(|it| (it % 251) as u8));
    let file = trees.source.join("large");
    fs::write(&file, &content).unwrap();
    let leave_partial = || {
        let stat = crate::system::Stat::of(fs::File::open(&file).unwrap()).unwrap();
        let name = Temporary::new("2/3".parse().unwrap(), 7, c"large", &stat)
            .at(2 * MIB)
            .name();
        // A crash can leave anything behind the checkpoint.
        let partial = [&content[..2 << 20], b"wrong"].concat();
        fs::create_dir_all(&trees.destination).unwrap();
        fs::write(trees.destination.join(name.to_str().unwrap()), partial).unwrap();
    };
    leave_partial();
    assert_eq!(trees.sync("").copied_bytes, MIB + 5);

    leave_partial();
    set_time(&file, 9);
    assert_eq!(trees.sync("").copied_bytes, 3 * MIB + 5, "another version");
}

#[test]
fn a_shard_leaves_the_temporary_files_of_its_peers_alone() {
    let trees = Trees::new();
    write(&trees.source.join("file"), "content");
    let name = ".penstock-sync.2of2.0000000000000001.0000000000000002.0";
    write(&trees.destination.join(name), "half");
    assert_eq!(trees.run("--shard 1/2 --delete").failures, []);
    assert_eq!(temporary_names(&trees.destination), 1);
    trees.sync("");
    // In the source, it is a name like any other.
    write(&trees.source.join(name), "whole");
    trees.sync("");
    assert_eq!(trees.sync("--delete").unchanged, 2);
}

#[test]
fn a_directory_with_several_pages_is_split_over_shards() {
    let trees = Trees::new();
    fs::create_dir(&trees.destination).unwrap();
    for index in 0..PAGE_NAMES + 1500 {
        symlink("target", trees.source.join(index.to_string())).unwrap();
        symlink("target", trees.destination.join(format!("old-{index}"))).unwrap();
    }
    let counts = ["1/2", "2/2"].map(|it| trees.run(&format!("--delete --shard {it}")).counts);
    assert!(
        counts.iter().all(|it| it.copied > 2000 && it.failed == 0),
        "{counts:?}"
    );
    trees.expect_equal();
}

#[test]
fn paths_can_be_longer_than_the_kernel_accepts_but_not_endless() {
    use rustix::fs::{Mode, OFlags, mkdirat, open, openat};
    let trees = Trees::new();
    let mut directory = open(&trees.source, OFlags::PATH, Mode::empty()).unwrap();
    for _ in 0..=DEPTH_MAX {
        mkdirat(&directory, "level", Mode::RWXU).unwrap();
        directory = openat(&directory, "level", OFlags::PATH, Mode::empty()).unwrap();
    }
    let ran = trees.run("");
    assert_eq!(
        (ran.counts.directories, ran.counts.failed),
        (DEPTH_MAX as u64 + 1, 1)
    );
    assert!(ran.failures[0].reason.contains("below 1000 directories"));
}

#[test]
fn a_shard_is_a_part_of_a_number_of_parts() {
    assert_eq!("2/8".parse::<Shard>().unwrap().to_string(), "2/8");
    for wrong in [
        "",
        "2",
        "0/8",
        "9/8",
        "1/0",
        "-1/2",
        "1/2/3",
        "1/99999999999",
    ] {
        assert!(wrong.parse::<Shard>().is_err(), "{wrong}");
    }
}

#[test]
fn only_penstock_is_trusted_to_keep_the_order_of_changes() {
    let table = "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                 2 1 0:40 / /a\\040-\\040b rw - fuse.penstock penstock rw\n\
                 3 1 0:41 / /c rw - fuse.sshfs host: rw\n\
                 4 1 8:17 / /d rw - fuseblk /dev/sdb1 rw\n";
    let of = |major, minor| Durability::of(rustix::fs::makedev(major, minor), table);
    assert_eq!(of(0, 40), Durability::Ordered);
    assert_eq!([of(0, 41), of(8, 17)], [Durability::EachFile; 2]);
    assert_eq!([of(8, 1), of(0, 4)], [Durability::Batched; 2]);
}
