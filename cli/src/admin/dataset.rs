//! `penstock admin dataset`: directories whose files are in a bucket. The commands only say what is
//! wanted; the movers do the work.

pub(crate) mod args;
mod uploads;
mod users;

use std::time::Duration;

use anyhow::{Context as _, bail};
use client::Client;
use common::env::{Env, Instant};
use serde::Serialize;
use types::{
    data_set::{DataSet, DataSetOptions, DataSetState, DataSetUse, LeftOut},
    id::{ChainTableId, InodeId, ROOT_INODE},
    inode::FileKind,
    node::{NodeKind, NodeStatus},
    rpc::meta::{
        AddDataSet, AddDataSetRequest, ChangeDataSet, ChangeDataSetRequest, DataSetChange, GetAttr,
        InodeRequest, ListDataSets, Mkdir, MkdirRequest,
    },
    status::StatusCode,
};

use super::file::{ask, find, lookup, names};
use crate::{
    admin::dataset::args::{DatasetAddArgs, DatasetVerb},
    cluster,
    cluster::ClusterArgs,
    out,
};

/// How often progress is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How often it is printed.
const PRINT_EVERY: Duration = Duration::from_secs(1);

/// A data set. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct View<'a> {
    path: &'a str,
    source: &'a str,
    state: &'static str,
    /// Why the work does not continue.
    failure: Option<&'a str>,
    files: u64,
    bytes: u64,
    /// It is the same in all clusters that have the same versions of the same objects.
    fingerprint: String,
    /// About how many of these bytes are on the disks of the cluster.
    stored_bytes: u64,
    /// Percent of the bytes that programs have read and that were here.
    hit_percent: Option<u64>,
    read_bytes: u64,
    missed_bytes: u64,
    fetched_bytes: u64,
    gets: u64,
    lists: u64,
    failures: u64,
    /// Seconds since a program last read a file, or files were last loaded.
    unused_s: Option<u64>,
    /// Objects that have no file.
    left_out: u64,
    /// Some of them, with the reasons.
    left_out_keys: &'a [(String, LeftOut)],
}

impl<'a> View<'a> {
    fn new(env: &Env, (set, used): &'a (DataSet, DataSetUse)) -> Self {
        let hits = used.read_bytes.saturating_sub(used.missed_bytes);
        let now_s = env.wall().0 / 1_000_000_000;
        Self {
            path: &set.path,
            source: &set.source,
            state: state_of(set, now_s),
            failure: set.problem(now_s),
            fingerprint: format!("{:016x}", set.fingerprint),
            files: set.files,
            bytes: set.bytes,
            stored_bytes: stored(set, used),
            hit_percent: hits.saturating_mul(100).checked_div(used.read_bytes),
            read_bytes: used.read_bytes,
            missed_bytes: used.missed_bytes,
            fetched_bytes: used.fetched_bytes,
            gets: used.gets,
            lists: used.lists,
            failures: used.failures,
            unused_s: (used.used_s > 0).then(|| now_s.saturating_sub(used.used_s)),
            left_out: set.listing.left_out,
            left_out_keys: &set.listing.examples,
        }
    }

    fn here(&self) -> String {
        let percent = self.stored_bytes.saturating_mul(100);
        let percent = percent.checked_div(self.bytes);
        format!("{} %", percent.unwrap_or(100))
    }

    fn hits(&self) -> String {
        self.hit_percent
            .map_or_else(|| "-".to_owned(), |hits| format!("{hits} %"))
    }

    fn last_used(&self) -> String {
        self.unused_s.map_or_else(
            || "never".to_owned(),
            |ago| format!("{} ago", out::duration(ago)),
        )
    }
}

/// Removed bytes can be counted before the stored ones, so the number can be below zero for a
/// moment.
fn stored(set: &DataSet, used: &DataSetUse) -> u64 {
    let stored = used.stored_bytes.cast_signed().max(0).cast_unsigned();
    stored.min(set.bytes)
}

fn state_of(set: &DataSet, now_s: u64) -> &'static str {
    match set.state {
        DataSetState::Removing => "removing",
        _ if set.problem(now_s).is_some() => "failing",
        DataSetState::Listing => "listing",
        DataSetState::Ready if set.eviction.is_some() => "evicting",
        DataSetState::Ready => "ready",
    }
}

/// Prints lines of progress, but not too often, and none twice.
struct Progress<'a> {
    env: &'a Env,
    printed: Instant,
    last: String,
}

impl<'a> Progress<'a> {
    fn new(env: &'a Env) -> Self {
        let (printed, last) = (env.now(), String::new());
        Self { env, printed, last }
    }

