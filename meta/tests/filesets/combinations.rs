//! Tests that are generated from the table of policies (protocol HI1).

use std::{collections::BTreeSet, path::Path};

use meta::rules::combining::{self, Combination};
use types::{
    fileset::Policy,
    id::InodeId,
    rpc::meta::{
        AddDataSet, AddDataSetRequest, BindUpload, BindUploadRequest, CreateTree, FilesetChange,
        InodeRequest, RemoveTree, RenameMode, SetCache, SetQuota,
    },
    status::StatusCode,
};

use super::real::{DELAY, Real};
use crate::{
    check::check,
    data_sets,
    limits::{bytes, request},
    support::{ROOT, named},
};

/// Trees and data sets begin empty, and end only with their directories.
fn is_fixed(policy: Policy) -> bool {
    matches!(policy, Policy::Tree | Policy::DataSet)
}

fn trash(seconds: u64) -> FilesetChange {
    FilesetChange {
        trash_seconds: Some(seconds),
        schedule: None,
    }
}

impl Real {
    /// Like `mkdir -p`.
    pub(super) async fn directory(&self, path: &str) -> InodeId {
        let mut at = ROOT;
        for name in path.split('/').skip(1) {
            at = match self.world.lookup(at, name).await {
                Ok(found) => found.id,
                Err(_) => self.world.mkdir(at, name).await,
            };
        }
        at
    }

    /// Begins or ends a policy.
    async fn switch(&self, path: &str, policy: Policy, is_on: bool) -> Result<(), StatusCode> {
        let world = &self.world;
        let top = self
            .directory(if policy == Policy::DataSet {
                path.rsplit_once('/').unwrap().0
            } else {
                path
            })
            .await;
        let limits = request(top, bytes(1 << 30).filter(|_| is_on));
        match policy {
            Policy::Tree => drop(world.run::<CreateTree>(InodeRequest { inode: top }).await?),
            Policy::Quota => drop(world.run::<SetQuota>(limits).await?),
            Policy::Cache => drop(world.run::<SetCache>(limits).await?),
            Policy::DataSet => {
                let mut request = AddDataSetRequest {
                    parent: top,
                    ..data_sets::request(path)
                };
                request.options.uploads = true;
                world
                    .import(
                        world.run::<AddDataSet>(request).await?,
                        &data_sets::Bucket::new(),
                        1,
                    )
                    .await;
            }
            // The second request does not wait for a mover.
            Policy::Upload => {
                for _ in 0..2 {
                    world
                        .run::<BindUpload>(BindUploadRequest {
                            directory: top,
                            path: path.to_owned(),
                            target: is_on.then(|| "s3://lake/".to_owned()),
                        })
                        .await?;
                }
            }
            Policy::History if is_on => drop(
                self.filesets()
                    .set(Path::new(path), trash(3600))
                    .await
                    .map_err(|it| it.code)?,
            ),
            Policy::History => self
                .filesets()
                .remove(Path::new(path))
                .await
                .map_err(|it| it.code)?,
        }
        self.wait(DELAY).await;
        Ok(())
    }

    /// Checks which policies there are, and what applies to a new file in a directory.
    async fn expect_policies(&self, directory: &str, all: &[(&str, Policy)]) {
        let found = self
            .filesets()
            .policies(Path::new("/"), &Policy::ALL)
            .await
            .unwrap();
        assert_eq!(
            BTreeSet::from_iter(found),
            all.iter().map(|(path, it)| (path.into(), *it)).collect()
        );
        let top = self.directory(directory).await;
        let file = self.world.put(top, "file", 7).await.unwrap();
        self.world
            .link(file, ROOT, "link")
            .await
            .or_else(|code| (code == StatusCode::OtherTree).then_some(()).ok_or(code))
            .unwrap();
        for (path, policy) in all {
            if *policy == Policy::Quota {
                assert_eq!(
                    self.world
                        .shown(self.directory(path).await)
                        .await
                        .used
                        .bytes,
                    7
                );
            }
            if *policy == Policy::History {
                self.filesets()
                    .create_snapshot(Path::new(path), b"s")
                    .await
                    .unwrap();
                let shown = self
                    .find(&format!(
                        "{path}/.snapshots/s{}/file",
                        &directory[path.len()..]
                    ))
                    .await;
                assert_eq!(
                    shown.is_err(),
                    all.iter()
                        .any(|(_, it)| combining::of(*policy, *it) == Combination::Apart)
                );
            }
        }
        check(&*self.world.kv).await;
    }
}

