//! Uploads logs while programs write them (protocol DS28).
//!
//! No server can tell a log from half of a model, so the settings name the logs. Their objects do
//! not count as uploads: a finished log is sent once more, in its order among the other files.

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
    plan::{Plan, is_marker},
    send::{Outgoing, Sent, Target},
};

/// With each so many bytes of a file, its interval grows by the shortest one. Each upload sends
/// the whole file again.
const STEP_BYTES: u64 = 16 << 20;
/// A log is sent with one request, from memory, because it changes meanwhile.
const BYTES_MAX: u64 = 128 << 20;
/// After this time, the other logs are left to the next look, so that checkpoints do not wait.
const LIMIT: Duration = Duration::from_secs(5);

const TOO_LONG: &str =
    "it is in use and longer than 128 MiB, so it is uploaded only after it is closed";

/// A log that is not in the bucket as a finished file.
pub(super) struct Log {
    /// When it was found, or last read.
    since: Instant,
    /// The version that was uploaded last.
    sent: Option<FileVersion>,
    /// Why it is not uploaded.
    pub(super) problem: Option<String>,
}

impl Uploads {
    /// Whether the settings name a file as a log. A marker is none, because it must wait for the
    /// older files.
    pub(super) fn is_log(&self, key: &str) -> bool {
        let name = key.rsplit('/').next().unwrap_or(key);
        self.logs.iter().any(|it| it.matches(key)) && !is_marker(name, &self.markers)
    }

    /// Replaces `logs` by the logs among the files of a plan, and keeps what is known of them.
    pub(super) fn find_logs(&self, plan: &Plan<'_>, logs: &mut BTreeMap<String, Log>) {
        let (mut before, since) = (std::mem::take(logs), self.duty.client.env.now());
        for file in plan.files.iter().map(|it| &it.file) {
            if self.logs_s > 0 && file.length > 0 && self.is_log(file.key) {
                let log = before.remove(file.key).unwrap_or(Log {
                    since,
                    sent: None,
                    problem: None,
                });
                logs.insert(file.key.to_owned(), log);
            }
        }
    }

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
            let is_sent = log.sent == FileVersion::of(inode);
            if is_sent || began - log.since < Duration::from_secs(interval) {
                continue;
            }
            let sent = self.send_log(target, key, inode.id, log).await;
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
        id: InodeId,
        log: &mut Log,
    ) -> Result<Option<String>, Status> {
        // The object is looked up before the file. Otherwise a mover that was suspended could
        // replace a newer object with older content (protocol DS16).
        let mut known = self.duty.uploaded(target.upload.directory, key).await?;
        let before = known.remove(key).unwrap_or_default();
        let request = InodeRequest { inode: id };
        let inode = &self.duty.ask::<GetAttr>(&request).await?;
        let (Some(version), Some(layers)) = (FileVersion::of(inode), Layers::of(inode)) else {
            return Ok(None);
        };
        // A finished file must wait for the older ones (protocol DS15).
        if self.duty.now_s().saturating_sub(changed_s(inode)) >= self.after_s
            && self.check(key, version).await?.is_ok()
        {
            return Ok(None);
        }
        if version.length > BYTES_MAX {
            return Ok(Some(TOO_LONG.to_owned()));
        }
        let content = self.read(version, &layers, 0..version.length).await?;
        let now = self.duty.ask::<GetAttr>(&request).await?;
        let is_cut =
            FileVersion::of(&now).map(|it| it.truncate_version) != Some(version.truncate_version);
        // What a truncate or a removal has taken away was read as zeros.
        if is_cut || now.nlink == 0 {
            return Ok(None);
        }
        match self.put_log(target, key, inode, content, before).await? {
            Sent::Done(uploaded) => {
                log.sent = Some(version);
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
