//! Random operations on two servers give what plain copies give. Afterwards, nothing is left of
//! snapshots, clones and the trash.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use client::{CloneOptions, Filesets};
use common::{env::Env, testing::by_effort};
use types::{
    rpc::meta::{AttrChange, FilesetChange, Link, LinkRequest, RemoveTree, RenameMode},
    user::Identity,
};

use super::{
    mistakes::{Planted, skip_saving},
    plain::{Plain, Shown, Tree, below, part},
    real::{DELAY, Real},
};
use crate::{
    check::{check, scan},
    support::{CHUNK_SIZE, ROOT, named, set_attr},
};

const STEPS: u32 = 150;
/// Clones stop at so many names.
const NAMES_MAX: usize = 60;
/// The kinds of keys that only filesets and layers have.
const KEYS: [&str; 15] = [
    "FSET", "FSTA", "SNAP", "TASK", "REFS", "SREF", "PSTI", "PSTN", "PSTL", "WORK", "TRSH", "TRST",
    "TRSI", "CLON", "CLNP",
];

struct Run {
    dice: Env,
    real: Real,
    filesets: Filesets,
    plain: Plain,
    mistake: Option<Planted>,
    step: u32,
}

fn path(text: &str) -> &Path {
    Path::new(if text.is_empty() { "/" } else { text })
}

impl Run {
    fn below(&self, limit: usize) -> usize {
        usize::try_from(self.dice.random_below(limit as u64)).unwrap()
    }

    fn number(&self, limit: u32) -> u32 {
        u32::try_from(self.below(limit as usize)).unwrap()
    }

    fn pick<T>(&self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let mut all = Vec::from_iter(all);
        (!all.is_empty()).then(|| all.swap_remove(self.below(all.len())))
    }

    fn existing(&self, is_directory: bool) -> Option<String> {
        let all = self.plain.copy("").into_iter();
        self.pick(
            all.filter(|(_, it)| it.1.is_directory == is_directory)
                .map(|(path, _)| path),
        )
    }

    /// Any path but the root.
    fn any(&self) -> Option<String> {
        self.pick(self.plain.names.keys().skip(1).cloned())
    }

    fn free(&self) -> Option<String> {
        Some(format!("{}/{}", self.existing(true)?, self.below(6)))
            .filter(|it| !self.plain.names.contains_key(it))
    }

    /// The top, the name and the content of a snapshot.
    fn snapshot(&self) -> Option<(String, String, Tree)> {
        let ((top, name), tree) = self.pick(&self.plain.snapshots)?;
        Some((self.plain.path_of(*top), name.clone(), tree.clone()))
    }

    async fn step(&mut self) -> Option<()> {
        match self.below(24) {
            0..4 => self.create().await,
            4..8 => self.write().await,
            8 => self.change_attributes().await,
            9 => self.truncate().await,
            10 => self.link().await,
            11 | 12 => self.rename().await,
            13 => self.remove().await,
            14 | 15 => self.take_snapshot().await,
            16 => {
                let (top, name, _) = self.snapshot()?;
                self.remove_snapshot(&top, name).await
            }
            17 | 18 => self.clone().await,
            19 => self.restore().await,
            20 => self.use_trash().await,
            21 => {
                self.real
                    .wait(self.pick([Duration::from_secs(2), DELAY])?)
                    .await;
                None
            }
            _ => {
                let (top, name, tree) = self.snapshot()?;
                let rest = self.pick(tree.keys())?;
                self.expect(&format!("{top}/.snapshots/{name}{rest}"), part(&tree, rest))
                    .await;
                None
            }
        }
    }

    async fn create(&mut self) -> Option<()> {
        let (new, is_directory) = (self.free()?, self.below(3) == 0);
        eprintln!("create {new}, directory: {is_directory}");
        let (parent, name) = self.real.split(&new).await;
        if is_directory {
            self.real.world.mkdir(parent, name).await;
        } else {
            drop(self.real.world.file(parent, name).await)
        }
        let mode = if is_directory { 0o755 } else { 0o644 };
        self.plain.add(
            new,
            Shown {
                is_directory,
                mode,
                ..Shown::default()
            },
        );
        None
    }

