//! Read-ahead: fetches what programs will probably read next, so that it is here when the page
//! cache asks for it.
//!
//! `pattern` decides what to fetch. `fetched` keeps the fetched data of one file. A read that needs
//! data which is being fetched waits for it. If a fetch fails, the read asks the storage nodes
//! itself.
//!
//! # How old the data may be
//!
//! Fetched data is a part of the page cache above the file layer: it can be older than what another
//! client has written since. So the rules for cached pages apply to it (protocol F2 and L7), and
//! one more: no read gets data whose fetch began more than [1 s] before the read.
//!
//! 1. *Only reads that fill a page cache get it.* Such a read may happen long before a program uses
//!    the page, so the program cannot expect newer data. Reads that bypass the page cache
//!    (O_DIRECT, O_APPEND) and programs that use the file layer directly always get what is on the
//!    chains.
//! 2. *Open and lock.* Each open, and each invalidation of the page cache (which every lock
//!    causes), forgets what was fetched before it, also the fetches under way. This happens before
//!    the pages are dropped, so they cannot be filled with old data again.
//! 3. *Writes of this client.* `OpenFile::wrote` changes the version of the content after the
//!    chains have acknowledged the bytes, and before the write returns or the bytes leave a buffer
//!    from which reads get them. All data of other versions is forgotten, so a fetch that began
//!    before the end of a write is never used after it.
//! 4. *Truncates and changes by other clients.* The kernel drops its pages when it learns that a
//!    file was changed. The attributes that tell it are noted in `OpenFile` first, and this changes
//!    the version too.
//!
//! A file that is written all the time is hardly fetched, because each change also starts the
//! search for a pattern anew.
//!
//! # Memory
//!
//! Fetched data has a limit for each file and for all together. It is freed when it is read, and
//! after [1 s] if it is not. When the memory is used up, the data of the file that was not read for
//! the longest time is dropped. Reads of programs need none of this memory and never wait for it.
//! Nothing is fetched while all storage permits of the user are taken.

mod fetched;
mod pattern;
mod read_parts;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use client::{Found, Requester};
use common::{
    buf::RegisteredBuf,
    config::memory::{enlarged, scaled},
    env::Instant,
    sync::{Idle, Skippable},
};
use types::{id::InodeId, status::Status};

pub use self::read_parts::ReadParts;
use self::{
    fetched::{AGE_MAX, Fetched, Memory, Taken},
    pattern::{PIECE_BYTES, Pattern},
};
use super::{data_sets::Uses, open_file::OpenFile};
use crate::{
    Client,
    cache::inode::{ContentVersion, InodeState},
    metrics, operation,
};

/// The default limit for the fetched data of all files.
const TOTAL_BYTES_MAX: usize = 128 << 20;
/// The most fetched data of one file.
const FILE_BYTES_MAX: usize = 64 << 20;
/// How many files are observed at a time. More are read without read-ahead.
const FILES_MAX: usize = 4096;
/// A file that was not read for this long is no longer observed.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// How often old data and idle files are looked for, while there are any.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Data that is used within this time shows that more can be fetched. It is much less than
/// `AGE_MAX`, so that slow programs get their data before it is too old.
const SOON: Duration = Duration::from_millis(250);
/// Data of a file that was read within this time is not dropped in favour of another file.
const IN_USE: Duration = Duration::from_millis(100);
/// A fetch fails after this time, and the reads that wait for it ask themselves.
const FETCH_LIMIT: Duration = Duration::from_secs(10);

/// Fetches the ranges that programs will probably read next, and answers their reads from them.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    client: Client,
    uses: Arc<Uses>,
    table: Arc<Table>,
}

#[derive(Debug)]
struct Table {
    files: Skippable<Files>,
    memory: Arc<AtomicUsize>,
    memory_max: AtomicUsize,
}

#[derive(Debug, Default)]
struct Files {
    observed: BTreeMap<InodeId, Observed>,
    /// The number of the last fetch.
    last_fetch: u64,
    /// Whether the task runs that drops old data.
    is_swept: bool,
}

/// A file that programs read.
#[derive(Debug)]
struct Observed {
    /// The content to which the data belongs.
    content: ContentVersion,
    pattern: Pattern,
    fetched: Fetched,
    memory: Arc<AtomicUsize>,
    last_read: Instant,
}

impl Observed {
    fn new(content: ContentVersion, now: Instant) -> Self {
        Self {
            content,
            pattern: Pattern::default(),
            fetched: Fetched::default(),
            memory: Arc::default(),
            last_read: now,
        }
    }
}

