//! Tests of the channels: the tags of updates, and which update gets a channel when there are not
//! enough.

use std::{
    collections::{BTreeSet, HashSet},
    pin::Pin,
};

use futures::FutureExt;
use proptest::prelude::{ProptestConfig, any, prop, prop_oneof, proptest};

use super::*;

const CLIENT: ClientId = ClientId(9);
/// The number of channel ids.
const IDS: usize = FIRST_OF_THREADS as usize;
const A: Option<ChainId> = Some(ChainId(1));
const B: Option<ChainId> = Some(ChainId(2));
const C: Option<ChainId> = Some(ChainId(3));
const UNKNOWN: Option<ChainId> = None;

fn pool() -> ChannelPool {
    ChannelPool::new(&Env::seeded(1))
}

fn flat(lease: &HeldChannel<'_>) -> (u16, u64) {
    let tag = lease.tag(CLIENT);
    (tag.channel.0, tag.seq.0)
}

/// Takes channels for a chain until it has to wait.
fn take_all(pool: &ChannelPool, chain: Option<ChainId>) -> Vec<HeldChannel<'_>> {
    std::iter::from_fn(|| pool.take(chain).now_or_never()).collect()
}

/// Everything that must hold after each change.
fn check(channels: &Channels) {
    let used = channels.chains.values().map(|share| share.used);
    assert_eq!(used.sum::<usize>(), channels.used);
    assert!(channels.used <= channels.limit);
    let unused = channels.idle.len() + channels.resting.len() + channels.fresh.len();
    assert_eq!(channels.used + unused, IDS);
    let places = channels
        .chains
        .iter()
        .filter_map(|(chain, share)| share.position(*chain));
    assert_eq!(places.collect::<BTreeSet<_>>(), channels.queue);
    assert!(
        !channels
            .queue
            .iter()
            .any(|place| channels.admits(place.used))
    );
    let is_needed = |share: &Share| share.used > 0 || !share.waiting.is_empty();
    assert!(channels.chains.values().all(is_needed));
}

#[tokio::test]
async fn numbers_of_a_channel_rise_by_one_with_each_finished_update() {
    let pool = pool();
    for seq in 1..5 {
        let lease = pool.take(A).await;
        assert_eq!(flat(&lease), (0, seq));
        assert_eq!(lease.tag(CLIENT), lease.tag(CLIENT));
        lease.finish();
    }
}

#[tokio::test]
async fn a_channel_is_never_held_twice() {
    let pool = pool();
    let (first, second) = (pool.take(A).await, pool.take(B).await);
    assert_eq!((flat(&first), flat(&second)), ((0, 1), (1, 1)));
    first.finish();
    second.finish();
}

#[tokio::test(start_paused = true)]
async fn a_channel_with_an_unknown_outcome_rests_and_goes_on_with_the_next_number() {
    let pool = pool();
    let lease = pool.take(A).await;
    assert_eq!(flat(&lease), (0, 1));
    drop(lease);
    let lease = pool.take(A).await;
    assert_eq!(flat(&lease), (1, 1));
    pool.env.sleep(REST).await;
    let rested = pool.take(A).await;
    assert_eq!(flat(&rested), (0, 2));
    lease.finish();
    rested.finish();
    let channels = pool.channels.lock();
    assert_eq!((channels.used, channels.idle.len()), (0, 2));
}

#[tokio::test]
async fn an_unavailable_chain_leaves_half_of_the_channels() {
    for unavailable in [A, UNKNOWN] {
        let pool = pool();
        let held = take_all(&pool, unavailable);
        assert_eq!(held.len(), CHANNELS_MAX / 2);
        for _ in 0..2 * CHANNELS_MAX {
            pool.take(B).now_or_never().unwrap().finish();
        }
        assert_eq!(take_all(&pool, B).len(), CHANNELS_MAX / 4);
    }
}

#[tokio::test]
async fn two_unavailable_chains_leave_a_third_of_the_channels() {
    let (pool, mut held) = (pool(), Vec::new());
    while let Some(lease) = pool.take(A).now_or_never() {
        held.push(lease);
        held.extend(pool.take(B).now_or_never());
    }
    assert_eq!(CHANNELS_MAX - held.len(), CHANNELS_MAX / 3);
    pool.take(C).now_or_never().unwrap().finish();
}

