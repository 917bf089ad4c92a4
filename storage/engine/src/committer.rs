//! Writes the log. Changes are queued in order, and a batch of them becomes durable at once (group
//! commit): first the data of all groups that they changed is synced, then one batch is appended to
//! the log, then the waiting callers are notified (E4).
//!
//! One task does this. It syncs the data of the next batch while it writes the log.
//! While a batch waits for the log, queued changes that need no sync are added to it. This leads to
//! fewer, larger writes.
//!
//! Changes that no caller waits for (commits, W6) are written with the next batch, or alone after a
//! short delay.
//!
//! Each change holds the record that it replaces, and thereby its slots, until the batch is durable
//! (E5). After a failure the record is held permanently, because it is unknown what the disk refers
//! to.

use std::{
    collections::{BTreeSet, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use common::{
    env::{Env, Instant, Mistake, Task},
    sync::Mutex,
};
use futures::future::join_all;
use tokio::sync::{Notify, oneshot};

use crate::{
    checkpoint::Checkpointer,
    chunk_meta::{Record, RecordKey, RecordValue},
    error::EngineError,
    group::{BLOCK_BYTES, GroupId},
    health::Health,
    log::{Appended, Log, LogData, PayloadPart},
    slots::SlotPool,
};

/// The maximum delay before a change that no caller waits for is written.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// The maximum number of changes in one batch. Limits the memory and the duration of a batch.
const BATCH_LENGTH_MAX: usize = 4096;
/// The maximum size of a batch, unless a single entry is larger. Never more than half a segment.
const BATCH_BYTES_MAX: u64 = 1 << 20;

/// The maximum number of queued changes that no caller waits for. They use memory, and slots that
/// cannot be reused yet.
const QUEUE_LENGTH_MAX: usize = 8192;
/// The maximum number of bytes of such changes.
const QUEUE_BYTES_MAX: u64 = 8 << 20;

/// One change: of the record of a chunk or target, or of records of channels.
pub(crate) struct Entry {
    pub(crate) encoded: Vec<u8>,
    /// Blocks that are written into the log with this entry.
    pub(crate) payload: Option<(Arc<LogData>, PayloadPart)>,
    /// The new values of the changed records. Empty for entries that only describe where blocks
    /// are.
    pub(crate) after: Vec<(RecordKey, RecordValue)>,
    /// The group whose data must be durable before this entry is written.
    pub(crate) dirty: Option<GroupId>,
    /// The record that this change replaces. It is held until the change is durable.
    pub(crate) replaced: Option<Record>,
}

impl Entry {
    fn bytes(&self) -> u64 {
        let payload = self.payload.as_ref().map_or(0, |(_, it)| it.bytes.len());
        (self.encoded.len() + payload) as u64
    }
}

/// Whether a caller waits for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The caller waits.
    Awaited,
    /// No caller waits.
    Later,
}

/// Waits until changes are durable.
#[must_use]
pub(crate) struct Durability(Option<oneshot::Receiver<Result<(), EngineError>>>);

struct CommitQueue {
    env: Env,
    log: Log,
    slots: SlotPool,
    checkpointer: Arc<Checkpointer>,
    health: Arc<Health>,
    wake: Notify,
    /// The maximum size of a batch, unless a single entry is larger.
    batch_bytes_max: u64,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: u64,
    /// The number of items that were taken from the queue and are not durable yet.
    in_flight: usize,
    /// Whether a caller waits for one of the items.
    urgent: bool,
    /// When the first of the items was queued.
    since: Option<Instant>,
    /// When the task looks at the queue again, unless it is woken.
    pause: Pause,
    closing: bool,
    /// Whether the task that takes items from the queue has ended.
    ended: bool,
    /// The changes of failed batches. They are held permanently, because the disk may still refer
    /// to what they replace.
    never_released: Vec<Entry>,
}

/// A write is usually followed by its commit. So the task keeps a timer after each write, and the
/// commit need not wake it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Pause {
    /// It has taken a batch, and looks again at once.
    None,
    /// Within `DELAY_MAX`.
    Timed,
    #[default]
    Endless,
}

impl Queue {
    /// Moves items from the front of the queue to a batch, up to the first one that is not wanted
    /// or does not fit.
    fn take(&mut self, batch: &mut Batch, bytes_max: u64, wanted: impl Fn(&Item) -> bool) {
        while batch.items.len() < BATCH_LENGTH_MAX
            && let Some(item) = self.items.front()
            && wanted(item)
        {
            let bytes = item.entry.as_ref().map_or(0, Entry::bytes);
            if !batch.items.is_empty() && batch.bytes + bytes > bytes_max {
                break;
            }
            batch.bytes += bytes;
            batch
                .items
                .push(self.items.pop_front().expect("it has a first item"));
            self.bytes -= bytes;
            self.in_flight += 1;
        }
    }
}

