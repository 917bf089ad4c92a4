//! `dev up`: starts a cluster, for the first time or after a crash or `dev down`, and checks its
//! mount.
//!
//! 1. Load the parameters of an existing cluster and compare them with the options, or choose those
//!    of a new cluster.
//! 2. Start all stopped servers at the same time. `/healthz` of each server reports when it is
//!    ready.
//! 3. Create the chains if there are none.
//! 4. Remove what a crashed mount left behind, start the mount, and write and read a file.
//!
//! After a failure, running services are not stopped, so that the user can examine them. `dev down`
//! stops them.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, bail};
use common::{
    env::{Env, Instant},
    http::health,
};
use handover::mount_table;

use super::{
    bucket, chains, check, configs, lock, mounting, owner,
    paths::Paths,
    process::Lifetime,
    services,
    state::{FdbLocation, Shape, State},
};
use crate::{
    args::{DevUpArgs, KvBackend, Transport},
    error::Usage,
    out,
};

/// How long the mount may take to write and read one small file. Below level 2, programs that look
/// up the files of a dead mount can block the directory until its leases end (protocol CL17).
const CHECK_LIMIT: Duration = types::lease::SILENCE_LIMIT.saturating_add(Duration::from_secs(15));

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &DevUpArgs) -> anyhow::Result<()> {
    check_store(args)?;
    let begin = env.now();
    let deadline = begin + Duration::from_secs(args.timeout);
    let paths = Paths::create(&args.data.data)?;
    let _lock = lock::take(&paths)?;
    let mut state = load_or_plan(env, args, &paths)?;
    state.save(&paths)?;
    configs::write_missing(&paths, &state)?;
    if state.shape.bucket {
        bucket::create(&paths.bucket())?;
    }
    services::wait_for_killed(env, &state).await;
    choose_mount(args, &mut state)?;
    if is_up(env, &mut state).await {
        out::say("already up");
        summary(&paths, &mut state);
        return Ok(());
    }
    let lifetime = Lifetime::Independent;
    let _started =
        services::start_servers(env, &paths, &mut state, lifetime, deadline, out::say).await?;
    let made = chains::ensure(env, &paths.cluster(), &state.shape, deadline).await?;
    if let Some(count) = made {
        let replicas = state.shape.replicas;
        out::say(&format!(
            "  {:<12} {count} created, {replicas} replicas each",
            "chains"
        ));
    }
    if state.shape.kv == KvBackend::Chains {
        chains::wait_for_namespace(env, &paths.cluster(), deadline).await?;
    }
    owner::take_top(env, &paths.cluster()).await?;
    start_mount(env, &paths, &mut state, deadline).await?;
    check::works(env, state.mount().address.as_ref(), CHECK_LIMIT).await?;
    if state.shape.bucket && made.is_some() {
        bucket::add(env, &paths.cluster()).await?;
    }
    let seconds = env.now().duration_since(begin).as_secs_f64();
    out::say(&format!("up after {seconds:.1} s"));
    summary(&paths, &mut state);
    Ok(())
}

fn check_store(args: &DevUpArgs) -> anyhow::Result<()> {
    if args.kv == Some(KvBackend::Fdb) {
        crate::serve::foundationdb_program().context("--kv fdb")?;
    }
    if args.meta.unwrap_or(1) > 1 && args.kv == Some(KvBackend::Embedded) {
        bail!(Usage(
            "--meta: --kv embedded supports only one metadata server; use --kv chains, --kv fdb, or --meta 1"
                .to_owned()
        ));
    }
    Ok(())
}

fn load_or_plan(env: &Env, args: &DevUpArgs, paths: &Paths) -> anyhow::Result<State> {
    if let Some(mut state) = State::load(paths)? {
        check_shape(args, &state.shape)?;
        let asked = std::path::absolute(&args.fdb_cluster_file)?;
        if let Some(fdb) = state.fdb.as_ref().filter(|it| {
            it.cluster_file != asked
                && args.fdb_cluster_file != meta::MetaConfig::default().fdb_cluster_file
        }) {
            bail!(
                "this cluster was created with --fdb-cluster-file {}; omit the option, or change `fdb_cluster_file` in the configuration of each \
                 metadata server",
                fdb.cluster_file.display()
            );
        }
        let transport = args.transport.unwrap_or(state.shape.transport);
        if transport != state.shape.transport && state.mount().running().is_some() {
            bail!(
                "the cluster is mounted with --transport {}; run `penstock dev down` first to change that",
                state.shape.transport.word()
            );
        }
        state.shape.transport = transport;
        return Ok(state);
    }
    refuse_foreign(paths)?;
    let storage = args.storage.unwrap_or(3);
    let shape = Shape {
        storage,
        replicas: args.replicas.unwrap_or(3.min(storage)),
        meta: args.meta.unwrap_or(1),
        mgmtd: args.mgmtd.unwrap_or(1),
        chains: args.chains.unwrap_or(2 * storage),
        transport: args.transport.unwrap_or(Transport::Tcp),
        kv: args.kv.unwrap_or(KvBackend::Chains),
        bucket: args.bucket,
        protected: !args.open,
        trusted_network: args.trusted_network,
    };
    if shape.transport == Transport::Rdma && shape.protected && !shape.trusted_network {
        bail!(Usage(
            "--transport rdma: RDMA cannot be encrypted; add --trusted-network".to_owned()
        ));
    }
    if shape.replicas > storage {
        bail!(Usage(format!(
            "--replicas {}: each replica needs a separate storage node, and there are {storage}; use \
             --storage {} or fewer replicas",
            shape.replicas, shape.replicas
        )));
    }
    let mount = paths.mount();
    let mut state = State::new(paths, shape, services::plan(env, paths, &shape, &mount)?);
    if shape.kv == KvBackend::Fdb {
        state.fdb = Some(FdbLocation::new(env, &args.fdb_cluster_file)?);
    }
    Ok(state)
}

