//! Uploads the files of a plan (protocol DS14 and DS15). Many are sent at a time, and only the
//! requests that make objects appear wait for each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use client::Layers;
use common::{collect::CollectTree as _, sync::Mutex};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::watch;
use types::{
    id::SessionId,
    inode::Inode,
    rpc::meta::{Close, CloseRequest, KeepFile, RunRequest},
    status::{Status, StatusCode},
    upload::{FileVersion, UploadedFile},
};

use super::{
    Blocked, Known, Uploads, Why, changed_s,
    plan::Plan,
    send::{Outgoing, Sent, Target},
};

/// After this time, a round begins only the waves that it has to, so that newer files get their
/// turn.
const ROUND_LIMIT: Duration = Duration::from_secs(5);
/// The pause between the listing and the first wave. A checkpoint that was being removed has lost
/// another file then, so its rest is not uploaded.
const SETTLE: Duration = Duration::from_millis(500);
/// A file that is open for writing, but was not changed for this long, does not hold up the files
/// that were finished after it. Mounts report within this time that a file was closed.
const IDLE_S: u64 = 60;
/// Files that are sent at the same time.
const FILES_AT_ONCE: usize = 32;
/// A file up to this length is read at the beginning of its wave, because jobs overwrite `latest`
/// in place.
const COPIED_BYTES_MAX: u64 = 4096;
/// After so many failures, a round sends no more files.
const FAILURES_MAX: usize = 8;
/// If a longer file changes while it is sent, the upload is behind.
const LONG_BYTES: u64 = 16 << 20;

/// What a file means for those that wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// It is in the bucket.
    Done,
    /// A program keeps it open, and does not write it.
    Idle,
    /// It was removed before its wave began.
    Gone,
    /// It is not in the bucket.
    Missing,
}

/// A file at the beginning of its wave: with its content if it is short, or why it is not sent.
type Held = Result<Option<Bytes>, Outcome>;

/// The files of a wave, and the sessions that keep the long ones.
struct HeldWave {
    held: Vec<Held>,
    sessions: Vec<CloseRequest>,
}

