//! `penstock admin namespace`: moves the namespace between the chains and FoundationDB.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, ensure};
use clap::{Subcommand, ValueEnum};
use meta::{MetaConfig, config::KvKind, offline::Job};

use crate::out;

#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceVerb {
    /// Test whether a metadata server can move to FoundationDB, and estimate the time.
    #[command(after_help = "\
Set `fdb_cluster_file` and `fdb_prefix` in the config.toml of each metadata server, and run this
on each before you stop any. It changes nothing.

Example:
  penstock admin namespace check /var/lib/penstock/meta")]
    Check {
        /// The directory of a metadata server, or its configuration file.
        dir: PathBuf,
    },
    /// Move the namespace to FoundationDB, or back to the chains. The data of files is not copied.
    #[command(after_help = "\
Unmount, and stop all metadata servers. Run this as the user and with the directory of the one that
stopped last. Managers and storage nodes must run. `fdb_cluster_file` and `fdb_prefix` in its
config.toml name the store in FoundationDB; as a target, it must be empty.

The command sets `kv` in that file. Set it on the other metadata servers too, and start them. If the
command is interrupted, repeat it, or return to the source with --cancel.

Example: penstock admin namespace move --to fdb /var/lib/penstock/meta")]
    Move {
        /// The directory of a stopped metadata server, or its configuration file.
        dir: PathBuf,
        /// The new store.
        #[arg(long, required_unless_present = "cancel")]
        to: Option<Store>,
        /// Give up a move that has not finished.
        #[arg(long, conflicts_with = "to")]
        cancel: bool,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Store {
    /// FoundationDB, where all metadata servers serve.
    Fdb,
    /// The chains, where one serves.
    Chains,
}

/// Runs one verb.
pub(crate) fn run(verb: &NamespaceVerb, json: bool) -> anyhow::Result<()> {
    let (dir, to) = match verb {
        NamespaceVerb::Move { dir, to, .. } => (dir, to),
        NamespaceVerb::Check { dir } => {
            let config = config_of(dir)?;
            ensure!(
                !matches!(config.kv, KvKind::Fdb),
                "this server uses FoundationDB already"
            );
            ensure!(
                config.data.join("kv").is_dir(),
                "{} has no store that this user can read",
                config.data.display()
            );
            run_job(config, Job::Check)?;
            return if json {
                out::json(&serde_json::json!({ "can_move": true }))
            } else {
                Ok(())
            };
        }
    };
    let (job, kv) = match to {
        Some(Store::Fdb) => (Job::MoveToFdb, Some("fdb")),
        Some(Store::Chains) => (Job::MoveToChains, Some("embedded")),
        None => (Job::Cancel, None),
    };
    run_job(config_of(dir)?, job)?;
    if let Some(kv) = kv {
        let edited = common::config::edit(&file_of(dir), |file| {
            file["kv"] = toml_edit::value(kv);
            file["embedded"]["sync"] = toml_edit::value("chains");
        });
        edited.with_context(|| format!("the namespace has moved; set `kv = \"{kv}\"`"))?;
    }
    match kv {
        _ if json => return out::json(&serde_json::json!({ "kv": kv })),
        Some(kv) => out::say(&format!(
            "the namespace has moved; set `kv = \"{kv}\"` on the other metadata servers too, and start all"
        )),
        None => out::say("no move is under way any more; start this metadata server first"),
    }
    Ok(())
}

fn file_of(dir: &Path) -> PathBuf {
    if dir.is_file() {
        dir.to_owned()
    } else {
        dir.join("config.toml")
    }
}

pub(super) fn config_of(dir: &Path) -> anyhow::Result<MetaConfig> {
    Ok(common::config::load(&file_of(dir))?)
}

/// Runs a job in the program that has the client of FoundationDB.
pub(super) fn run_job(mut config: MetaConfig, job: Job) -> anyhow::Result<()> {
    config.kv = KvKind::Fdb;
    let mut command = Command::new(crate::serve::foundationdb_program()?);
    let ended = command
        .arg("--job")
        .arg(serde_json::to_string(&(config, job))?)
        .status()?;
    ensure!(
        ended.success(),
        "the command has not finished, and can be repeated"
    );
    Ok(())
}
