//! The order in which the files of a directory are uploaded (protocol DS15). Pure.
//!
//! Two rules pull in different directions. A marker waits for all older files below its directory,
//! so that `latest` never names a checkpoint that is missing. And the newest checkpoint goes first,
//! because a job may save faster than the line. So the files are sent in waves. All files of a wave
//! are kept from its beginning on, also if the job removes them.

use std::collections::{BTreeMap, BTreeSet};

use common::collect::CollectTree as _;
use types::data_set::directory_of;

/// The most files and bytes of a wave, unless it is a single checkpoint or file.
const WAVE: (usize, u64) = (4096, 1 << 30);
/// Checkpoints that are not the newest ones share a wave only up to these bytes, so that a newer
/// one need not wait long.
const OLDER_BYTES: u64 = 1 << 20;
/// A directory with more files is no checkpoint.
const CHECKPOINT_FILES_MAX: usize = 65_536;
/// With a number, these words make the name of a checkpoint.
const WORDS: [&str; 5] = ["step", "iter", "epoch", "checkpoint", "ckpt"];

/// Files with these names say that others are complete.
const MARKERS: [&str; 4] = ["latest*", "_SUCCESS", ".metadata", "*.index.json"];

/// A file that is not in the bucket.
#[derive(Clone, Debug)]
pub(super) struct Pending<'a> {
    pub(super) key: &'a str,
    pub(super) length: u64,
    /// When it was finished.
    pub(super) time: (i64, u64),
    /// It was not changed for a while, its writer has not died, and it has not just failed.
    pub(super) is_ready: bool,
}

/// A file of a plan.
#[derive(Debug)]
pub(super) struct Planned<'a> {
    pub(super) file: Pending<'a>,
    /// The files that it waits for, oldest first. They wait for the other older ones.
    pub(super) after: Vec<usize>,
    /// The directory of its checkpoint.
    pub(super) checkpoint: Option<&'a str>,
}

/// Positions in `Plan::files`. Each comes after those that it waits for.
pub(super) type Wave = Vec<usize>;

/// The files of a directory that have to be uploaded, divided into waves.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// Oldest first. Those that are not ready are in no wave.
    pub(super) files: Vec<Planned<'a>>,
    /// The newest checkpoint of each directory, the oldest other files, and all that `pointers`
    /// wait for.
    pub(super) required: Vec<Wave>,
    /// Files outside of checkpoints that wait for one. They come next, with the content that they
    /// had at the beginning.
    pub(super) pointers: Wave,
    /// These follow as long as there is time.
    pub(super) optional: Vec<Wave>,
    /// The files of the checkpoints in which all files are ready.
    pub(super) finished: BTreeMap<&'a str, Wave>,
}

/// The directories above a key, from the top on.
fn directories(key: &str) -> impl Iterator<Item = &str> {
    std::iter::once("").chain(key.match_indices('/').map(|(slash, _)| &key[..=slash]))
}

/// The directory that holds a checkpoint and the others of its job.
fn series_of(checkpoint: &str) -> &str {
    directory_of(checkpoint.trim_end_matches('/'))
}

/// Whether a directory has a name like `step-900`, `global_step900` or `900`.
fn is_numbered(directory: &str) -> bool {
    let name = directory
        .trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let digits = name.bytes().filter(u8::is_ascii_digit).count();
    digits > 0 && (digits == name.len() || WORDS.iter().any(|word| name.contains(word)))
}

/// A file of an uploaded directory, whether it is in the bucket or not.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    /// As `Pending::time`.
    pub(super) time: (i64, u64),
    pub(super) is_unfinished: bool,
}

