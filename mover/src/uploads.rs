//! Uploads the finished files of directories (protocol DS14 to DS16).
//!
//! A file is finished when no program has it open for writing and it was not changed for a while. The files of a directory are uploaded one
//! after the other, in the order in which they were finished. So an object appears only when all that were finished before are there.
//!
//! A mover looks at all files again and again, and compares them with what it has noted in the metadata store. Whatever interrupts it, the next
//! look continues. `send` uploads one file.

mod send;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use client::{FileBelow, files_below};
use common::{
    env::Instant,
    worker::{Next, Worker},
};
use futures::{StreamExt as _, stream};
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{ListUploaded, ListUploadedRequest, ListUploads, NoteUpload, NoteUploadRequest},
    status::Status,
    upload::{FileVersion, PROBLEMS_MAX, Upload, UploadedFile, shortened},
};

use self::send::{Sent, Target};
use crate::{duty::Duty, files::Files, jobs::Jobs, memory::Memory};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// After this time, a look begins no more files, so that its result is shown.
const LOOK_LIMIT: Duration = Duration::from_secs(10);
/// The pause after a failure. It is doubled each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A file that is open for writing, but was not changed for this long, does not hold up the files that were finished after it. Mounts report
/// within this time that a file was closed.
const IDLE_S: u64 = 60;
/// Directories whose files are uploaded at the same time.
const DIRECTORIES_AT_ONCE: usize = 8;

/// What was uploaded, by key.
type Known = BTreeMap<String, UploadedFile>;

/// What the work needs.
#[derive(Clone)]
pub(crate) struct Uploads {
    pub(crate) duty: Duty,
    pub(crate) files: Arc<Files>,
    pub(crate) memory: Arc<Memory>,
    /// A file is finished when it was not changed for this many seconds.
    pub(crate) after_s: u64,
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
    /// Directories whose next file cannot be uploaded, by the beginning of their keys.
    blocked: BTreeMap<String, Blocked>,
}

/// A file that cannot be uploaded now.
#[derive(Clone, Debug)]
struct Blocked {
    key: String,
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
        let directories: BTreeSet<InodeId> = mine.iter().map(|upload| upload.directory).collect();
        self.states
            .retain(|directory, _| directories.contains(directory));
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
            self.jobs.pause(directory, env.now() + LOOK_EVERY);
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
            if now != upload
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
    /// Notes the state of an upload and what was uploaded. Fails if the directory belongs to another bucket now.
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

    async fn load(&self, directory: InodeId) -> Result<Known, Status> {
        let (mut known, mut after) = (Known::new(), String::new());
        loop {
            let request = ListUploadedRequest {
                directory,
                below: String::new(),
                after,
            };
            let page = self.duty.ask::<ListUploaded>(&request).await?;
            let last = page.files.last().map(|(key, _)| key.clone());
            known.extend(page.files);
            match last {
                Some(last) if page.more => after = last,
                _ => return Ok(known),
            }
        }
    }

    /// Uploads what is finished, for a while. Returns the new state for people.
    async fn look(&self, upload: &Upload, state: &mut State) -> Result<Upload, Status> {
        let known = match state.known.take() {
            Some(known) => known,
            None => self.load(upload.directory).await?,
        };
        let known = state.known.insert(known);
        let target = self.target(upload)?;
        if upload.ends {
            self.end(&target, known).await?;
            // The directory may soon be uploaded to another bucket.
            *state = State::default();
            return Ok(upload.clone());
        }
        let mut shown = Upload {
            files: 0,
            bytes: 0,
            waiting: 0,
            problems: Vec::new(),
            failure: None,
            ..upload.clone()
        };
        let found = files_below(&self.duty.client.meta, upload.directory).await?;
        let files = by_key(found, &mut shown);
        self.forget_removed(&target, known, &files).await?;
        let directories = not_uploaded(files, known, &mut shown);
        let end = self.duty.client.env.now() + LOOK_LIMIT;
        state
            .blocked
            .retain(|directory, _| directories.contains_key(directory));
        let results = {
            let (known, blocked, target) = (&*known, &state.blocked, &target);
            let uploads = oldest_first(directories)
                .into_iter()
                .map(|(directory, files)| {
                    let blocked = blocked.get(&directory).cloned();
                    async move {
                        let uploaded = self.upload_directory(target, files, known, blocked, end);
                        (directory, uploaded.await)
                    }
                });
            // Collected before they run, because the compiler cannot handle the lazy form.
            let uploads = stream::iter(uploads.collect::<Vec<_>>());
            let uploads = uploads.buffer_unordered(DIRECTORIES_AT_ONCE);
            uploads.collect::<Vec<_>>().await
        };
        for (directory, result) in results {
            for (key, length, file) in result.done {
                shown.files += 1;
                shown.bytes += length;
                known.insert(key, file);
            }
            shown.waiting += result.waiting;
            match &result.blocked {
                Some(blocked) => {
                    match blocked.why.clone() {
                        Why::Problem(reason) => {
                            add_problem(&mut shown, &blocked.key, &reason);
                        }
                        Why::Failure(message) => {
                            shown.failure = Some(shortened(&message).to_owned())
                        }
                    }
                    state.blocked.insert(directory, blocked.clone());
                }
                None => drop(state.blocked.remove(&directory)),
            }
        }
        if shown.failure.is_some() {
            // The parts of a long file may be in the bucket, and only the metadata server knows.
            state.known = None;
        }
        Ok(shown)
    }

