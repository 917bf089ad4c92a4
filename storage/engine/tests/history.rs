//! The states that each chunk may have after an engine was interrupted.
//!
//! The history of a chunk is the list of its states. The last one is the newest state that was
//! requested or acknowledged. An acknowledgement that guarantees durability removes all earlier
//! states. The state that is found later must be one of the remaining ones. So each acknowledged
//! update exists, and the one in progress exists completely or not at all.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use common::sync::Mutex;
use engine::{Change, Engine, EngineError, ReadVersion};
use types::{checksum::Checksum, chunk::UpdateTag};

use crate::support::{TARGET, changed, key};

/// One version of a chunk. Without content if it was removed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) number: u32,
    pub(crate) content: Option<Arc<Vec<u8>>>,
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            None => write!(f, "{} (removed)", self.number),
            Some(content) => {
                let (length, checksum) = (content.len(), Checksum::of(content));
                write!(f, "{} ({length} bytes, {checksum:?})", self.number)
            }
        }
    }
}

/// The content of a chunk's record. Empty for a chunk that never existed or was dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) committed: Option<Version>,
    pub(crate) pending: Option<Version>,
}

impl State {
    pub(crate) fn content(&self) -> Option<&[u8]> {
        let committed = self.committed.as_ref()?;
        committed.content.as_ref().map(|content| &content[..])
    }

    pub(crate) fn length(&self) -> u32 {
        self.content().map_or(0, |content| content.len() as u32)
    }

    /// The number of the version that the next update creates.
    pub(crate) fn next_version(&self) -> u32 {
        1 + self.committed.as_ref().map_or(0, |version| version.number)
    }

    /// The state after an update.
    pub(crate) fn updated(&self, change: Change, payload: &[u8]) -> Self {
        let content = changed(self.content(), change, payload);
        Self {
            committed: self.committed.clone(),
            pending: Some(Version {
                number: self.next_version(),
                content: content.map(Arc::new),
            }),
        }
    }

    /// The state after a commit of the pending version.
    pub(crate) fn committed(&self) -> Self {
        Self {
            committed: self.pending.clone().or_else(|| self.committed.clone()),
            pending: None,
        }
    }

    /// The state after a discard of the pending version.
    pub(crate) fn discarded(&self) -> Self {
        Self {
            committed: self.committed.clone(),
            pending: None,
        }
    }

    /// Reads the state of a chunk from the engine.
    pub(crate) async fn find(engine: &Engine, index: u32) -> Self {
        let Some(meta) = engine.get(key(index)).unwrap() else {
            return Self::default();
        };
        let mut state = Self::default();
        if meta.commit_version.0 > 0 {
            let content = content(
                engine,
                index,
                ReadVersion::Committed,
                meta.exists,
                meta.length,
                meta.checksum,
            )
            .await;
            // A chunk at rest has no tag. `check_channel` looks for it in the table of channels.
            if meta.tag.is_some() {
                check_tag(index, meta.commit_version.0, meta.tag);
            }
            state.committed = Some(Version {
                number: meta.commit_version.0,
                content,
            });
        }
        if let Some(pending) = meta.pending {
            let content = content(
                engine,
                index,
                ReadVersion::Pending,
                pending.exists,
                pending.length,
                pending.checksum,
            )
            .await;
            check_tag(index, pending.update_version.0, pending.tag);
            state.pending = Some(Version {
                number: pending.update_version.0,
                content,
            });
        }
        state
    }
}

/// Reads the bytes of a version and compares them with the existence, length and checksum in its
/// record.
async fn content(
    engine: &Engine,
    index: u32,
    version: ReadVersion,
    exists: bool,
    length: u32,
    checksum: Checksum,
) -> Option<Arc<Vec<u8>>> {
    match engine.read(key(index), version, 0, u32::MAX).await {
        Ok(read) => {
            assert!(exists, "chunk {index}: a removed version has content");
            assert_eq!(read.data.len(), length as usize, "chunk {index}");
            assert_eq!(Checksum::of(&read.data), checksum, "chunk {index}");
            assert_eq!(read.checksum, checksum, "chunk {index}");
            Some(Arc::new(read.data.to_vec()))
        }
        Err(EngineError::NotFound { .. }) => {
            assert!(!exists, "chunk {index}: {version:?} has no content");
            None
        }
        Err(error) => panic!("chunk {index}, {version:?}: {error}"),
    }
}

/// Checks that the table of channels contains the committed version. All updates in these tests use
/// one channel, with the version as the sequence number.
fn check_channel(engine: &Engine, found: &State, index: u32) {
    let Some(committed) = &found.committed else {
        return;
    };
    let channels = engine.channels(TARGET).unwrap();
    let known = channels.first().map_or(0, |channel| channel.tag.seq.0);
    assert!(
        known >= u64::from(committed.number),
        "chunk {index}: {channels:?}"
    );
}

