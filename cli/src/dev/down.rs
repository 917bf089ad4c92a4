//! `dev down`: unmounts first, so that all written data is flushed while the servers still run.
//! Then stops all servers. Leaves neither a mount nor a process. Fails if the mount could not write
//! all data.

use std::{path::PathBuf, time::Duration};

use anyhow::Context as _;
use common::env::Env;
use handover::mount_table;

use super::{lock, mounting, paths::Paths, services, state::State};
use crate::{
    mount::waiters::{self, Waiter},
    out,
};

/// How long the mount may take to flush.
const MOUNT_LIMIT: Duration = Duration::from_secs(90);

/// Runs the command.
pub(crate) async fn run(env: &Env, dir: &std::path::Path) -> anyhow::Result<()> {
    let paths = Paths::open(dir)?;
    let _lock = lock::take(&paths)?;
    let mut state = State::require(&paths)?;
    let point = PathBuf::from(&state.mount().address);
    let running = state
        .services
        .iter()
        .filter(|s| s.running().is_some())
        .count();
    let is_running = state.mount().running().is_some();
    let mounted = mount_table::mounted_at(&point)?.filter(|it| is_running && it.is_penstock());
    let waiter = env.blocking(move || mounted.map(|mounted| Waiter::connect(&mounted)));
    let waiter = waiter.await;
    let written = env.blocking(move || {
        let answer = waiter.map(|waiter| waiter?.answer());
        answer.map_or(Ok(()), waiters::check)
    });
    let (written, unmounted) =
        tokio::join!(written, services::end(env, state.mount(), MOUNT_LIMIT));
    unmounted?;
    // The servers must be stopped even if this fails.
    let cleared = mounting::clear_stale(env, &point).await;
    let ended = services::end_servers(env, &mut state).await;
    state.save(&paths)?;
    ended?;
    cleared?;
    written.context("the cluster is stopped")?;
    match running {
        0 => out::say("nothing was running"),
        count => out::say(&format!(
            "stopped {count} services; the data remains in {}",
            dir.display()
        )),
    }
    Ok(())
}
