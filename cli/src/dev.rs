//! `penstock dev`: runs a whole cluster on this machine, with one process per service.
//!
//! All files of a cluster are below one directory. `dev.json` there lists its services and their
//! processes. A process is identified by its id and its start time, so that a signal never reaches
//! another process that got the same id later. A lock file ensures that only one `dev` command runs
//! at a time.

mod bucket;
mod chains;
mod check;
mod configs;
mod control;
mod down;
mod keys;
mod lock;
mod mounting;
mod owner;
mod paths;
mod process;
mod services;
mod state;
mod status;
pub(crate) mod temporary;
mod up;

use common::env::Env;

pub(crate) use self::process::share_of_processors;
use crate::args::{DevArgs, DevCommand};

/// Runs one `dev` command.
pub(crate) async fn run(env: &Env, args: DevArgs) -> anyhow::Result<()> {
    match args.command {
        DevCommand::Up(args) => up::run(env, &args).await,
        DevCommand::Status { data, json } => status::run(env, &data.data, json).await,
        DevCommand::Kill { name, signal, data } => {
            control::kill(env, &data.data, &name, &signal).await
        }
        DevCommand::Start { name, data } => control::start(env, &data.data, &name).await,
        DevCommand::Down { data } => down::run(env, &data.data).await,
    }
}