/// A fetch to start. If it is dropped before it has ended, it counts as failed.
struct Fetch {
    table: Arc<Table>,
    inode: InodeId,
    number: u64,
    range: Range<u64>,
}

impl Fetch {
    fn complete(&self, data: RegisteredBuf, now: Instant) {
        let mut files = self.table.files.lock();
        if let Some(observed) = files.observed.get_mut(&self.inode) {
            observed.fetched.complete(self.number, data, now);
        }
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        let mut files = self.table.files.lock();
        if let Some(observed) = files.observed.get_mut(&self.inode) {
            observed.fetched.fail(self.number);
        }
    }
}

impl Idle for Files {
    fn is_idle(&self) -> bool {
        self.observed.is_empty()
    }
}

impl Files {
    /// Drops the data of the file that was not read for the longest time. Returns false when there
    /// is none to drop.
    fn make_space(&mut self, now: Instant) -> bool {
        let files = self.observed.values_mut();
        let unused =
            files.filter(|file| file.fetched.has_ready() && file.last_read + IN_USE <= now);
        let Some(least) = unused.min_by_key(|file| file.last_read) else {
            return false;
        };
        if least.fetched.drop_unused(|_| true) {
            least.pattern.note_waste();
        }
        true
    }
}

impl Table {
    /// Notes that a program reads a range. Returns what to fetch.
    fn observe(
        self: &Arc<Self>,
        file: &OpenFile,
        range: &Range<u64>,
        now: Instant,
        may_fetch: bool,
    ) -> Vec<Fetch> {
        let (inode, file_end) = (file.inode, file.length());
        let mut files = self.files.lock();
        if files.observed.len() >= FILES_MAX && !files.observed.contains_key(&inode) {
            return Vec::new();
        }
        // While the lock is held, so that the version never goes back.
        let content = file.state.get(InodeState::content_version);
        let new = || Observed::new(content, now);
        let observed = files.observed.entry(inode).or_insert_with(new);
        if observed.content != content {
            *observed = new();
        }
        let pause = now.saturating_duration_since(observed.last_read);
        observed.pattern.note_pause(pause);
        observed.last_read = now;
        let wanted = observed.pattern.read(range, file_end);
        let mut fetches = Vec::new();
        for range in wanted {
            let memory = if may_fetch {
                self.reserve(&mut files, inode, &range, now)
            } else {
                None
            };
            files.last_fetch += 1;
            let number = files.last_fetch;
            let Some(observed) = files.observed.get_mut(&inode) else {
                break;
            };
            let Some(memory) = memory else {
                observed.pattern.restart();
                break;
            };
            if !observed.fetched.overlaps(&range) {
                observed.fetched.begin(number, range.clone(), memory, now);
                fetches.push(Fetch {
                    table: self.clone(),
                    inode,
                    number,
                    range,
                });
            }
        }
        fetches
    }

    /// The memory to fetch a range: that of the file and that of all files.
    fn reserve(
        &self,
        files: &mut Files,
        inode: InodeId,
        range: &Range<u64>,
        now: Instant,
    ) -> Option<Vec<Memory>> {
        let bytes = usize::try_from(range.end - range.start).ok()?;
        let bytes = bytes.next_power_of_two();
        let of_file = &files.observed.get(&inode)?.memory;
        let of_file = Memory::reserve(of_file, bytes, enlarged(FILE_BYTES_MAX))?;
        loop {
            let max = self.memory_max.load(Ordering::Relaxed);
            match Memory::reserve(&self.memory, bytes, max) {
                Some(of_all) => return Some(vec![of_file, of_all]),
                None if files.make_space(now) => {}
                None => return None,
            }
        }
    }

    /// Takes fetched data for a read that began at `asked`.
    fn take(&self, file: &OpenFile, range: &Range<u64>, asked: Instant, now: Instant) -> Taken {
        let mut files = self.files.lock();
        let content = file.state.get(InodeState::content_version);
        let observed = files.observed.get_mut(&file.inode);
        let Some(observed) = observed.filter(|observed| observed.content == content) else {
            return Taken::Nothing;
        };
        let taken = observed.fetched.take(range, asked);
        if let Taken::Ready(parts) = &taken
            && parts.iter().all(|part| part.since + SOON >= now)
        {
            observed.pattern.note_use();
        }
        taken
    }

    /// Whether the caller has to start the task that calls `drop_old`.
    fn must_sweep(&self) -> bool {
        let mut files = self.files.lock();
        !files.observed.is_empty() && !std::mem::replace(&mut files.is_swept, true)
    }

