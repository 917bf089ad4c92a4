//! The program `penstock-mover`, which `penstock mover` starts. It is a program of its own, because its libraries take longer to compile than
//! all others (docs/internals/adr/0043).

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::{Context as _, bail};
use common::{
    config::{self, ConfigError},
    descriptors,
    env::Env,
    logging, private,
};
use mover::MoverConfig;
use role::{Role as _, Settings};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str =
    "usage: penstock-mover [--print-config] [--config FILE]; see `penstock mover --help`";

fn main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    let ended = runtime
        .context("cannot start")
        .and_then(|runtime| runtime.block_on(run()));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("penstock: {error:#}");
            match error.downcast_ref::<ConfigError>() {
                Some(
                    ConfigError::UnknownKey { .. }
                    | ConfigError::Removed { .. }
                    | ConfigError::Invalid(_),
                ) => ExitCode::from(2),
                Some(ConfigError::Read { .. }) | None => ExitCode::FAILURE,
            }
        }
    }
}

async fn run() -> anyhow::Result<()> {
    let (mut file, mut prints) = (None, false);
    let mut arguments = std::env::args_os().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.to_str() {
            Some("--print-config") => prints = true,
            Some("--config") => file = arguments.next().map(PathBuf::from),
            _ => bail!(USAGE),
        }
    }
    if file.is_none() && !prints {
        bail!(USAGE);
    }
    let loaded = Settings::<MoverConfig>::load(file.as_deref());
    let (config, settings) =
        loaded.with_context(|| file.unwrap_or_default().display().to_string())?;
    if prints {
        let text = config::print(&config);
        return std::io::stdout()
            .write_all(text.as_bytes())
            .context("print the configuration");
    }
    private::restrict_new_files();
    descriptors::raise_limit();
    let (filter, format) = config.logging();
    logging::init(filter, format)
        .with_context(|| format!("log: `{filter}` is not a log filter"))?;
    role::run(&Env::real(), config, settings).await?;
    Ok(())
}
