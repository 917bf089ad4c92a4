//! Uploads the finished files of directories (protocol DS14 to DS16).
//!
//! A file is finished when no program has it open for writing and no writer has died. It is
//! uploaded when it was not changed for a while. Its object appears only when all older files below
//! its directory are there. Only the logs that the settings name are uploaded earlier (`logs`).
//!
//! A mover looks at all files again and again, and compares them with what it has noted in the
//! metadata store. Whatever interrupts it, the next look continues. `plan` decides the order,
//! `round` follows it, `send` uploads one file, and `removals` removes the objects of removed
//! files.

mod logs;
mod plan;
mod removals;
mod round;
mod send;
mod shards;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use client::{FileBelow, files_below};
use common::{
    collect::CollectTree as _,
    env::Instant,
    worker::{Next, Worker},
};
use glob::Pattern;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{CloseRequest, ListUploads, NoteUpload, NoteUploadRequest},
    status::Status,
    upload::{FileVersion, PROBLEMS_MAX, UNFINISHED, Upload, UploadedFile, shortened},
    user::Identity,
};

use self::{
    plan::{Pending, Plan, Present},
    round::Round,
    send::Target,
};
use crate::{duty::Duty, files::Files, jobs::Jobs, memory::Memory};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The pause after a failure. It is doubled each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// What was uploaded, by key.
type Known = BTreeMap<String, UploadedFile>;

/// What the work needs.
#[derive(Clone)]
pub(crate) struct Uploads {
    pub(crate) duty: Duty,
    pub(crate) files: Arc<Files>,
    pub(crate) memory: Arc<Memory>,
    /// See `MoverConfig::upload_after_s`.
    pub(crate) after_s: u64,
    /// See `MoverConfig::upload_logs`.
    pub(crate) logs: Vec<Pattern>,
    /// See `MoverConfig::upload_logs_s`.
    pub(crate) logs_s: u64,
    /// See `MoverConfig::upload_markers`.
    pub(crate) markers: Vec<String>,
}

/// The worker.
pub(crate) struct UploadWorker {
    pub(crate) tools: Uploads,
    pub(crate) jobs: Jobs<(Upload, State, Result<Upload, Status>)>,
    /// What this mover remembers of the uploads for which it is responsible.
    pub(crate) states: BTreeMap<InodeId, State>,
}

/// What a mover remembers of an upload between two looks.
#[derive(Default)]
pub(crate) struct State {
    /// `None`: it was not loaded yet.
    known: Option<Known>,
    /// The files that cannot be uploaded, by their keys.
    blocked: BTreeMap<String, Blocked>,
    /// The sessions that keep files, and that could not be ended yet.
    sessions: Vec<CloseRequest>,
    /// The objects without a file, while no file waits.
    removed: BTreeMap<String, removals::Removed>,
    /// The logs that are not in the bucket as they are here, by their keys.
    logs: BTreeMap<String, logs::Log>,
}

/// A file that cannot be uploaded now.
#[derive(Clone, Debug)]
struct Blocked {
    version: Option<FileVersion>,
    why: Why,
    pause: Duration,
    until: Instant,
}

#[derive(Clone, Debug)]
enum Why {
    /// An operator or a user has to do something.
    Problem(String),
    /// This may pass.
    Failure(String),
}

