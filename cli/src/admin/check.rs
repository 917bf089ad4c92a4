//! `penstock admin check`: checks the namespace, the files and their replicas while the cluster is
//! used (protocol CK1 to CK5).
//!
//! Programs change all of these meanwhile, so the first look only finds suspects. A finding is what
//! a second look confirms.
//!
//! | file | contents |
//! | --- | --- |
//! | `namespace` | reads all records, and checks their invariants |
//! | `chains` | reads the lists of chunks of all replicas, and compares them |
//! | `confirm` | the second looks |

mod chains;
mod confirm;
mod namespace;

use std::collections::BTreeSet;

use anyhow::Context as _;
use clap::Args as ClapArgs;
use client::Client;
use serde::Serialize;
use types::{
    id::{ChainId, InodeId, ROOT_INODE},
    rpc::{
        meta::{CorrectCounter, Correction, MarkLacking, MarkLackingRequest},
        mgmtd::GetOverview,
    },
};

use super::file::{ask, find};
use crate::{
    cluster::Cluster,
    error::{FAILED, SaidElsewhere},
    out,
};

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Without --repair, this changes nothing. It checks the invariants and counters of the namespace, compares
each file with its chunks, and compares the version, length and checksum of each chunk among its serving
replicas. It also finds chunks that belong to no file, and targets that the map lacks. Files that are open
for writing are not compared with their chunks. Large tables go to temporary files in $TMPDIR or /var/tmp.

Examples:
  penstock admin check
  penstock admin check /teams/vision --data
  penstock admin check --repair
  penstock admin check --json     {files, chunks, unchecked_chains, problems: [{kind, inode, path, text}]}

Exit codes: 0 nothing was found; 1 there are findings, or a chain did not answer; 2 wrong usage.")]
pub(crate) struct CheckArgs {
    /// Check only the files below this path, which starts at the root of the file system. The
    /// namespace is read completely anyway.
    path: Option<String>,
    /// Also read all data on all replicas, and verify its checksums. The nodes repair damaged
    /// chunks from other replicas.
    #[arg(long)]
    data: bool,
    /// Mark the files that lack chunks for `penstock admin file lost`, and correct counters. This
    /// deletes no data.
    #[arg(long)]
    repair: bool,
}

/// What is wrong. The names are a stable interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    Namespace,
    Counter,
    MissingChunks,
    MissingShards,
    LostStripes,
    BehindEnd,
    ReplicasDiffer,
    DamagedChunk,
    OutsideLayout,
    Orphan,
    UnknownTarget,
    WorkFailing,
}

impl Kind {
    fn remedy(self) -> &'static str {
        match self {
            Self::Namespace => {
                "copy the files that matter, and restore a backup or remove the tree; please report this as a bug"
            }
            Self::WorkFailing => "the server repeats the work, so remove the cause",
            Self::Counter => "penstock admin check --repair",
            Self::MissingChunks => {
                "write the file again, or read zeros there: penstock admin file accept-loss PATH"
            }
            Self::MissingShards => {
                "the next scrub decodes them; a storage node begins one a minute after its start"
            }
            Self::LostStripes => "write the file again; until then, reads of these stripes get EIO",
            Self::BehindEnd => {
                "copy the file and remove the old one, or these bytes may appear when it grows"
            }
            Self::ReplicasDiffer => {
                "compare the file with another copy, and write it again; `penstock admin disk check` examines the disks"
            }
            Self::DamagedChunk => {
                "run this command again; if the chunk is still damaged, no replica could repair it, so write the file again"
            }
            Self::OutsideLayout => "penstock admin file orphans --remove",
            Self::Orphan => {
                "if they are not the data of files that a restore has lost: penstock admin file orphans --remove --unknown"
            }
            Self::UnknownTarget => {
                "nothing uses it; to free its space, drain the disk, empty it, and run `penstock admin disk init`"
            }
        }
    }
}

/// What can be done about a finding.
#[derive(Clone, Debug)]
enum Cure {
    None,
    Correct(Correction),
    /// The file had this time of change.
    Mark(u64),
    /// The chunk with this index on this chain, or all chunks of the file there.
    Remove(Vec<(ChainId, Option<u32>)>),
}

/// A finding. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Problem {
    kind: Kind,
    inode: Option<InodeId>,
    path: Option<String>,
    text: String,
    remedy: &'static str,
    repaired: bool,
    #[serde(skip)]
    cure: Cure,
}

impl Problem {
    fn new(kind: Kind, inode: Option<InodeId>, text: String, cure: Cure) -> Self {
        Self {
            kind,
            inode,
            path: None,
            text,
            remedy: kind.remedy(),
            repaired: false,
            cure,
        }
    }
}

/// A removed file that is still open. That is no problem, but it takes space. The JSON form is a
/// stable interface.
#[derive(Debug, Serialize)]
struct Kept {
    inode: InodeId,
    bytes: u64,
    clients: Vec<String>,
}

/// The result. The JSON form is a stable interface.
#[derive(Debug, Default, Serialize)]
struct Report {
    files: u64,
    chunks: u64,
    unchecked_chains: BTreeSet<ChainId>,
    /// False on FoundationDB, which cannot be read at one version.
    has_sums: bool,
    problems: Vec<Problem>,
    kept: Vec<Kept>,
}