/// What has become of the files.
#[derive(Default)]
pub(super) struct Report<'a> {
    pub(super) done: Vec<(&'a str, UploadedFile)>,
    pub(super) blocked: Vec<(&'a str, Why)>,
    /// The newest checkpoint that has arrived as a whole, and when it was finished.
    pub(super) complete: Option<(String, u64)>,
    /// A file was ready to be sent.
    pub(super) has_sent: bool,
    /// Such a file has not arrived.
    pub(super) is_unfinished: bool,
    /// See `Upload::is_overtaken`.
    pub(super) is_overtaken: bool,
    /// The sessions that could not be ended.
    pub(super) sessions: Vec<CloseRequest>,
}

/// The upload of the files of one plan.
pub(super) struct Round<'a, 'b> {
    tools: &'b Uploads,
    target: &'b Target<'b>,
    plan: &'b Plan<'a>,
    files: &'b BTreeMap<String, Inode>,
    known: &'b Known,
    blocked: &'b BTreeMap<String, Blocked>,
    outcomes: Vec<watch::Sender<Option<Outcome>>>,
    report: Mutex<Report<'a>>,
}

impl<'a, 'b> Round<'a, 'b> {
    pub(super) fn new(
        tools: &'b Uploads,
        target: &'b Target<'b>,
        plan: &'b Plan<'a>,
        files: &'b BTreeMap<String, Inode>,
        known: &'b Known,
        blocked: &'b BTreeMap<String, Blocked>,
    ) -> Self {
        let outcomes = plan
            .files
            .iter()
            .map(|_| watch::Sender::new(None))
            .collect();
        Self {
            tools,
            target,
            plan,
            files,
            known,
            blocked,
            outcomes,
            report: Mutex::default(),
        }
    }

    pub(super) async fn run(self) -> Report<'a> {
        let (env, plan) = (&self.tools.duty.client.env, self.plan);
        env.sleep(SETTLE).await;
        let end = env.now() + ROUND_LIMIT;
        let pointers = self.hold(&plan.pointers).await;
        for wave in &plan.required {
            self.send(wave, self.hold(wave).await).await;
        }
        self.send(&plan.pointers, pointers).await;
        for wave in &plan.optional {
            if env.now() < end {
                self.send(wave, self.hold(wave).await).await;
            }
        }
        let has_arrived = |at: &usize| *self.outcomes[*at].borrow() == Some(Outcome::Done);
        let arrived = plan
            .finished
            .iter()
            .filter(|(_, files)| files.iter().all(has_arrived));
        let newest = arrived
            .filter_map(|(name, files)| Some((*files.last()?, *name)))
            .max();
        let mut report = std::mem::take(&mut *self.report.lock());
        report.complete = newest.map(|(last, name)| {
            (
                types::upload::shortened(name).to_owned(),
                changed_s(self.inode(last)),
            )
        });
        report
    }

    fn inode(&self, at: usize) -> &'b Inode {
        &self.files[self.plan.files[at].file.key]
    }

    /// Makes sure that the files of a wave stay until they are uploaded. Also returns the sessions
    /// that keep them.
    async fn hold(&self, wave: &[usize]) -> HeldWave {
        let sessions = Mutex::new(Vec::new());
        let holds = Vec::from_iter(wave.iter().map(|at| {
            self.hold_file(*at, &sessions).map(|held| {
                held.unwrap_or_else(|status| Err(self.failed(*at, Why::Failure(status.message))))
            })
        }));
        let mut held: Vec<Held> = stream::iter(holds).buffered(FILES_AT_ONCE).collect().await;
        // The rest of a checkpoint that is being removed would look like a complete one.
        let checkpoints = || wave.iter().map(|at| self.plan.files[*at].checkpoint);
        let gone = checkpoints()
            .zip(&held)
            .filter(|(_, held)| **held == Err(Outcome::Gone));
        let gone: BTreeSet<&str> = gone.filter_map(|(checkpoint, _)| checkpoint).collect_tree();
        for (checkpoint, held) in checkpoints().zip(&mut held) {
            if checkpoint.is_some_and(|it| gone.contains(it)) {
                *held = Err(Outcome::Gone);
            }
        }
        let sessions = std::mem::take(&mut *sessions.lock());
        HeldWave { held, sessions }
    }

    async fn hold_file(
        &self,
        at: usize,
        sessions: &Mutex<Vec<CloseRequest>>,
    ) -> Result<Held, Status> {
        let (inode, duty) = (self.inode(at), &self.tools.duty);
        let (Some(version), Some(layers)) = (FileVersion::of(inode), Layers::of(inode)) else {
            return Ok(Err(Outcome::Gone));
        };
        let mut content = None;
        if version.length <= COPIED_BYTES_MAX {
            content = Some(self.tools.read(version, &layers, 0..version.length).await?);
        }
        let key = self.plan.files[at].file.key;
        match self.tools.check(key, version).await? {
            Ok(0) | Err(Sent::Gone) => return Ok(Err(Outcome::Gone)),
            Ok(_) if content.is_some() => return Ok(Ok(content)),
            Ok(_) => {}
            Err(Sent::Open) if duty.now_s().saturating_sub(changed_s(inode)) >= IDLE_S => {
                return Ok(Err(Outcome::Idle));
            }
            Err(Sent::Refused(reason)) => return Ok(Err(self.failed(at, Why::Problem(reason)))),
            Err(_) => return Ok(Err(Outcome::Missing)),
        }
        let (inode, session) = (inode.id, SessionId(duty.client.env.random_u128()));
        // First, because the session may begin although the request fails.
        sessions.lock().push(CloseRequest {
            inode,
            session,
            length: None,
            keeps_removed: false,
            edits: Vec::new(),
        });
        match duty.ask::<KeepFile>(&RunRequest { inode, session }).await {
            Err(status) if status.code == StatusCode::Stale => Ok(Err(Outcome::Gone)),
            kept => kept.map(|_| Ok(None)),
        }
    }

    fn failed(&self, at: usize, why: Why) -> Outcome {
        let key = self.plan.files[at].file.key;
        tracing::info!(key, ?why, "cannot upload a file now");
        self.report.lock().blocked.push((key, why));
        Outcome::Missing
    }

    async fn send(&self, wave: &[usize], opened: HeldWave) {
        let HeldWave { held, mut sessions } = opened;
        let is_first = held.iter().any(Result::is_ok)
            && !std::mem::replace(&mut self.report.lock().has_sent, true);
        if is_first
            && self.blocked.is_empty()
            && let Err(status) = self.tools.note(self.target.upload, Vec::new()).await
        {
            tracing::info!(%status, "cannot note the state of an upload");
        }
        let sends = Vec::from_iter(wave.iter().zip(held).map(|(at, held)| async move {
            let outcome = match held {
                Ok(content) => self.send_file(*at, content).await,
                Err(outcome) => outcome,
            };
            // Those that wait for this file also wait for all that it waits for.
            let is_in_order = outcome == Outcome::Gone && self.plan.files[*at].checkpoint.is_some()
                || self.may_appear(*at).await;
            self.outcomes[*at].send_replace(Some(if is_in_order {
                outcome
            } else {
                Outcome::Missing
            }));
        }));
        // They begin in order, so none waits for one that has not begun.
        stream::iter(sends)
            .buffer_unordered(FILES_AT_ONCE)
            .collect::<()>()
            .await;
        self.tools.release(&mut sessions).await;
        self.report.lock().sessions.append(&mut sessions);
    }

    /// Waits for the older files below the directory of this one. Returns whether its object may
    /// appear.
    async fn may_appear(&self, at: usize) -> bool {
        let after = &self.plan.files[at].after;
        for before in after {
            let mut outcome = self.outcomes[*before].subscribe();
            let outcome = outcome
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|outcome| *outcome);
            match outcome {
                Some(Outcome::Done | Outcome::Idle) => {}
                Some(Outcome::Gone) if !self.plan.may_name(at, *before) => {}
                _ => return false,
            }
        }
        true
    }

    async fn send_file(&self, at: usize, content: Option<Bytes>) -> Outcome {
        let (planned, inode) = (&self.plan.files[at], self.inode(at));
        let key = planned.file.key;
        let is_missing =
            |before: &usize| *self.outcomes[*before].borrow() == Some(Outcome::Missing);
        let failures = self
            .report
            .lock()
            .blocked
            .iter()
            .filter(|(_, why)| matches!(why, Why::Failure(_)))
            .count();
        if planned.after.iter().any(is_missing) || failures >= FAILURES_MAX {
            return Outcome::Missing;
        }
        let file = Outgoing {
            key,
            inode,
            content,
            before: self.known.get(key).cloned().unwrap_or_default(),
            is_conflict: self.blocked.contains_key(key),
            waits: planned
                .after
                .iter()
                .any(|before| self.outcomes[*before].borrow().is_none()),
            may_appear: self.may_appear(at).boxed().shared(),
        };
        let outcome = match self.tools.send(self.target, &file).await {
            Ok(Sent::Done(uploaded)) => self.arrived(at, uploaded).await,
            Ok(Sent::Refused(reason)) => self.failed(at, Why::Problem(reason)),
            Ok(Sent::Changed | Sent::Gone | Sent::Open) => {
                self.report.lock().is_overtaken |= planned.file.length > LONG_BYTES;
                Outcome::Missing
            }
            Ok(Sent::Waits) => Outcome::Missing,
            Err(status) => self.failed(at, Why::Failure(status.message)),
        };
        self.report.lock().is_unfinished |= outcome != Outcome::Done;
        outcome
    }

    async fn arrived(&self, at: usize, uploaded: UploadedFile) -> Outcome {
        let (key, inode) = (self.plan.files[at].file.key, self.inode(at));
        if let Err(status) = self
            .tools
            .note_file(self.target, key, uploaded.clone())
            .await
        {
            // The next attempt finds the object in the bucket.
            return self.failed(at, Why::Failure(status.message));
        }
        if let Some(version) = uploaded
            .version
            .filter(|_| self.plan.files[at].checkpoint.is_some())
        {
            let is_removed = matches!(
                self.tools.check(key, version).await,
                Ok(Ok(0) | Err(Sent::Gone))
            );
            self.report.lock().is_overtaken |= is_removed;
        }
        match self
            .tools
            .remove_old_shards(self.target, key, inode, self.files, self.known)
            .await
        {
            Ok(has_removed) => self.report.lock().is_unfinished |= has_removed,
            Err(status) => {
                tracing::warn!(key, %status, "the shards of the checkpoint that this has replaced stay in the bucket")
            }
        }
        self.report.lock().done.push((key, uploaded));
        Outcome::Done
    }
}

impl Uploads {
    /// Ends sessions that keep files. Those stay in the list for which that has failed.
    pub(super) async fn release(&self, sessions: &mut Vec<CloseRequest>) {
        let closes = Vec::from_iter(sessions.drain(..).map(|request| async move {
            let closed = self.duty.ask::<Close>(&request).await;
            closed
                .is_err_and(|status| status.code != StatusCode::Stale)
                .then_some(request)
        }));
        let left: Vec<_> = stream::iter(closes)
            .buffer_unordered(FILES_AT_ONCE)
            .collect()
            .await;
        sessions.extend(left.into_iter().flatten());
    }
}
