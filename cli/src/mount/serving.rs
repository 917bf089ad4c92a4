//! The process that serves a mount. Its standard input is a socket to the holder (`holder`).

use std::{io, net::SocketAddr, os::fd::AsFd as _, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use client::{Client, ClientOptions};
use common::{
    descriptors,
    env::Env,
    http::{self, Readiness},
    shutdown::{self, Shutdown},
};
use discovery::ClusterConfig;
use fuse::{Mount, MountOptions, Unwritten};
use futures::{FutureExt as _, future::BoxFuture};
use handover::{
    Handover,
    store::{Channel, Descriptors},
};
use tokio::signal::unix::{SignalKind, signal};
use types::status::{Status, StatusCode};

use super::{DEVICES, READY, early, key, waiters};
use crate::{
    args::MountArgs,
    cluster,
    error::{self, SaidElsewhere},
    out,
};

/// The names under which the holder keeps the memory of the handover, and the files of buffers with
/// their numbers.
const MEMORY: &str = "memory";
const BUFFERS: &str = "buffers ";

/// The exit code of a process that has ended the mount, and could not write all data.
pub(super) const DATA_LOST: u8 = 3;
/// The exit code of a process that cannot continue, because the key of the mount was removed, while
/// its cluster file has a new one.
pub(super) const KEY_REPLACED: u8 = 4;

/// How long a new process tries to listen at the address of the previous one, which may not have
/// ended completely.
const LISTEN_LIMIT: Duration = Duration::from_secs(60);
const LISTEN_AGAIN: Duration = Duration::from_millis(200);

/// Serves the mount until it is unmounted or this process is asked to end.
pub(crate) async fn run(
    env: &Env,
    args: &MountArgs,
    cluster: &Path,
    options: MountOptions,
) -> anyhow::Result<()> {
    descriptors::raise_limit();
    let memory = out::bytes(common::config::memory::set_budget(options.memory));
    let (shutdown, readiness) = (Shutdown::new(), Readiness::default());
    readiness.not_ready("mount", "connecting to the cluster");
    let holder = std::io::stdin().as_fd().try_clone_to_owned();
    let holder = Channel::from(holder.context("use the socket to the holder")?);
    let left = holder.take_over();
    let mut left = left.context("receive the descriptors of the previous process")?;
    let devices = left.remove(DEVICES);
    // The next process has data to write, so the signal must not kill it while it starts.
    let asked = devices.is_some().then(|| order_to_end(args));
    match &devices {
        None => listen(env, args.admin_listen, &readiness, &shutdown).await?,
        // The mount is more important.
        Some(_) => listen_later(env, args.admin_listen, &readiness, &shutdown),
    }
    let earlier: Vec<String> = left.keys().cloned().collect();
    let handover = take_over(&holder, &mut left, devices.is_none())?;
    let waits = left.remove(early::WAITS).is_some();
    if left.remove(early::ANSWERED).is_some() {
        holder.forget(early::ANSWERED)?;
    } else if waits
        || devices.is_none() && options.wait.is_some() && !early::has_answer(env, cluster).await?
    {
        return early::run(env, args, cluster, &options, &holder, &handover, devices).await;
    }
    let mut config = cluster::load(cluster)?;
    let has_new_key = args.holders.is_some()
        && key::use_first(&holder, &mut left, &mut config).context("keep the key of the mount")?;
    let other = holder.try_clone().context("use the socket to the holder")?;
    handover.attach(other, left);
    let client = connect(env, args, cluster, config, &handover, &shutdown);
    let client = early::end_wait(env, &holder, waits, client).await;
    let client = client.map_err(|error| with_exit_code(error, has_new_key))?;
    if let Some((number, memory)) = handover.buffers() {
        let kept = holder.keep(&format!("{BUFFERS}{number}"), &[memory.as_fd()]);
        kept.context("leave the buffers to the next process")?;
    }
    let point = &args.dir;
    let mount = match devices {
        Some(devices) => Mount::resume(client, point, options, devices).await?,
        None => {
            let mount = Mount::start(client, point, options).await?;
            let kept = holder.keep(DEVICES, &mount.descriptors());
            kept.context("leave the mount to the next process")?;
            out::say(READY);
            mount
        }
    };
    let asked = asked.unwrap_or_else(|| order_to_end(args));
    // If the holder is dead, this process has got SIGTERM.
    let _told = holder.ready().is_ok();
    readiness.ready("mount");
    tracing::info!(point = %point.display(), memory, "mounted");
    let forgets = async {
        forget_buffers(&mount, &handover, &holder, &earlier).await;
        std::future::pending().await
    };
    let unwritten = tokio::select! {
        ended = waiters::answer_until(env, &mount, &args.options, until_end(&mount, asked)) => ended?,
        never = forgets => never,
    };
    shutdown.trigger();
    if !unwritten.is_empty() {
        let files = waiters::list(&unwritten);
        tracing::error!("the mount has ended, and these files are not complete:{files}");
        return Err(SaidElsewhere(DATA_LOST).into());
    }
    Ok(())
}

/// Tells the holder of a refusal after which another process would fail too.
fn with_exit_code(error: anyhow::Error, has_new_key: bool) -> anyhow::Error {
    match error.downcast_ref::<Status>() {
        Some(status) if status.code == StatusCode::Evicted => {
            tracing::error!(%status, "the mount ends");
            SaidElsewhere(DATA_LOST).into()
        }
        Some(status) if has_new_key && status.code == StatusCode::NotListed => {
            SaidElsewhere(KEY_REPLACED).into()
        }
        _ => error,
    }
}

/// Completes when this process is to unmount. All processes of a container can get SIGTERM at once,
/// so with several holders, only its own holder gives this order.
fn order_to_end(args: &MountArgs) -> BoxFuture<'static, io::Result<()>> {
    // Also if it is dropped, these signals do not kill the process any more.
    let termination = shutdown::termination();
    if args.holders.is_none() {
        return termination.boxed();
    }
    let order = signal(SignalKind::user_defined1());
    Box::pin(async move {
        order?.recv().await;
        Ok(())
    })
}