impl Worker for UploadWorker {
    fn name(&self) -> &'static str {
        "uploads"
    }

    async fn step(&mut self) -> Next {
        let (duty, env) = (&self.tools.duty, &self.tools.duty.client.env);
        let uploads = match duty.ask::<ListUploads>(&()).await {
            Ok(uploads) => uploads,
            Err(status) => {
                tracing::debug!(%status, "cannot list the uploads");
                return Next::Wait(LOOK_EVERY);
            }
        };
        let now = env.now();
        let mine: Vec<Upload> = uploads
            .into_iter()
            .filter(|upload| duty.has(upload.directory))
            .collect();
        // Another mover may change what belongs to the others.
        let directories: BTreeSet<InodeId> =
            mine.iter().map(|upload| upload.directory).collect_tree();
        let others;
        (self.states, others) = std::mem::take(&mut self.states)
            .into_iter()
            .partition(|(directory, _)| directories.contains(directory));
        for mut state in BTreeMap::into_values(others) {
            self.tools.release(&mut state.sessions).await;
        }
        for upload in mine {
            let directory = upload.directory;
            if self.jobs.is_free(directory, now) {
                let mut state = self.states.remove(&directory).unwrap_or_default();
                let tools = self.tools.clone();
                self.jobs.start(env, directory, async move {
                    let looked = tools.look(&upload, &mut state).await;
                    (upload, state, looked)
                });
            }
        }
        while let Some((directory, (upload, state, looked))) =
            self.jobs.ended(env, now + LOOK_EVERY).await
        {
            self.jobs.pause(directory, env.now(), LOOK_EVERY);
            self.states.insert(directory, state);
            let now = looked.unwrap_or_else(|status| {
                tracing::warn!(path = upload.path, %status, "an upload does not continue");
                Upload {
                    failure: Some(shortened(&status.message).to_owned()),
                    // It has not ended yet.
                    ends: false,
                    ..upload.clone()
                }
            });
            // A look that uploads files notes its beginning.
            if (now != upload || now.busy_since_s.is_some())
                && let Err(status) = self.tools.note(&now, Vec::new()).await
            {
                tracing::info!(%status, "cannot note the state of an upload");
            }
        }
        Next::Again
    }

    fn status(&self) -> String {
        format!("{} directories are being uploaded", self.jobs.count())
    }
}

impl Uploads {
    /// Notes the state of an upload and what was uploaded. Fails if the directory belongs to
    /// another bucket now.
    async fn note(
        &self,
        upload: &Upload,
        files: Vec<(String, UploadedFile)>,
    ) -> Result<(), Status> {
        let request = NoteUploadRequest {
            directory: upload.directory,
            upload: Some(upload.clone()),
            files,
            removed: Vec::new(),
        };
        self.duty.ask::<NoteUpload>(&request).await
    }

    /// Uploads what is finished, for a while. Returns the new state for people.
    async fn look(&self, upload: &Upload, state: &mut State) -> Result<Upload, Status> {
        self.release(&mut state.sessions).await;
        // Refreshes change what is known of a data set. It is read before the files, so no file
        // replaces an object that came later.
        let mut known = match state.known.take().filter(|_| !upload.is_data_set) {
            Some(known) => known,
            None => self.duty.uploaded(upload.directory, "").await?,
        };
        if upload.ends {
            // The directory may soon be uploaded to another bucket, so nothing is remembered.
            self.end(&self.target(upload)?, &known).await?;
            return Ok(upload.clone());
        }
        let mut shown = Upload {
            files: 0,
            bytes: 0,
            problems: Vec::new(),
            failure: None,
            left_out: 0,
            left_out_keys: Vec::new(),
            in_use: Vec::new(),
            ..upload.clone()
        };
        let found =
            files_below(&self.duty.client.meta, &Identity::root(), upload.directory).await?;
        let files = by_key(found, &mut shown);
        self.forget_removed(&self.target(upload)?, &mut known, &files)
            .await?;
        let plan = self.plan(&files, &known, state, &mut shown);
        if upload.is_data_set && shown.waiting == 0 && shown.problems.is_empty() {
            self.remove_objects(&self.target(upload)?, &mut state.removed, &mut shown)
                .await?;
        } else {
            state.removed.clear();
        }
        // Before the uploads, because each of them notes the state.
        for (key, log) in &state.logs {
            log.problem
                .iter()
                .for_each(|it| add_reason(&mut shown.in_use, key, it));
        }
        if plan.is_empty() {
            (shown.busy_since_s, shown.is_overtaken) = (None, false);
            state.known = Some(known);
        } else {
            self.follow(&plan, &files, known, state, &mut shown).await?;
        }
        self.find_logs(&plan, &mut state.logs);
        if self
            .send_logs(&self.target(&shown)?, &mut state.logs, &files)
            .await
        {
            state.known = None;
        }
        for (key, blocked) in &state.blocked {
            match &blocked.why {
                Why::Problem(reason) => add_reason(&mut shown.problems, key, reason),
                Why::Failure(message) => shown.failure = Some(shortened(message).to_owned()),
            }
        }
        Ok(shown)
    }