    fn show(&mut self, line: impl FnOnce() -> String) {
        if self.env.now() - self.printed >= PRINT_EVERY
            && let line = line()
            && line != self.last
        {
            out::progress(&line);
            (self.printed, self.last) = (self.env.now(), line);
        }
    }
}

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    args: &ClusterArgs,
    verb: &DatasetVerb,
    json: bool,
) -> anyhow::Result<()> {
    let file = cluster::file(args)?;
    let (client, end) = match verb {
        DatasetVerb::List { uploads: false } => cluster::connect_viewer(env, &file).await?,
        _ => cluster::connect(env, &file).await?,
    };
    let done = match verb {
        DatasetVerb::Add(args) => add(&client, args, json).await,
        DatasetVerb::List { uploads: false } => list(&client, json).await,
        DatasetVerb::Show { path } => show(&client, path, json).await,
        DatasetVerb::Load { path } => users::load(&client, path, json).await,
        DatasetVerb::Evict { path } => evict(&client, path, json).await,
        DatasetVerb::Refresh {
            path,
            dry_run,
            force,
        } => users::refresh(&client, path, *dry_run, *force, json).await,
        DatasetVerb::Remove { path } => remove(&client, path, json).await,
        DatasetVerb::Upload { path, target, .. } => {
            uploads::bind(&client, path, target.as_deref(), json).await
        }
        DatasetVerb::List { uploads: true } => uploads::list(&client, json).await,
        DatasetVerb::Wait { path } => users::wait(&client, path, json).await,
    };
    client.end_session().await;
    end.trigger();
    done
}

async fn sets(client: &Client) -> anyhow::Result<Vec<(DataSet, DataSetUse)>> {
    let sets = ask::<ListDataSets>(client, &()).await;
    sets.context("ask a metadata server for the data sets")
}

/// Binds a directory to a bucket, and waits until its files are there.
pub(crate) async fn add(client: &Client, args: &DatasetAddArgs, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let names = names(&args.path)?;
    let Some((_, above)) = names.split_last() else {
        bail!("the root of the file system cannot be a data set; choose a new directory");
    };
    let parent = make_directories(client, above).await?;
    let (uid, gid) = owner(&args.owner)?;
    let request = AddDataSetRequest {
        parent,
        path: format!("/{}", names.join("/")),
        source: format!("{}/", args.source.trim_end_matches('/')),
        options: DataSetOptions {
            uid,
            gid,
            mode: args.mode,
            chunk_size: args.chunk_size,
            table: args.table.map(ChainTableId),
            limit_bytes: args.limit,
            refresh_s: args.refresh,
            keep: args.keep,
            prefetch: args.prefetch,
            uploads: args.upload,
        },
    };
    let added = ask::<AddDataSet>(client, &request).await;
    if added
        .as_ref()
        .is_err_and(|status| status.code == StatusCode::Exists)
    {
        bail!(
            "{} exists already, and is not a data set of {}; choose a new directory",
            args.path,
            args.source
        );
    }
    let set = added.with_context(|| format!("add {}", args.path))?;
    let is_new = !set.is_named;
    let is_listed = |set: &DataSet| set.state != DataSetState::Listing;
    let shown = |set: &DataSet| format!("{} objects found", set.listing.found);
    let set = watch(client, set, is_listed, shown).await?;
    let Some(set) = set else {
        bail!("the data set was removed meanwhile");
    };
    if is_new && set.listing.found == 0 && !args.allow_empty && !args.upload {
        let removing = change(client, &set, DataSetChange::Remove).await?;
        watch(client, removing, |_| false, |_| String::new()).await?;
        bail!(
            "{} has no objects, so nothing was added; check the prefix, or use --allow-empty",
            set.source
        );
    }
    if json {
        return show(client, &set.path, json).await;
    }
    out::say(&format!(
        "{}: {} files, {}",
        set.path,
        set.files,
        out::bytes(set.bytes)
    ));
    if set.listing.left_out > 0 {
        out::say(&format!(
            "{} objects have no file; `penstock admin dataset show {}` says why",
            set.listing.left_out, set.path
        ));
    }
    Ok(())
}

/// The directory with these names from the root on. Those that are missing are created.
async fn make_directories(client: &Client, names: &[&str]) -> anyhow::Result<InodeId> {
    let mut parent = find(client, "/").await?.id;
    for (depth, name) in names.iter().enumerate() {
        let path = format!("/{}", names[..=depth].join("/"));
        let request = MkdirRequest {
            parent,
            name: (*name).into(),
            mode: 0o755,
            umask: 0,
        };
        parent = match ask::<Mkdir>(client, &request).await {
            Ok(made) => made.inode.id,
            Err(status) if status.code == StatusCode::Exists => {
                lookup(client, parent, name, &path).await?.id
            }
            Err(status) => return Err(status).with_context(|| format!("create {path}")),
        };
    }
    Ok(parent)
}