    async fn write(&mut self) -> Option<()> {
        let (file, index, more) = (self.existing(false)?, self.number(3), 1 + self.number(100));
        let shown = self.plain.at(&file);
        let length = *shown
            .chunks
            .entry(index)
            .and_modify(|it| *it += more)
            .or_insert(more);
        eprintln!("write {file}, chunk {index} to {length}");
        if self.mistake == Some(Planted::OpenWithoutSave) {
            skip_saving(&self.real, &file).await;
        }
        let (session, inode, end) = self.real.write(&file, index, length).await;
        shown.length = shown.length.max(end);
        // Only the chains know the length then.
        match self.below(6) {
            0 => drop(self.take_snapshot().await),
            1 => {
                self.real.world.lose(inode.id, session).await;
                self.take_snapshot().await;
                let (session, inode, end) = self.real.write(&file, index, length).await;
                self.real.close(session, &inode, end).await;
                return None;
            }
            _ => {}
        }
        self.real.close(session, &inode, end).await;
        None
    }

    async fn truncate(&mut self) -> Option<()> {
        let (file, index, kept) = (
            self.existing(false)?,
            self.number(3),
            self.number(2) * self.number(100),
        );
        let length = u64::from(index * CHUNK_SIZE + kept);
        eprintln!("truncate {file} to {length}");
        self.real
            .world
            .truncate(self.real.find(&file).await.unwrap().id, length)
            .await
            .unwrap();
        let shown = self.plain.at(&file);
        shown.length = length;
        shown.chunks.retain(|other, _| *other < index + kept.min(1));
        shown
            .chunks
            .entry(index)
            .and_modify(|it| *it = kept.min(*it));
        None
    }

    async fn change_attributes(&mut self) -> Option<()> {
        let (changed, mode) = (self.any()?, 0o700 + self.number(0o100));
        eprintln!("chmod {changed} to {mode}");
        let change = AttrChange {
            mode: Some(mode),
            ..AttrChange::default()
        };
        let request = set_attr(self.real.find(&changed).await.unwrap().id, change);
        self.real
            .world
            .set_attr(&Identity::root(), request)
            .await
            .unwrap();
        self.plain.at(&changed).mode = mode;
        None
    }

    async fn link(&mut self) -> Option<()> {
        let (file, new) = (self.existing(false)?, self.free()?);
        eprintln!("link {file} as {new}");
        let (inode, (parent, name)) = (
            self.real.find(&file).await.unwrap().id,
            self.real.split(&new).await,
        );
        self.real
            .world
            .run::<Link>(LinkRequest {
                inode,
                session: None,
                parent,
                name: name.into(),
            })
            .await
            .unwrap();
        self.plain.names.insert(new, self.plain.names[&file]);
        None
    }

    async fn rename(&mut self) -> Option<()> {
        let (old, new, mode) = match self.below(4) {
            0 => (
                self.existing(false)?,
                self.existing(false)?,
                RenameMode::Replace,
            ),
            1 => (self.any()?, self.any()?, RenameMode::Exchange),
            _ => (self.any()?, self.free()?, RenameMode::Replace),
        };
        if below(&new, &old).or(below(&old, &new)).is_some()
            || self.plain.names.get(&old) == self.plain.names.get(&new)
        {
            return None;
        }
        eprintln!("rename {old} to {new}, {mode:?}");
        if self.mistake == Some(Planted::LeaveBeforeSave) && !self.plain.at(&old).is_directory {
            skip_saving(&self.real, &old).await;
        }
        let renamed = self
            .real
            .world
            .rename(
                self.real.split(&old).await,
                self.real.split(&new).await,
                mode,
            )
            .await;
        let is_refused = self.plain.leaves_fileset(&old, &new)
            || mode == RenameMode::Exchange && self.plain.leaves_fileset(&new, &old);
        assert_eq!(renamed.is_err(), is_refused, "{renamed:?}");
        renamed.ok()?;
        let (moved, other) = (self.plain.take(&old), self.plain.take(&new));
        self.plain.put(&new, moved);
        if mode == RenameMode::Exchange {
            self.plain.put(&old, other);
        }
        None
    }

    async fn remove(&mut self) -> Option<()> {
        let removed = self
            .any()
            .filter(|it| !self.plain.has_snapshots_within(it))?;
        self.remove_path(&removed).await;
        self.plain.take(&removed);
        None
    }

    async fn remove_path(&mut self, removed: &str) {
        eprintln!("remove {removed}");
        let (parent, name) = self.real.split(removed).await;
        if self.plain.at(removed).is_directory {
            self.real
                .world
                .run::<RemoveTree>(named(parent, name))
                .await
                .unwrap()
        } else {
            self.real.world.unlink(parent, name).await.unwrap()
        }
    }