/// The second chain gets less at first, because no update loses its channel.
#[tokio::test]
async fn chains_that_become_unavailable_one_after_the_other_have_equal_shares_later() {
    let pool = pool();
    let (mut first, mut second) = (take_all(&pool, A), take_all(&pool, B));
    assert_eq!((first.len(), second.len()), (512, 256));
    for _ in 0..CHANNELS_MAX {
        first.remove(0).finish();
        second.extend(take_all(&pool, B));
        first.extend(take_all(&pool, A));
    }
    assert!(first.len().abs_diff(second.len()) <= 1);
    assert_eq!(CHANNELS_MAX - first.len() - second.len(), CHANNELS_MAX / 3);
}

#[tokio::test]
async fn updates_wait_in_the_order_of_their_arrival_and_only_for_their_own_chain() {
    let pool = pool();
    let mut held = take_all(&pool, A);
    let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(pool.take(A))).collect();
    for waiter in &mut waiting {
        assert!(waiter.now_or_never().is_none());
    }
    pool.take(B).now_or_never().unwrap().finish();
    for _ in 0..3 {
        held.pop().unwrap().finish();
        let got: Vec<_> = waiting
            .iter_mut()
            .map(|waiter| waiter.now_or_never())
            .collect();
        assert!(got[0].is_some() && got[1..].iter().all(Option::is_none));
        held.extend(got.into_iter().flatten());
        drop(waiting.remove(0));
        check(&pool.channels.lock());
    }
}

#[tokio::test]
async fn a_cancelled_update_leaves_its_channel_to_the_next_one() {
    let pool = pool();
    let mut held = take_all(&pool, A);
    let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(pool.take(A))).collect();
    for waiter in &mut waiting {
        assert!(waiter.now_or_never().is_none());
    }
    // The second one is cancelled while it waits, the first one when it has a channel and does not
    // know it yet.
    drop(waiting.remove(1));
    let lease = held.pop().unwrap();
    let (channel, seq) = flat(&lease);
    lease.finish();
    drop(waiting.remove(0));
    let lease = waiting.remove(0).now_or_never().unwrap();
    assert_eq!(flat(&lease), (channel, seq + 1));
    lease.finish();
    held.into_iter().for_each(HeldChannel::finish);
    let channels = pool.channels.lock();
    check(&channels);
    assert_eq!(channels.used, 0);
}

/// No time passes here, so no channel has rested.
#[tokio::test(start_paused = true)]
async fn after_many_unknown_outcomes_new_updates_of_the_chain_start_at_once() {
    let pool = pool();
    for _ in 0..10 {
        let held = take_all(&pool, A);
        assert_eq!(held.len(), CHANNELS_MAX / 2);
        let mut waiting = Box::pin(pool.take(A));
        assert!((&mut waiting).now_or_never().is_none());
        drop(held);
        waiting.now_or_never().unwrap().finish();
        check(&pool.channels.lock());
    }
    assert_eq!(pool.channels.lock().resting.len(), 5 * CHANNELS_MAX);
}

/// Any number of updates with unknown outcomes, at any speed: each gets a channel at once, and no
/// tag is used twice.
#[tokio::test(start_paused = true)]
async fn a_client_never_runs_out_of_channels_and_never_uses_a_tag_twice() {
    let (pool, mut used) = (pool(), HashSet::new());
    for _ in 0..3 * IDS {
        let lease = pool.take(A).now_or_never().unwrap();
        let tag = flat(&lease);
        assert!(used.insert(tag), "{tag:?} was used twice");
    }
    check(&pool.channels.lock());
}

#[derive(Clone, Debug)]
enum Step {
    Take(Option<ChainId>),
    Finish(usize),
    /// The outcome is unknown.
    Drop(usize),
    /// An update is dropped that waits, or that has a channel and does not know it yet.
    Cancel(usize),
    Sleep(Duration),
}

fn step() -> impl prop::strategy::Strategy<Value = Step> {
    use prop::strategy::Strategy as _;
    let chain = prop::sample::select(vec![A, B, C, UNKNOWN]);
    prop_oneof![
        8 => chain.prop_map(Step::Take),
        4 => any::<usize>().prop_map(Step::Finish),
        2 => any::<usize>().prop_map(Step::Drop),
        2 => any::<usize>().prop_map(Step::Cancel),
        1 => (0..REST.as_secs()).prop_map(|seconds| Step::Sleep(Duration::from_secs(seconds))),
    ]
}

