//! Runs the server of one role: reads its configuration, starts logging, and serves until SIGTERM
//! or Ctrl-C.

use std::{
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, bail};
use common::{
    config::{self, ConfigError},
    descriptors,
    env::Env,
    logging::{self, LogFormat},
    private,
};
use meta::{KvKind, MetaConfig};
use mgmtd::MgmtdConfig;
use role::Settings;
use storage::StorageConfig;
use types::access::Role;

use crate::{
    args::{MgmtdArgs, ServeArgs, StorageArgs},
    error::Usage,
    join, out,
};

/// The program of the mover. It is a program of its own, because its libraries take longer to
/// compile than all others.
const MOVER: &str = "penstock-mover";
/// The program of a metadata server on FoundationDB. It does not start without the client library.
const META_FDB: &str = "penstock-meta-fdb";

/// Runs a cluster manager.
pub(crate) async fn mgmtd(env: &Env, args: &MgmtdArgs) -> anyhow::Result<()> {
    join::check_format::<MgmtdConfig>(&args.serve)?;
    if args.recover {
        return join::manager::recover(env, args).await;
    }
    if args.serve.join.is_some() && !args.bootstrap {
        join::prepare(env, Role::Mgmtd, &args.serve).await?
    } else {
        join::manager::found(args)?
    }
    join::options::store(Role::Mgmtd, &args.serve, None)?;
    let Some((mut config, settings)) = configure::<MgmtdConfig>(&args.serve)? else {
        return Ok(());
    };
    config.bootstrap = args.bootstrap;
    config.trusted_network |= args.trusted_network;
    if let Some(dir) = &args.serve.data {
        config.bootstrap |= join::manager::take_order_to_found(dir);
        join::manager::enter_group(env, dir, &config)?;
    }
    serve(env, config, settings).await
}

/// Runs a metadata server.
pub(crate) async fn meta(env: &Env, args: &ServeArgs) -> anyhow::Result<()> {
    join::check_format::<MetaConfig>(args)?;
    join::prepare(env, Role::Meta, args).await?;
    join::options::store(Role::Meta, args, None)?;
    match configure::<MetaConfig>(args)? {
        Some((config, _)) if config.kv == KvKind::Fdb => replace_by(&foundationdb_program()?, args),
        Some((config, settings)) => serve(env, config, settings).await,
        None => Ok(()),
    }
}

/// The program of a metadata server on FoundationDB, if it can start.
pub(crate) fn foundationdb_program() -> anyhow::Result<PathBuf> {
    let program = program("a metadata server on FoundationDB", META_FDB)?;
    let tried = Command::new(&program).arg("--print-config").output();
    let tried = tried.with_context(|| format!("start {}", program.display()))?;
    if !tried.status.success() {
        bail!(
            "{}; install FoundationDB's package foundationdb-clients, with the minor version of the cluster (7.3 or newer), or name the \
             directory of libfdb_c.so in LD_LIBRARY_PATH",
            String::from_utf8_lossy(&tried.stderr).trim_end()
        );
    }
    Ok(program)
}

/// Runs a storage node.
pub(crate) async fn storage(env: &Env, args: &StorageArgs) -> anyhow::Result<()> {
    join::check_format::<StorageConfig>(&args.serve)?;
    join::prepare(env, Role::Storage, &args.serve).await?;
    join::options::store(Role::Storage, &args.serve, Some(args))?;
    match configure::<StorageConfig>(&args.serve)? {
        Some((config, settings)) => serve(env, config, settings).await,
        None => Ok(()),
    }
}

/// Replaces this process by a mover.
pub(crate) async fn mover(env: &Env, args: &ServeArgs) -> anyhow::Result<()> {
    join::prepare(env, Role::Mover, args).await?;
    join::options::store(Role::Mover, args, None)?;
    if args.no_start {
        Ok(())
    } else {
        replace_by(&program("the mover", MOVER)?, args)
    }
}

/// The file of a program that lies beside this one.
fn program(description: &str, name: &str) -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe()
        .context("find this program")?
        .with_file_name(name);
    if !program.exists() {
        bail!(
            "{description} is a program of its own, and {} does not exist; build it with `scripts/build {name}`",
            program.display()
        );
    }
    Ok(program)
}

fn replace_by(program: &Path, args: &ServeArgs) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    if let Some(config) = file(args) {
        command.arg("--config").arg(config);
    }
    if args.print_config {
        command.arg("--print-config");
    }
    let error = command.exec();
    Err(error).with_context(|| format!("start {}", program.display()))
}

/// Serves until the process gets a signal to end.
async fn serve<R: role::Role>(env: &Env, config: R, settings: Settings<R>) -> anyhow::Result<()> {
    let (filter, format) = config.logging();
    start_logging(filter, format)?;
    // Aligned buffers come from glibc, whose heap they fragment: a metadata server grew with each
    // image that it wrote. Mappings of their own are returned when they are freed (mallopt(3)).
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers, and only changes where later allocations come from.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 32 << 10)
    };
    Ok(role::run(env, config, settings).await?)
}

/// The configuration file of a server.
fn file(args: &ServeArgs) -> Option<PathBuf> {
    let below = args.data.as_ref().map(|dir| dir.join(join::CONFIG));
    args.config.clone().or(below)
}

/// Reads the configuration of a server. Returns `None` if the command was only to print it, or to
/// prepare its directory.
fn configure<R: role::Role>(args: &ServeArgs) -> anyhow::Result<Option<(R, Settings<R>)>> {
    let file = file(args);
    let (config, settings) = match Settings::<R>::load(file.as_deref()) {
        Ok(loaded) => loaded,
        Err(error @ ConfigError::Read { .. }) => {
            return Err(error).context(
                "--print-config shows what such a file holds; a new server of a protected cluster needs --join",
            );
        }
        Err(error @ (ConfigError::UnknownKey { .. } | ConfigError::Invalid(_))) => {
            return Err(Usage(format!("{}: {error}", file.unwrap_or_default().display())).into());
        }
    };
    if args.print_config {
        out::say(config::print(&config).trim_end());
        return Ok(None);
    }
    if args.no_start {
        return Ok(None);
    }
    private::restrict_new_files();
    descriptors::raise_limit();
    Ok(Some((config, settings)))
}

/// Starts logging. An invalid filter is an error of usage.
pub(crate) fn start_logging(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    logging::init(filter, format)
        .map_err(|error| Usage(format!("log: `{filter}` is not a log filter: {error}")).into())
}