    async fn take_snapshot(&mut self) -> Option<()> {
        let (top, name) = (self.existing(true)?, format!("s{}", self.step));
        eprintln!("snapshot {name} of {top}");
        self.filesets
            .create_snapshot(path(&top), name.as_bytes())
            .await
            .unwrap();
        self.plain.filesets.insert(self.plain.names[&top]);
        self.plain
            .snapshots
            .insert((self.plain.names[&top], name), self.plain.copy(&top));
        None
    }

    async fn remove_snapshot(&mut self, top: &str, name: String) -> Option<()> {
        eprintln!("remove snapshot {name} of {top}");
        self.filesets
            .remove_snapshot(path(top), name.as_bytes())
            .await
            .unwrap();
        self.plain
            .snapshots
            .remove(&(self.plain.names[top], name))
            .map(drop)
    }

    async fn clone(&mut self) -> Option<()> {
        let (new, is_full) = (
            self.free().filter(|_| self.plain.names.len() < NAMES_MAX)?,
            self.below(3) == 0,
        );
        let (source, tree) = match self.snapshot().filter(|_| self.below(2) == 0) {
            Some((top, name, tree)) => {
                let rest = self.pick(tree.keys())?;
                (format!("{top}/.snapshots/{name}{rest}"), part(&tree, rest))
            }
            None => {
                let source = self.any()?;
                self.plain.filesets.insert(self.plain.names[&source]);
                (source.clone(), self.plain.copy(&source))
            }
        };
        eprintln!("clone {source} as {new}, full: {is_full}");
        let options = CloneOptions {
            is_lazy: !is_full,
            owner: None,
        };
        self.filesets
            .clone(path(&source), path(&new), options, drop)
            .await
            .unwrap();
        self.plain.paste(&tree, &new, is_full);
        self.plain.filesets.insert(self.plain.names[&new]);
        self.plain
            .filesets
            .retain(|it| self.plain.inodes[*it as usize].is_directory);
        None
    }

    async fn restore(&mut self) -> Option<()> {
        let (top, name, tree) = self.snapshot()?;
        let rest = self.pick(tree.keys())?;
        let (target, tree, now) = (
            format!("{top}{rest}"),
            part(&tree, rest),
            self.plain.copy(&top),
        );
        let is_directory = |it: &(u32, Shown)| it.1.is_directory;
        let has_parent = rest
            .rsplit_once('/')
            .is_none_or(|(parent, _)| now.get(parent).is_some_and(is_directory));
        if !has_parent
            || now
                .get(rest)
                .is_some_and(|it| is_directory(it) != is_directory(&tree[""]))
            || self.plain.has_fileset_below(&target)
        {
            return None;
        }
        eprintln!("restore {target} from {name}");
        self.real.world.env.sleep(Duration::from_millis(1)).await;
        let client::SnapshotRestored {
            before, refused, ..
        } = self
            .filesets
            .restore(path(&target), name.as_bytes(), drop)
            .await
            .unwrap();
        assert!(refused.is_empty(), "{refused:?}");
        self.plain.snapshots.insert(
            (
                self.plain.names[&top],
                String::from_utf8(before.name).unwrap(),
            ),
            now,
        );
        let kept = self
            .plain
            .take(&target)
            .into_iter()
            .take(usize::from(is_directory(&tree[""])));
        self.plain.put(&target, kept.collect());
        self.plain.paste(&tree, &target, true);
        self.expect(&target, tree).await;
        self.learn_links(&target).await;
        None
    }

    /// Checks that the names of a restored file are together. A file that was unchanged also keeps
    /// its names elsewhere, which the model cannot know without times.
    async fn learn_links(&mut self, restored: &str) {
        let (mut ids, mut numbers) = (BTreeMap::new(), BTreeMap::new());
        for (rest, (number, _)) in self.plain.copy(restored) {
            let id = self
                .real
                .find(&format!("{restored}{rest}"))
                .await
                .unwrap()
                .id;
            assert_eq!(*ids.entry(number).or_insert(id), id, "{rest}");
            assert_eq!(*numbers.entry(id).or_insert(number), number, "{rest}");
        }
        for (path, number) in &mut self.plain.names {
            if let Some(same) = numbers.get(&self.real.find(path).await.unwrap().id) {
                assert_eq!(
                    self.plain.inodes[*number as usize], self.plain.inodes[*same as usize],
                    "{path}"
                );
                *number = *same;
            }
        }
    }

