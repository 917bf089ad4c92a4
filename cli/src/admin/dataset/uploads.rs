//! Uploads: directories whose finished files appear in a bucket.

use std::time::Duration;

use anyhow::{Context as _, bail};
use client::Client;
use serde::Serialize;
use types::{
    id::InodeId,
    rpc::meta::{BindUpload, BindUploadRequest, ListUploads},
    upload::Upload,
};

use super::{
    super::file::{ask, find, names},
    make_directories, require_mover,
};
use crate::out;

/// How often `--off` looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// What is said about each of `Upload::left_out_keys`.
pub(super) const LEFT_OUT: &str = "not uploaded, because it is a symbolic link or a special file";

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
    /// Keys of unfinished files and of long logs that are still open, with the reasons.
    in_use: &'a [(String, String)],
    /// The number of symbolic links and special files, and some of them.
    left_out: u64,
    left_out_keys: &'a [String],
    /// The newest checkpoint that has arrived as a whole, and the seconds since it was written.
    complete: Option<&'a str>,
    complete_age_s: Option<u64>,
}

impl<'a> View<'a> {
    fn new(upload: &'a Upload, now_s: u64) -> Self {
        let state = match upload.waiting {
            _ if upload.ends => "ending",
            _ if upload.failure.is_some() => "failing",
            _ if !upload.problems.is_empty() => "conflict",
            _ if upload.is_behind(now_s) => "behind",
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
            in_use: &upload.in_use,
            left_out: upload.left_out,
            left_out_keys: &upload.left_out_keys,
            complete: upload.complete.as_ref().map(|(key, _)| &**key),
            complete_age_s: upload
                .complete
                .as_ref()
                .map(|(_, at_s)| now_s.saturating_sub(*at_s)),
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
    let directory = match target {
        Some(_) => make_directories(client, &names(path)?).await?,
        None => find(client, path).await?.id,
    };
    let request = BindUploadRequest {
        directory,
        path: format!("/{}", names(path)?.join("/")),
        target: target.map(|target| format!("{}/", target.trim_end_matches('/'))),
    };
    let bound = ask::<BindUpload>(client, &request).await;
    bound.map_err(|status| anyhow::Error::msg(status.message))?;
    if target.is_none() {
        // A mover removes the parts of unfinished objects first.
        out::progress("waiting until the movers have ended it");
        while let Some(upload) = of(client, directory).await? {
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
    let views: Vec<View<'_>> = uploads
        .iter()
        .map(|it| View::new(it, client.env.wall().0 / 1_000_000_000))
        .collect();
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
            view.complete.zip(view.complete_age_s).map_or_else(
                || "-".to_owned(),
                |(key, age_s)| format!("{}, {} old", key.escape_debug(), out::duration(age_s)),
            ),
        ]
    });
    let header = [
        "PATH",
        "TARGET",
        "STATE",
        "FILES",
        "SIZE",
        "WAITING",
        "LAST CHECKPOINT",
    ];
    out::table(&header, rows.collect());
    for view in &views {
        for (key, reason) in view.problems.iter().chain(view.in_use) {
            // Users choose these names, and could send commands to the terminal.
            out::say(&format!("{}/{}: {reason}", view.path, key.escape_debug()));
        }
        for key in view.left_out_keys {
            out::say(&format!("{}/{}: {LEFT_OUT}", view.path, key.escape_debug()));
        }
        if let more @ 1.. = view
            .left_out
            .saturating_sub(view.left_out_keys.len() as u64)
        {
            out::say(&format!(
                "{}: {more} more such files; `wait` names them",
                view.path
            ));
        }
        if let Some(failure) = view.failure {
            out::say(&format!("{}: {failure}", view.path));
        }
    }
    Ok(())
}