struct Item {
    entry: Option<Entry>,
    waiting: Option<oneshot::Sender<Result<(), EngineError>>>,
}

/// A batch whose data has been synced, and the result of the sync.
struct Gathered {
    batch: Batch,
    synced: Result<(), EngineError>,
}

/// Items that were taken from the queue, in order.
struct Batch {
    items: Vec<Item>,
    bytes: u64,
}

/// The queue and the task that processes it. Dropping it stops the task without writing anything
/// more.
pub(crate) struct Committer {
    shared: Arc<CommitQueue>,
    task: Mutex<Option<Task<()>>>,
}

impl Committer {
    pub(crate) fn start(
        env: &Env,
        log: Log,
        slots: SlotPool,
        checkpointer: Arc<Checkpointer>,
        health: Arc<Health>,
    ) -> Self {
        let shared = Arc::new(CommitQueue {
            env: env.clone(),
            batch_bytes_max: BATCH_BYTES_MAX.min(log.segment_bytes() / 2),
            log,
            slots,
            checkpointer,
            health,
            wake: Notify::new(),
            queue: Mutex::default(),
        });
        let task = Mutex::new(Some(env.spawn("engine-log", run(shared.clone()))));
        Self { shared, task }
    }

    /// Queues a change. Changes take effect in the order of calls.
    pub(crate) fn enqueue(&self, mut entry: Entry, urgency: Urgency) -> Durability {
        if self.shared.env.makes_mistake(Mistake::ReuseEarly) {
            entry.replaced = None;
        }
        self.shared.push(Some(entry), urgency == Urgency::Awaited)
    }

    /// Requests that everything queued so far becomes durable.
    pub(crate) fn flush(&self) -> Durability {
        self.shared.push(None, true)
    }

    /// If the queue is too long, waits until it has been written.
    pub(crate) async fn wait_for_space(&self) -> Result<(), EngineError> {
        let is_full = {
            let queue = self.shared.queue.lock();
            queue.items.len() > QUEUE_LENGTH_MAX || queue.bytes > QUEUE_BYTES_MAX
        };
        if is_full {
            self.flush().wait(&self.shared.health).await?;
        }
        Ok(())
    }

    /// Whether nothing is queued or being written. In this case a flush frees no slots.
    pub(crate) fn is_idle(&self) -> bool {
        let queue = self.shared.queue.lock();
        queue.items.is_empty() && queue.in_flight == 0
    }

