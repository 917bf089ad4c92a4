//! Tests the tables in `docs/internals/design/metadata.md`: which operations conflict with each
//! other, and how many reads and writes each of them needs.
//!
//! Two concurrent transactions can both commit if neither writes what the other has read for
//! conflict.

use std::sync::Arc;

use common::env::Env;
use kv::{ConflictSets, KeyRange, faulty::FaultyKv, mem::MemKv};
use meta::operation::Operation;
use types::{
    id::InodeId,
    rpc::meta::{
        AttrChange, Create, GetAttr, InodeRequest, Lookup, Mkdir, MkdirRequest, Open, OpenRequest,
        ReadDir, ReadDirRequest, Rename, RenameMode, Rmdir, SetAttr, Unlink,
    },
};

use crate::{
    conflicts::{sets, sets_of_an_attempt},
    support::{ROOT, World, create, named, rename, set_attr, unlink},
};

const DOCUMENT: &str = include_str!("../../docs/internals/design/metadata.md");
const PAIRS: &str = "| one | another | both at once |";
const COSTS: &str = "| operation | reads | waits | keys written | what for |";

/// The files `d/a` and `d/b` and the empty directories `e` and `f`, in a store that counts reads.
struct Fixture {
    world: World,
    store: Arc<FaultyKv>,
}

/// What an operation has requested from the store.
struct Cost {
    sets: ConflictSets,
    reads: u64,
    waits: u64,
    written: usize,
}

async fn fixture() -> Fixture {
    let store = FaultyKv::new(&Env::seeded(1), MemKv::new(), 0);
    let world = World::on(store.clone()).await;
    let d = world.mkdir(ROOT, "d").await;
    for name in ["a", "b"] {
        world.file(d, name).await;
    }
    for name in ["e", "f"] {
        world.mkdir(ROOT, name).await;
    }
    Fixture { world, store }
}

/// The rows of the table below `header`.
fn rows(header: &str) -> Vec<Vec<&'static str>> {
    let (_, table) = DOCUMENT.split_once(header).expect("the table is there");
    let rows = table
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let cells = |row: &'static str| row.trim_matches('|').split('|').map(str::trim).collect();
    rows.map(cells).collect()
}

#[tokio::test]
async fn operations_conflict_only_where_the_table_says_so() {
    let fixture = fixture().await;
    let mut seen = [0, 0];
    for row in rows(PAIRS) {
        let [one, another, expected] = row[..] else {
            panic!("{row:?}")
        };
        let (first, second) = (fixture.run(one).await.sets, fixture.run(another).await.sets);
        let commute = !meet(&first.writes, &second.reads) && !meet(&second.writes, &first.reads);
        assert_eq!(commute, expected == "yes", "{row:?}");
        seen[usize::from(commute)] += 1;
    }
    assert!(seen[0] > 5 && seen[1] > 5, "{seen:?}");
}

#[tokio::test]
async fn operations_read_and_write_as_the_table_says() {
    let fixture = fixture().await;
    let rows = rows(COSTS);
    assert!(rows.len() > 8, "{rows:?}");
    let mut wrong = Vec::new();
    for row in rows {
        let cost = fixture.run(row[0]).await;
        let found = format!("{} {} {}", cost.reads, cost.waits, cost.written);
        if found != row[1..4].join(" ") {
            wrong.push((row[0], found));
        }
    }
    assert_eq!(wrong, []);
}

fn meet(writes: &[KeyRange], reads: &[KeyRange]) -> bool {
    let written = |read: &KeyRange| writes.iter().any(|write| write.overlaps(read));
    reads.iter().any(written)
}

impl Fixture {
    /// Runs the operation that a cell of the table describes, without a commit.
    async fn run(&self, cell: &str) -> Cost {
        let words: Vec<_> = cell
            .split([' ', '`'])
            .filter(|word| !word.is_empty())
            .collect();
        let (parent, name) = self.find(words[1]).await;
        match words[..] {
            ["create", _] => self.measure::<Create>(create(parent, name)).await,
            ["mkdir", _] => {
                let request = MkdirRequest {
                    parent,
                    name: name.into(),
                    mode: 0o755,
                    umask: 0,
                };
                self.measure::<Mkdir>(request).await
            }
            ["unlink", _] => self.measure::<Unlink>(unlink(parent, name)).await,
            ["rmdir", _] => self.measure::<Rmdir>(named(parent, name)).await,
            ["lookup", _] => self.measure::<Lookup>(named(parent, name)).await,
            ["rename", _, "to", to] => {
                let to = self.find(to).await;
                let request = rename((parent, name), to, RenameMode::Replace);
                self.measure::<Rename>(request).await
            }
            ["stat", _] => {
                let inode = self.inode(parent, name).await;
                self.measure::<GetAttr>(InodeRequest { inode }).await
            }
            ["chmod", _] => {
                let change = AttrChange {
                    mode: Some(0o700),
                    ..AttrChange::default()
                };
                let request = set_attr(self.inode(parent, name).await, change);
                self.measure::<SetAttr>(request).await
            }
            ["write", _] => {
                let request = OpenRequest {
                    inode: self.inode(parent, name).await,
                    read: false,
                    session: Some(self.world.session()),
                };
                self.measure::<Open>(request).await
            }
            ["list", _] => {
                let request = ReadDirRequest {
                    inode: self.inode(parent, name).await,
                    after: Vec::new(),
                    limit: 10,
                    attributes: true,
                };
                self.measure::<ReadDir>(request).await
            }
            _ => panic!("this test does not know `{cell}`"),
        }
    }

    async fn measure<M: Operation<Request: Clone>>(&self, request: M::Request) -> Cost {
        let sets = sets::<M>(&self.world, request.clone()).await;
        let (reads, waits) = (self.store.reads(), self.store.round_trips());
        let tried = sets_of_an_attempt::<M>(&self.world, request).await;
        Cost {
            sets,
            reads: self.store.reads() - reads,
            waits: self.store.round_trips() - waits,
            written: tried.writes.len(),
        }
    }

    async fn find<'a>(&self, path: &'a str) -> (InodeId, &'a str) {
        match path.split_once('/') {
            Some((parent, name)) => (self.inode(ROOT, parent).await, name),
            None => (ROOT, path),
        }
    }

    async fn inode(&self, parent: InodeId, name: &str) -> InodeId {
        self.world.lookup(parent, name).await.unwrap().id
    }
}
