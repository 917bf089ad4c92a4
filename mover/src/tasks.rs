//! What clients ask for besides bytes: refreshes, names that are missing, and copies
//! (protocol DS13, DS21 and DS24).
//!
//! A task runs on whether or not a client waits. Equal requests share it, and get its result for a
//! while after its end.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use client::Content;
use common::{env::Instant, sync::Mutex};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use net::Incoming;
use tokio::sync::{Semaphore, watch};
use types::{
    access::Role,
    data_set::{DataSet, Listing},
    id::{InodeId, SessionId},
    inode::{Inode, Modified},
    rpc::{
        meta::{
            Close, CloseRequest, Create, CreateRequest, DescribeObjects, GetAttr, InodeRequest,
            LengthReport, PublishCopy, PublishCopyRequest, PublishRequest,
        },
        mover::{Task, TaskRequest, TaskState},
    },
    status::{Status, StatusCode},
};

use crate::{
    memory::Memory,
    refresh::{Mode, Refresher},
};

/// How long a request waits for the end of its task.
const WAIT: Duration = Duration::from_secs(1);
/// How long a result is kept. So a name that is missing is looked for once in this time.
const KEPT: Duration = Duration::from_secs(10);
/// The most tasks, including those whose results are kept.
const TASKS_MAX: usize = 10_000;
/// Refreshes that run at the same time.
const REFRESHES: usize = 8;
/// One name of a data set is looked for in this time, and so many at once after a pause.
const LOOK_UPS: (Duration, u32) = (Duration::from_millis(100), 50);
/// How long the bucket may take to say whether it has a name. After a failure, no name is looked
/// for during `KEPT`.
const LOOK_UP_LIMIT: Duration = Duration::from_secs(4);
/// Chunks of a file that are copied at the same time.
const COPIES: usize = 16;

type State = Result<TaskState, Status>;

/// The running and recently ended tasks, by the request that has started them.
#[derive(Debug)]
pub(crate) struct Tasks {
    lists: Refresher,
    memory: Arc<Memory>,
    tasks: Mutex<BTreeMap<TaskRequest, watch::Receiver<State>>>,
    refreshes: Semaphore,
    /// Until when the names that were looked for have used up the rate of each data set.
    looked: Mutex<BTreeMap<InodeId, Instant>>,
}

/// What a task works on.
struct Subject {
    inode: Inode,
    set: DataSet,
    /// Without the prefix of the data set.
    key: String,
}

impl Tasks {
    pub(crate) fn new(lists: &Refresher, memory: &Arc<Memory>) -> Arc<Self> {
        Arc::new(Self {
            lists: lists.clone(),
            memory: memory.clone(),
            tasks: Mutex::default(),
            refreshes: Semaphore::new(REFRESHES),
            looked: Mutex::default(),
        })
    }