/// The files that are left out of a plan, so that nothing waits for them (protocol DS30). These are
/// the unfinished files outside of checkpoints, and all files of an *abandoned* checkpoint: one
/// with an unfinished file, after which the job has written another checkpoint. That is not enough
/// while a marker dates from between the two, because it may name the first one.
pub(super) fn left_out<'a>(
    files: &BTreeMap<&'a str, Present>,
    markers: &[String],
) -> BTreeSet<&'a str> {
    let checkpoint_of = |key| {
        let is_marked = |it: &str| files.contains_key(format!("{it}.metadata").as_str());
        directories(key)
            .skip(1)
            .find(|it| is_numbered(it) || is_marked(it))
    };
    let (mut checkpoints, mut pointers) = (BTreeMap::<&str, Vec<&str>>::new(), Vec::new());
    let mut left = BTreeSet::new();
    for (&key, file) in files {
        match checkpoint_of(key) {
            Some(checkpoint) => checkpoints.entry(checkpoint).or_default().push(key),
            None if file.is_unfinished => _ = left.insert(key),
            None if is_marker(&key[directory_of(key).len()..], markers) => {
                pointers.push((directory_of(key), file.time));
            }
            None => {}
        }
    }
    let (mut broken, mut whole) = (Vec::new(), BTreeSet::new());
    for (&name, keys) in &checkpoints {
        let times = |is_unfinished| {
            let those = keys.iter().map(|key| files[key]);
            those
                .filter(move |it| it.is_unfinished == is_unfinished)
                .map(|it| it.time)
        };
        match times(true).min() {
            Some(died) => broken.push((name, died, times(true).chain(times(false)).max())),
            None => whole.extend(times(false).max().map(|end| (series_of(name), Some(end)))),
        }
    }
    for (name, died, end) in broken {
        let next = whole.range((series_of(name), end)..).next();
        if let Some((series, Some(replaced))) = next
            && *series == series_of(name)
            && !pointers
                .iter()
                .any(|(above, time)| name.starts_with(above) && (died..*replaced).contains(time))
        {
            left.extend(&checkpoints[name]);
        }
    }
    left
}

/// Whether a name is that of a marker. One `*` in a pattern stands for any text.
pub(super) fn is_marker(name: &str, more: &[String]) -> bool {
    MARKERS
        .into_iter()
        .chain(more.iter().map(String::as_str))
        .any(|pattern| match pattern.split_once('*') {
            Some((start, end)) => name.strip_prefix(start).is_some_and(|it| it.ends_with(end)),
            None => name == pattern,
        })
}

impl<'a> Plan<'a> {
    pub(super) fn new(mut pending: Vec<Pending<'a>>, markers: &[String]) -> Self {
        pending.sort_by_key(|file| file.time);
        let mut plan = Self {
            files: link(pending, markers),
            ..Self::default()
        };
        let (mut checkpoints, mut others) = (BTreeMap::<&str, Wave>::new(), Vec::new());
        let (mut unfinished, mut follows) = (BTreeSet::new(), vec![false; plan.files.len()]);
        for (at, planned) in plan.files.iter().enumerate() {
            follows[at] =
                planned.checkpoint.is_some() || planned.after.iter().any(|before| follows[*before]);
            match planned.checkpoint {
                checkpoint if !planned.file.is_ready => unfinished.extend(checkpoint),
                Some(checkpoint) => checkpoints.entry(checkpoint).or_default().push(at),
                None if follows[at] => plan.pointers.push(at),
                None => others.push(vec![at]),
            }
        }
        plan.pointers.truncate(WAVE.0);
        let needed = plan.needed();
        let mut checkpoints = Vec::from_iter(checkpoints);
        checkpoints.sort_by_key(|(name, files)| {
            (
                unfinished.contains(name),
                std::cmp::Reverse(files.last().copied()),
            )
        });
        let (mut newest, mut waited, mut older, mut series) =
            (Vec::new(), Vec::new(), Vec::new(), BTreeSet::new());
        for (name, files) in checkpoints {
            let is_finished = !unfinished.contains(name);
            plan.finished
                .extend(is_finished.then(|| (name, files.clone())));
            match is_finished && series.insert(series_of(name)) {
                true => newest.push(files),
                false if files.iter().any(|at| needed[*at]) => waited.push(files),
                false => older.push(files),
            }
        }
        let mut others = plan.pack(others, WAVE.1);
        let last_needed = others
            .iter()
            .rposition(|wave| wave.iter().any(|at| needed[*at]));
        plan.optional = others.split_off(others.len().min(last_needed.unwrap_or(0) + 1));
        plan.optional.extend(plan.pack(older, OLDER_BYTES));
        plan.required = [
            plan.pack(newest, u64::MAX),
            others,
            plan.pack(waited, OLDER_BYTES),
        ]
        .concat();
        plan
    }

    pub(super) fn is_empty(&self) -> bool {
        self.required.is_empty() && self.optional.is_empty()
    }

