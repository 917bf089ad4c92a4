//! Fetches what programs will probably read next: the other small files of a directory, and the
//! next chunks of a large file (protocol DS20).
//!
//! Each byte costs money. So each chunk that a program needs gives its data set a credit, and
//! nothing is fetched in advance without one. A mover fetches only the chunks that clients would
//! ask it for, and only while there is room for them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use types::{
    chunk::ChunkId,
    data_set::{DataSet, directory_of},
    id::InodeId,
    status::Status,
};

use super::{Fetches, LOOK_LIMIT, Reason};
use crate::{files::SourceFile, memory::Memory};

/// A file with more chunks is large.
const SMALL_CHUNKS: u64 = 4;
/// So many chunks are fetched ahead of a reader at first, and at most. Each mover counts its own.
const WINDOW: (usize, usize) = (16, 64);
/// So many files are looked at to find those that were not fetched yet.
const NEIGHBOURS: u32 = 256;
/// For how long a file is not fetched in advance again.
const TRIED: Duration = Duration::from_secs(60);
/// The most files that are remembered.
const FILES_MAX: usize = 100_000;

/// The most directories that are remembered.
const PARENTS_MAX: usize = 4096;
/// The most chunks that wait or are being fetched, and the most of the latter.
const CHUNKS_MAX: (usize, u64) = (4096, 96);
/// The largest credit of a data set, in bytes.
const CREDIT_MAX: u64 = 4 << 30;

/// Decides which chunks to fetch in advance, within the credit of their data set.
#[derive(Debug)]
pub(super) struct Prefetch {
    state: Mutex<State>,
    /// Leaves memory and requests for programs.
    memory: Memory,
    /// What each chunk takes of it at least.
    share: u64,
}

#[derive(Debug, Default)]
struct State {
    credits: BTreeMap<InodeId, u64>,
    /// Small files that were read or fetched in advance, and when.
    tried: BTreeMap<InodeId, Instant>,
    readers: BTreeMap<InodeId, Reader>,
    /// For directories of data sets: the first subdirectory in which a program has missed a file.
    missed_below: BTreeMap<(InodeId, String), String>,
    queued: usize,
}

/// How a large file is read.
#[derive(Clone, Copy, Debug)]
struct Reader {
    /// The last chunk that a program has needed.
    last: u32,
    /// The last chunk that was fetched.
    ahead: u32,
    window: usize,
}

impl Prefetch {
    pub(super) fn new(memory_bytes: u64) -> Self {
        Self {
            state: Mutex::default(),
            memory: Memory::new(memory_bytes),
            share: memory_bytes / CHUNKS_MAX.1,
        }
    }
}

impl State {
    /// Takes the credit for some chunks, if there is enough.
    fn spend(&mut self, set: InodeId, bytes: u64, chunks: usize) -> bool {
        let credit = self.credits.entry(set).or_default();
        let may = *credit >= bytes && self.queued + chunks <= CHUNKS_MAX.0;
        if may {
            *credit -= bytes;
            self.queued += chunks;
        }
        may
    }

    /// Notes a miss in a directory. Returns its parent if there was a miss in a sibling too.
    fn crosses<'a>(&mut self, set: InodeId, directory: &'a str) -> Option<&'a str> {
        let parent = directory_of(directory.strip_suffix('/')?);
        if self.missed_below.len() >= PARENTS_MAX {
            self.missed_below.clear();
        }
        let first = self
            .missed_below
            .entry((set, parent.to_owned()))
            .or_insert_with(|| directory.to_owned());
        (first != directory).then_some(parent)
    }

    /// Notes that a file is fetched. Returns false if it was a moment ago.
    fn is_new(&mut self, file: InodeId, now: Instant) -> bool {
        if self.tried.len() >= FILES_MAX {
            self.tried.clear();
        }
        let is_new = self.tried.get(&file).is_none_or(|at| *at + TRIED <= now);
        if is_new {
            self.tried.insert(file, now);
        }
        is_new
    }
}

impl Fetches {
    /// A program needs this chunk.
    pub(super) fn prefetch_after(self: &Arc<Self>, file: &Arc<SourceFile>, index: u32) {
        let (this, file) = (self.clone(), file.clone());
        let _task = self.client.env.spawn("prefetch", async move {
            if let Err(status) = this.follow(&file, index).await {
                tracing::debug!(%status, "cannot fetch files in advance");
            }
        });
    }

    async fn follow(self: &Arc<Self>, file: &SourceFile, index: u32) -> Result<(), Status> {
        let (set, range) = (self.lists.set(file.set).await?, file.range_of(index));
        let others = set.options.prefetch.saturating_sub(1);
        {
            let mut state = self.prefetch.state.lock();
            if state.credits.len() >= FILES_MAX {
                state.credits.clear();
            }
            let credit = state.credits.entry(file.set).or_default();
            *credit = (*credit + (range.end - range.start) * u64::from(others)).min(CREDIT_MAX);
            state.is_new(file.inode, self.client.env.now());
        }
        match file.length.div_ceil(file.layout.chunk_size.into()) {
            _ if others == 0 => {}
            ..=SMALL_CHUNKS => self.follow_directory(&set, file, others as usize).await?,
            chunks => self.follow_file(file, index, u32::try_from(chunks).unwrap_or(u32::MAX)),
        }
        Ok(())
    }

