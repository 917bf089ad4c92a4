//! Reads every block of every version, committed and pending, in slots and in the log, and compares
//! it with its checksum. Unlike a normal read, which stops at the first damaged block, it reports
//! all of them.

use std::sync::{Arc, atomic::Ordering};

use common::{buf::BufPool, env::Env};
use futures::{StreamExt as _, stream};
use types::checksum::Checksum;

use super::{CheckError, CheckProgress, DiskProblem, ProblemKind};
use crate::{
    blocks::checksums::of_whole,
    checkpoint,
    chunk_meta::{Content, Detail, Record, Version},
    device::{Device, FileId},
    engine::read::{Run, runs},
    group::{BLOCK_BYTES, block_count},
    meta_store::MetaStore,
    state::State,
    stored::{ChunkKey, checksums_from},
};

/// The number of blocks in one read.
const BLOCK_RANGE_BLOCKS: u32 = (1 << 20) / BLOCK_BYTES;
/// The number of chunks that are read concurrently.
const CONCURRENCY: usize = 8;

pub(super) struct Context {
    pub(super) env: Env,
    pub(super) device: Arc<dyn Device>,
    pub(super) store: Arc<dyn MetaStore>,
    pub(super) buffers: BufPool,
    pub(super) progress: Arc<CheckProgress>,
}

#[derive(Debug, Default)]
pub(super) struct Verified {
    pub(super) bytes: u64,
    pub(super) problems: Vec<DiskProblem>,
}

/// Verifies the chunks.
///
/// # Errors
/// `Stopped`.
pub(super) async fn verify(context: &Context, mut state: State) -> Result<Verified, CheckError> {
    let all = state
        .all_after(None)
        .map(|(key, entry)| state.meta(key.target, entry));
    let total = all
        .map(|it| u64::from(it.length) + it.pending.map_or(0, |it| u64::from(it.length)))
        .sum();
    // What was replayed from the log is not in the record store.
    let (_replayed, mut last) = (state.pin(), None);
    state.cache_bytes_max = 0;
    let chunks = std::iter::from_fn(|| {
        let key = *last.insert(state.after(last)?);
        Some((key, state.record(key)?.clone()))
    });
    context.progress.total_bytes.store(total, Ordering::Relaxed);
    let work = stream::iter(chunks).map(|(key, record)| verify_chunk(context, key, record));
    let mut work = work.buffered(CONCURRENCY);
    let mut whole = Verified::default();
    while let Some(chunk) = work.next().await {
        let chunk = chunk?;
        whole.bytes += chunk.bytes;
        whole.problems.extend(chunk.problems);
    }
    Ok(whole)
}

async fn verify_chunk(
    context: &Context,
    key: ChunkKey,
    record: Record,
) -> Result<Verified, CheckError> {
    let mut verified = Verified::default();
    let versions = [(&record.committed, false), (&record.pending, true)];
    for (version, pending) in versions {
        let Some(version) = version else { continue };
        let Some(content) = &version.content else {
            continue;
        };
        let mut found = FoundProblems {
            key,
            version,
            pending,
            problems: Vec::new(),
        };
        match detail(context, key, version, content).await {
            Ok(detail) => {
                let position = content.slot.position();
                read_version(
                    context,
                    FileId::Group(position.group),
                    position.offset(),
                    &detail,
                    &mut found,
                )
                .await?;
                verified.bytes += u64::from(version.head.length);
            }
            Err(reason) => found.add(ProblemKind::Record, None, &reason),
        }
        verified.problems.extend(found.problems);
    }
    Ok(verified)
}

/// Loads the checksums of a version from memory or from the store, and verifies that they match the
/// checksum of the whole content.
async fn detail(
    context: &Context,
    key: ChunkKey,
    version: &Version,
    content: &Content,
) -> Result<Arc<Detail>, String> {
    let head = &version.head;
    let detail = match content.detail() {
        Some(detail) => detail,
        None => {
            let store = context.store.clone();
            let load = move || checkpoint::load_sums(&*store, key);
            let stored = context.env.blocking(load).await;
            let stored = stored.map_err(|error| error.to_string())?;
            let sums = stored.of(head, content.slot.position());
            let sums = sums.ok_or("the checksums of its blocks are missing")?;
            Arc::new(Detail::in_slot(checksums_from(&sums.sums)))
        }
    };
    let blocks = block_count(head.length) as usize;
    if detail.sums.len() != blocks {
        let count = detail.sums.len();
        return Err(format!("{count} checksums for {blocks} blocks"));
    }
    if of_whole(&detail.sums, head.length) != head.checksum {
        return Err(
            "the checksums of its blocks do not match the checksum of the whole content".to_owned(),
        );
    }
    Ok(detail)
}