/// Runs the command.
pub(super) async fn run(cluster: &Cluster, args: &CheckArgs, json: bool) -> anyhow::Result<()> {
    let checked = cluster.with_client(async |client| {
        let top = match &args.path {
            Some(path) => find(client, path).await?.id,
            None => ROOT_INODE,
        };
        let mut report = confirm::check(cluster, client, top, args.data).await?;
        for check in cluster.ask::<GetOverview>(&()).await?.checks {
            if check.id == types::health::Kind::WorkFailing.id() {
                report.problems.push(Problem::new(
                    Kind::WorkFailing,
                    None,
                    check.text,
                    Cure::None,
                ));
            }
        }
        for problem in report.problems.iter_mut().filter(|_| args.repair) {
            problem.repaired = repair(client, problem)
                .await
                .with_context(|| format!("repair this: {}", problem.text))?;
        }
        Ok(report)
    });
    let report = checked.await?;
    if json {
        out::json(&report)?
    } else {
        print(&report)
    }
    if report.problems.is_empty() && report.unchecked_chains.is_empty() {
        Ok(())
    } else {
        Err(SaidElsewhere(FAILED).into())
    }
}

async fn repair(client: &Client, problem: &Problem) -> anyhow::Result<bool> {
    Ok(match (&problem.cure, problem.inode) {
        (Cure::Correct(correction), _) => ask::<CorrectCounter>(client, correction)
            .await
            .map(|()| true)?,
        (&Cure::Mark(ctime_ns), Some(inode)) => {
            let path = problem.path.clone().unwrap_or_default().into_bytes();
            ask::<MarkLacking>(
                client,
                &MarkLackingRequest {
                    inode,
                    ctime_ns,
                    path,
                },
            )
            .await?
        }
        _ => false,
    })
}

/// Runs `penstock admin file orphans --remove`.
pub(super) async fn remove_orphans(
    cluster: &Cluster,
    client: &Client,
    with_unknown: bool,
    json: bool,
) -> anyhow::Result<()> {
    let report = confirm::check(cluster, client, ROOT_INODE, false).await?;
    let (mut removed, mut left) = (0, 0);
    for problem in &report.problems {
        let (Cure::Remove(chunks), Some(inode)) = (&problem.cure, problem.inode) else {
            continue;
        };
        if problem.kind == Kind::Orphan && !with_unknown {
            left += 1;
            continue;
        }
        for (chain, index) in chunks {
            let indices = index.map_or(0..=u32::MAX, |index| index..=index);
            let done = match problem.kind {
                // It may be a sealed layer.
                Kind::Orphan => client.storage.remove_file(*chain, inode).await,
                _ => {
                    client
                        .storage
                        .remove_some_from(*chain, inode, indices)
                        .await
                }
            };
            removed +=
                done.with_context(|| format!("remove chunks of inode {inode} from chain {chain}"))?;
        }
    }
    match (json, left) {
        (true, _) => out::json(&serde_json::json!({"removed_chunks": removed, "unknown": left}))?,
        (false, 0) => out::say(&format!("removed {removed} chunks")),
        (false, _) => out::say(&format!(
            "removed {removed} chunks; those of {left} unknown files stay, unless you add --unknown"
        )),
    }
    anyhow::ensure!(
        report.unchecked_chains.is_empty(),
        "{} chains did not answer; run this again later",
        report.unchecked_chains.len()
    );
    Ok(())
}

fn print(report: &Report) {
    for problem in &report.problems {
        // Users choose the names.
        let path = problem
            .path
            .as_ref()
            .map(|path| format!("{}: ", path.escape_debug()));
        out::say(&format!(
            "{:<16} {}{}",
            super::word(&problem.kind),
            path.unwrap_or_default(),
            problem.text
        ));
        out::say(&match (problem.repaired, problem.kind) {
            (true, Kind::Counter) => format!("{:16} corrected", ""),
            (true, _) => format!("{:16} marked as lost; {}", "", problem.remedy),
            (false, _) => format!("{:16} {}", "", problem.remedy),
        });
    }
    for Kept {
        inode,
        bytes,
        clients,
    } in &report.kept
    {
        let (size, clients) = (out::bytes(*bytes), clients.join(", "));
        out::say(&format!(
            "{:<16} inode {inode} ({size}) is removed, but still open on {clients}",
            "note"
        ));
    }
    if !report.has_sums {
        out::say(&format!(
            "{:<16} counters are not checked, because FoundationDB cannot be read at one version",
            "note"
        ));
    }
    if !report.unchecked_chains.is_empty() {
        let chains = common::text::some_of(report.unchecked_chains.iter().map(ToString::to_string));
        out::say(&format!(
            "NOT CHECKED      these chains did not answer, so their files may have more problems: {chains}"
        ));
    }
    let Report { files, chunks, .. } = report;
    out::say(&format!(
        "checked {files} files and {chunks} chunks: {} problems",
        report.problems.len()
    ));
}