fn require_mover(client: &Client) -> anyhow::Result<()> {
    let map = client.routing.current();
    let mut nodes = map.nodes.values();
    let has_mover =
        nodes.any(|node| node.kind == NodeKind::Mover && node.status == NodeStatus::Alive);
    if !has_mover {
        bail!(
            "no mover runs, so nothing can be fetched from a bucket; see `penstock mover --help`"
        );
    }
    Ok(())
}

/// Finds the ids of USER or USER:GROUP.
fn owner(text: &str) -> anyhow::Result<(u32, u32)> {
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let (uid, primary) = id_in("/etc/passwd", user)?;
    let gid = match group {
        Some(group) => id_in("/etc/group", group)?.0,
        None => primary.unwrap_or(uid),
    };
    Ok((uid, gid))
}

/// The third field of the line with this name, and the fourth one if it is a number. A number
/// stands for itself.
fn id_in(file: &str, name: &str) -> anyhow::Result<(u32, Option<u32>)> {
    if let Ok(id) = name.parse() {
        return Ok((id, None));
    }
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?;
    let found = text.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let id = fields.get(2)?.parse().ok()?;
        let next = fields.get(3).and_then(|next| next.parse().ok());
        (fields[0] == name).then_some((id, next))
    });
    found.with_context(|| format!("`{name}` is not in {file}; use its number"))
}

/// Prints the progress of a data set until `is_done`. `None`: it does not exist any more.
async fn watch(
    client: &Client,
    mut set: DataSet,
    is_done: impl Fn(&DataSet) -> bool,
    shown: impl Fn(&DataSet) -> String,
) -> anyhow::Result<Option<DataSet>> {
    let mut progress = Progress::new(&client.env);
    while !is_done(&set) {
        client.env.sleep(LOOK_EVERY).await;
        let sets = sets(client).await?;
        let same = sets
            .into_iter()
            .find(|(other, _)| other.directory == set.directory);
        let Some((now, _)) = same else {
            return Ok(None);
        };
        set = now;
        if let Some(failure) = set.failure.as_ref().filter(|_| !is_done(&set)) {
            bail!(
                "{failure}\nThe movers keep trying; `penstock admin dataset show {}` shows the state",
                set.path
            );
        }
        progress.show(|| shown(&set));
    }
    Ok(Some(set))
}

/// The data set that contains a path, and the rest of the path as the beginning of keys.
async fn locate(client: &Client, path: &str) -> anyhow::Result<((DataSet, DataSetUse), String)> {
    let sets = sets(client).await?;
    let names = names(path)?;
    // Its directory has no name until the bucket has been listed.
    let whole = format!("/{}", names.join("/"));
    let hidden = sets
        .iter()
        .position(|(set, _)| !set.is_named && set.path == whole);
    if let Some(hidden) = hidden {
        return Ok((sets[hidden].clone(), String::new()));
    }
    // The innermost one.
    let of = |inode| sets.iter().find(|(set, _)| set.directory == inode);
    let mut at = ask::<GetAttr>(client, &InodeRequest { inode: ROOT_INODE }).await?;
    let mut found: Option<(_, String)> = None;
    for name in names {
        at = lookup(client, at.id, name, path).await?;
        if let Some((_, below)) = &mut found {
            below.push_str(name);
            if at.kind() == FileKind::Directory {
                below.push('/');
            }
        }
        found = of(at.id).map(|set| (set.clone(), String::new())).or(found);
    }
    found.with_context(|| {
        format!("{path} is in no data set; `penstock admin dataset list` shows them")
    })
}

/// The data set at a path, not only one that contains it.
async fn exactly(client: &Client, path: &str) -> anyhow::Result<DataSet> {
    let ((set, _), below) = locate(client, path).await?;
    if !below.is_empty() {
        bail!(
            "{path} is only a part of the data set {}; this works on whole data sets",
            set.path
        );
    }
    Ok(set)
}

