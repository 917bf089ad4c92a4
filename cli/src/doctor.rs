//! `penstock doctor`: tries what Penstock needs of this machine (protocol HS18, HS19).

mod accept;
mod bundle;
mod encryption;
mod finding;
mod host;
mod servers;

use std::path::PathBuf;

use clap::{Args as ClapArgs, ValueEnum};
use common::env::Env;

use self::finding::Verdict;
pub(crate) use self::host::require_for_mount;
use crate::{
    cluster::{self, ClusterArgs},
    error::{FAILED, SaidElsewhere},
    out,
};

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
Run it as the user and with the limits that the server or the mount will have. It needs no cluster.
If it finds a cluster file, it also connects to every server.

Examples:
  penstock doctor                                   all checks
  penstock doctor --role storage --disk /srv/nvme0  before a storage node joins
  penstock doctor --accept /mnt                     write, verify and time a minute of I/O
  penstock doctor --bundle report.txt               collect what a bug report needs

JSON: a list of {check, verdict, found, remedy}; the verdict is ok, warning or failure.
Exit codes: 0 no check has failed, or the bundle is written; 1 otherwise.")]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Check only what this role needs.
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// A disk of a storage node to check. Can be repeated.
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
    /// The cluster file of FoundationDB, to check that it uses TLS [default: that of the metadata
    /// server of this machine].
    #[arg(long, value_name = "FILE", env = "FDB_CLUSTER_FILE")]
    fdb_cluster_file: Option<PathBuf>,
    /// Also write, verify and time a temporary file in this directory of a mount, and name slow
    /// storage nodes.
    #[arg(long, value_name = "DIR")]
    accept: Option<PathBuf>,
    /// How long --accept runs.
    #[arg(long, value_name = "N", default_value_t = 60, requires = "accept")]
    seconds: u32,
    /// Write the results into this new text file, with versions, status, events, settings, metrics
    /// and local logs. It has no keys and no content of files.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    Mount,
    Storage,
    Meta,
    Mgmtd,
    Mover,
}

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &DoctorArgs) -> anyhow::Result<()> {
    let is_for = |role| args.role.is_none_or(|it| it == role);
    let mut findings = host::of_all_roles();
    if is_for(Role::Mount) {
        findings.extend(host::of_mount());
    }
    if is_for(Role::Storage) {
        findings.push(host::io_uring());
    }
    findings.extend(args.disk.iter().flat_map(|disk| host::of_disk(disk)));
    findings.extend(host::of_cards(env).await);
    let file = cluster::file(&args.cluster);
    if let Ok(file) = &file {
        findings.extend(servers::reach(env, file).await);
        findings.extend(encryption::of_cluster(env, file).await);
    }
    if is_for(Role::Meta) {
        findings.extend(encryption::of_foundationdb(args.fdb_cluster_file.clone()));
    }
    if let Some(directory) = &args.accept {
        findings.extend(accept::run(env, directory, args.seconds).await?);
    }
    let text = Vec::from_iter(findings.iter().map(ToString::to_string)).join("\n");
    if args.json {
        out::json(&findings)?;
    } else {
        out::say(&text);
    }
    if let Some(path) = &args.bundle {
        return bundle::write(env, path, text, file.ok().as_deref()).await;
    }
    let has_failed = findings.iter().any(|it| it.verdict == Verdict::Failure);
    anyhow::ensure!(!has_failed, SaidElsewhere(FAILED));
    Ok(())
}
