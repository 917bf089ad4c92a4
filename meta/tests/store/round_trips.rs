//! A database that fails the test when a transaction reads key after key (protocol FD2).

use std::{
    cell::RefCell,
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use common::{env::Env, sync::Mutex};
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use kv::{
    CommitVersion, KeyRange, RangeOptions, RangePage,
    remote::{Answer, CommitRequest, Database, Priority, ReadVersion},
};
use types::rpc::meta::RemoveTree;

use crate::support::{ROOT, World, named};

/// The most round trips of a transaction.
const TRIPS_MAX: usize = 36;

/// A round trip ends when all tasks have had so many turns without a further read.
const TURNS: u32 = 16;

thread_local! {
    /// The ranges that the test of this thread has read.
    static PAGES: RefCell<Vec<KeyRange>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
pub(super) struct Counting(pub(super) Arc<dyn Database>);

impl Database for Counting {
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>> {
        let version = self.0.read_version(priority);
        Box::pin(async move {
            Ok(Arc::new(Version(version.await?, Mutex::default())) as Arc<dyn ReadVersion>)
        })
    }

    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion> {
        self.0.commit(request, priority)
    }
}

struct Version(Arc<dyn ReadVersion>, Mutex<Trips>);

#[derive(Default)]
struct Trips {
    /// The kind of the first record that each has read.
    kinds: Vec<String>,
    last: Option<Shared<BoxFuture<'static, ()>>>,
    /// The turns until the last one ends.
    patience: Arc<AtomicU32>,
    /// The range of the last page.
    range: Option<KeyRange>,
}

impl Version {
    /// Holds back an answer until the transaction has asked for all that it can ask for without it.
    /// That takes no simulated time, on which many tests depend.
    fn share_trip<T: 'static>(&self, key: Option<&[u8]>, answer: Answer<T>) -> Answer<T> {
        let Trips {
            kinds,
            last,
            patience,
            ..
        } = &mut *self.1.lock();
        patience.store(TURNS, Relaxed);
        last.take_if(|it| it.peek().is_some());
        let trip = last.get_or_insert_with(|| {
            kinds.extend(key.map(|it| it[..it.len().min(4)].escape_ascii().to_string()));
            assert!(
                kinds.len() <= TRIPS_MAX,
                "too many round trips: {}",
                kinds.join(" ")
            );
            let patience = patience.clone();
            let task = Env::real().spawn("round-trip", async move {
                while patience.fetch_sub(1, Relaxed) > 1 {
                    tokio::task::yield_now().await;
                }
            });
            task.join().map(drop).boxed().shared()
        });
        trip.clone().then(|()| answer).boxed()
    }
}

impl ReadVersion for Version {
    fn number(&self) -> CommitVersion {
        self.0.number()
    }

    fn get(&self, key: &[u8]) -> Answer<Option<Bytes>> {
        self.share_trip(Some(key), self.0.get(key))
    }

    fn page(&self, range: &KeyRange, options: RangeOptions) -> Answer<RangePage> {
        PAGES.with_borrow_mut(|pages| pages.push(range.clone()));
        let before = self.1.lock().range.replace(range.clone());
        let is_first = before.is_none_or(|it| it.end != range.end);
        self.share_trip(
            is_first.then_some(&range.begin),
            self.0.page(range, options),
        )
    }
}

/// Checks protocol GW5. A store steps over each removed name at the start of a range.
#[tokio::test(start_paused = true)]
async fn emptying_a_directory_does_not_read_its_removed_names_again() {
    let mut steps = Vec::new();
    for count in [400, 4000] {
        let world = World::on(super::counting()).await;
        let directory = world.mkdir(ROOT, "tree").await;
        for number in 0..count {
            world.file(directory, &number.to_string()).await;
        }
        world.run::<RemoveTree>(named(ROOT, "tree")).await.unwrap();
        PAGES.take();
        let mut collector = world.collector();
        while world.get(directory).await.is_ok() {
            collector.collect().await;
        }
        let names = meta::store::dentry::range(directory);
        let listings = Vec::from_iter(PAGES.take().into_iter().filter(|it| it.end == names.end));
        let starts = BTreeSet::from_iter(listings.iter().map(|it| &it.begin));
        assert!(starts.len() > count / 200);
        steps.push(
            listings
                .iter()
                .filter(|it| Some(&&it.begin) == starts.first())
                .count(),
        );
    }
    assert_eq!(steps[0], steps[1]);
}