/// Checks the tag that is stored with a version. Exactly-once updates rely on it.
fn check_tag(index: u32, version: u32, tag: Option<UpdateTag>) {
    let seq = tag.map(|tag| tag.seq.0);
    assert_eq!(seq, Some(u64::from(version)), "chunk {index}");
}

#[derive(Default)]
struct Chunk {
    /// The possible states, oldest first, each with its number in the whole history of the chunk.
    states: Vec<(u64, State)>,
    asked: bool,
}

/// The histories of all chunks of one disk. Clones share them.
#[derive(Clone)]
pub(crate) struct History {
    chunks: Arc<Mutex<BTreeMap<u32, Chunk>>>,
    /// The number of acknowledged operations, without commits and reads.
    answers: Arc<AtomicU64>,
}

impl History {
    pub(crate) fn new(chunks: u32) -> Self {
        let chunk = || Chunk {
            states: vec![(0, State::default())],
            asked: false,
        };
        let chunks = (0..chunks).map(|index| (index, chunk()));
        Self {
            chunks: Arc::new(Mutex::new(chunks.collect())),
            answers: Arc::default(),
        }
    }

    pub(crate) fn chunk_count(&self) -> u32 {
        self.chunks.lock().len() as u32
    }

    pub(crate) fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// The state after all operations so far.
    pub(crate) fn current(&self, index: u32) -> State {
        let chunks = self.chunks.lock();
        let chunk = &chunks[&index];
        assert!(
            !chunk.asked,
            "chunk {index}: another operation is in progress"
        );
        chunk.states.last().expect("never empty").1.clone()
    }

    /// Records that an operation was requested that leads to `state`. From now on this state may be
    /// found.
    pub(crate) fn ask(&self, index: u32, state: State) {
        let mut chunks = self.chunks.lock();
        let chunk = chunks.get_mut(&index).expect("all chunks are listed");
        let place = chunk.states.last().expect("never empty").0 + 1;
        chunk.states.push((place, state));
        chunk.asked = true;
    }

    /// Records that the operation was acknowledged as durable.
    pub(crate) fn answer(&self, index: u32) {
        let mut chunks = self.chunks.lock();
        let chunk = chunks.get_mut(&index).expect("all chunks are listed");
        chunk.asked = false;
        chunk.states.drain(..chunk.states.len() - 1);
        self.answers.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the operation was acknowledged without a guarantee of durability.
    pub(crate) fn answer_without_promise(&self, index: u32) {
        let mut chunks = self.chunks.lock();
        chunks.get_mut(&index).expect("all chunks are listed").asked = false;
    }

    /// Records that the operation failed without changing anything.
    pub(crate) fn refuse(&self, index: u32) {
        let mut chunks = self.chunks.lock();
        let chunk = chunks.get_mut(&index).expect("all chunks are listed");
        chunk.asked = false;
        chunk.states.pop();
    }

    /// The states that a sync makes durable if it is requested now.
    pub(crate) fn answered(&self) -> BTreeMap<u32, u64> {
        let chunks = self.chunks.lock();
        let last = |chunk: &Chunk| {
            let behind = 1 + usize::from(chunk.asked);
            chunk.states[chunk.states.len() - behind].0
        };
        chunks
            .iter()
            .map(|(&index, chunk)| (index, last(chunk)))
            .collect()
    }

    /// Records that the sync was acknowledged.
    pub(crate) fn synced(&self, answered: &BTreeMap<u32, u64>) {
        let mut chunks = self.chunks.lock();
        for (index, chunk) in chunks.iter_mut() {
            chunk.states.retain(|(place, _)| *place >= answered[index]);
        }
        self.answers.fetch_add(1, Ordering::Relaxed);
    }

    /// Compares all chunks with their possible states, and continues the history from what was
    /// found. Returns the number of chunks with a pending version.
    pub(crate) async fn compare(&self, engine: &Engine) -> u32 {
        let indexes: Vec<u32> = self.chunks.lock().keys().copied().collect();
        let mut pending = 0;
        for index in indexes {
            let found = State::find(engine, index).await;
            check_channel(engine, &found, index);
            pending += u32::from(found.pending.is_some());
            let mut chunks = self.chunks.lock();
            let chunk = chunks.get_mut(&index).expect("all chunks are listed");
            let allowed = chunk.states.iter().any(|(_, state)| *state == found);
            assert!(
                allowed,
                "chunk {index}: found {found:?}\nallowed: {:?}",
                chunk.states
            );
            chunk.states = vec![(0, found)];
            chunk.asked = false;
        }
        pending
    }
}