    /// Forgets the objects of files that do not exist any more. The objects stay, but not the parts of unfinished ones.
    async fn forget_removed(
        &self,
        target: &Target<'_>,
        known: &mut Known,
        files: &BTreeMap<String, Inode>,
    ) -> Result<(), Status> {
        let removed = known.keys().filter(|key| !files.contains_key(*key));
        let removed: Vec<String> = removed.cloned().collect();
        for keys in removed.chunks(1000) {
            for key in keys {
                if let Some(file) = known.get(key) {
                    self.abort(target, key, file).await?;
                }
            }
            let request = NoteUploadRequest {
                directory: target.upload.directory,
                upload: Some(target.upload.clone()),
                files: Vec::new(),
                removed: keys.to_vec(),
            };
            self.duty.ask::<NoteUpload>(&request).await?;
            for key in keys {
                known.remove(key);
            }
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

    /// Uploads the finished files of one directory, in the order in which they were finished.
    async fn upload_directory(
        &self,
        target: &Target<'_>,
        mut files: Vec<(String, Inode)>,
        known: &Known,
        blocked: Option<Blocked>,
        end: Instant,
    ) -> Directory {
        // Not by the time of the last change of attributes: `chmod -R` changes it in the order of the names.
        files.sort_by_key(|(_, inode)| (inode.times.mtime_ns, inode.times.ctime_ns));
        let mut result = Directory {
            waiting: files.len() as u64,
            ..Directory::default()
        };
        let env = &self.duty.client.env;
        let now_s = env.wall().0 / 1_000_000_000;
        for (key, inode) in files {
            let version = FileVersion::of(&inode);
            let before = blocked
                .as_ref()
                .filter(|blocked| blocked.key == key && blocked.version == version);
            if let Some(blocked) = before.filter(|blocked| blocked.until > env.now()) {
                result.blocked = Some(blocked.clone());
                break;
            }
            let unchanged_s = now_s.saturating_sub(changed_s(&inode));
            if unchanged_s < self.after_s || env.now() >= end {
                break;
            }
            let uploaded = known.get(&key).cloned().unwrap_or_default();
            let is_conflict = before.is_some();
            let sent = self.send(target, &key, &inode, uploaded, is_conflict).await;
            let why = match sent {
                Ok(Sent::Done(file)) => {
                    let noted = vec![(key.clone(), file.clone())];
                    match self.note(target.upload, noted).await {
                        Ok(()) => {
                            result.waiting -= 1;
                            result.done.push((key, inode.length(), file));
                            continue;
                        }
                        // The next attempt finds the object in the bucket.
                        Err(status) => Why::Failure(status.message),
                    }
                }
                Ok(Sent::Open) if unchanged_s >= IDLE_S => continue,
                Ok(Sent::Open | Sent::Changed) => break,
                Ok(Sent::Refused(reason)) => Why::Problem(reason),
                Err(status) => {
                    tracing::info!(key, %status, "cannot upload a file now");
                    Why::Failure(status.message)
                }
            };
            let pause = before.map_or(PAUSE_MIN, |before| (before.pause * 2).min(PAUSE_MAX));
            result.blocked = Some(Blocked {
                key,
                version,
                why,
                pause,
                until: env.now() + pause,
            });
            break;
        }
        result
    }
}

/// What has become of the files of one directory.
#[derive(Default)]
struct Directory {
    /// Keys and lengths.
    done: Vec<(String, u64, UploadedFile)>,
    waiting: u64,
    blocked: Option<Blocked>,
}

/// Files by their keys.
fn by_key(found: Vec<FileBelow>, shown: &mut Upload) -> BTreeMap<String, Inode> {
    let mut files = BTreeMap::new();
    for FileBelow { path, inode } in found {
        match String::from_utf8(path) {
            Ok(key) => drop(files.insert(key, inode)),
            Err(error) => {
                let path = String::from_utf8_lossy(error.as_bytes()).into_owned();
                let reason = "the name is not UTF-8, so it cannot be a key".to_owned();
                add_problem(shown, &path, &reason);
            }
        }
    }
    files
}

/// The files whose present version is not in the bucket, by directory. Counts the others.
fn not_uploaded(
    files: BTreeMap<String, Inode>,
    known: &Known,
    shown: &mut Upload,
) -> BTreeMap<String, Vec<(String, Inode)>> {
    let mut directories: BTreeMap<String, Vec<(String, Inode)>> = BTreeMap::new();
    for (key, inode) in files {
        let uploaded = known.get(&key).and_then(|file| file.version);
        if uploaded.is_some() && uploaded == FileVersion::of(&inode) {
            shown.files += 1;
            shown.bytes += inode.length();
            continue;
        }
        let above = key.rsplit_once('/').map_or("", |(above, _)| above);
        let directory = directories.entry(above.to_owned()).or_default();
        directory.push((key, inode));
    }
    directories
}

/// The directories whose files have waited longest come first, so that none waits for ever.
fn oldest_first(
    directories: BTreeMap<String, Vec<(String, Inode)>>,
) -> Vec<(String, Vec<(String, Inode)>)> {
    let mut directories: Vec<_> = directories.into_iter().collect();
    directories.sort_by_key(|(_, files)| {
        let times = files.iter().map(|(_, inode)| inode.times.mtime_ns);
        times.min()
    });
    directories
}

fn add_problem(upload: &mut Upload, key: &str, reason: &str) {
    if upload.problems.len() < PROBLEMS_MAX {
        upload
            .problems
            .push((shortened(key).to_owned(), shortened(reason).to_owned()));
    }
}

/// When a file was changed last, in seconds since 1970. Programs can set the modification time to anything.
fn changed_s(inode: &Inode) -> u64 {
    let written = FileVersion::of(inode).map_or(0, |version| version.written_by.last_s());
    (inode.times.ctime_ns / 1_000_000_000).max(written.into())
}
