//! `penstock admin quota`, and the verbs of `penstock admin file` for cache directories
//! (protocol QU1 to QU4, TR6).

use std::time::Duration;

use anyhow::bail;
use clap::{Args as ClapArgs, Subcommand};
use client::Client;
use types::{
    limit::{LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{GetLimits, ListLimits, SetLimitsRequest},
    status::StatusCode,
    user::Identity,
};

use super::{ask, find};
use crate::{out, units};

/// The time between two lines about the progress of a count.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaVerb {
    /// Limit the bytes and the number of files in a directory and everything below it.
    Set(QuotaSetArgs),
    /// Show all quotas, and how much of each is used.
    #[command(after_help = "\
Users see their quota with `df DIR` and `df -i DIR`.

Examples:
  penstock admin quota list
  penstock admin quota list --json     [{id: {kind, top}, limits: {bytes, files, path, ...}, used: {bytes, files}, ...}]")]
    List,
    /// Remove the quota of a directory. Its files stay.
    #[command(after_help = "Example:\n  penstock admin quota remove /teams/vision")]
    Remove {
        /// The path of the directory, starting at the root of the file system.
        path: String,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(
    group = clap::ArgGroup::new("limits").required(true).multiple(true).args(["bytes", "files"]),
    after_help = "\
A program that would exceed a limit gets the error \"Disk quota exceeded\" (EDQUOT). Bytes are the
data of the files: holes and replicas do not count. Directories and symlinks count as files. A
limit that you do not name stays as it is.

The first command on a directory counts its content, while programs continue to use it. If you
interrupt that, run the command again. A directory below it that has a quota of its own counts only
for that one.

Examples:
  penstock admin quota set /teams/vision --bytes 50TiB --files 10000000
  penstock admin quota set /teams/vision --files none"
)]
pub(crate) struct QuotaSetArgs {
    /// The path of the directory, starting at the root of the file system.
    pub(crate) path: String,
    /// The most bytes, such as 500GiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) bytes: Option<Limit>,
    /// The most files, or `none`.
    #[arg(long, value_name = "NUMBER", value_parser = parse_files)]
    pub(crate) files: Option<Limit>,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: the cluster REMOVES FILES from a cache directory and from all directories below it. Use it
only for data that can be made again.

The files that were not read or written for the longest time go first: when a limit is reached, and
when a disk of the directory is more than 90 % full. Programs that store files get no error. A limit
that you do not name stays as it is. `penstock admin file caches` shows all cache directories.

What is open or locked stays. A directory that got its name by a rename goes as a whole.

Examples:
  penstock admin file set-cache /kv --max-bytes 10TiB --max-age 7d
  penstock admin file set-cache /kv --max-age none
  penstock admin file set-cache /kv --off")]
pub(crate) struct SetCacheArgs {
    /// The path of the directory, starting at the root of the file system.
    pub(crate) path: String,
    /// The most bytes, such as 10TiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, required_unless_present_any = ["max_age", "off"])]
    pub(crate) max_bytes: Option<Limit>,
    /// How long a file stays after its last use, such as 12h or 7d, or `none`.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub(crate) max_age: Option<Limit>,
    /// Allow a directory that is not empty. The files that are in it now can be removed too.
    #[arg(long)]
    pub(crate) include_existing: bool,
    /// Make it an ordinary directory again. Inside of another cache, this needs --include-existing,
    /// because that cache gets its files.
    #[arg(long, conflicts_with_all = ["max_bytes", "max_age"])]
    pub(crate) off: bool,
}

/// A limit, or `None` for the word `none`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit(pub(crate) Option<u64>);

fn parse(text: &str, number: Option<u64>, example: &str) -> Result<Limit, String> {
    if number.is_some() || text == "none" {
        Ok(Limit(number))
    } else {
        Err(format!("write {example}, or none"))
    }
}

fn parse_bytes(text: &str) -> Result<Limit, String> {
    parse(text, units::size(text), "a size like 500GiB or 10TiB")
}

fn parse_files(text: &str) -> Result<Limit, String> {
    parse(text, text.parse().ok(), "a number like 1000000")
}

fn parse_age(text: &str) -> Result<Limit, String> {
    parse(text, units::seconds(text), "a time like 30min, 12h or 7d")
}

/// Runs a verb of `admin quota`.
pub(crate) async fn quota(client: &Client, verb: &QuotaVerb, json: bool) -> anyhow::Result<()> {
    let kind = LimitKind::Quota;
    match verb {
        QuotaVerb::List => list(client, kind, json).await,
        QuotaVerb::Remove { path } => change(client, kind, path, true, |_| None, json).await,
        QuotaVerb::Set(args) => {
            let wanted = |old: Limits| {
                Some(Limits {
                    bytes: or_old(args.bytes, old.bytes),
                    files: or_old(args.files, old.files),
                    ..old
                })
            };
            change(client, kind, &args.path, true, wanted, json).await
        }
    }
}

/// Runs `admin file set-cache`.
pub(super) async fn set_cache(
    client: &Client,
    args: &SetCacheArgs,
    json: bool,
) -> anyhow::Result<()> {
    let wanted = |old: Limits| {
        (!args.off).then(|| Limits {
            bytes: or_old(args.max_bytes, old.bytes),
            age_seconds: or_old(args.max_age, old.age_seconds),
            ..old
        })
    };
    change(
        client,
        LimitKind::Cache,
        &args.path,
        args.include_existing,
        wanted,
        json,
    )
    .await
}

fn or_old(new: Option<Limit>, old: Option<u64>) -> Option<u64> {
    new.map_or(old, |Limit(new)| new)
}

/// Replaces the limits of a directory by what `wanted` makes of them, and shows the result.
async fn change(
    client: &Client,
    kind: LimitKind,
    path: &str,
    includes_content: bool,
    wanted: impl FnOnce(Limits) -> Option<Limits>,
    json: bool,
) -> anyhow::Result<()> {
    let top = find(client, path).await?.id;
    let id = LimitId { kind, top };
    let old = ask::<GetLimits>(client, &id).await?.map(|it| it.limits);
    let limits = wanted(Limits {
        path: path.to_owned(),
        is_complete: false,
        ..old.unwrap_or_default()
    });
    let request = SetLimitsRequest {
        top,
        limits,
        includes_content,
    };
    let mut said = client.env.now();
    let progress = |names| {
        if client.env.now() >= said + PROGRESS_EVERY {
            said = client.env.now();
            out::progress(&format!("{names} files visited"));
        }
    };
    match client::set_limits(&client.meta, &Identity::root(), kind, request, progress).await {
        Ok(()) => {}
        Err(status) if status.code == StatusCode::NotEmpty => bail!(
            "{path} is not empty, or lies in another cache, and a cache would remove its files; add --include-existing if they may be removed"
        ),
        Err(status) => bail!("cannot change the limits of {path}: {}", status.message),
    }
    match (ask::<GetLimits>(client, &id).await?, kind) {
        (now, _) if json => return out::json(&now),
        (Some(now), _) => table(kind, &[now]),
        (None, LimitKind::Quota) => out::say(&format!("{path} has no quota of its own now")),
        (None, LimitKind::Cache) => out::say(&format!("{path} is no cache of its own now")),
    }
    Ok(())
}

async fn all(client: &Client, kind: LimitKind) -> anyhow::Result<Vec<LimitedDirectory>> {
    let (mut all, mut after) = (Vec::new(), None::<LimitId>);
    loop {
        let page = ask::<ListLimits>(client, &after).await?;
        let Some(last) = page.last() else {
            return Ok(all);
        };
        after = Some(last.id);
        all.extend(page.into_iter().filter(|it| it.id.kind == kind));
    }
}

/// Shows all quotas or all caches.
pub(super) async fn list(client: &Client, kind: LimitKind, json: bool) -> anyhow::Result<()> {
    let mut all = all(client, kind).await?;
    all.sort_by(|one, other| one.limits.path.cmp(&other.limits.path));
    match kind {
        _ if json => return out::json(&all),
        _ if !all.is_empty() => table(kind, &all),
        LimitKind::Quota => out::say("there are no quotas; `penstock admin quota set` makes one"),
        LimitKind::Cache => {
            out::say("there are no cache directories; `penstock admin file set-cache` makes one");
        }
    }
    Ok(())
}

fn table(kind: LimitKind, all: &[LimitedDirectory]) {
    let text = |value: Option<u64>, show: fn(u64) -> String| value.map_or("-".to_owned(), show);
    let row = |it: &LimitedDirectory| {
        let mut row = vec![
            // Users choose the paths of caches.
            it.limits.path.escape_debug().to_string(),
            out::bytes(it.used.bytes),
            text(it.limits.bytes, out::bytes),
            it.used.files.to_string(),
        ];
        match kind {
            LimitKind::Quota => row.push(text(it.limits.files, |files| files.to_string())),
            LimitKind::Cache => {
                let ages = [it.oldest_seconds, it.limits.age_seconds];
                row.extend(ages.map(|age| text(age, out::duration)));
                row.extend([it.hits, it.misses, it.removals].map(|count| count.to_string()));
            }
        }
        row
    };
    let more: &[&str] = match kind {
        LimitKind::Quota => &["MAX FILES"],
        LimitKind::Cache => &["OLDEST", "MAX AGE", "HITS", "MISSES", "REMOVED"],
    };
    let header = [&["DIRECTORY", "BYTES", "MAX BYTES", "FILES"], more].concat();
    out::table(&header, all.iter().map(row).collect());
    for it in all.iter().filter(|it| !it.limits.is_complete) {
        let path = it.limits.path.escape_debug();
        out::warn(&format!(
            "the content of {path} is not counted completely; set its limits again to finish that"
        ));
    }
}
