//! The `main` function of a server that is a program of its own. `penstock` starts such a program
//! in its place.

use std::{error::Error, io::Write as _, path::PathBuf, process::ExitCode};

use common::{
    config::{self, ConfigError},
    descriptors,
    env::Env,
    logging, private,
};

use crate::{
    role::Role,
    run::{Serve, run_with},
    settings::Settings,
};

/// The exit code for wrong arguments or settings.
const USAGE: u8 = 2;

/// Why the program ends: its exit code and its message.
struct Failure(u8, String);

impl Failure {
    fn new(action: &str, error: &dyn Error) -> Self {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        let texts = causes.map(ToString::to_string);
        let texts: Vec<String> = (!action.is_empty())
            .then(|| action.to_owned())
            .into_iter()
            .chain(texts)
            .collect();
        Self(1, texts.join(": "))
    }
}

/// Reads the arguments and the configuration, and runs the server that `serve` starts.
pub fn main<R: Role>(serve: Serve<R>) -> ExitCode {
    let runtime =
        common::env::start_runtime(crate::WORKERS_MAX).map_err(|error| Failure::new("", &error));
    match runtime.and_then(|runtime| runtime.block_on(run(serve))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(code, message)) => {
            eprintln!("penstock: {message}");
            ExitCode::from(code)
        }
    }
}

async fn run<R: Role>(serve: Serve<R>) -> Result<(), Failure> {
    let usage = || {
        let text = format!(
            "the options are --config FILE and --print-config; see `penstock {} --help`",
            R::NAME
        );
        Failure(USAGE, text)
    };
    let (mut file, mut prints) = (None, false);
    let mut arguments = std::env::args_os().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.to_str() {
            Some("--print-config") => prints = true,
            Some("--config") => file = arguments.next().map(PathBuf::from),
            _ => return Err(usage()),
        }
    }
    if file.is_none() && !prints {
        return Err(usage());
    }
    let (config, settings) = Settings::<R>::load(file.as_deref()).map_err(|error| {
        let Failure(code, text) =
            Failure::new(&file.unwrap_or_default().display().to_string(), &error);
        match error {
            ConfigError::Read { .. } => Failure(code, text),
            _ => Failure(USAGE, text),
        }
    })?;
    if prints {
        let written = std::io::stdout().write_all(config::print(&config).as_bytes());
        return written.map_err(|error| Failure::new("print the configuration", &error));
    }
    private::restrict_new_files();
    descriptors::raise_limit();
    let (filter, format) = config.logging();
    let started = logging::init(filter, format);
    started.map_err(|error| {
        Failure(
            USAGE,
            format!("log: `{filter}` is not a log filter: {error}"),
        )
    })?;
    let ended = run_with(&Env::real(), config, settings, serve).await;
    ended.map_err(|error| Failure::new("", &error))
}