async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let sets = sets(client).await?;
    let views: Vec<View<'_>> = sets.iter().map(|set| View::new(&client.env, set)).collect();
    if json {
        return out::json(&views);
    }
    let header = [
        "PATH",
        "SOURCE",
        "STATE",
        "FILES",
        "SIZE",
        "HERE",
        "HITS",
        "FETCHED",
        "REQUESTS",
        "LAST USED",
    ];
    let rows = views.iter().map(|view| {
        vec![
            view.path.to_owned(),
            view.source.to_owned(),
            view.state.to_owned(),
            view.files.to_string(),
            out::bytes(view.bytes),
            view.here(),
            view.hits(),
            out::bytes(view.fetched_bytes),
            view.gets.saturating_add(view.lists).to_string(),
            view.last_used(),
        ]
    });
    out::table(&header, rows.collect());
    Ok(())
}

async fn show(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    let (found, _) = locate(client, path).await?;
    let view = View::new(&client.env, &found);
    if json {
        return out::json(&view);
    }
    let set = &found.0;
    let state = match view.failure {
        Some(failure) => format!("{}: {failure}", view.state),
        None => view.state.to_owned(),
    };
    let listing = &set.listing;
    for (name, value) in [
        ("path", view.path.to_owned()),
        ("source", view.source.to_owned()),
        ("state", state),
        (
            "files",
            format!("{}, {}", view.files, out::bytes(view.bytes)),
        ),
        (
            "here",
            format!("{} ({})", out::bytes(view.stored_bytes), view.here()),
        ),
        (
            "read",
            match view.hit_percent {
                Some(hits) => format!("{}, {hits} % of it was here", out::bytes(view.read_bytes)),
                None => "nothing yet".to_owned(),
            },
        ),
        ("version", view.fingerprint.clone()),
        ("last used", view.last_used()),
        (
            "bucket",
            format!(
                "{} fetched with {} GET and {} LIST requests, {} failed",
                out::bytes(view.fetched_bytes),
                view.gets,
                view.lists,
                view.failures
            ),
        ),
        (
            "listing",
            format!(
                "{} objects, {} new, {} changed, {} vanished, {} without a file",
                listing.found, listing.added, listing.changed, listing.vanished, listing.left_out
            ),
        ),
    ] {
        out::say(&format!("{name:<10} {value}"));
    }
    for (key, reason) in view.left_out_keys {
        out::say(&format!("  {key:?}: {}", reason_text(*reason)));
    }
    Ok(())
}

fn reason_text(reason: LeftOut) -> &'static str {
    match reason {
        LeftOut::NoPath => "the key cannot be a path",
        LeftOut::LongName => "a name in the key has more than 255 bytes",
        LeftOut::IsDirectory => "there are objects below it, so its name belongs to a directory",
        LeftOut::NoDirectory => "the key ends with /, but the object is not empty",
        LeftOut::NameTaken => "a user has created something with this name",
        LeftOut::TooLong => "the object is longer than a file can be",
    }
}

async fn change(client: &Client, set: &DataSet, change: DataSetChange) -> anyhow::Result<DataSet> {
    let request = ChangeDataSetRequest {
        data_set: set.directory,
        change,
    };
    let changed = ask::<ChangeDataSet>(client, &request).await;
    changed.map_err(|status| anyhow::Error::msg(status.message))
}

/// Removes the data of files from the disks.
async fn evict(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let ((set, _), below) = locate(client, path).await?;
    let set = change(client, &set, DataSetChange::Evict(below)).await?;
    if !json {
        out::say("evicting; Ctrl-C only stops watching");
    }
    let shown = |set: &DataSet| {
        let done = set.eviction.clone().unwrap_or_default();
        format!("{} files, {}", done.files, out::bytes(done.bytes))
    };
    watch(client, set, |set| set.eviction.is_none(), shown).await?;
    if json {
        return show(client, path, json).await;
    }
    out::say("evicted");
    Ok(())
}

async fn remove(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let set = exactly(client, path).await?;
    let files = set.files;
    let set = change(client, &set, DataSetChange::Remove).await?;
    let shown = |set: &DataSet| format!("{} files left", set.files);
    watch(client, set, |_| false, shown).await?;
    if json {
        return out::json(&serde_json::json!({"path": path, "files": files}));
    }
    out::say(&format!(
        "removed {files} files; their objects are still in the bucket"
    ));
    let kept = find(client, path).await.is_ok();
    if kept {
        out::say(&format!(
            "{path} stays, because users have created files in it"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_have_names_or_numbers() {
        assert_eq!(owner("7").unwrap(), (7, 7));
        assert_eq!(owner("7:8").unwrap(), (7, 8));
        assert_eq!(owner("root:root").unwrap(), (0, 0));
        let error = owner("no-such-user").unwrap_err().to_string();
        assert!(error.contains("use its number"), "{error}");
    }
}
