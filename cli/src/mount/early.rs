//! `-o wait`: the first serving process of a mount whose cluster does not answer yet.

use std::{os::fd::OwnedFd, path::Path, time::Duration};

use anyhow::Context as _;
use common::{env::Env, shutdown};
use fuse::{EarlyMount, MountOptions};
use handover::{Handover, store::Channel};
use types::{
    id::ROOT_INODE,
    rpc::meta::{GetAttr, InodeRequest},
    status::{Retry, Status, StatusCode},
};

use super::{READY, waiters};
use crate::{args::MountArgs, cluster::Cluster, error, out};

/// The exit code of this process when the cluster answers. The next one continues the mount.
pub(super) const CLUSTER_ANSWERS: u8 = 5;
/// The holder keeps an empty set with this name until a process has connected to the cluster.
pub(super) const WAITS: &str = "waits";
/// A set with this name lets one process try that. If it fails, the next one waits again.
pub(super) const ANSWERED: &str = "answered";
/// The pause after the managers have refused this client.
const REFUSED_PAUSE: Duration = Duration::from_secs(3);
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const META_LIMIT: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Whether the managers and a metadata server answer.
///
/// # Errors
/// When they refuse this client, or the cluster file cannot be used.
pub(super) async fn has_answer(env: &Env, file: &Path) -> anyhow::Result<bool> {
    let cluster = Cluster::open(env, file)?;
    match cluster.routing().await {
        Ok(map) => {
            let top = InodeRequest { inode: ROOT_INODE };
            let answer = cluster.ask_meta::<GetAttr>(&map, &top, META_LIMIT).await;
            // The grant of the key may exclude the top.
            Ok(answer
                .err()
                .is_none_or(|it| it.code.retry() == Retry::Never))
        }
        // Other refusals have only a message.
        Err(error)
            if error
                .downcast_ref::<Status>()
                .is_some_and(|it| it.code != StatusCode::NotListed) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Mounts, unless there are `devices`. Returns only if the mount ends before the cluster answers.
pub(super) async fn run(
    env: &Env,
    args: &MountArgs,
    cluster: &Path,
    options: &MountOptions,
    holder: &Channel,
    handover: &Handover,
    devices: Option<Vec<OwnedFd>>,
) -> anyhow::Result<()> {
    let asked = shutdown::termination();
    let mount = EarlyMount::start(env, handover, &args.dir, options, devices).await?;
    let kept = holder
        .keep(WAITS, &[])
        .and_then(|()| holder.keep(super::DEVICES, &mount.descriptors()));
    kept.context("leave the mount to the next process")?;
    out::say(READY);
    let _told = holder.ready().is_ok();
    tracing::warn!(cluster = %cluster.display(), "mounted, but the cluster does not answer; programs wait");
    let (began, limit) = (
        env.now(),
        options.wait.into_iter().chain(options.soft).min(),
    );
    let watch_programs = async {
        loop {
            env.sleep(LOOK_EVERY).await;
            mount.release_killed();
            if Some(env.now() - began) >= limit {
                mount.fail_all();
            }
        }
    };
    let end = async {
        tokio::select! {
            () = watch_programs => {}
            () = mount.unmounted() => {}
            _ = asked => mount.unmount()?,
            () = until_answer(env, cluster, &mount) => {
                mount.prepare_end(env).await;
                holder.keep(ANSWERED, &[])?;
                // Without destructors, which would let the requests fail.
                std::process::exit(CLUSTER_ANSWERS.into())
            }
        }
        Ok(Vec::new())
    };
    waiters::answer_until(env, &mount, &args.options, end)
        .await
        .map(drop)
}

/// Connects. If the mount `waits`, that has a limit, because meanwhile no process answers root or
/// lets requests fail.
pub(super) async fn end_wait<T>(
    env: &Env,
    holder: &Channel,
    waits: bool,
    connect: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    if !waits {
        return connect.await;
    }
    let limited = env.timeout(CONNECT_LIMIT, connect).await.ok();
    let client = limited.context("the cluster does not answer any more")??;
    holder.forget(WAITS)?;
    Ok(client)
}

async fn until_answer(env: &Env, cluster: &Path, mount: &EarlyMount) {
    loop {
        match has_answer(env, cluster).await {
            Ok(true) => return tracing::info!("the cluster answers"),
            Ok(false) => env.sleep(LOOK_EVERY).await,
            Err(error) => {
                tracing::error!(error = error::text(&error), "programs get errors");
                mount.fail_all();
                env.sleep(REFUSED_PAUSE).await;
            }
        }
    }
}
