//! The verbs that need no admin's key: `load`, `refresh` and `wait`.

use anyhow::{Context as _, bail};
use client::{Client, RefreshMode};
use types::user::Identity;

use super::{Progress, require_mover};
use crate::out;

/// A key with a grant acts for the user of this process, and any other for the superuser.
fn user(client: &Client) -> Identity {
    match client.meta.granted().grant() {
        Some(_) => client::user_of_process(),
        None => Identity::root(),
    }
}

/// Fetches files before programs read them.
pub(super) async fn load(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let (who, mut progress, mut is_counted) = (user(client), Progress::new(&client.env), json);
    let loading = client.load(&who, path, |so_far| {
        if !std::mem::replace(&mut is_counted, true) {
            out::say(&format!(
                "loading {} files, {}",
                so_far.files,
                out::bytes(so_far.bytes)
            ));
        }
        progress.show(|| {
            format!(
                "{} of {}",
                out::bytes(so_far.loaded_bytes),
                out::bytes(so_far.bytes)
            )
        });
    });
    let loaded = loading
        .await
        .with_context(|| format!("cannot load {path}"))?;
    if json {
        out::json(&loaded)?;
    }
    let here = out::bytes(loaded.loaded_bytes);
    if loaded.no_space_bytes > 0 {
        bail!(
            "loaded {here}, but there is no room for {}; programs will read that from the bucket. `penstock admin dataset list` shows what takes the space",
            out::bytes(loaded.no_space_bytes)
        );
    }
    if loaded.changed_bytes > 0 {
        bail!(
            "loaded {here}, but {} have changed in the bucket or are gone; run `penstock admin dataset refresh {path}`, and load again",
            out::bytes(loaded.changed_bytes)
        );
    }
    if !json {
        out::say("loaded");
    }
    Ok(())
}

/// Lists a part of the bucket again.
pub(super) async fn refresh(
    client: &Client,
    path: &str,
    dry_run: bool,
    force: bool,
    json: bool,
) -> anyhow::Result<()> {
    require_mover(client)?;
    let (who, mut progress) = (user(client), Progress::new(&client.env));
    let mode = match (dry_run, force) {
        (true, _) => RefreshMode::DryRun,
        (false, false) => RefreshMode::Apply,
        (false, true) => RefreshMode::Force,
    };
    let refreshing = client.refresh(&who, path, mode, |so_far| {
        progress.show(|| format!("{} objects compared", so_far.found));
    });
    let listing = refreshing
        .await
        .with_context(|| format!("cannot refresh {path}"))?;
    if json {
        return out::json(&listing);
    }
    out::say(&format!(
        "{} new, {} changed, {} vanished{}",
        listing.added,
        listing.changed,
        listing.vanished,
        if dry_run { "; nothing was applied" } else { "" }
    ));
    for (key, reason) in &listing.examples {
        out::say(&format!(
            "  {key:?} has no file: {}",
            super::reason_text(*reason)
        ));
    }
    Ok(())
}

/// Waits until everything below a path is in the bucket.
pub(super) async fn wait(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let (who, mut progress) = (user(client), Progress::new(&client.env));
    let waiting = client.wait_for_upload(&who, path, |so_far| {
        progress.show(|| match &so_far.failure {
            Some(failure) => format!("{} files wait: {failure}", so_far.waiting),
            None => format!(
                "{} files are being uploaded or removed, or wait until they were not changed for a while",
                so_far.waiting
            ),
        });
    });
    let arrived = waiting
        .await
        .with_context(|| format!("cannot wait for {path}"))?;
    if json {
        return out::json(&arrived);
    }
    out::say(&format!(
        "all {} files are in {}",
        arrived.files, arrived.target
    ));
    for key in &arrived.left_out {
        out::say(&format!(
            "{}: {}",
            key.escape_debug(),
            super::uploads::LEFT_OUT
        ));
    }
    Ok(())
}