    /// Drops data that is too old, and files that are not read any more. Returns false when no file
    /// is left.
    fn drop_old(&self, now: Instant) -> bool {
        let mut files = self.files.lock();
        files.observed.retain(|_, file| {
            if file.fetched.drop_unused(|since| since + AGE_MAX <= now) {
                file.pattern.note_waste();
            }
            !file.fetched.is_empty() || file.last_read + IDLE_MAX > now
        });
        files.is_swept = !files.observed.is_empty();
        files.is_swept
    }
}

impl ReadAhead {
    pub(crate) fn new(client: &Client, uses: &Arc<Uses>) -> Self {
        Self {
            client: client.clone(),
            uses: uses.clone(),
            table: Arc::new(Table {
                files: Skippable::default(),
                memory: Arc::default(),
                memory_max: AtomicUsize::new(scaled(TOTAL_BYTES_MAX)),
            }),
        }
    }

    /// Sets the limit for the fetched data of all files. With 0, nothing is fetched.
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.table.memory_max.store(bytes, Ordering::Relaxed);
    }

    /// The memory of all fetched data.
    #[cfg(test)]
    pub(crate) fn memory(&self) -> usize {
        self.table.memory.load(Ordering::Relaxed)
    }

    /// Forgets what was fetched of a file, and what is being fetched. Later reads get newer data.
    pub(crate) fn forget(&self, inode: InodeId) {
        // Freed after the lock is released.
        let _forgotten = self
            .table
            .files
            .lock_unless_idle()
            .and_then(|mut it| it.observed.remove(&inode));
    }

    /// The data of a range that is not empty, if all of it was fetched. Also starts to fetch what
    /// follows it, if the caller `may_fetch`.
    ///
    /// # Errors
    /// When the operation reaches its time limit while it waits for a fetch.
    pub(crate) async fn read(
        &self,
        file: &Arc<OpenFile>,
        range: &Range<u64>,
        may_fetch: bool,
    ) -> Result<Option<ReadParts>, Status> {
        let env = &self.client.env;
        // The kernel reads such a file with one request.
        if file.length() <= PIECE_BYTES || self.table.memory_max.load(Ordering::Relaxed) == 0 {
            return Ok(None);
        }
        let asked = env.now();
        for fetch in self.table.observe(file, range, asked, may_fetch) {
            self.start(file, fetch);
        }
        if self.table.must_sweep() {
            let (env, table) = (env.clone(), self.table.clone());
            let _task = self.client.env.spawn("read-ahead", async move {
                while table.drop_old(env.now()) {
                    env.sleep(SWEEP_INTERVAL).await;
                }
            });
        }
        loop {
            match self.table.take(file, range, asked, env.now()) {
                Taken::Nothing => return Ok(None),
                Taken::Pending(mut end) => {
                    // This returns an error when the fetch has ended.
                    let _ended = operation::wait(env, end.changed()).await?.is_err();
                }
                Taken::Ready(parts) => {
                    let length = parts.iter().map(|part| part.buf.len()).sum();
                    metrics::used_fetched(length);
                    let parts = parts.into_iter().map(|part| part.buf).collect();
                    return Ok(Some(ReadParts::of(
                        parts,
                        length,
                        self.client.endpoint.buffers(),
                    )));
                }
            }
        }
    }

    fn start(&self, file: &Arc<OpenFile>, fetch: Fetch) {
        let (client, file, uses) = (self.client.clone(), file.clone(), self.uses.clone());
        let _task = self.client.env.spawn("read-ahead", async move {
            let range = &fetch.range;
            let length = usize::try_from(range.end - range.start);
            let length = length.expect("a fetch is at most PIECE_BYTES long");
            let buf = client.endpoint.buffers().allocate(length);
            let storage = client.storage.until(client.env.now() + FETCH_LIMIT);
            let (result, buf) = Requester::background(file.user()).run(uses.read(&storage, &file, range.start, buf)).await;
            match result {
                Ok(Found::All) => {
                    metrics::fetched(length);
                    fetch.complete(buf, client.env.now());
                }
                // A hole, lost data, or chunks that another client removes at this moment to write
                // the file again. A read finds out which, by asking for the attributes at once.
                Ok(Found::Short | Found::NotAll) => {}
                Err(status) => {
                    tracing::debug!(inode = file.inode.0, offset = range.start, %status, "read-ahead");
                }
            }
        });
    }
}