fn pairs() -> impl Iterator<Item = (Policy, Policy)> {
    Policy::ALL
        .into_iter()
        .flat_map(|outer| Policy::ALL.map(|inner| (outer, inner)))
        .inspect(|it| eprintln!("{it:?}"))
}

#[tokio::test(start_paused = true)]
async fn each_pair_is_set_in_both_orders_and_again_after_one_has_ended() {
    for (outer, inner) in pairs() {
        for path in ["/a/b/c"]
            .into_iter()
            .chain((outer < inner).then_some("/a"))
        {
            let both = [("/a", outer), (path, inner)];
            for [first, second] in [both, [both[1], both[0]]] {
                let real = Real::new(None).await;
                real.switch(first.0, first.1, true).await.unwrap();
                let result = real.switch(second.0, second.1, true).await;
                if is_fixed(second.1)
                    && second.0 == "/a"
                    && (path != "/a" || [outer, inner].contains(&Policy::DataSet))
                {
                    assert!(result.is_err());
                } else if combining::refuses(outer, inner) {
                    assert_eq!(result, Err(StatusCode::InvalidArgument));
                    if !is_fixed(first.1) {
                        real.switch(first.0, first.1, false).await.unwrap();
                        real.switch(second.0, second.1, true).await.unwrap();
                        real.expect_policies(path, &[second]).await;
                    }
                } else {
                    result.unwrap();
                    real.expect_policies(path, &both).await;
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_pair_is_made_by_a_rename() {
    for (outer, inner) in pairs() {
        let real = Real::new(None).await;
        real.switch("/a", outer, true).await.unwrap();
        real.switch("/b/c", inner, true).await.unwrap();
        let moved = real
            .world
            .rename(
                (ROOT, "b"),
                (real.directory("/a").await, "b"),
                RenameMode::Replace,
            )
            .await;
        // No directory moves across these borders.
        if combining::refuses(outer, inner) || outer <= Policy::Cache {
            assert_eq!(moved, Err(StatusCode::OtherTree));
        } else {
            moved.unwrap();
            real.expect_policies("/a/b/c", &[("/a", outer), ("/a/b/c", inner)])
                .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_restore_makes_a_refused_pair() {
    for (outer, inner) in pairs().filter(|(outer, _)| !is_fixed(*outer)) {
        let (real, root) = (Real::new(None).await, Path::new("/"));
        real.filesets().set(root, trash(7200)).await.unwrap();
        real.switch("/a/b/c", inner, true).await.unwrap();
        real.filesets().create_snapshot(root, b"s").await.unwrap();
        real.world
            .run::<RemoveTree>(named(real.directory("/a").await, "b"))
            .await
            .unwrap();
        real.wait(DELAY).await;
        real.switch("/a", outer, true).await.unwrap();
        let restored = real
            .filesets()
            .restore_trash(Path::new("/a/b"), super::since(0), drop)
            .await;
        assert!(restored.is_ok() || outer == Policy::Cache, "{restored:?}");
        real.filesets().restore(root, b"s", drop).await.unwrap();
        check(&*real.world.kv).await;
    }
}

#[test]
fn the_book_has_the_table() {
    let row = |first: String, cell: &dyn Fn(Policy) -> String| {
        format!("| {first} | {} |\n", Policy::ALL.map(cell).join(" | "))
    };
    let mut table = row("inside of".to_owned(), &|it| it.to_string())
        + &row("---".to_owned(), &|_| "---".to_owned());
    for outer in Policy::ALL {
        table += &row(outer.to_string(), &|inner| {
            match combining::of(outer, inner) {
                Combination::Yes => "yes",
                Combination::No => "no",
                Combination::OneLevel => "one level",
                Combination::OwnFiles => "own files",
                Combination::Apart => "left out",
            }
            .to_owned()
        });
    }
    let page = include_str!("../../../docs/use/filesets.md");
    assert!(
        page.contains(&table),
        "docs/use/filesets.md needs this table:\n{table}"
    );
}