    /// The chunks of a file among some that this mover fetches.
    fn own(&self, inode: InodeId, indices: std::ops::Range<u32>) -> impl Iterator<Item = ChunkId> {
        indices
            .map(move |index| ChunkId { inode, index })
            .filter(|chunk| self.lists.duty.fetches(*chunk))
    }

    fn follow_file(self: &Arc<Self>, file: &SourceFile, index: u32, chunks: u32) {
        let mut state = self.prefetch.state.lock();
        if state.readers.len() >= FILES_MAX {
            state.readers.clear();
        }
        let first = Reader {
            last: index,
            ahead: index,
            window: WINDOW.0,
        };
        // Nothing lies in between that was not fetched.
        let is_in_order = |reader: &Reader| {
            index > reader.last
                && self
                    .own(file.inode, reader.ahead.saturating_add(1)..index)
                    .next()
                    .is_none()
        };
        let Some(mut reader) = state.readers.get(&file.inode).copied().filter(is_in_order) else {
            // Requests of one reader can overtake each other.
            let is_late = |reader: &Reader| index < reader.last && reader.last - index <= 2;
            if !state.readers.get(&file.inode).is_some_and(is_late) {
                state.readers.insert(file.inode, first);
            }
            return;
        };
        for chunk in self.own(file.inode, index + 1..chunks).take(reader.window) {
            if chunk.index > reader.ahead {
                if !state.spend(file.set, file.layout.chunk_size.into(), 1) {
                    break;
                }
                reader.ahead = chunk.index;
                self.fetch_ahead(chunk);
            }
        }
        let (ahead, window) = (reader.ahead.max(index), (reader.window * 2).min(WINDOW.1));
        state.readers.insert(
            file.inode,
            Reader {
                last: index,
                ahead,
                window,
            },
        );
    }

    /// Fetches up to `count` of the files that follow in the same directory. After the last ones
    /// come the first ones, and then those of the next directories if programs read several.
    async fn follow_directory(
        self: &Arc<Self>,
        set: &DataSet,
        file: &SourceFile,
        mut count: usize,
    ) -> Result<(), Status> {
        let (_, prefix) = self.lists.files.locate(&set.source)?;
        let key = file.key.strip_prefix(prefix).unwrap_or(&file.key);
        let directory = directory_of(key);
        let parent = self.prefetch.state.lock().crosses(set.directory, directory);
        for (below, after) in [(directory, key), (directory, "")]
            .into_iter()
            .chain(parent.map(|it| (it, key)))
        {
            let page = self
                .lists
                .duty
                .objects(set.directory, below, after, NEIGHBOURS)
                .await?;
            let (mut state, now) = (self.prefetch.state.lock(), self.client.env.now());
            for (key, other) in page.files {
                let chunks = other.length.div_ceil(other.chunk_size.max(1).into());
                if below == directory && directory_of(&key) != directory
                    || chunks > SMALL_CHUNKS
                    || other.inode == InodeId(0)
                {
                    continue;
                }
                let own: Vec<ChunkId> = self
                    .own(other.inode, 0..u32::try_from(chunks).unwrap_or(0))
                    .collect();
                if own.is_empty() || !state.is_new(other.inode, now) {
                    continue;
                }
                if count == 0
                    || !state.spend(
                        set.directory,
                        other
                            .length
                            .min(own.len() as u64 * u64::from(other.chunk_size)),
                        own.len(),
                    )
                {
                    state.tried.remove(&other.inode);
                    return Ok(());
                }
                count -= 1;
                own.into_iter().for_each(|chunk| self.fetch_ahead(chunk));
            }
            if page.next.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// The chunk counts as queued.
    fn fetch_ahead(self: &Arc<Self>, chunk: ChunkId) {
        let this = self.clone();
        let _task = self.client.env.spawn("fetch-ahead", async move {
            let deadline = this.client.env.now() + 10 * LOOK_LIMIT;
            if let Ok(file) = this.lists.files.get(chunk.inode, deadline).await {
                let range = file.range_of(chunk.index);
                let _share = this
                    .prefetch
                    .memory
                    .reserve(this.prefetch.share.max(range.end - range.start))
                    .await;
                if this.has_space(&file, chunk.index) {
                    // A program that needs the chunk gets the failure itself.
                    let _ended = this
                        .begin(&file, chunk, Reason::Ahead)
                        .stored
                        .wait_for(Option::is_some)
                        .await
                        .is_ok();
                }
            }
            this.prefetch.state.lock().queued -= 1;
        });
    }
}