/// Returns an error if the directory contains other files, because it was probably chosen by
/// mistake.
fn refuse_foreign(paths: &Paths) -> anyhow::Result<()> {
    let entries = std::fs::read_dir(paths.root())
        .with_context(|| format!("cannot list {}", paths.root().display()))?;
    for entry in entries {
        let name = entry?.file_name();
        if name != "dev.lock" && name != "lost+found" {
            bail!(
                "{} is not empty and holds no cluster; choose an empty or a new directory with --data",
                paths.root().display()
            );
        }
    }
    Ok(())
}

fn check_shape(args: &DevUpArgs, shape: &Shape) -> anyhow::Result<()> {
    for (flag, asked, made) in [
        ("storage", args.storage, shape.storage),
        ("replicas", args.replicas, shape.replicas),
        ("meta", args.meta, shape.meta),
        ("mgmtd", args.mgmtd, shape.mgmtd),
        ("chains", args.chains, shape.chains),
    ] {
        if asked.is_some_and(|asked| asked != made) {
            bail!(
                "this cluster was created with --{flag} {made}, which cannot be changed; omit --{flag}, or \
                 create another cluster with another --data"
            );
        }
    }
    if args.kv.is_some_and(|kv| kv != shape.kv) {
        bail!(
            "this cluster was created with another --kv; omit --kv, or create another cluster with another --data"
        );
    }
    if args.open && shape.protected {
        bail!(
            "this cluster was created without --open; create another cluster with another --data"
        );
    }
    if args.trusted_network && !shape.trusted_network {
        bail!(
            "this cluster was created without --trusted-network; omit it, and run `penstock admin access encrypt names`"
        );
    }
    if args.bucket && !shape.bucket {
        bail!(
            "this cluster was created without --bucket; create another cluster with another --data"
        );
    }
    Ok(())
}

/// Uses the mount point from the command line, if there is one.
fn choose_mount(args: &DevUpArgs, state: &mut State) -> anyhow::Result<()> {
    let Some(asked) = &args.mount else {
        return Ok(());
    };
    if let Some(parent) = std::path::absolute(asked)?.parent() {
        std::fs::create_dir_all(parent)
            .with_context(|| format!("cannot create the directory {}", parent.display()))?;
    }
    let asked = mount_table::absolute(asked)
        .with_context(|| format!("cannot use the mount point {}", asked.display()))?;
    let mount = state.mount();
    if asked.as_os_str() == mount.address.as_str() {
        return Ok(());
    }
    if mount.running().is_some() {
        bail!(
            "the cluster is mounted at {}; run `penstock dev down` first to mount it at {}",
            mount.address,
            asked.display()
        );
    }
    mounting::refuse_foreign(&asked)?;
    mount.address = asked.display().to_string();
    Ok(())
}

/// Whether all services are ready and the file system is mounted.
async fn is_up(env: &Env, state: &mut State) -> bool {
    for service in &state.services {
        if service.running().is_none()
            || health::ask(env, &service.admin_address).await != health::Health::Ready
        {
            return false;
        }
    }
    let point = PathBuf::from(&state.mount().address);
    mount_table::mounted_at(&point).is_ok_and(|entry| entry.is_some())
}

async fn start_mount(
    env: &Env,
    paths: &Paths,
    state: &mut State,
    deadline: Instant,
) -> anyhow::Result<()> {
    let index = state.find("mount")?;
    let point = PathBuf::from(&state.services[index].address);
    let mut started = None;
    if state.services[index].running().is_none() {
        services::prepare_mount(env, &state.services[index]).await?;
        started = Some(services::start(paths, state, index, Lifetime::Independent)?);
    }
    let service = &state.services[index];
    services::wait_ready(env, service, started.as_ref(), deadline, out::say).await?;
    if mount_table::mounted_at(&point)?.is_none() {
        bail!(
            "the mount process runs, but nothing is mounted at {}; run `penstock dev kill mount`, then \
             `penstock dev up` again",
            point.display()
        );
    }
    out::say(&format!("  {:<12} ready", "mount"));
    Ok(())
}

fn summary(paths: &Paths, state: &mut State) {
    let data = paths.root().display().to_string();
    let shape = state.shape;
    let mount = &state.mount().address;
    out::say(&format!(
        "\nmounted at {mount}\n{} storage nodes, {} replicas of each chunk\n\n\
         next steps:\n\
         \x20 export PENSTOCK_DATA={data}\n\
         \x20 export PENSTOCK_CLUSTER={data}/cluster.toml\n\
         \x20 penstock dev status            show which services run\n\
         \x20 penstock status                show whether the cluster is healthy\n\
         \x20 penstock dev kill storage-1    simulate a crash; `penstock dev start storage-1` starts the node again\n\
         \x20 penstock dev down              stop the cluster; the data remains",
        shape.storage, shape.replicas
    ));
}
