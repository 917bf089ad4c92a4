//! Loads on simulated disks.

use futures::future::join_all;

use super::*;

const MS: Duration = Duration::from_millis(1);

/// What each load completes in 8 s on a disk that takes 1 ms for each operation. A load has a
/// user, a key and a depth.
async fn completed(loads: &[(u32, u128, usize)]) -> Vec<u32> {
    let (env, queue, disk) = (
        Env::seeded(1),
        FairQueue::new(10 * MS, 4),
        tokio::sync::Mutex::new(()),
    );
    let measured = env.now() + 2000 * MS..env.now() + 10_000 * MS;
    let one = async |uid, key: u128| {
        let mut count = 0;
        while env.now() < measured.end {
            let _permit = queue
                .enter_read(
                    &env,
                    Sharer::User { tree: 0, uid },
                    ClientId(key << 64),
                    OPERATION_COST,
                )
                .await;
            let _busy = disk.lock().await;
            env.sleep(MS).await;
            count += u32::from(measured.contains(&env.now()));
        }
        count
    };
    let load = async |&(uid, key, depth): &(_, _, _)| {
        join_all((0..depth).map(|_| one(uid, key)))
            .await
            .iter()
            .sum()
    };
    let counts = join_all(loads.iter().map(load)).await;
    assert!(queue.0.lock().users.is_empty());
    counts
}