    /// Writes all queued changes and ends the task.
    pub(crate) async fn close(&self) {
        self.shared.queue.lock().closing = true;
        self.shared.wake.notify_one();
        let task = self.task.lock().take();
        if let Some(task) = task {
            task.join().await;
        }
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

impl Durability {
    /// Waits until the change is durable.
    pub(crate) async fn wait(self, health: &Health) -> Result<(), EngineError> {
        match self.0 {
            None => Ok(()),
            Some(receiver) => match receiver.await {
                Ok(result) => result,
                Err(_) => {
                    Err(health.fail("the disk was closed before the change was durable".to_owned()))
                }
            },
        }
    }
}

enum Step {
    Write(Batch),
    WaitUntil(Instant),
    Wait,
    End,
}

impl CommitQueue {
    fn push(&self, entry: Option<Entry>, awaited: bool) -> Durability {
        let (waiting, receiver) = if awaited {
            let (sender, receiver) = oneshot::channel();
            (Some(sender), Some(receiver))
        } else {
            (None, None)
        };
        let wake = {
            let mut queue = self.queue.lock();
            if queue.ended {
                // Dropping the sender reports the failure to the waiting caller.
                queue.never_released.extend(entry);
                return Durability(receiver);
            }
            let first = queue.items.is_empty();
            if first {
                queue.since = Some(self.env.now());
            }
            queue.bytes += entry.as_ref().map_or(0, Entry::bytes);
            queue.items.push_back(Item { entry, waiting });
            let was_urgent = queue.urgent;
            queue.urgent |= awaited
                || queue.items.len() > QUEUE_LENGTH_MAX / 2
                || queue.bytes > QUEUE_BYTES_MAX / 2;
            first && queue.pause == Pause::Endless || queue.urgent && !was_urgent
        };
        if wake {
            self.wake.notify_one();
        }
        Durability(receiver)
    }

    fn next(&self) -> Step {
        let mut queue = self.queue.lock();
        if queue.items.is_empty() {
            queue.urgent = false;
            if queue.closing {
                queue.ended = true;
                return Step::End;
            }
            if std::mem::take(&mut queue.pause) != Pause::None {
                return Step::Wait;
            }
            queue.pause = Pause::Timed;
            return Step::WaitUntil(self.env.now() + DELAY_MAX);
        }
        if !queue.urgent && !queue.closing {
            let due = queue.since.unwrap_or_else(|| self.env.now()) + DELAY_MAX;
            if due > self.env.now() {
                queue.pause = Pause::Timed;
                return Step::WaitUntil(due);
            }
        }
        queue.pause = Pause::None;
        let mut batch = Batch {
            items: Vec::with_capacity(queue.items.len().min(BATCH_LENGTH_MAX)),
            bytes: 0,
        };
        queue.take(&mut batch, self.batch_bytes_max, |_| true);
        Step::Write(batch)
    }

    /// Adds queued changes that need no sync.
    fn top_up(&self, batch: &mut Batch) {
        let needs_no_sync = |item: &Item| {
            item.entry
                .as_ref()
                .is_none_or(|entry| entry.dirty.is_none())
        };
        self.queue
            .lock()
            .take(batch, self.batch_bytes_max, needs_no_sync);
    }

    async fn sync_groups(&self, items: &[Item]) -> Result<(), EngineError> {
        self.health.check()?;
        let entries = items.iter().filter_map(|item| item.entry.as_ref());
        let groups: BTreeSet<GroupId> = entries.filter_map(|entry| entry.dirty).collect();
        if groups.is_empty() {
            return Ok(());
        }
        let synced = join_all(groups.iter().map(|&group| self.slots.sync(group))).await;
        synced.into_iter().collect()
    }

    async fn write(&self, gathered: Gathered) {
        let Gathered {
            batch: Batch { items, .. },
            synced,
        } = gathered;
        let count = items.len();
        let mut entries = Vec::with_capacity(count);
        let mut waiting = Vec::with_capacity(count);
        for item in items {
            entries.extend(item.entry);
            waiting.extend(item.waiting);
        }
        let result = match synced {
            Ok(()) if entries.is_empty() => self.health.check(),
            Ok(()) => self.append(&mut entries).await,
            Err(error) => Err(error),
        };

        if result.is_err() {
            self.slots.freeze();
            self.queue.lock().never_released.append(&mut entries);
        }
        // Free the slots before notifying the callers: a caller that waited for a flush expects
        // free slots.
        drop(entries);
        self.queue.lock().in_flight -= count;
        for sender in waiting {
            // The caller may have been cancelled.
            drop(sender.send(result.clone()));
        }
    }

    async fn append(&self, entries: &mut [Entry]) -> Result<(), EngineError> {
        self.health.check()?;
        let encoded: Vec<Vec<u8>> = entries
            .iter_mut()
            .map(|entry| std::mem::take(&mut entry.encoded))
            .collect();
        let payload = entries.iter().filter_map(|entry| entry.payload.as_ref());
        let padding = payload.clone().next().map_or(0, |(data, _)| data.padding);
        let mut parts = Vec::with_capacity(entries.len());
        parts.extend(payload.map(|(_, part)| part.clone()));
        let appended = self.log.append(&encoded, &parts, padding).await;
        let appended =
            appended.map_err(|error| self.health.fail(format!("cannot write the log: {error}")))?;
        self.handle_durable(entries, &appended);
        if self.log.fill().is_full() {
            // The checkpoint is needed even if no update waits for log space, because changes that
            // need none continue.
            self.checkpointer.wake.notify_one();
        }
        Ok(())
    }

    /// Handles a durable batch: sets the new locations of its blocks, and passes its records to the
    /// next checkpoint.
    fn handle_durable(&self, entries: &mut [Entry], appended: &Appended) {
        let mut at = appended.payload_at;
        for (data, part) in entries.iter_mut().filter_map(|it| it.payload.take()) {
            data.put(&appended.segment, at);
            at += u32::try_from(part.bytes.len() / BLOCK_BYTES as usize).unwrap_or(0);
        }
        let changes = entries.iter_mut().map(|it| std::mem::take(&mut it.after));
        // This must happen before the replaced records are dropped: the checkpointer determines
        // which segments are still needed.
        self.checkpointer.add(changes, appended);
    }
}

/// Takes the next batch from the queue and syncs its data. `None` at the end.
async fn gather(shared: &CommitQueue) -> Option<Gathered> {
    loop {
        match shared.next() {
            Step::Write(batch) => {
                let synced = shared.sync_groups(&batch.items).await;
                return Some(Gathered { batch, synced });
            }
            Step::WaitUntil(due) => {
                // `next` determines whether the batch is due.
                let _woken = shared.env.timeout_at(due, shared.wake.notified()).await;
            }
            Step::Wait => shared.wake.notified().await,
            Step::End => return None,
        }
    }
}

/// Writes the batches into the log.
async fn run(shared: Arc<CommitQueue>) {
    let mut next = gather(&shared).await;
    while let Some(mut gathered) = next {
        shared.top_up(&mut gathered.batch);
        let write = pin!(shared.write(gathered));
        let gather = pin!(gather(&shared));
        ((), next) = futures::join!(write, gather);
    }
}
