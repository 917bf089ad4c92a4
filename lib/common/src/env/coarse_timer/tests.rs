//! Time limits on a busy thread are as exact as on a calm one.

use std::{future::pending, pin::pin};

use futures::{future::join_all, poll};
use tokio::runtime::{Builder, Runtime};

use super::*;
use crate::env::{Elapsed, Env};

const MS: Duration = Duration::from_millis(1);

/// How many wakers wait for the next tick. `None` without ticks.
fn count(load: &Load) -> Option<usize> {
    match load {
        Load::Busy(_, list) => {
            let list = list.lock();
            list.horizon.map(|_| list.wakers.len())
        }
        Load::Calm(..) => None,
    }
}

/// How many timers wait for the slow ticks of this thread, if it has any.
fn listed() -> Option<usize> {
    THREAD.with_borrow(|thread| count(&thread.distant))
}

/// Begins time limits and drops them, as requests do that end in time.
async fn work(env: &Env, count: u32) {
    for _ in 0..count {
        assert!(poll!(pin!(env.timeout(1000 * MS, pending::<()>()))).is_pending());
    }
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_limit_ends_at_its_own_time() {
    let env = &Env::real();
    work(env, 3 * SLOW_FROM).await;
    let waits = (0..2000).map(|number| async move {
        env.sleep(number % 173 * MS).await;
        let (began, limit) = (env.now(), (1 + number * 7 % 401) * MS);
        assert_eq!(env.timeout(limit, pending::<()>()).await, Err(Elapsed));
        assert_eq!(env.now() - began, limit);
    });
    let look = async {
        env.sleep(SLOW * 3 / 2).await;
        assert!(listed().unwrap() > 100);
    };
    tokio::join!(join_all(waits), look);
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_thread_has_ticks_and_ended_work_leaves_nothing() {
    let env = Env::real();
    for _ in 0..3 * SLOW_FROM {
        work(&env, 1).await;
        env.sleep(SLOW / 4).await;
        assert_eq!(listed(), None);
    }
    work(&env, 3 * SLOW_FROM).await;
    assert_eq!(listed(), Some(0));
    env.sleep(3 * SLOW).await;
    assert_eq!(listed(), None);
}

#[tokio::test(start_paused = true)]
async fn a_limit_that_moves_to_another_task_wakes_that_one() {
    let env = Env::real();
    work(&env, 3 * SLOW_FROM).await;
    let (began, mut limit) = (env.now(), Box::pin(env.timeout(500 * MS, pending::<()>())));
    assert!(poll!(&mut limit).is_pending());
    assert_eq!(listed(), Some(1));
    assert_eq!(env.spawn("other", limit).join().await, Some(Err(Elapsed)));
    assert_eq!(env.now() - began, 500 * MS);
}

#[test]
fn a_limit_does_not_depend_on_a_runtime_that_stands_still() {
    let (env, first, second) = (Env::real(), runtime(), runtime());
    first.block_on(work(&env, 3 * SLOW_FROM));
    assert_eq!(listed(), Some(0));
    second.block_on(async {
        let limit = env.timeout(500 * MS, pending::<()>());
        let ended = tokio::time::timeout(501 * MS, limit).await;
        assert_eq!(ended, Ok(Err(Elapsed)));
    });
}

#[tokio::test(start_paused = true)]
async fn a_simulation_does_not_depend_on_what_its_thread_did_before() {
    work(&Env::seeded(1), 3 * SLOW_FROM).await;
    assert_eq!(listed(), None);
}

#[tokio::test(start_paused = true)]
async fn near_limits_have_fast_ticks_only_while_there_are_any() {
    let env = Env::real();
    let near = || THREAD.with_borrow(|thread| count(&thread.near));
    work(&env, 3 * SLOW_FROM).await;
    assert_eq!(near(), None);
    for _ in 0..3 * FAST_FROM {
        assert!(poll!(pin!(env.timeout(5 * MS, pending::<()>()))).is_pending());
    }
    let (began, mut limit) = (env.now(), pin!(env.timeout(5 * MS, pending::<()>())));
    assert!(poll!(&mut limit).is_pending());
    assert_eq!(near(), Some(1));
    assert_eq!((limit.await, env.now() - began), (Err(Elapsed), 5 * MS));
    env.sleep(3 * FAST).await;
    assert_eq!(near(), None);
}