async fn connect(
    env: &Env,
    args: &MountArgs,
    cluster: &Path,
    config: ClusterConfig,
    handover: &Handover,
    shutdown: &Shutdown,
) -> anyhow::Result<Client> {
    let process = std::process::id();
    let options = ClientOptions {
        description: format!("mount at {}, process {process}", args.dir.display()),
        mount_point: args.dir.display().to_string(),
        transports: args.transport.transports(env).await?,
        handover: handover.clone(),
        cluster_file: Some(cluster.to_owned()),
        ..ClientOptions::default()
    };
    let client = Client::connect(env, config, options, shutdown.signal());
    client.await.context("connect to the cluster")
}

/// Serves /healthz and /metrics.
async fn listen(
    env: &Env,
    address: SocketAddr,
    readiness: &Readiness,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let (readiness, shutdown) = (readiness.clone(), shutdown.signal());
    let admin = http::serve(env, address, Vec::new(), readiness, Vec::new(), shutdown);
    let (address, _admin) = admin
        .await
        .with_context(|| format!("listen on the admin address {address}"))?;
    tracing::info!(%address, "listening for /healthz and /metrics");
    Ok(())
}

/// Serves /healthz and /metrics in the background, and retries while the address is in use.
fn listen_later(env: &Env, address: SocketAddr, readiness: &Readiness, shutdown: &Shutdown) {
    let (own, readiness, shutdown) = (env.clone(), readiness.clone(), shutdown.clone());
    let _task = env.spawn("listen", async move {
        let until = own.now() + LISTEN_LIMIT;
        while let Err(error) = listen(&own, address, &readiness, &shutdown).await {
            if own.now() >= until {
                let error = error::text(&error);
                tracing::error!(error, "/healthz and /metrics are missing");
                return;
            }
            own.sleep(LISTEN_AGAIN).await;
        }
    });
}

/// `asked` is ready when this process is asked to end. Returns the files of which data is lost.
async fn until_end(
    mount: &Mount,
    asked: impl Future<Output = io::Result<()>>,
) -> anyhow::Result<Vec<Unwritten>> {
    // A signal must not interrupt `wait`, which writes the last data.
    tokio::select! {
        () = mount.unmounted() => {
            tracing::info!("unmounted from outside");
            mount.wait().await.context("the mount ended")
        }
        asked = asked => {
            asked.context("listen for SIGTERM and SIGINT")?;
            tracing::info!("asked to end, unmounting");
            mount.unmount().await.context("unmount")
        }
    }
}

/// Closes the buffers of previous processes when they are not needed any more, also in the holder.
async fn forget_buffers(mount: &Mount, handover: &Handover, holder: &Channel, earlier: &[String]) {
    mount.resumed().await;
    handover.forget_buffers();
    for name in earlier.iter().filter(|name| name.starts_with(BUFFERS)) {
        // If the holder is dead, this process is about to end.
        let _forgotten = holder.forget(name).is_ok();
    }
}

/// Takes over what the previous process has left, or prepares memory for the next process.
fn take_over(holder: &Channel, left: &mut Descriptors, is_first: bool) -> anyhow::Result<Handover> {
    let memory = left.remove(MEMORY).and_then(|mut memory| memory.pop());
    let Some(memory) = memory else {
        ensure!(is_first, "the memory of the previous process is missing");
        let handover = Handover::create().context("make memory for the next process")?;
        let memory = handover.descriptor().context("the memory has no file")?;
        let kept = holder.keep(MEMORY, &[memory]);
        kept.context("leave the memory to the next process")?;
        return Ok(handover);
    };
    let buffers = left.iter_mut().filter_map(|(name, files)| {
        let number = name.strip_prefix(BUFFERS)?.parse().ok()?;
        Some((number, files.pop()?))
    });
    let handover = Handover::take_over(memory, buffers.collect());
    handover.context("take over from the previous process")
}