    /// Whether a file may name one that it waits for. A job removes its old checkpoints, but
    /// `latest` names the newest one of a series.
    pub(super) fn may_name(&self, at: usize, before: usize) -> bool {
        let after = &self.files[at].after;
        let Some(checkpoint) = self.files[before].checkpoint else {
            return after.last() == Some(&before);
        };
        let mut newest_first = after
            .iter()
            .rev()
            .filter_map(|at| self.files[*at].checkpoint);
        newest_first.find(|it| series_of(it) == series_of(checkpoint)) == Some(checkpoint)
    }

    /// Which files the pointers wait for.
    fn needed(&self) -> Vec<bool> {
        let mut needed = vec![false; self.files.len()];
        self.pointers.iter().for_each(|at| needed[*at] = true);
        for (at, planned) in self.files.iter().enumerate().rev() {
            if needed[at] {
                planned
                    .after
                    .iter()
                    .for_each(|before| needed[*before] = true);
            }
        }
        needed
    }

    /// Joins groups of files to waves.
    fn pack(&self, groups: Vec<Wave>, bytes_max: u64) -> Vec<Wave> {
        let (mut waves, mut sum) = (Vec::<Wave>::new(), 0_u64);
        for group in groups {
            let bytes = group.iter().fold(0_u64, |sum, at| {
                sum.saturating_add(self.files[*at].file.length)
            });
            sum = sum.saturating_add(bytes);
            match waves
                .last_mut()
                .filter(|wave| wave.len() + group.len() <= WAVE.0 && sum <= bytes_max)
            {
                Some(wave) => wave.extend(group),
                None => {
                    waves.push(group);
                    sum = bytes;
                }
            }
        }
        // Then files of different directories are sent at the same time.
        waves.iter_mut().for_each(|wave| wave.sort_unstable());
        waves
    }
}

