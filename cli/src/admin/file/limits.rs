//! `penstock admin quota`, and the verbs of `penstock admin file` for cache directories (protocol QU1 to QU4, TR6).

use std::time::Duration;

use anyhow::bail;
use client::Client;
use types::{
    limit::{LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{ListLimits, SetLimitsRequest},
    status::StatusCode,
    user::Identity,
};

use super::{ask, find};
use crate::{
    args::{Limit, QuotaVerb, SetCacheArgs},
    out,
};

/// The time between two lines about the progress of a count.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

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
        &*args.path,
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
    let own = |all: Vec<LimitedDirectory>| all.into_iter().find(|it| it.id.top == top);
    let old = own(all(client, kind).await?).map(|it| it.limits);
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
    match (own(all(client, kind).await?), kind) {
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