    /// Plans the files whose present version is not in the bucket, and counts all.
    fn plan<'a>(
        &self,
        files: &'a BTreeMap<String, Inode>,
        known: &Known,
        state: &mut State,
        shown: &mut Upload,
    ) -> Plan<'a> {
        let (now, now_s, mut pending) = (self.duty.client.env.now(), self.duty.now_s(), Vec::new());
        let (mut blocked, left_out) = (std::mem::take(&mut state.blocked), self.left_out(files));
        for (key, inode) in files {
            let (version, is_unfinished) = (FileVersion::of(inode), self.is_unfinished(key, inode));
            // Also if its version is in the bucket: a dead host may not have reported its writes.
            if is_unfinished {
                add_reason(&mut shown.in_use, key, UNFINISHED);
            }
            if known.get(key).is_some_and(|file| file.version == version) {
                shown.files += 1;
                shown.bytes += inode.length();
                continue;
            }
            if left_out.contains(key.as_str()) {
                continue;
            }
            let blocked = blocked
                .remove(key)
                .filter(|blocked| blocked.version == version);
            let is_paused = blocked.as_ref().is_some_and(|blocked| blocked.until > now);
            state
                .blocked
                .extend(blocked.map(|blocked| (key.clone(), blocked)));
            pending.push(Pending {
                key,
                length: inode.length(),
                time: finished_at(inode),
                is_ready: now_s.saturating_sub(changed_s(inode)) >= self.after_s
                    && !is_paused
                    && !is_unfinished,
            });
        }
        shown.waiting = files.len() as u64 - shown.files;
        Plan::new(pending, &self.markers)
    }

    /// See `plan::left_out`.
    fn left_out<'a>(&self, files: &'a BTreeMap<String, Inode>) -> BTreeSet<&'a str> {
        if !files.values().any(Inode::is_unfinished) {
            return BTreeSet::new();
        }
        let present = files.iter().map(|(key, inode)| {
            let (time, is_unfinished) = (finished_at(inode), self.is_unfinished(key, inode));
            (
                key.as_str(),
                Present {
                    time,
                    is_unfinished,
                },
            )
        });
        plan::left_out(&present.collect_tree(), &self.markers)
    }

    /// Whether a file is kept out of the bucket because its writer has died. A log is useful
    /// without its end, above all after a crash.
    fn is_unfinished(&self, key: &str, inode: &Inode) -> bool {
        inode.is_unfinished() && !self.is_log(key)
    }

    /// Uploads the files of a plan, and notes what has become of them.
    async fn follow(
        &self,
        plan: &Plan<'_>,
        files: &BTreeMap<String, Inode>,
        mut known: Known,
        state: &mut State,
        shown: &mut Upload,
    ) -> Result<(), Status> {
        // This may take hours, in which `penstock status` has to know of it.
        let begun = Upload {
            busy_since_s: shown.busy_since_s.or(Some(self.duty.now_s())),
            ..shown.clone()
        };
        let target = self.target(&begun)?;
        let mut report = Round::new(self, &target, plan, files, &known, &state.blocked)
            .run()
            .await;
        state.sessions.append(&mut report.sessions);
        shown.busy_since_s = begun.busy_since_s.filter(|_| report.has_sent);
        shown.is_overtaken = report.has_sent && (shown.is_overtaken || report.is_overtaken);
        shown.complete = [shown.complete.take(), report.complete]
            .into_iter()
            .flatten()
            .max_by_key(|(_, at_s)| *at_s);
        for (key, file) in report.done {
            shown.files += 1;
            shown.bytes += files[key].length();
            shown.waiting -= 1;
            state.blocked.remove(key);
            known.insert(key.to_owned(), file);
        }
        // Otherwise the parts of a long file may be in the bucket, and only the metadata server
        // knows.
        state.known = (!report.is_unfinished).then_some(known);
        for (key, why) in report.blocked {
            let pause = state
                .blocked
                .get(key)
                .map_or(PAUSE_MIN, |before| (before.pause * 2).min(PAUSE_MAX));
            let (version, until) = (
                FileVersion::of(&files[key]),
                self.duty.client.env.now() + pause,
            );
            state.blocked.insert(
                key.to_owned(),
                Blocked {
                    version,
                    why,
                    pause,
                    until,
                },
            );
        }
        Ok(())
    }

    /// Forgets the objects of files that do not exist any more, and removes the parts of unfinished
    /// ones.
    async fn forget_removed(
        &self,
        target: &Target<'_>,
        known: &mut Known,
        files: &BTreeMap<String, Inode>,
    ) -> Result<(), Status> {
        // In a data set, the record says which object may be replaced or removed, and that a
        // refresh must not bring it back.
        let stays = |key: &str| target.upload.is_data_set || shards::may_be_replaced(key, files);
        let removed = known.iter().filter(|(key, file)| {
            !files.contains_key(*key) && (file.partial.is_some() || !stays(key))
        });
        let removed: Vec<String> = removed.map(|(key, _)| key.clone()).collect();
        for keys in removed.chunks(1000) {
            let mut request = NoteUploadRequest {
                directory: target.upload.directory,
                upload: Some(target.upload.clone()),
                files: Vec::new(),
                removed: Vec::new(),
            };
            for (key, mut file) in keys
                .iter()
                .filter_map(|key| known.remove_entry(key))
                .collect::<Vec<_>>()
            {
                self.abort(target, &key, &file).await?;
                file.partial = None;
                if stays(&key) && file.has_object() {
                    request.files.push((key, file))
                } else {
                    request.removed.push(key)
                }
            }
            self.duty.ask::<NoteUpload>(&request).await?;
            known.extend(request.files);
        }
        Ok(())
    }

    /// Ends an upload.
    async fn end(&self, target: &Target<'_>, known: &Known) -> Result<(), Status> {
        for (key, file) in known {
            self.abort(target, key, file).await?;
        }
        // This removes the record, unless the directory was bound again meanwhile.
        self.note(target.upload, Vec::new()).await
    }
}