/// Finds what each file waits for, and its checkpoint. A file is not ready if one of those is not.
fn link<'a>(pending: Vec<Pending<'a>>, markers: &[String]) -> Vec<Planned<'a>> {
    let newest: BTreeMap<&str, usize> = pending
        .iter()
        .map(|it| directory_of(it.key))
        .zip(0..)
        .collect_tree();
    // PyTorch writes this file into each checkpoint.
    let marked = pending
        .iter()
        .filter(|file| file.key.ends_with("/.metadata"));
    let marked: BTreeSet<&str> = marked.map(|file| directory_of(file.key)).collect_tree();
    let mut counts = BTreeMap::<&str, usize>::new();
    for directory in pending.iter().flat_map(|file| directories(file.key)) {
        *counts.entry(directory).or_default() += 1;
    }
    // For each directory, the last file in it that waits, and the later ones below it.
    let (mut below, mut files) = (
        BTreeMap::<&str, Vec<usize>>::new(),
        Vec::<Planned<'_>>::new(),
    );
    for (at, mut file) in pending.into_iter().enumerate() {
        let checkpoint = directories(file.key).find(|it| {
            (is_numbered(it) || marked.contains(it)) && counts[it] <= CHECKPOINT_FILES_MAX
        });
        let own = directory_of(file.key);
        let waits =
            checkpoint.is_some() || newest[own] == at || is_marker(&file.key[own.len()..], markers);
        let after = waits
            .then(|| below.remove(own))
            .flatten()
            .unwrap_or_default();
        directories(file.key).for_each(|directory| below.entry(directory).or_default().push(at));
        file.is_ready &= after.iter().all(|before| files[*before].file.is_ready);
        files.push(Planned {
            file,
            after,
            checkpoint,
        });
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The waves of files that were finished in this order. Those that end with `*` are not ready.
    fn waves(keys: &[&str]) -> String {
        let pending = (0..).zip(keys).map(|(time, key)| Pending {
            key: key.trim_end_matches('*'),
            length: 2 << 20,
            time: (time, 0),
            is_ready: !key.ends_with('*'),
        });
        let plan = Plan::new(pending.collect(), &["f*".to_owned()]);
        let shown = |waves: &[Wave]| {
            let keys = |wave: &Wave| {
                Vec::from_iter(wave.iter().map(|at| plan.files[*at].file.key)).join(" ")
            };
            Vec::from_iter(waves.iter().map(keys)).join(", ")
        };
        [
            &plan.required[..],
            std::slice::from_ref(&plan.pointers),
            &plan.optional,
        ]
        .map(shown)
        .join(" | ")
    }

    #[test]
    fn the_newest_finished_checkpoint_of_each_job_goes_first() {
        let keys = [
            "b/5/x",
            "a/step1/x",
            "notes/n",
            "a/step2/x",
            "a/step2/y",
            "a/step3/x",
            "a/step3/y*",
        ];
        assert_eq!(
            waves(&keys),
            "b/5/x a/step2/x a/step2/y, notes/n |  | a/step1/x, a/step3/x"
        );
    }

    #[test]
    fn a_file_waits_for_all_older_ones_below_its_directory() {
        assert_eq!(
            waves(&["1/x", "2/x", "latest", "other/y"]),
            "2/x, other/y, 1/x | latest | "
        );
        assert_eq!(waves(&["a/b/x*", "a/y", "z", "c/z"]), "c/z |  | ");
        assert_eq!(
            waves(&["old", "last/__0_0.distcp", "last/.metadata"]),
            "last/__0_0.distcp last/.metadata, old |  | "
        );
    }

    #[test]
    fn latest_may_name_the_newest_checkpoint_before_it_whatever_was_written_between() {
        let keys = [
            "4/x",
            "5/x",
            "5/y",
            "eval/5/x",
            "logs/metrics",
            "latest",
            "6/x",
        ];
        let pending = (0..).zip(keys).map(|(time, key)| Pending {
            key,
            length: 1,
            time: (time, 0),
            is_ready: true,
        });
        let plan = Plan::new(pending.collect(), &["f*".to_owned()]);
        assert_eq!(
            [0, 1, 2, 3, 4].map(|before| plan.may_name(5, before)),
            [false, true, true, true, true]
        );
    }

    #[test]
    fn outside_of_checkpoints_only_markers_and_the_newest_file_wait() {
        assert_eq!(
            waves(&["a*", "b", "_SUCCESS", "c", "finished", "d", "e"]),
            "b c d |  | "
        );
        assert_eq!(waves(&["1/a*", "1/b", "1/c"]), " |  | ");
    }

    #[test]
    fn a_broken_checkpoint_is_left_out_when_no_marker_can_name_it_any_more() {
        // The files were written in this order. Those that end with `!` are unfinished.
        let left = |keys: &[&str]| {
            let files = (0..).zip(keys).map(|(time, key)| {
                let (time, is_unfinished) = ((time, 0), key.ends_with('!'));
                let key = key.trim_end_matches('!');
                (
                    key,
                    Present {
                        time,
                        is_unfinished,
                    },
                )
            });
            Vec::from_iter(left_out(&files.collect(), &[])).join(" ")
        };
        assert_eq!(left(&["a!", "b", "last/x!", "last/.metadata"]), "a");
        assert_eq!(left(&["1/a", "2/a!", "2/b", "latest"]), "");
        assert_eq!(left(&["2/a!", "2/b", "3/a", "latest"]), "2/a 2/b");
        assert_eq!(left(&["latest", "2/a!", "3/a"]), "2/a");
        assert_eq!(left(&["2/a!", "latest", "3/a"]), "");
        assert_eq!(left(&["2/a!", "3/a!", "latest"]), "");
        assert_eq!(left(&["x/2/a!", "y/3/a", "latest"]), "");
    }

    /// All trees of four files in five directories, with any of them not ready.
    #[test]
    fn no_wave_waits_for_a_later_one() {
        const DIRECTORIES: [&str; 5] = ["", "1/", "1/a/", "2/", "a/"];
        for case in 0..5_usize.pow(4) * 5 {
            let keys = Vec::from_iter(
                (0..4).map(|at| format!("{}f{at}", DIRECTORIES[case / 5_usize.pow(at) % 5])),
            );
            let pending = (0..).zip(&keys).map(|(at, key)| Pending {
                key,
                length: 1 << 30,
                time: (at, 0),
                is_ready: i64::try_from(case / 625) != Ok(at),
            });
            let plan = Plan::new(pending.collect(), &["f*".to_owned()]);
            let order = [
                plan.required.concat(),
                plan.pointers.clone(),
                plan.optional.concat(),
            ]
            .concat();
            for (place, at) in order.iter().enumerate() {
                let mut older =
                    (0..*at).filter(|older| keys[*older].starts_with(directory_of(&keys[*at])));
                assert!(
                    older.all(|older| order[..place].contains(&older)),
                    "{keys:?} {order:?}"
                );
            }
            assert!(case / 625 < 4 || order.len() == 4);
        }
    }
}