#[tokio::test(start_paused = true)]
async fn users_get_equal_parts_and_their_clients_too() {
    assert_eq!(completed(&[(1, 1, 512)]).await, [8000]);
    let counts = completed(&[(1, 1, 16), (2, 2, 512), (2, 3, 16)]).await;
    assert!(
        counts
            .iter()
            .zip([4000, 2000, 2000])
            .all(|(found, fair)| found.abs_diff(fair) < 100),
        "{counts:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn bursts_of_others_leave_a_steady_user_its_part() {
    let (env, queue) = (Env::seeded(1), FairQueue::new(20 * MS, 64));
    let (end, server) = (env.now() + 7000 * MS, tokio::sync::Mutex::new(()));
    let one = async |uid| {
        let user = Sharer::User { tree: 0, uid };
        let client = ClientId(u128::from(uid) << 64);
        let _permit = queue.enter(&env, user, client, OPERATION_COST).await;
        let _busy = server.lock().await;
        env.sleep(MS).await;
    };
    let bursts = async |uid, length| {
        let mut count = 0;
        while env.now() < end {
            count += join_all((0..length).map(|_| one(uid))).await.len();
        }
        count
    };
    let others = join_all((2..8).map(|uid| bursts(uid, 10 * uid)));
    let (steady, _) = tokio::join!(join_all((0..128).map(|_| bursts(1, 1))), others);
    assert!(steady.iter().sum::<usize>() > 900, "{steady:?}");
}

#[tokio::test(start_paused = true)]
async fn a_small_job_waits_for_one_window() {
    let counts = completed(&[(1, 1, 1), (2, 2, 512)]).await;
    assert!(counts[0] >= 8000 / 12, "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn another_client_of_the_same_user_waits_for_one_window_too() {
    let counts = completed(&[(1, 1, 1), (1, 2, 512)]).await;
    assert!(counts[0] >= 8000 / 14, "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn one_request_at_a_time_passes_the_backlog_of_another_client() {
    let (env, queue) = (Env::seeded(1), FairQueue::new(10 * MS, 1));
    let enter = |uid, client| {
        let user = Sharer::User { tree: 0, uid };
        Box::pin(queue.enter(&env, user, ClientId(client), OPERATION_COST))
    };
    let _running = [enter(2, 9).await, enter(1, 1).await];
    let mut backlog = [enter(1, 1), enter(1, 1)];
    for request in &mut backlog {
        assert!(futures::poll!(request).is_pending());
    }
    let passed = enter(1, 2).await;
    assert!(futures::poll!(enter(1, 3)).is_pending());
    drop(passed);
    assert!(futures::poll!(enter(1, 4)).is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_named_while_it_lasts_and_slow_writes_of_one_user_never_wait() {
    let (env, queue) = (Env::seeded(1), FairQueue::new(10 * MS, 4));
    let (user, client) = (Sharer::User { tree: 0, uid: 7 }, ClientId(9));
    let write = async || {
        let permit = queue.enter(&env, user, client, OPERATION_COST).await;
        env.sleep(100 * MS).await;
        assert!(!permit.unwrap().has_waited());
    };
    for _ in 0..3 {
        join_all((0..64).map(|_| write())).await;
    }
    let (end, disk) = (env.now() + 8000 * MS, tokio::sync::Mutex::new(()));
    let read = async || {
        while env.now() < end {
            let _permit = queue.enter_read(&env, user, client, OPERATION_COST).await;
            let _busy = disk.lock().await;
            env.sleep(MS).await;
        }
    };
    let look = async || {
        env.sleep(3500 * MS).await;
        queue.flood(env.now())
    };
    let looks = async { [look().await, look().await, look().await] };
    let (_, seen) = tokio::join!(join_all((0..512).map(|_| read())), looks);
    assert_eq!(seen, [None, Some((user, client)), None]);
}

#[tokio::test(start_paused = true)]
async fn a_key_gains_little_by_naming_many_users() {
    let counts = completed(&Vec::from_iter(
        (0..100).map(|uid| (uid, uid.min(1).into(), 8)),
    ))
    .await;
    assert!(counts[0] >= 8000 / 10, "{counts:?}");
}

/// What a flood reads in 20 s from a disk that allows 100 operations in each 100 ms, and the 90th
/// percentile of the reads of a neighbour with this depth, which pauses for 20 ms after each one.
async fn beside_a_flood(depth: usize) -> (usize, Duration) {
    let (env, queue) = (Env::seeded(1), FairQueue::new(10 * MS, 4));
    let measured = env.now() + 10_000 * MS..env.now() + 30_000 * MS;
    let budget = tokio::sync::Mutex::new((env.now(), 0));
    let reads = async |client: u128, pause| {
        let (user, mut times) = (Sharer::User { tree: 0, uid: 1 }, Vec::new());
        while env.now() < measured.end {
            let began = env.now();
            let permit = queue.enter_read(&env, user, ClientId(client << 64), OPERATION_COST);
            let (permit, mut budget) = (permit.await, budget.lock().await);
            if budget.1 == 0 {
                env.sleep_until(budget.0).await;
            }
            while budget.0 <= env.now() {
                *budget = (budget.0 + 100 * MS, 100);
            }
            budget.1 -= 1;
            drop(budget);
            env.sleep(MS).await;
            drop(permit);
            times.extend(measured.contains(&env.now()).then(|| env.now() - began));
            env.sleep(pause).await;
        }
        times
    };
    let neighbour = async {
        env.sleep(5000 * MS).await;
        join_all((0..depth).map(|_| reads(2, 20 * MS))).await
    };
    let flood = join_all((0..512).map(|_| reads(1, Duration::ZERO)));
    let (flood, neighbour) = tokio::join!(flood, neighbour);
    let mut times = neighbour.concat();
    times.sort();
    let slow = times.get(times.len() * 9 / 10).copied();
    (flood.concat().len(), slow.unwrap_or_default())
}

/// Checks protocol FA1.5.
#[tokio::test(start_paused = true)]
async fn a_flood_leaves_a_part_of_the_budget_of_a_disk_only_to_a_light_reader() {
    let (flood, time) = beside_a_flood(1).await;
    assert!(flood > 16_000 && time <= 3 * MS, "{flood}, {time:?}");
    assert!(beside_a_flood(0).await.0 >= 19_900);
    let (flood, _) = beside_a_flood(256).await;
    assert!(flood >= 9_800, "{flood}");
}

/// Checks protocol FA1.5.
#[tokio::test(start_paused = true)]
async fn the_speed_of_light_readers_is_not_taken_for_that_of_the_disk() {
    let (env, queue) = (Env::seeded(1), FairQueue::new(10 * MS, 4));
    let (flood, disk) = (env.now() + 10_000 * MS, tokio::sync::Semaphore::new(32));
    let (stall, end) = (flood + 100 * MS..flood + 150 * MS, flood + 4000 * MS);
    let reads = async |uid: u32, start| {
        let (user, mut count) = (Sharer::User { tree: 0, uid }, 0);
        env.sleep_until(start).await;
        while env.now() < end {
            let permit =
                queue.enter_read(&env, user, ClientId(u128::from(uid) << 64), OPERATION_COST);
            let _held = (permit.await, disk.acquire().await);
            env.sleep(MS).await;
            if stall.contains(&env.now()) {
                env.sleep_until(stall.end).await;
            }
            count += 1;
        }
        count
    };
    let light = join_all([1, 2].map(|uid| reads(uid, env.now())));
    let (_, counts) = tokio::join!(light, join_all((0..512).map(|_| reads(3, flood))));
    let count: u32 = counts.iter().sum();
    assert!(count > 32 * 4000 * 3 / 4, "{count}");
}
