//! `penstock admin file usage`: what fills a directory. A metadata server reads the names, so no
//! mount and no request for each file is needed.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use anyhow::{Context as _, bail};
use clap::Args as ClapArgs;
use client::Client;
use futures::{StreamExt as _, stream::FuturesUnordered};
use serde::Serialize;
use types::{
    inode::FileKind,
    limit::Amount,
    rpc::meta::{SumUsage, UsageRequest},
};

use super::{ask, find};
use crate::out;

/// The requests that run at the same time.
const CONCURRENCY: usize = 4;
/// The time between two lines about the progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Bytes are the data of the files: holes and replicas do not count. Directories and symlinks count as
files. Each name of a file with several names counts as a file, and for a part of its data. What
programs are just writing may be missing.

Examples:
  penstock admin file usage /
  penstock admin file usage /teams --depth 2
  penstock admin file usage /teams/vision --depth 0 --by-user
  penstock admin file usage /teams --json     [{path, user, bytes, files}]")]
pub(crate) struct UsageArgs {
    /// The directory, starting at the root of the file system.
    path: String,
    /// Also show the directories down to so many levels below it.
    #[arg(long, value_name = "N", default_value_t = 1)]
    depth: usize,
    /// Show one line for each owner in each directory.
    #[arg(long)]
    by_user: bool,
}

/// The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Line<'a> {
    path: &'a str,
    user: Option<u32>,
    #[serde(flatten)]
    amount: Amount,
}

/// A directory that is shown. It comes after its parent in the list.
struct Shown {
    path: String,
    parent: usize,
    depth: usize,
    sums: BTreeMap<Option<u32>, Amount>,
}

impl Shown {
    fn add(&mut self, user: Option<u32>, amount: Amount) {
        let sum = self.sums.entry(user).or_default();
        *sum = sum.plus(amount);
    }
}

pub(super) async fn run(client: &Client, args: &UsageArgs, json: bool) -> anyhow::Result<()> {
    let mut shown = walk(client, args).await?;
    for index in (1..shown.len()).rev() {
        let (parent, sums) = (shown[index].parent, shown[index].sums.clone());
        sums.into_iter()
            .for_each(|(user, amount)| shown[parent].add(user, amount));
    }
    let lines = shown.iter().flat_map(|Shown { path, sums, .. }| {
        sums.iter()
            .map(move |(&user, &amount)| Line { path, user, amount })
    });
    let mut lines: Vec<Line<'_>> = lines.collect();
    lines.sort_by_key(|line| Reverse(line.amount.bytes));
    if json {
        return out::json(&lines);
    }
    let rows = lines.iter().map(|line| {
        let sizes = [out::bytes(line.amount.bytes), line.amount.files.to_string()].into_iter();
        // Users choose the names.
        sizes
            .chain(line.user.map(|it| it.to_string()))
            .chain([line.path.escape_debug().to_string()])
            .collect()
    });
    let user: &[&str] = if args.by_user { &["USER"] } else { &[] };
    out::table(
        &[&["BYTES", "FILES"], user, &["DIRECTORY"]].concat(),
        rows.collect(),
    );
    Ok(())
}

/// The directories to show, each with what is in none of those below it.
async fn walk(client: &Client, args: &UsageArgs) -> anyhow::Result<Vec<Shown>> {
    let top = find(client, &args.path).await?;
    if top.kind() != FileKind::Directory {
        bail!(
            "{} is no directory; `penstock admin file show` shows a file",
            args.path
        );
    }
    let (mut shown, mut left, mut running) = (Vec::new(), Vec::new(), FuturesUnordered::new());
    let begin = |shown: &mut Vec<Shown>, directory, path, parent, depth| {
        let sums = BTreeMap::from_iter((!args.by_user).then_some((None, Amount::default())));
        shown.push(Shown {
            path,
            parent,
            depth,
            sums,
        });
        (
            shown.len() - 1,
            UsageRequest {
                directory,
                after: Vec::new(),
                descends: depth >= args.depth,
            },
        )
    };
    left.push(begin(&mut shown, top.id, args.path.clone(), 0, 0));
    let (mut names, mut said) = (0, client.env.now());
    loop {
        while running.len() < CONCURRENCY
            && let Some((index, request)) = left.pop()
        {
            running.push(async move { (index, ask::<SumUsage>(client, &request).await) });
        }
        let Some((index, reply)) = running.next().await else {
            return Ok(shown);
        };
        let reply = reply.with_context(|| format!("sum up {}", shown[index].path))?;
        for (user, amount) in reply.by_user {
            shown[index].add(args.by_user.then_some(user), amount);
            names += amount.files;
        }
        left.extend(reply.rest.into_iter().map(|request| (index, request)));
        for (name, directory) in reply.directories {
            let path = format!(
                "{}/{}",
                shown[index].path.trim_end_matches('/'),
                String::from_utf8_lossy(&name)
            );
            let depth = shown[index].depth + 1;
            left.push(begin(&mut shown, directory, path, index, depth));
        }
        if client.env.now() >= said + PROGRESS_EVERY {
            said = client.env.now();
            out::progress(&format!("{names} files visited"));
        }
    }
}
