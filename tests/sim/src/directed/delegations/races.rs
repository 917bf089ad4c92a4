//! Two mounts that defer changes try to add the same names at the same time (protocol DG3).
//!
//! Each name must have exactly one winner, and the loser must find it at once. Each round uses a
//! new directory, because a mount does not ask again for one that was recalled.

use std::time::Duration;

use common::env::Env;
use futures::future::try_join;
use types::status::StatusCode;

use super::{
    Cluster, PUBLIC, SECOND, Setup, Verdict, ensure,
    program::{Call, Content, InodeCall, NameCall, Program},
    run_in_cluster, shorter_than, trees,
};
use crate::run::Report;

const ROUNDS: usize = 8;
const NAMES: usize = 12;
/// A mount asks for delegations after fewer changes than these.
const WARM_UP: usize = 10;
/// The user of each mount.
const USERS: [u32; 2] = [1000, 1001];
const CONTENT: Content = Content {
    length: 100,
    pattern: 0,
};

/// Runs one seed.
pub fn run(seed: u64, setup: Setup) -> Report {
    run_in_cluster(seed, setup, Duration::ZERO, async |cluster| {
        judge(cluster).await
    })
}

async fn judge(cluster: &Cluster) -> Verdict {
    let (env, top) = (cluster.env(), cluster.make_top("races").await?);
    // A directory of a deferred `mkdir` would be recalled before the race begins.
    let mut maker = cluster.program(0, top);
    for round in 0..ROUNDS {
        for name in [
            format!("/{round}"),
            own(round, USERS[0]),
            own(round, USERS[1]),
        ] {
            maker
                .call(0, &Call::Name(name, NameCall::Mkdir(PUBLIC)))
                .await?;
        }
    }
    let mut racers = [0, 1].map(|index| Racer {
        program: cluster.program(index, top),
        uid: USERS[index],
        deferred_count: 0,
    });
    for mount in &cluster.mounts {
        mount.files.defer_changes();
    }
    let mut winners = Vec::new();
    for round in 0..ROUNDS {
        let [one, other] = &mut racers;
        // In the first round, one mount has the directory to itself for a while.
        let delay = if round == 0 {
            SECOND / 2
        } else {
            shorter_than(env, 60)
        };
        let first = Box::pin(one.race(env, round, shorter_than(env, 60)));
        let (first, second) = try_join(first, Box::pin(other.race(env, round, delay))).await?;
        for (index, wins) in first.into_iter().zip(second).enumerate() {
            let path = format!("/{round}/{index}");
            ensure(wins.0 != wins.1, || {
                format!("the mounts have won {path}: {wins:?}")
            })?;
            winners.push((path, USERS[usize::from(wins.1)]));
        }
    }
    let tree = trees::read(&cluster.operator, top).await?;
    for (path, uid) in winners {
        let node = tree.get(&path);
        ensure(node.is_some_and(|it| it.inode.uid == uid), || {
            format!("user {uid} has won {path}, which leads to {node:?}")
        })?;
    }
    ensure(racers.iter().any(|it| it.deferred_count > 0), || {
        "no contested change was deferred".to_owned()
    })?;
    Box::pin(trees::audit(cluster, top)).await
}

/// The directory that only this user changes.
fn own(round: usize, uid: u32) -> String {
    format!("/{round}-{uid}")
}

struct Racer {
    program: Program,
    uid: u32,
    /// The contested changes that were deferred.
    deferred_count: usize,
}

impl Racer {
    /// Returns for each name whether this mount has won it.
    async fn race(&mut self, env: &Env, round: usize, delay: Duration) -> Verdict<[bool; NAMES]> {
        let (uid, own, program) = (self.uid, own(round, self.uid), &mut self.program);
        for index in 0..WARM_UP {
            program
                .call(
                    uid,
                    &Call::Name(format!("{own}/{index}"), NameCall::Symlink),
                )
                .await?;
        }
        let source = format!("{own}/source");
        program
            .call(
                uid,
                &Call::Name(source.clone(), NameCall::Put(PUBLIC, CONTENT)),
            )
            .await?;
        env.sleep(delay).await;
        // After a listing, the mount knows that the names are free.
        program
            .call(uid, &Call::Inode(format!("/{round}"), InodeCall::List))
            .await?;
        let (before, mut wins) = (program.deferred_count, [false; NAMES]);
        let is_reversed = env.random_below(2) == 0;
        for position in 0..NAMES {
            let index = if is_reversed {
                NAMES - 1 - position
            } else {
                position
            };
            let call = match env.random_below(3) {
                0 => NameCall::Put(PUBLIC, CONTENT),
                1 => NameCall::Mkdir(PUBLIC),
                _ => NameCall::Link(source.clone()),
            };
            let path = format!("/{round}/{index}");
            let result = program.call(uid, &Call::Name(path.clone(), call)).await;
            wins[index] = match result {
                Ok(_) => true,
                Err(status) if status.code == StatusCode::Exists => false,
                Err(status) => return Err(status.into()),
            };
            program
                .call(uid, &Call::Inode(path, InodeCall::Stat))
                .await?;
            if env.random_below(2) == 0 {
                env.sleep(shorter_than(env, 10)).await;
            }
        }
        self.deferred_count += program.deferred_count - before;
        Ok(wins)
    }
}