    /// Answers `RunTask`.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        request: TaskRequest,
        incoming: &Incoming,
    ) -> State {
        let known = self.tasks.lock().get(&request).cloned();
        let mut state = match known {
            Some(known) => known,
            None => {
                let subject = self.subject(request.inode).await?;
                check(&request.task, &subject, incoming)?;
                if matches!(request.task, Task::LookUp(_))
                    && !self.may_look_up(subject.set.directory)
                {
                    return Ok(done(Listing::default()));
                }
                self.start(request, subject)?
            }
        };
        let ended = state.wait_for(|state| state.as_ref().map_or(true, |it| it.is_done));
        if let Ok(Err(_)) = self.lists.duty.client.env.timeout(WAIT, ended).await {
            return Err(Status::new(
                StatusCode::Internal,
                "the task was interrupted",
            ));
        }
        state.borrow().clone()
    }

    async fn subject(&self, inode: InodeId) -> Result<Subject, Status> {
        let duty = &self.lists.duty;
        let found = duty.ask::<GetAttr>(&InodeRequest { inode }).await?;
        let described = duty
            .ask::<DescribeObjects>(&vec![inode])
            .await?
            .pop()
            .flatten();
        let described = described.ok_or_else(|| {
            let message = "it belongs to no data set";
            Status::new(StatusCode::InvalidArgument, message)
        })?;
        let set = self.lists.set(described.data_set).await?;
        let key = described
            .url
            .strip_prefix(&set.source)
            .unwrap_or_default()
            .to_owned();
        Ok(Subject {
            inode: found,
            set,
            key,
        })
    }

    fn may_look_up(&self, set: InodeId) -> bool {
        let (now, mut looked) = (self.lists.duty.client.env.now(), self.looked.lock());
        looked.retain(|_, until| *until > now);
        let until = looked.entry(set).or_insert(now);
        let may = *until < now + LOOK_UPS.0 * LOOK_UPS.1;
        if may {
            *until = now.max(*until) + LOOK_UPS.0;
        }
        may
    }

    fn start(
        self: &Arc<Self>,
        request: TaskRequest,
        subject: Subject,
    ) -> Result<watch::Receiver<State>, Status> {
        let mut tasks = self.tasks.lock();
        if let Some(known) = tasks.get(&request) {
            return Ok(known.clone());
        }
        if tasks.len() >= TASKS_MAX {
            return Err(Status::new(
                StatusCode::Overloaded,
                "the mover has too many tasks; try again later",
            ));
        }
        let (state, receiver) = watch::channel(Ok(TaskState::default()));
        tasks.insert(request.clone(), receiver.clone());
        let (this, env) = (self.clone(), self.lists.duty.client.env.clone());
        let _task = self.lists.duty.client.env.spawn("task", async move {
            let progress = |listing: &Listing| {
                drop(state.send_replace(Ok(TaskState {
                    listing: listing.clone(),
                    is_done: false,
                })))
            };
            let ended = match &request.task {
                Task::Refresh { applies, force, .. } => {
                    let _permit = this.refreshes.acquire().await;
                    let mode = match (applies, force) {
                        (false, _) => Mode::DryRun,
                        (true, false) => Mode::Apply,
                        (true, true) => Mode::Force,
                    };
                    this.lists
                        .refresh(&subject.set, &subject.key, mode, progress)
                        .await
                }
                Task::LookUp(name) => this.look_up(&subject, name).await,
                Task::Copy => this.copy(&subject).await.map(|()| Listing::default()),
            };
            drop(state.send_replace(ended.map(done)));
            env.sleep(KEPT).await;
            this.tasks.lock().remove(&request);
        });
        Ok(receiver)
    }

    /// The name may be that of an object, or of a directory with objects. A directory is listed as
    /// a whole.
    async fn look_up(&self, subject: &Subject, name: &str) -> Result<Listing, Status> {
        let (set, env) = (&subject.set, &self.lists.duty.client.env);
        let keys = [
            format!("{}{name}/", subject.key),
            format!("{}{name}", subject.key),
        ];
        let exists = async |key: &str| {
            let mut pages = self.lists.pages(set, key);
            Ok::<_, Status>(
                pages
                    .next()
                    .await?
                    .is_some_and(|objects| !objects.is_empty()),
            )
        };
        let both = async { tokio::try_join!(exists(&keys[0]), exists(&keys[1])) };
        match env.timeout(LOOK_UP_LIMIT, both).await {
            Ok(Ok((false, false))) => Ok(Listing::default()),
            Ok(Ok((is_directory, _))) => {
                self.lists
                    .refresh(set, &keys[usize::from(!is_directory)], Mode::Add, |_| ())
                    .await
            }
            Ok(Err(_)) | Err(_) => {
                self.looked
                    .lock()
                    .insert(set.directory, env.now() + KEPT + LOOK_UPS.0 * LOOK_UPS.1);
                Err(Status::new(
                    StatusCode::BucketUnavailable,
                    format!("{} does not answer", set.source),
                ))
            }
        }
    }

    /// Replaces a file by an ordinary one with the same content.
    async fn copy(
        &self,
        Subject {
            inode: original,
            set,
            key,
        }: &Subject,
    ) -> Result<(), Status> {
        let duty = &self.lists.duty;
        let known = duty.objects(set.directory, key, "", 1).await?.files.pop();
        let Some((_, known)) =
            known.filter(|(_, known)| known.inode == original.id && original.nlink > 0)
        else {
            return Err(Status::new(
                StatusCode::Stale,
                "the file was replaced or removed",
            ));
        };
        let session = SessionId(duty.client.env.random_u128());
        let create = CreateRequest {
            parent: known.parent,
            name: Vec::new(),
            mode: 0o600,
            umask: 0,
            exclusive: false,
            session: Some(session),
            layout: None,
        };
        let new = duty.ask::<Create>(&create).await?.inode;
        let copy = PublishRequest {
            inode: new.id,
            session,
            length: LengthReport {
                end: original.length(),
                truncate_version: new.truncate_version(),
                ask_chains: false,
                count_holes: false,
                modified: Modified::Now,
            },
            parent: known.parent,
            name: key.rsplit('/').next().unwrap_or_default().into(),
            replaces: true,
            hold: None,
        };
        let copied = async {
            self.copy_bytes(original, &new).await?;
            duty.ask::<PublishCopy>(&PublishCopyRequest {
                original: original.id,
                copy,
            })
            .await
        };
        let copied = copied.await;
        if copied.is_err() {
            duty.ask::<Close>(&CloseRequest {
                inode: new.id,
                session,
                length: None,
                keeps_removed: false,
                edits: Vec::new(),
            })
            .await?;
        }
        copied
    }

    async fn copy_bytes(&self, original: &Inode, new: &Inode) -> Result<(), Status> {
        let client = &self.lists.duty.client;
        let Some((from, to)) = original.layout().zip(new.layout()) else {
            return Err(Status::new(
                StatusCode::IsDirectory,
                "only files are copied",
            ));
        };
        let starts = (0..original.length()).step_by(from.chunk_size as usize);
        let fetched = &AtomicU64::new(0);
        let copies = stream::iter(starts).map(|start| async move {
            let length = (original.length() - start).min(from.chunk_size.into());
            let _memory = self.memory.reserve(length).await;
            let mut buf = client
                .endpoint
                .buffers()
                .allocate(usize::try_from(length).unwrap_or(usize::MAX));
            loop {
                let read;
                let before = fetched.load(Ordering::Relaxed);
                (read, buf) = client
                    .storage
                    .read(
                        Content::Object(original.id, from, &Default::default()),
                        start,
                        buf,
                    )
                    .await;
                match read {
                    Ok(_) => break,
                    // On a slow line, the time of a read can pass while the chunks before it
                    // arrive.
                    Err(_) if fetched.load(Ordering::Relaxed) > before => {}
                    Err(status) => return Err(status),
                }
            }
            fetched.fetch_add(1, Ordering::Relaxed);
            client.storage.write(new.id, to, start, buf.freeze()).await
        });
        copies.buffer_unordered(COPIES).boxed().try_collect().await
    }
}