    /// Removes something, and brings it back.
    async fn use_trash(&mut self) -> Option<()> {
        let removed = self
            .any()
            .filter(|it| !self.plain.has_snapshots_within(it))?;
        let top = self
            .pick(
                self.plain
                    .names
                    .keys()
                    .filter(|it| below(&removed, it).is_some_and(|it| !it.is_empty())),
            )?
            .clone();
        eprintln!("trash in {top}");
        let change = FilesetChange {
            trash_seconds: Some(4 * DELAY.as_secs()),
            schedule: None,
        };
        self.filesets.set(path(&top), change).await.unwrap();
        self.plain.with_trash.insert(self.plain.names[&top]);
        self.plain.filesets.insert(self.plain.names[&top]);
        self.real.wait(Duration::from_secs(2)).await;
        let since_ns = self.real.world.env.wall().0 - 1_000_000_000;
        self.remove_path(&removed).await;
        if self.below(2) == 0 {
            self.real.wait(Duration::from_secs(2)).await;
        }
        self.filesets
            .restore_trash(path(&removed), super::since(since_ns), drop)
            .await
            .unwrap();
        self.expect(&removed, self.plain.copy(&removed)).await;
        None
    }

    async fn expect(&self, top: &str, mut expected: Tree) {
        expected.values_mut().for_each(|it| it.0 = 0);
        let found = self.real.read(top).await;
        for name in BTreeSet::from_iter(found.keys().chain(expected.keys())) {
            assert_eq!(found.get(name), expected.get(name), "{top}{name}");
        }
    }

    /// Each snapshot can need an older one, and the trash can need them all.
    async fn until_gone(&self, kinds: &[&str]) {
        for round in 0.. {
            self.real.wait(DELAY).await;
            let mut left = Vec::new();
            for kind in kinds {
                left.extend(
                    scan(&*self.real.world.kv, kind.as_bytes())
                        .await
                        .into_iter()
                        .map(|(key, _)| format!("{kind} {key:02x?}")),
                );
            }
            if left.is_empty() {
                break;
            }
            assert!(round < 30, "{left:#?}");
        }
    }

    /// Removes all snapshots, and then everything else.
    async fn finish(&mut self) {
        while let Some((top, name, tree)) = self.snapshot() {
            self.expect(&format!("{top}/.snapshots/{name}"), tree).await;
            self.remove_snapshot(&top, name).await;
            self.real.wait(Duration::from_secs(2)).await;
        }
        let world = self.real.world.clone();
        self.until_gone(&["SNAP", "SREF", "PSTI", "PSTN", "PSTL", "TRSH", "TRSI"])
            .await;
        self.expect("", self.plain.copy("")).await;
        check(&*world.kv).await;
        if self.filesets.get(path("")).await.unwrap().is_some() {
            self.filesets.remove(path("")).await.unwrap();
        }
        for name in world.names(ROOT).await {
            self.remove_path(&format!("/{name}")).await;
        }
        self.until_gone(&KEYS).await;
        self.until_gone(&["GCQU"]).await;
        assert_eq!(
            (scan(&*world.kv, b"INOD").await.len(), world.chunks.count()),
            (1, 0)
        );
    }
}

pub(super) async fn run(seed: u64, mistake: Option<Planted>) {
    eprintln!("seed {seed}");
    let real = Real::new(mistake.and_then(Planted::in_server)).await;
    let mut run = Run {
        dice: Env::seeded(seed),
        filesets: real.filesets(),
        real,
        plain: Plain::default(),
        mistake,
        step: 0,
    };
    run.plain.paste(&run.real.read("").await, "", false);
    for step in 0..STEPS {
        run.step = step;
        run.step().await;
        if let Some(Planted::LostKeys(kind)) = mistake {
            run.real
                .world
                .write(|txn| txn.clear_range(kv::KeyRange::prefix(kind.as_bytes())))
                .await;
        } else if mistake.is_none() && step % 16 == 0 {
            check(&*run.real.world.kv).await;
        }
    }
    run.finish().await;
}

#[tokio::test(start_paused = true)]
async fn snapshots_clones_and_the_trash_equal_plain_copies() {
    let first = common::testing::seed_or(1);
    let seeds = match std::env::var_os(crate::store::VARIABLE) {
        None => by_effort(5, 200, 5000),
        Some(_) => by_effort(1, 5, 200),
    };
    for seed in first..first + seeds {
        run(seed, None).await;
    }
}

/// A clone was in the trash when the others were filled, and kept its snapshot for ever afterwards
/// (protocol CL4).
#[tokio::test(start_paused = true)]
async fn seed_71_frees_the_snapshot_of_a_clone_that_was_in_the_trash() {
    run(71, None).await;
}
