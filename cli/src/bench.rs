//! `penstock bench`: measures parts of the system on this machine and compares them with fio on the
//! same disk. The crate `measure` contains what the benchmarks share.

mod access;
mod chain;
mod compare;
mod load;
mod meta;
mod mount;
mod ring;
mod rows;

use anyhow::{Context as _, anyhow};
use common::{env::Env, shutdown::termination};
use measure::{Failure, scratch::Scratch};

use crate::{
    args::{BenchArgs, BenchCommand},
    dev::temporary::Servers,
};

/// Runs one benchmark.
pub(crate) async fn run(env: &Env, args: BenchArgs) -> anyhow::Result<()> {
    match args.command {
        BenchCommand::Chain(args) => chain::run(env, &args).await,
        BenchCommand::Ring(args) => ring::run(env, &args).await,
        BenchCommand::Meta(args) => meta::run(env, &args).await,
        BenchCommand::Access(args) => access::run(env, &args).await,
        BenchCommand::Mount(args) => mount::run(env, &args).await,
    }
}

/// Runs `work` with the servers in `scratch`. In every case, also after Ctrl-C, stops the servers
/// and removes the directory.
async fn on_servers<T>(
    env: &Env,
    scratch: Scratch,
    mut servers: Servers,
    work: impl AsyncFnOnce(&mut Servers) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let outcome = tokio::select! {
        outcome = work(&mut servers) => outcome,
        asked = termination() => {
            asked.context("listen for SIGTERM and SIGINT")?;
            Err(anyhow!("interrupted"))
        }
    };
    // Stop everything that uses the files before removing them.
    let ended = servers.end(env).await;
    let dir = scratch.path().to_owned();
    let removed = scratch.close();
    // Report the first error.
    let outcome = outcome?;
    ended?;
    removed.with_context(|| format!("cannot remove {}", dir.display()))?;
    Ok(outcome)
}

fn failure(failure: Failure) -> anyhow::Error {
    anyhow!(failure)
}
