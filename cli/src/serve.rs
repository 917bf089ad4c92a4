//! Runs the server of one role: reads its configuration, starts logging, and serves until SIGTERM or Ctrl-C.

use std::{os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use anyhow::{Context as _, bail};
use common::{
    config::{self, ConfigError},
    descriptors,
    env::Env,
    logging::{self, LogFormat},
    private,
};
use meta::MetaConfig;
use mgmtd::MgmtdConfig;
use role::Settings;
use storage::StorageConfig;
use types::access::Role;

use crate::{
    args::{MgmtdArgs, ServeArgs},
    error::Usage,
    join, out,
};

/// The program of the mover. It is a program of its own, because its libraries take longer to compile than all others.
const MOVER: &str = "penstock-mover";

/// Runs a cluster manager.
pub(crate) async fn mgmtd(env: &Env, args: &MgmtdArgs) -> anyhow::Result<()> {
    join::found(args)?;
    let Some((mut config, settings)) = configure::<MgmtdConfig>(&args.serve)? else {
        return Ok(());
    };
    config.bootstrap = args.bootstrap;
    serve(env, config, settings).await
}

/// Runs a metadata server.
pub(crate) async fn meta(env: &Env, args: &ServeArgs) -> anyhow::Result<()> {
    join::prepare(env, Role::Meta, args).await?;
    match configure::<MetaConfig>(args)? {
        Some((config, settings)) => serve(env, config, settings).await,
        None => Ok(()),
    }
}

/// Runs a storage node.
pub(crate) async fn storage(env: &Env, args: &ServeArgs) -> anyhow::Result<()> {
    join::prepare(env, Role::Storage, args).await?;
    match configure::<StorageConfig>(args)? {
        Some((config, settings)) => serve(env, config, settings).await,
        None => Ok(()),
    }
}

/// Replaces this process by a mover.
pub(crate) async fn mover(env: &Env, args: &ServeArgs) -> anyhow::Result<()> {
    join::prepare(env, Role::Mover, args).await?;
    let program = std::env::current_exe().context("find this program")?;
    let program = program.with_file_name(MOVER);
    if !program.exists() {
        bail!(
            "the mover is a program of its own, and {} does not exist; build it with `cargo build --release --package penstock-mover`",
            program.display()
        );
    }
    let mut command = Command::new(&program);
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
    Ok(role::run(env, config, settings).await?)
}

/// The configuration file of a server.
fn file(args: &ServeArgs) -> Option<PathBuf> {
    let below = args.data.as_ref().map(|dir| dir.join(join::CONFIG));
    args.config.clone().or(below)
}

/// Reads the configuration of a server. Returns `None` if the command was only to print it.
fn configure<R: role::Role>(args: &ServeArgs) -> anyhow::Result<Option<(R, Settings<R>)>> {
    let file = file(args);
    let (config, settings) = match Settings::<R>::load(file.as_deref()) {
        Ok(loaded) => loaded,
        Err(error @ ConfigError::Read { .. }) => {
            return Err(error).context(
                "--print-config shows what such a file holds; a new server of a protected cluster needs --join",
            );
        }
        Err(
            error @ (ConfigError::UnknownKey { .. }
            | ConfigError::Removed { .. }
            | ConfigError::Invalid(_)),
        ) => {
            return Err(Usage(format!("{}: {error}", file.unwrap_or_default().display())).into());
        }
    };
    if args.print_config {
        out::say(config::print(&config).trim_end());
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
