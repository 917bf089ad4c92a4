//! The work on whole data sets: listing buckets, removing files, fetching files in advance, and making room (protocol DS3 and DS10 to
//! DS13). What to do and how far it is done is in the record of the data set, so another mover continues when this one dies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::worker::{Next, Worker};
use futures::{StreamExt as _, future::join_all, stream};
use types::{
    chunk::ChunkId,
    data_set::{DataSet, DataSetState, DataSetUse, ObjectFile, Work, WorkKind},
    id::{ChainId, ROOT_INODE},
    rpc::meta::{
        ChangeDataSet, ChangeDataSetRequest, DataSetChange, IMPORTED_MAX, ImportObjects,
        ImportRequest, InodeRequest, ListDataSets, ListObjects, ListObjectsReply,
        ListObjectsRequest, ListedObject, PruneDataSet, inodes_needed,
    },
    status::{Status, StatusCode},
};

use crate::{duty::Duty, files::Files, jobs::Jobs, space::Space, uses::Uses};

/// How often the data sets are looked at while there is nothing to do.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long one round may work on a data set before the others are looked at again.
const ROUND: Duration = Duration::from_secs(2);
/// The pause after a failure that may pass, and after one that an operator has to end.
const PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(30);
/// Chunks that are fetched in advance at the same time.
const LOADS: usize = 96;
/// Files whose chunks are removed at the same time.
const EVICTIONS: usize = 32;
/// How long the chunks of a file may take to be removed from one chain.
const EVICTION_LIMIT: Duration = Duration::from_secs(5);
/// Objects that one transaction compares with the files. A bucket sends up to 1000.
const COMPARED_MAX: usize = 250;

/// What the work needs.
#[derive(Clone)]
pub(crate) struct DataSets {
    pub(crate) duty: Duty,
    pub(crate) files: Arc<Files>,
    pub(crate) space: Arc<Space>,
    pub(crate) uses: Arc<Uses>,
}

/// The worker.
pub(crate) struct DataSetWorker {
    pub(crate) tools: DataSets,
    pub(crate) jobs: Jobs<(DataSet, Result<bool, Status>)>,
}

impl Worker for DataSetWorker {
    fn name(&self) -> &'static str {
        "data-sets"
    }

    async fn step(&mut self) -> Next {
        let (duty, env) = (&self.tools.duty, &self.tools.duty.client.env);
        let sets = match duty.ask::<ListDataSets>(&()).await {
            Ok(sets) => sets,
            Err(status) => {
                tracing::debug!(%status, "cannot list the data sets");
                return Next::Wait(LOOK_EVERY);
            }
        };
        self.tools.make_room(&sets).await;
        let now = env.now();
        for (set, _) in sets {
            let directory = set.directory;
            if duty.has(directory) && self.jobs.is_free(directory, now) {
                let tools = self.tools.clone();
                self.jobs.start(env, directory, async move {
                    let advanced = tools.advance(&set).await;
                    (set, advanced)
                });
            }
        }
        while let Some((directory, (set, advanced))) = self.jobs.ended(env, now + LOOK_EVERY).await
        {
            match advanced {
                Ok(true) => return Next::Again,
                Ok(false) => {}
                Err(status) => {
                    let pause = self.tools.failed(&set, status).await;
                    self.jobs.pause(directory, env.now() + pause);
                }
            }
        }
        Next::Again
    }

    fn status(&self) -> String {
        let paces = self.tools.files.paces();
        let count = self.jobs.count();
        format!("{count} data sets are being worked on; {paces}")
    }
}

impl DataSets {
    async fn change(&self, set: &DataSet, change: DataSetChange) -> Result<DataSet, Status> {
        let request = ChangeDataSetRequest {
            data_set: set.directory,
            change,
        };
        self.duty.ask::<ChangeDataSet>(&request).await
    }