/// The regular files by their keys.
fn by_key(found: Vec<FileBelow>, shown: &mut Upload) -> BTreeMap<String, Inode> {
    let mut files = BTreeMap::new();
    for FileBelow { path, inode } in found {
        match String::from_utf8(path) {
            Ok(key) if inode.layout().is_none() => {
                shown.left_out += 1;
                shown.left_out_keys.push(shortened(&key).to_owned());
                shown.left_out_keys.truncate(PROBLEMS_MAX);
            }
            Ok(key) => drop(files.insert(key, inode)),
            Err(error) => {
                let path = String::from_utf8_lossy(error.as_bytes()).into_owned();
                let reason = "the name is not UTF-8, so it cannot be a key".to_owned();
                add_reason(&mut shown.problems, &path, &reason);
            }
        }
    }
    files
}

fn add_reason(list: &mut Vec<(String, String)>, key: &str, reason: &str) {
    if list.len() < PROBLEMS_MAX {
        list.push((shortened(key).to_owned(), shortened(reason).to_owned()));
    }
}

/// Orders files. It is not the time of the last change of attributes, because `chmod -R` changes
/// that in the order of the names.
fn finished_at(inode: &Inode) -> (i64, u64) {
    (inode.times.mtime_ns, inode.times.ctime_ns)
}

/// When a file was changed last, in seconds since 1970. Programs can set the modification time to
/// anything.
fn changed_s(inode: &Inode) -> u64 {
    inode.times.ctime_ns.max(inode.written_ns()) / 1_000_000_000
}