/// The problems of one version.
struct FoundProblems<'a> {
    key: ChunkKey,
    version: &'a Version,
    pending: bool,
    problems: Vec<DiskProblem>,
}

impl FoundProblems<'_> {
    fn add(&mut self, kind: ProblemKind, block: Option<u32>, reason: &str) {
        let ChunkKey { target, chunk } = self.key;
        let which = if self.pending { "pending" } else { "committed" };
        let version = self.version.head.version;
        let at = block.map_or_else(String::new, |block| format!(", block {block}"));
        let text =
            format!("chunk {chunk} of target {target}, {which} version {version}{at}: {reason}");
        self.problems.push(DiskProblem {
            version: Some(version),
            pending: self.pending,
            block,
            ..DiskProblem::new(kind, Some(self.key), text)
        });
    }
}

/// Consecutive blocks in a file.
#[derive(Clone, Copy)]
struct BlockRange {
    file: FileId,
    offset: u64,
    first: u32,
    count: u32,
}

impl BlockRange {
    fn part(self, from: u32, count: u32) -> Self {
        let skipped = u64::from(from) * u64::from(BLOCK_BYTES);
        Self {
            offset: self.offset + skipped,
            first: self.first + from,
            count,
            ..self
        }
    }
}

async fn read_version(
    context: &Context,
    slot: FileId,
    slot_offset: u64,
    detail: &Detail,
    found: &mut FoundProblems<'_>,
) -> Result<(), CheckError> {
    let blocks = 0..block_count(found.version.head.length);
    for (run, first, count) in runs(detail, blocks) {
        let (file, block, base) = match run {
            Run::Slot => (slot, first, slot_offset),
            Run::Log { segment, at } => (segment.file(), at, 0),
            // Only a running engine has blocks that are not written yet.
            Run::Memory(_) => continue,
        };
        let run = BlockRange {
            file,
            offset: base + u64::from(block) * u64::from(BLOCK_BYTES),
            first,
            count,
        };
        let mut from = 0;
        while from < count {
            if context.progress.is_stopped() {
                return Err(CheckError::Stopped);
            }
            let block_range = run.part(from, BLOCK_RANGE_BLOCKS.min(count - from));
            read_block_range(context, block_range, detail, found).await;
            from += block_range.count;
        }
    }
    Ok(())
}

async fn read_block_range(
    context: &Context,
    block_range: BlockRange,
    detail: &Detail,
    found: &mut FoundProblems<'_>,
) {
    if compare(context, block_range, detail, found).await.is_err() {
        // Read the blocks one by one to find those that fail.
        for from in 0..block_range.count {
            let block = block_range.part(from, 1);
            if let Err(error) = compare(context, block, detail, found).await {
                let reason = format!("cannot read {}: {error}", block.file);
                found.add(ProblemKind::Read, Some(block.first), &reason);
            }
        }
    }
    let bytes = u64::from(block_range.count) * u64::from(BLOCK_BYTES);
    context
        .progress
        .done_bytes
        .fetch_add(bytes, Ordering::Relaxed);
}

async fn compare(
    context: &Context,
    block_range: BlockRange,
    detail: &Detail,
    found: &mut FoundProblems<'_>,
) -> std::io::Result<()> {
    let buf = context
        .buffers
        .allocate((block_range.count * BLOCK_BYTES) as usize);
    let buf = context
        .device
        .read(block_range.file, block_range.offset, buf)
        .await?;
    let length = found.version.head.length;
    for (block, stored) in (block_range.first..).zip(buf.chunks(BLOCK_BYTES as usize)) {
        let content = (length - block * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
        if detail.sums.get(block as usize) != Some(&Checksum::of(&stored[..content])) {
            let reason = format!(
                "the bytes in {} do not match their checksum",
                block_range.file
            );
            found.add(ProblemKind::Checksum, Some(block), &reason);
        }
    }
    Ok(())
}
