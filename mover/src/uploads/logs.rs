//! Uploads logs while programs write them (protocol DS28).
//!
//! No server knows whether a file is only appended to. So the mover reads it twice, and compares.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use client::Layers;
use common::env::Instant;
use futures::FutureExt as _;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{GetAttr, InodeRequest},
    status::Status,
    upload::{FileVersion, UploadedFile},
};

use super::{
    Uploads, changed_s,
    send::{Outgoing, Sent, Target},
};

/// With each so many bytes of a file, its interval grows by the shortest one. So a large file that
/// is being copied is never due.
const STEP_BYTES: u64 = 16 << 20;
/// A log is sent with one request, so that the bytes which are sent are those that were compared.
const BYTES_MAX: u64 = 128 << 20;
/// After this time, the other logs are left to the next look, so that checkpoints do not wait.
const LIMIT: Duration = Duration::from_secs(5);

const REWRITTEN: &str =
    "it is in use and is not only appended to, so it is uploaded only after it is closed";
const TOO_LONG: &str =
    "it is in use and longer than 128 MiB, so it is uploaded only after it is closed";
const UNWRITTEN: &str =
    "it is in use and has a block of zeros, so it is uploaded when that is written or it is closed";
/// So many zeros are taken for space that a program has allocated and not written yet.
const BLOCK_BYTES: usize = 4096;
/// At the end of a file, fewer are enough.
const END_BYTES: usize = 512;

/// Whether a file or directory will probably be renamed when it is complete.
pub(super) fn is_temporary(name: &str) -> bool {
    let endings = ["tmp", "temp", "part", "partial", "incomplete"];
    let of_tools = ["_COPYING_", "crdownload", "download"];
    let is_ending = |it| endings.contains(&it) || of_tools.contains(&it);
    name.starts_with('.')
        || name.starts_with("tmp")
        || name == "_temporary"
        || name.split('.').skip(1).any(is_ending)
}

/// Whether a file is a log even in a checkpoint. Directories of jobs and of days have numbers as
/// their names, so they count as checkpoints.
pub(super) fn is_named_like_one(name: &str) -> bool {
    name.contains("tfevents") || matches!(name.rsplit_once('.'), Some((_, "log" | "out" | "err")))
}

/// The length and the hash of what a file or an object has contained.
#[derive(Clone, Copy)]
struct Prefix(usize, blake3::Hash);

impl Prefix {
    fn of(content: &[u8]) -> Self {
        Self(content.len(), blake3::hash(content))
    }

    fn begins(self, content: &[u8]) -> bool {
        content
            .get(..self.0)
            .is_some_and(|it| blake3::hash(it) == self.1)
    }
}

/// A file that is open for writing, or that keeps changing.
pub(super) struct Log {
    /// When it was found, or last read.
    since: Instant,
    /// What was read then.
    read: Option<Prefix>,
    /// The version and the entity tag, if that was uploaded.
    sent: Option<(FileVersion, String)>,
    /// Why it is not uploaded.
    pub(super) problem: Option<String>,
}

impl Log {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            read: None,
            sent: None,
            problem: None,
        }
    }
}

impl Uploads {
    /// Looks at the logs that are due. Returns whether there was one.
    pub(super) async fn send_logs(
        &self,
        target: &Target<'_>,
        logs: &mut BTreeMap<String, Log>,
        files: &BTreeMap<String, Inode>,
    ) -> bool {
        let env = &self.duty.client.env;
        let (began, mut was_due) = (env.now(), false);
        let mut logs = Vec::from_iter(logs);
        logs.sort_by_key(|(_, log)| log.since);
        for (key, log) in logs.into_iter().take_while(|_| env.now() < began + LIMIT) {
            let inode = &files[key];
            let interval = self.logs_s.saturating_mul(1 + inode.length() / STEP_BYTES);
            // The first upload needs two reads.
            let interval = Duration::from_secs(interval) / if log.sent.is_some() { 1 } else { 2 };
            let is_sent = log.sent.as_ref().map(|it| it.0) == FileVersion::of(inode);
            if is_sent || began - log.since < interval || log.problem.as_deref() == Some(REWRITTEN)
            {
                continue;
            }
            let sent = self.send_log(target, key, inode, log).await;
            log.problem = sent.unwrap_or_else(|status| Some(status.message));
            (log.since, was_due) = (env.now(), true);
        }
        was_due
    }

    /// Returns why the file cannot be uploaded, if that is so.
    async fn send_log(
        &self,
        target: &Target<'_>,
        key: &str,
        inode: &Inode,
        log: &mut Log,
    ) -> Result<Option<String>, Status> {
        let (Some(version), Some(layers)) = (FileVersion::of(inode), Layers::of(inode)) else {
            return Ok(None);
        };
        // A finished file must wait for the older ones (protocol DS15).
        if self.duty.now_s().saturating_sub(changed_s(inode)) >= self.after_s
            && self.check(version).await?.is_ok()
        {
            return Ok(None);
        }
        if version.length > BYTES_MAX {
            return Ok(Some(TOO_LONG.to_owned()));
        }
        let content = self.read(version, &layers, 0..version.length).await?;
        let now = self
            .duty
            .ask::<GetAttr>(&InodeRequest { inode: inode.id })
            .await?;
        let is_cut =
            FileVersion::of(&now).map(|it| it.truncate_version) != Some(version.truncate_version);
        if is_cut || now.nlink == 0 || log.read.is_some_and(|it| !it.begins(&content)) {
            return Ok(Some(REWRITTEN.to_owned()));
        }
        if content
            .chunks_exact(BLOCK_BYTES)
            .any(|it| it == [0; BLOCK_BYTES])
            || content.ends_with(&[0; END_BYTES])
        {
            return Ok(Some(UNWRITTEN.to_owned()));
        }
        if log.read.replace(Prefix::of(&content)).is_none() {
            return Ok(None);
        }
        let known = self
            .duty
            .uploaded(target.upload.directory, key)
            .await?
            .remove(key);
        let before = known.unwrap_or_default();
        let is_own = log.sent.as_ref().is_some_and(|it| it.1 == before.etag);
        if !is_own && !target.is_prefix(key, &before.etag, &content).await? {
            return Ok(Some(REWRITTEN.to_owned()));
        }
        match self.put_log(target, key, inode, content, before).await? {
            Sent::Done(uploaded) => {
                log.sent = Some((version, uploaded.etag.clone()));
                self.note_file(target, key, uploaded).await?;
                Ok(None)
            }
            Sent::Refused(reason) => Ok(Some(reason)),
            _ => Ok(None),
        }
    }

    async fn put_log(
        &self,
        target: &Target<'_>,
        key: &str,
        inode: &Inode,
        content: Bytes,
        before: UploadedFile,
    ) -> Result<Sent, Status> {
        let file = Outgoing {
            key,
            // No file has this version, so the log does not count as uploaded.
            inode: &Inode {
                id: InodeId(0),
                ..inode.clone()
            },
            content: Some(content),
            before,
            is_conflict: false,
            waits: false,
            may_appear: std::future::ready(true).boxed().shared(),
        };
        self.send(target, &file).await
    }
}