type Taking<'a> = Pin<Box<dyn Future<Output = HeldChannel<'a>> + 'a>>;

/// The updates of a client with few channels.
struct Updates<'a> {
    pool: &'a ChannelPool,
    held: Vec<HeldChannel<'a>>,
    waiting: Vec<(Option<ChainId>, Taking<'a>)>,
    tags: HashSet<(u16, u64)>,
}

impl<'a> Updates<'a> {
    const LIMIT: usize = 7;

    fn hold(&mut self, lease: HeldChannel<'a>) {
        assert!(self.tags.insert(flat(&lease)), "a tag was used twice");
        self.held.push(lease);
    }

    /// Lets the waiting updates see their channels. Those of a chain got them in the order of their
    /// arrival.
    fn settle(&mut self) {
        let mut must_wait = BTreeSet::new();
        for (chain, mut taking) in std::mem::take(&mut self.waiting) {
            if let Some(lease) = (&mut taking).now_or_never() {
                assert!(
                    !must_wait.contains(&chain),
                    "an update has overtaken another one"
                );
                self.hold(lease);
            } else {
                must_wait.insert(chain);
                self.waiting.push((chain, taking));
            }
        }
    }

    fn take(&mut self, chain: Option<ChainId>) {
        self.settle();
        let own = self.held.iter().filter(|lease| lease.chain == chain);
        let (own, used) = (own.count(), self.held.len());
        let mut taking: Taking<'a> = Box::pin(self.pool.take(chain));
        let taken = (&mut taking).now_or_never();
        assert_eq!(taken.is_some(), own < Self::LIMIT - used);
        match taken {
            Some(lease) => self.hold(lease),
            None => self.waiting.push((chain, taking)),
        }
    }

    async fn run(&mut self, step: Step) {
        match step {
            Step::Take(chain) => self.take(chain),
            Step::Finish(index) if !self.held.is_empty() => {
                self.held.swap_remove(index % self.held.len()).finish();
            }
            Step::Drop(index) if !self.held.is_empty() => {
                drop(self.held.swap_remove(index % self.held.len()));
            }
            Step::Cancel(index) if !self.waiting.is_empty() => {
                drop(self.waiting.remove(index % self.waiting.len()));
            }
            Step::Sleep(duration) => self.pool.env.sleep(duration).await,
            Step::Finish(_) | Step::Drop(_) | Step::Cancel(_) => {}
        }
        check(&self.pool.channels.lock());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// An update waits exactly while its chain uses as many channels as are free, and no update
    /// waits forever.
    #[test]
    fn each_update_gets_a_channel_as_soon_as_its_chain_may_have_one(
        steps in prop::collection::vec(step(), 1..150)
    ) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let env = Env::seeded(1);
            let pool = ChannelPool::with_limit(&env, Updates::LIMIT);
            let mut updates = Updates {
                pool: &pool,
                held: Vec::new(),
                waiting: Vec::new(),
                tags: HashSet::new(),
            };
            for step in steps {
                updates.run(step).await;
            }
            updates.held.drain(..).for_each(HeldChannel::finish);
            let rest = updates.waiting.drain(..).map(|(_, taking)| taking.map(HeldChannel::finish));
            let all = futures::future::join_all(rest);
            env.timeout(Duration::from_secs(1), all).await.expect("an update was not woken");
            let channels = pool.channels.lock();
            check(&channels);
            assert_eq!(channels.used, 0);
        });
    }
}

/// Two updates with one tag would be taken for each other.
#[tokio::test]
async fn io_threads_never_use_the_ids_of_others_and_never_wait_for_their_own_channels() {
    let (pool, threads) = (pool(), common::env::IoThreads::new(2, 2));
    let mut held = take_all(&pool, A);
    for (thread, chain) in [(0, B), (1, C)] {
        let taken = threads.enter(thread, || take_all(&pool, chain));
        assert!(taken.len() > OF_THREAD_MAX / 2);
        held.extend(taken);
    }
    let mut tags = BTreeSet::from_iter(held.iter().map(flat));
    assert_eq!(tags.len(), held.len());
    drop(held);
    // Each of these rests, so the ids of the thread are used up several times.
    for _ in 0..3 * IDS_OF_THREAD {
        let channel = threads.enter(0, || pool.take(A).now_or_never()).unwrap();
        assert!(tags.insert(flat(&channel)));
    }
}