    /// Begins to remove chunks if the disks are nearly full.
    async fn make_room(&self, sets: &[(DataSet, DataSetUse)]) {
        // One mover decides for all.
        let frees_space = |(set, _): &(DataSet, DataSetUse)| {
            let work = set.work.as_ref();
            let frees = work.is_some_and(|work| work.kind != WorkKind::Load);
            // Others have to make room if it does not continue, for example because its bucket does not answer.
            frees && set.state == DataSetState::Ready && set.failure.is_none()
        };
        if !self.duty.has(ROOT_INODE) || sets.iter().any(frees_space) {
            return;
        }
        let env = &self.duty.client.env;
        if let Some(chosen) = self
            .space
            .choose(sets, env.now(), env.wall().0 / 1_000_000_000)
        {
            tracing::info!(
                path = chosen.path,
                "the disks are nearly full, so chunks of this data set are removed"
            );
            let begin = DataSetChange::Begin(WorkKind::FreeSpace, String::new());
            if let Err(status) = self.change(chosen, begin).await {
                tracing::info!(%status, "cannot make room");
            }
        }
    }

    /// Works on a data set for a while. Returns whether there is more to do.
    async fn advance(&self, set: &DataSet) -> Result<bool, Status> {
        let end = self.duty.client.env.now() + ROUND;
        let mut set = set.clone();
        while self.duty.client.env.now() < end {
            set = match set.state {
                DataSetState::Listing | DataSetState::Refreshing { .. } => self.list(&set).await?,
                DataSetState::Pruning | DataSetState::Removing => {
                    let request = InodeRequest {
                        inode: set.directory,
                    };
                    match self.duty.ask::<PruneDataSet>(&request).await? {
                        Some(set) => set,
                        None => return Ok(false),
                    }
                }
                DataSetState::Ready => match &set.work {
                    Some(work) => self.work(&set, work.clone()).await?,
                    None if self.is_due(&set) => {
                        let refresh = DataSetChange::Refresh {
                            applies: true,
                            force: false,
                        };
                        self.change(&set, refresh).await?
                    }
                    None => return Ok(false),
                },
            };
            if set.failure.is_some() && set.state != DataSetState::Ready {
                // For example, a user has created something with the name of the data set.
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_due(&self, set: &DataSet) -> bool {
        let now = self.duty.client.env.wall().0;
        let due = set.options.refresh_s.map(|every| {
            let every = every.saturating_mul(1_000_000_000);
            set.listing.ended_ns.saturating_add(every)
        });
        due.is_some_and(|due| due <= now)
    }

    /// Lists a page of the bucket, and compares it with the files.
    async fn list(&self, set: &DataSet) -> Result<DataSet, Status> {
        let (objects, more) = self.objects(set, "", &set.listing.up_to).await?;
        let (mut left, mut set) = (&objects[..], set.clone());
        loop {
            let mut now = &left[..left.len().min(COMPARED_MAX)];
            while inodes_needed(now) > IMPORTED_MAX {
                now = &now[..now.len() / 2];
            }
            let request = ImportRequest {
                data_set: set.directory,
                after: set.listing.up_to.clone(),
                objects: now.to_vec(),
                is_last: !more && now.len() == left.len(),
            };
            set = self.duty.ask::<ImportObjects>(&request).await?;
            let is_listed = matches!(
                set.state,
                DataSetState::Listing | DataSetState::Refreshing { .. }
            );
            // It may have processed less than it got.
            let up_to = &set.listing.up_to;
            left = &left[left.partition_point(|object| object.key <= *up_to)..];
            if left.is_empty() || !is_listed || *up_to == request.after {
                return Ok(set);
            }
        }
    }

    /// The next objects of a part of a data set (`is_below`) after a key, with keys relative to the data set, and whether there are more. There
    /// are none only at the end.
    async fn objects(
        &self,
        set: &DataSet,
        part: &str,
        after: &str,
    ) -> Result<(Vec<ListedObject>, bool), Status> {
        let (bucket, prefix) = self.files.locate(&set.source)?;
        let whole_prefix = format!("{prefix}{part}");
        let mut from = match after {
            "" => String::new(),
            after => format!("{prefix}{after}"),
        };
        let mut token = None;
        loop {
            let listed = bucket
                .list(set.directory, &whole_prefix, &from, token.as_deref())
                .await?;
            if let Some(last) = listed.objects.last() {
                from.clone_from(&last.key);
            }
            let objects = listed.objects.into_iter().filter_map(|object| {
                let key = object.key.strip_prefix(prefix)?.to_owned();
                // An empty object can stand for the directory itself.
                (!key.is_empty()).then_some(ListedObject { key, ..object })
            });
            let objects: Vec<ListedObject> = objects.collect();
            if !objects.is_empty() || !listed.more {
                return Ok((objects, listed.more));
            }
            token = listed.token;
            if token.is_none() && from.is_empty() {
                let message = format!("{} says that it has objects, but lists none", set.source);
                return Err(Status::new(StatusCode::BucketUnavailable, message));
            }
        }
    }

    /// Works on the chunks of some files.
    async fn work(&self, set: &DataSet, work: Work) -> Result<DataSet, Status> {
        let progress = |from: &Work, to| DataSetChange::Progress {
            from: from.clone(),
            to,
        };
        if work.kind == WorkKind::FreeSpace && self.space.is_enough() {
            return self.change(set, progress(&work, None)).await;
        }
        let page = ListObjectsRequest {
            data_set: set.directory,
            below: work.below.clone(),
            after: work.up_to.clone(),
        };
        let page = self.duty.ask::<ListObjects>(&page).await?;
        let worked = match work.kind {
            WorkKind::Load => self.load(work.clone(), page).await,
            WorkKind::Evict | WorkKind::FreeSpace => self.evict(set, work.clone(), page).await,
        };
        let left = match worked {
            Ok(left) => left,
            Err(status) if work.kind == WorkKind::FreeSpace => {
                tracing::warn!(path = set.path, %status, "no room can be made here now, so another data set is tried");
                None
            }
            Err(status) => return Err(status),
        };
        self.change(set, progress(&work, left)).await
    }

    /// Fetches chunks in advance for a while. Returns what is left to do.
    async fn load(&self, mut work: Work, page: ListObjectsReply) -> Result<Option<Work>, Status> {
        let env = &self.duty.client.env;
        let (storage, end) = (&self.duty.client.storage, env.now() + ROUND);
        // Empty files have no chunks.
        let mut files = page.files;
        files.retain(|(_, file)| file.length > 0);
        let last = files.last().map(|(key, _)| key.clone());
        let from = work.next;
        let chunks = files
            .into_iter()
            .flat_map(move |(key, file)| Chunk::all_of(&key, &file, from));
        // In order, so that all chunks before the last one are done.
        let mut loads = stream::iter(chunks)
            .take_while(|_| std::future::ready(env.now() < end))
            .map(|chunk| async move {
                let stored = storage.store_fetched(chunk.id).await;
                (chunk, stored)
            })
            .buffered(LOADS);
        let mut is_done = last.is_none();
        while let Some((chunk, stored)) = loads.next().await {
            match stored {
                Ok(true) => {
                    work.bytes += chunk.length;
                    work.files += u64::from(chunk.is_last);
                }
                Ok(false) => {}
                // The object has changed, or the file was removed.
                Err(status) if status.code == StatusCode::Stale => {}
                Err(status) => return Err(status),
            }
            if chunk.is_last {
                is_done = last.as_deref() == Some(&*chunk.key);
                work.up_to = chunk.key.to_string();
                work.next = None;
            } else {
                let index = chunk.id.index + 1;
                work.next = Some(ChunkId { index, ..chunk.id });
            }
        }
        drop(loads);
        if !is_done {
            return Ok(Some(work));
        }
        Ok(page.next.map(|up_to| Work { up_to, ..work }))
    }

    /// Removes the chunks of files whose objects the bucket still has (DS12). Returns what is left to do.
    async fn evict(
        &self,
        set: &DataSet,
        mut work: Work,
        page: ListObjectsReply,
    ) -> Result<Option<Work>, Status> {
        let (mut files, mut next) = (page.files, page.next);
        let (objects, more) = self.objects(set, &work.below, &work.up_to).await?;
        if let Some(last) = objects.last().filter(|_| more)
            && files.last().is_some_and(|(key, _)| *key > last.key)
        {
            files.retain(|(key, _)| *key <= last.key);
            next = Some(last.key.clone());
        }
        let objects: BTreeMap<&str, &ListedObject> = objects
            .iter()
            .map(|object| (&*object.key, object))
            .collect();
        files.retain(|(key, file)| {
            let object = objects.get(&**key);
            object.is_some_and(|object| object.etag == file.etag && object.length == file.length)
        });
        let (at_once, is_limited) = match work.kind {
            // No more than necessary.
            WorkKind::FreeSpace => (EVICTIONS / 8, true),
            WorkKind::Load | WorkKind::Evict => (EVICTIONS, false),
        };
        let (mut sum, mut last) = (0, None);
        for group in files.chunks(at_once) {
            if is_limited && self.space.is_enough() {
                break;
            }
            let evictions = group
                .iter()
                .map(|(_, file)| self.evict_file(work.kind, file));
            let evicted = join_all(evictions.collect::<Vec<_>>()).await;
            for ((key, _), evicted) in group.iter().zip(evicted) {
                let (bytes, result) = evicted;
                work.files += u64::from(bytes > 0);
                sum += bytes;
                if let Err(status) = result {
                    tracing::info!(path = set.path, key, %status, "cannot remove all chunks of a file");
                }
                last = Some(key);
            }
        }
        if last != files.last().map(|(key, _)| key) {
            next = Some(last.unwrap_or(&work.up_to).clone());
        }
        work.bytes += sum;
        self.uses.count(set.directory, |uses| {
            uses.stored_bytes = uses.stored_bytes.wrapping_sub(sum);
        });
        Ok(next.map(|up_to| Work { up_to, ..work }))
    }

    /// Removes the chunks of a file from the chains that serve. Returns how many bytes they had, also after a failure.
    async fn evict_file(&self, kind: WorkKind, file: &ObjectFile) -> (u64, Result<(), Status>) {
        let env = &self.duty.client.env;
        let source = match self.files.get(file.inode, env.now() + EVICTION_LIMIT).await {
            Ok(source) => source,
            Err(status) if status.code == StatusCode::Stale => return (0, Ok(())),
            Err(status) => return (0, Err(status)),
        };
        let map = self.duty.client.routing.current();
        let chains = (0..chunks_of(file).min(source.layout.stripe_size))
            .filter_map(|column| source.layout.chain_of(&map, column))
            .filter(|chain| chain.head().is_some())
            .map(|chain| chain.id)
            .filter(|chain| kind == WorkKind::Evict || self.space.is_short(*chain));
        let mut removed = 0;
        for chain in chains.collect::<BTreeSet<ChainId>>() {
            let until = env.now() + EVICTION_LIMIT;
            let storage = self.duty.client.storage.until(until);
            let evicted = async {
                let held = storage.bytes_on(chain, file.inode).await?;
                if held > 0 {
                    storage.remove_from(chain, file.inode).await?;
                    self.space
                        .note_change(chain, -held.cast_signed(), env.now());
                }
                Ok(held)
            };
            match evicted.await {
                Ok(held) => removed += held,
                Err(status) => return (removed, Err(status)),
            }
        }
        (removed, Ok(()))
    }

    /// Notes why the work on a data set does not continue, so that operators see it. Returns how long to wait.
    async fn failed(&self, set: &DataSet, status: Status) -> Duration {
        let pause = match status.code {
            StatusCode::BucketRefused | StatusCode::InvalidArgument => LONG_PAUSE,
            _ => PAUSE,
        };
        tracing::warn!(path = set.path, %status, "the work on a data set does not continue");
        if set.failure.as_ref() != Some(&status.message) {
            let failed = DataSetChange::Failed(Some(status.message));
            if let Err(status) = self.change(set, failed).await {
                tracing::info!(%status, "cannot note the failure");
            }
        }
        pause
    }
}

/// A chunk that is fetched in advance.
struct Chunk {
    /// The key of its file.
    key: Arc<str>,
    id: ChunkId,
    length: u64,
    /// It is the last one of its file.
    is_last: bool,
}

impl Chunk {
    /// The chunks of a file. Begins with `from` if this belongs to the file.
    fn all_of(
        key: &str,
        file: &ObjectFile,
        from: Option<ChunkId>,
    ) -> impl Iterator<Item = Self> + use<> {
        let (count, size) = (chunks_of(file), u64::from(file.chunk_size));
        let (inode, length, key) = (file.inode, file.length, Arc::<str>::from(key));
        let first = from.filter(|from| from.inode == inode);
        let first = first.map_or(0, |from| from.index);
        (first..count).map(move |index| Self {
            key: key.clone(),
            id: ChunkId { inode, index },
            length: (length - u64::from(index) * size).min(size),
            is_last: index + 1 == count,
        })
    }
}

fn chunks_of(file: &ObjectFile) -> u32 {
    let chunks = file.length.div_ceil(file.chunk_size.max(1).into());
    u32::try_from(chunks).unwrap_or(u32::MAX)
}
