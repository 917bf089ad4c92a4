//! The program `penstock`: all server roles, the mount, a whole cluster on one machine, and the
//! commands for operators.
//!
//! Exit codes are a stable interface: 0 success, 1 failure, 2 wrong usage (an unknown flag,
//! configuration key or name). Results are printed to standard output, everything else to standard
//! error.

mod admin;
mod args;
mod bench;
mod cluster;
mod command;
mod dev;
mod doctor;
mod error;
mod filesets;
mod invitation;
mod join;
mod manual;
mod mount;
mod mount_helper;
mod mount_log;

mod out;
mod ports;
mod serve;
mod top;
mod units;

use std::{os::unix::process::CommandExt as _, process::ExitCode};

use anyhow::Context as _;
use clap::Parser;
use common::{counts::Counting, env::Env};
use futures::future::LocalBoxFuture;

use crate::{
    command::{Args, Command},
    mount_helper::Call,
};

#[global_allocator]
static ALLOCATOR: Counting<mimalloc::MiMalloc> = Counting(mimalloc::MiMalloc);

fn main() -> ExitCode {
    let args = match mount_helper::rewrite(std::env::args_os().collect()) {
        Call::Own(args) => Args::parse_from(args),
        Call::Umount(args) => {
            let error = std::process::Command::new("umount").args(args).exec();
            out::warn(&format!("cannot run umount: {error}"));
            return ExitCode::from(error::FAILED);
        }
    };
    if args.new_session
        && let Err(error) = rustix::process::setsid()
    {
        // Harmless: the process only remains in its current session.
        out::warn(&format!("cannot start a new session: {error}"));
    }
    if let Some(parent) = args.end_with
        && let Err(error) = end_with(parent, &args.command)
    {
        out::warn(&error::text(&error));
        return ExitCode::from(error::FAILED);
    }
    let runtime = match common::env::start_runtime(workers_max(&args.command)) {
        Ok(runtime) => runtime,
        Err(error) => {
            out::warn(&error.to_string());
            return ExitCode::from(error::FAILED);
        }
    };
    // The box hides the type of the future. Otherwise the code of all commands is compiled three
    // times: once in each code generation unit with a part of `block_on` that polls it.
    let command: LocalBoxFuture<'_, _> = Box::pin(run(args.command));
    let ended = runtime.block_on(command);
    // Do not wait for blocked system calls, for example on a mount that hangs.
    runtime.shutdown_background();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.is::<error::SaidElsewhere>() {
                out::warn(&error::text(&error));
            }
            ExitCode::from(error::exit_code(&error))
        }
    }
}

/// The most worker threads that a command has work for (protocol HS8).
fn workers_max(command: &Command) -> usize {
    match command {
        // The other half of the processors is for the servers that the benchmark starts.
        Command::Bench(_) => dev::share_of_processors(2).unwrap_or(1),
        Command::Meta(_) | Command::Storage(_) => role::WORKERS_MAX,
        Command::Mount(args) if args.serve => role::WORKERS_MAX.min(16 * common::host::size()),
        Command::Mgmtd(_) => 8,
        _ => 2,
    }
}

/// Makes the kernel end this process when its parent process ends.
fn end_with(parent: u32, command: &Command) -> anyhow::Result<()> {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};
    let signal = match command {
        // It has data that programs have written (protocol DU12). With other holders, it must not
        // unmount, and they have that data.
        Command::Mount(args) if args.serve && args.holders.is_none() => Signal::TERM,
        _ => Signal::KILL,
    };
    set_parent_process_death_signal(Some(signal)).context("tie this process to its caller")?;
    let now = getppid().map(|pid| pid.as_raw_nonzero().get().unsigned_abs());
    anyhow::ensure!(now == Some(parent), "process {parent} has already ended");
    Ok(())
}

async fn run(command: Command) -> anyhow::Result<()> {
    let env = Env::real();
    match command {
        Command::Dev(args) => dev::run(&env, args).await,
        Command::Status(args) => admin::status::run(&env, &args).await,
        Command::Doctor(args) => doctor::run(&env, &args).await,
        Command::Top(args) => top::run(&env, &args).await,
        Command::Admin(args) => admin::run(&env, &args).await,
        Command::Sync(args) => filesets::sync::run(&env, &args).await,
        Command::Snapshot(args) => filesets::snapshot(&env, &args).await,
        Command::Clone(args) => filesets::clone(&env, &args).await,
        Command::Trash(args) => filesets::trash(&env, &args).await,
        Command::Fileset(args) => filesets::fileset(&env, &args).await,
        Command::Bench(args) => bench::run(&env, args).await,
        Command::Mount(args) => mount::mount(&env, args).await,
        Command::Umount(args) => mount::umount(&env, &args).await,
        Command::Mgmtd(args) => serve::mgmtd(&env, &args).await,
        Command::Meta(args) => serve::meta(&env, &args).await,
        Command::Storage(args) => serve::storage(&env, &args).await,
        Command::Mover(args) => serve::mover(&env, &args).await,
        Command::Completions { shell } => manual::print_completions(shell),
        Command::Man { directory } => manual::write_pages(&directory),
    }
}
