//! The quotas and caches of `penstock fileset` (protocol QU1 to QU4, TR6).

use anyhow::bail;
use client::Client;
use types::{
    limit::{LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{GetLimits, ListLimits, SetLimitsRequest},
    status::StatusCode,
    user::Identity,
};

use super::{
    PROGRESS_EVERY,
    args::{Cache, Limit, SetArgs},
};
use crate::{
    admin::file::{ask, find},
    out,
};

/// Changes the quota and the cache of a directory, as far as the arguments name them.
pub(super) async fn set(client: &Client, path: &str, args: &SetArgs) -> anyhow::Result<()> {
    let top = find(client, path).await?.id;
    let or_old = |new: Option<Limit>, old| new.map_or(old, |Limit(new)| new);
    if args.cache.is_some() || args.max_age.is_some() {
        let limits = match (
            args.cache,
            ask::<GetLimits>(client, &LimitId::cache(top))
                .await?
                .map(|it| it.limits),
        ) {
            (Some(Cache::Off), _) => None,
            (Some(Cache::On(Limit(bytes))), old) => Some(Limits {
                bytes,
                ..old.unwrap_or_default()
            }),
            (None, None) => {
                bail!("{path} is no cache; add `--cache on` if the cluster may remove its files")
            }
            (None, old) => old,
        };
        let limits = limits.map(|it| Limits {
            age_seconds: or_old(args.max_age, it.age_seconds),
            ..it
        });
        change(
            client,
            LimitId::cache(top),
            path,
            limits,
            args.include_existing,
        )
        .await?;
    }
    if args.max_bytes.is_some() || args.max_files.is_some() {
        let old = ask::<GetLimits>(client, &LimitId::quota(top))
            .await?
            .map(|it| it.limits)
            .unwrap_or_default();
        let limits = Limits {
            bytes: or_old(args.max_bytes, old.bytes),
            files: or_old(args.max_files, old.files),
            ..old
        };
        change(
            client,
            LimitId::quota(top),
            path,
            Some(limits).filter(|it| it.bytes.or(it.files).is_some()),
            true,
        )
        .await?;
    }
    Ok(())
}

/// Replaces or removes limits, and waits until the content is counted.
pub(super) async fn change(
    client: &Client,
    LimitId { kind, top }: LimitId,
    path: &str,
    limits: Option<Limits>,
    includes_content: bool,
) -> anyhow::Result<()> {
    let whole = std::path::absolute(path)?;
    let limits = limits.map(|it| Limits {
        path: whole.display().to_string(),
        ..it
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
    Ok(())
}

/// The line of `fileset show`.
pub(super) fn text(
    LimitedDirectory {
        id, limits, used, ..
    }: &LimitedDirectory,
) -> String {
    let bytes = out::bytes(used.bytes)
        + &limits
            .bytes
            .map(|it| format!(" of {}", out::bytes(it)))
            .unwrap_or_default();
    let files = limits.files.map_or(used.files.to_string(), |it| {
        format!("{} of {it}", used.files)
    });
    let age = limits
        .age_seconds
        .map(|it| format!(", each for {} after its last use", out::duration(it)))
        .unwrap_or_default();
    let state = if limits.is_complete {
        ""
    } else {
        "; still being counted"
    };
    format!("{:<10} {bytes}, {files} files{age}{state}", word(id.kind))
}

/// The name of a kind, also in JSON.
pub(super) fn word(kind: LimitKind) -> &'static str {
    match kind {
        LimitKind::Quota => "quota",
        LimitKind::Cache => "cache",
    }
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
        LimitKind::Quota => {
            out::say("there are no quotas; `penstock fileset set --max-bytes` makes one")
        }
        LimitKind::Cache => {
            out::say("there are no cache directories; `penstock fileset set --cache` makes one");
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
        out::warn(&format!("the content of {path} is still being counted"));
    }
}