fn done(listing: Listing) -> TaskState {
    TaskState {
        listing,
        is_done: true,
    }
}

/// Refuses a task that does not fit its subject, or that the caller may not ask for.
fn check(
    task: &Task,
    Subject { inode, set, key }: &Subject,
    incoming: &Incoming,
) -> Result<(), Status> {
    let refuse = |message| Err(Status::new(StatusCode::NotPermitted, message));
    let grant = incoming.limited().map(|limited| &limited.grant);
    if grant.is_some_and(|grant| !grant.covers(inode)) {
        return refuse("it lies outside of the tree of this key");
    }
    let is_admin = incoming
        .identified
        .as_ref()
        .is_none_or(|it| it.principal.role == Role::Admin);
    let is_directory = key.is_empty() || key.ends_with('/');
    match task {
        Task::LookUp(name)
            if !is_directory || name.is_empty() || name.len() > 255 || name.contains('/') =>
        {
            refuse("this is no name in a directory")
        }
        Task::Refresh { .. } if !is_admin && !set.options.uploads => {
            refuse("jobs rely on the names of this data set, so only an admin can refresh it")
        }
        Task::Copy
            if is_directory
                || !inode.is_replaceable()
                || grant.is_some_and(|grant| grant.read_only) =>
        {
            refuse("the file cannot be changed")
        }
        _ => Ok(()),
    }
}
