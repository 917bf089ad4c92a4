//! Uploads: directories whose finished files appear in a bucket.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, bail};
use client::{Client, FileBelow, files_below};
use serde::Serialize;
use types::{
    data_set::is_below,
    id::InodeId,
    rpc::meta::{BindUpload, BindUploadRequest, ListUploaded, ListUploadedRequest, ListUploads},
    upload::{FileVersion, Upload},
};

use super::{
    super::file::{ask, find, names},
    innermost, require_mover,
};
use crate::out;

/// How often `wait` looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// An upload. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct View<'a> {
    path: &'a str,
    target: &'a str,
    state: &'static str,
    failure: Option<&'a str>,
    /// Files that are in the bucket as they are here.
    files: u64,
    bytes: u64,
    /// The other files.
    waiting: u64,
    /// Keys that cannot be uploaded, with the reasons.
    problems: &'a [(String, String)],
}

impl<'a> View<'a> {
    fn new(upload: &'a Upload) -> Self {
        let state = match upload.waiting {
            _ if upload.ends => "ending",
            _ if upload.failure.is_some() => "failing",
            _ if !upload.problems.is_empty() => "conflict",
            0 => "in bucket",
            _ => "uploading",
        };
        Self {
            path: &upload.path,
            target: &upload.target,
            state,
            failure: upload.failure.as_deref(),
            files: upload.files,
            bytes: upload.bytes,
            waiting: upload.waiting,
            problems: &upload.problems,
        }
    }
}

async fn uploads(client: &Client) -> anyhow::Result<Vec<Upload>> {
    let uploads = ask::<ListUploads>(client, &()).await;
    uploads.context("ask a metadata server for the uploads")
}

async fn of(client: &Client, directory: InodeId) -> anyhow::Result<Option<Upload>> {
    let mut uploads = uploads(client).await?.into_iter();
    Ok(uploads.find(|upload| upload.directory == directory))
}

/// Begins or ends the upload of a directory.
pub(super) async fn bind(
    client: &Client,
    path: &str,
    target: Option<&str>,
    json: bool,
) -> anyhow::Result<()> {
    require_mover(client)?;
    let directory = find(client, path).await?;
    let request = BindUploadRequest {
        directory: directory.id,
        path: format!("/{}", names(path)?.join("/")),
        target: target.map(|target| format!("{}/", target.trim_end_matches('/'))),
    };
    let bound = ask::<BindUpload>(client, &request).await;
    bound.map_err(|status| anyhow::Error::msg(status.message))?;
    if target.is_none() {
        // A mover removes the parts of unfinished objects first.
        out::progress("waiting until the movers have ended it");
        while let Some(upload) = of(client, directory.id).await? {
            if let Some(failure) = upload.failure {
                bail!(
                    "{failure}\nThe movers keep trying. The same command ends the upload at once, and leaves the parts of unfinished objects in the bucket"
                );
            }
            client.env.sleep(LOOK_EVERY).await;
        }
    }
    if json {
        return list(client, json).await;
    }
    out::say(&match &request.target {
        Some(target) => format!(
            "finished files of {path} will appear in {target}; `penstock admin dataset wait {path}` waits for them"
        ),
        None => format!("{path} is not uploaded any more; the objects stay in the bucket"),
    });
    Ok(())
}

/// Lists all uploads.
pub(super) async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let uploads = uploads(client).await?;
    let views: Vec<View<'_>> = uploads.iter().map(View::new).collect();
    if json {
        return out::json(&views);
    }
    let rows = views.iter().map(|view| {
        vec![
            view.path.to_owned(),
            view.target.to_owned(),
            view.state.to_owned(),
            view.files.to_string(),
            out::bytes(view.bytes),
            view.waiting.to_string(),
        ]
    });
    let header = ["PATH", "TARGET", "STATE", "FILES", "SIZE", "WAITING"];
    out::table(&header, rows.collect());
    for view in &views {
        for (key, reason) in view.problems {
            // Users choose these names, and could send commands to the terminal.
            out::say(&format!("{}/{}: {reason}", view.path, key.escape_debug()));
        }
        if let Some(failure) = view.failure {
            out::say(&format!("{}: {failure}", view.path));
        }
    }
    Ok(())
}

/// Waits until everything below a path is in the bucket.
pub(super) async fn wait(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    require_mover(client)?;
    let mut last = String::new();
    loop {
        let (upload, below) = locate(client, path).await?;
        let uploaded = uploaded(client, upload.directory, &below).await?;
        let files = files_below(&client.meta, upload.directory).await?;
        let files = files.into_iter().filter_map(|FileBelow { path, inode }| {
            let key = String::from_utf8(path).ok()?;
            is_below(&key, &below).then_some((key, inode))
        });
        let (mut done, mut left) = (0, BTreeSet::new());
        for (key, inode) in files {
            match uploaded.get(&key).copied() == FileVersion::of(&inode) {
                true => done += 1,
                false => drop(left.insert(key)),
            }
        }
        if left.is_empty() {
            if json {
                return out::json(&serde_json::json!({"path": path, "files": done}));
            }
            out::say(&format!("all {done} files are in {}{below}", upload.target));
            return Ok(());
        }
        let problem = upload.problems.iter().find(|(key, _)| {
            left.iter()
                .any(|waiting| types::upload::shortened(waiting) == key)
        });
        if let Some((key, reason)) = problem {
            bail!("{}/{}: {reason}", upload.path, key.escape_debug());
        }
        let left = left.len();
        let line = match &upload.failure {
            Some(failure) => format!("{left} files wait: {failure}"),
            None => format!(
                "{left} files are being uploaded, or wait until they were not changed for a while"
            ),
        };
        if line != last {
            out::progress(&line);
            last = line;
        }
        client.env.sleep(LOOK_EVERY).await;
    }
}

/// The upload that contains a path, and the rest of the path as the beginning of keys.
async fn locate(client: &Client, path: &str) -> anyhow::Result<(Upload, String)> {
    let uploads = uploads(client).await?;
    let of = |inode| uploads.iter().find(|upload| upload.directory == inode);
    let found = innermost(client, path, of).await?;
    let (upload, below) = found.with_context(|| {
        format!("{path} is not uploaded; see `penstock admin dataset upload --help`")
    })?;
    Ok((upload.clone(), below))
}

/// The versions of files that are in the bucket.
async fn uploaded(
    client: &Client,
    directory: InodeId,
    below: &str,
) -> anyhow::Result<BTreeMap<String, FileVersion>> {
    let (mut versions, mut after) = (BTreeMap::new(), String::new());
    loop {
        let request = ListUploadedRequest {
            directory,
            below: below.to_owned(),
            after,
        };
        let page = ask::<ListUploaded>(client, &request).await?;
        let last = page.files.last().map(|(key, _)| key.clone());
        let files = page.files.into_iter();
        versions.extend(files.filter_map(|(key, file)| Some((key, file.version?))));
        match last {
            Some(last) if page.more => after = last,
            _ => return Ok(versions),
        }
    }
}
