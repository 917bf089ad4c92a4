//! `penstock admin file lost` and `accept-loss`: files that a restore or a check has found to lack
//! chunks.

use anyhow::Context as _;
use client::Client;
use serde::Serialize;
use types::{
    id::InodeId,
    rpc::meta::{AcceptLoss, InodeRequest, ListLacking, ListLackingRequest, Loss},
};

use super::{ask, find};
use crate::out;

/// One file. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
pub(crate) struct Lost {
    pub(crate) inode: InodeId,
    path: String,
    pub(crate) state: Loss,
}

/// Names the files that can be read but may be outdated, and lost versions in snapshots.
pub(crate) fn warn(state: Loss, path: &str) {
    let path = path.escape_debug();
    match state {
        Loss::Lost => {}
        Loss::PossiblyOutdated => out::warn(&format!(
            "{path} is possibly outdated: it lacks what was written after it was copied, coded or put into a snapshot"
        )),
        Loss::LostInHistory => out::warn(&format!(
            "a version of {path} in a snapshot or in the trash is lost"
        )),
    }
}

/// The files that are marked as lacking chunks.
pub(crate) async fn all(client: &Client) -> anyhow::Result<Vec<Lost>> {
    let (mut lost, mut request) = (Vec::new(), ListLackingRequest { after: None });
    loop {
        let page = ask::<ListLacking>(client, &request).await?;
        request.after = page.files.last().map(|(inode, ..)| *inode);
        lost.extend(page.files.into_iter().map(|(inode, state, path)| Lost {
            state,
            inode,
            path: String::from_utf8_lossy(&path).into_owned(),
        }));
        if !page.more {
            return Ok(lost);
        }
    }
}

/// Lists them.
pub(super) async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let mut lost = all(client).await?;
    lost.sort_by(|one, other| one.path.cmp(&other.path));
    if json {
        return out::json(&lost);
    }
    if lost.is_empty() {
        // Not on standard output, from which programs read the paths.
        out::progress(
            "no file is marked as lost; `penstock admin check --repair` looks for such files",
        );
    }
    for file in &lost {
        match file.state {
            Loss::Lost => out::say(&file.path),
            state => warn(state, &file.path),
        }
    }
    Ok(())
}

/// Makes these files readable again.
pub(super) async fn accept(client: &Client, paths: &[String], json: bool) -> anyhow::Result<()> {
    let mut accepted = Vec::new();
    for path in paths {
        let inode = find(client, path).await?.id;
        let done = ask::<AcceptLoss>(client, &InodeRequest { inode }).await;
        done.with_context(|| format!("accept the loss of {path}"))?;
        accepted.push(Lost {
            state: Loss::Lost,
            inode,
            path: path.clone(),
        });
    }
    if json {
        return out::json(&accepted);
    }
    out::say(&format!(
        "{} files can be read again; missing data reads as zeros",
        accepted.len()
    ));
    Ok(())
}
