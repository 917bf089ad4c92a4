//! Scrubs one disk (protocol E9): reads and verifies every chunk within an interval, at a bounded
//! rate, and has damaged chunks repaired from their chain.
//!
//! ```text
//!   rate   the bytes on the disk, over 7/8 of the interval; at least 1 MiB per second
//!   step   reads some chunks one by one, and then pauses to keep the rate
//!   round  from the first chunk to the last; the next round starts 7/8 of an interval after this one started
//! ```
//!
//! Damage is reported like damage that a reader finds, and repaired by `repair`. The queue of
//! repairs is bounded, so a step starts only when the queue can take all that the step may find.
//! Whether the repair succeeded is checked later, by reading the chunk again. The position is in
//! the file `SCRUB` of the disk, so a round continues after a restart (GW7).

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{
    env::Instant,
    worker::{Next, Worker},
};
use engine::{ChunkKey, Engine, ScrubBudget, ScrubDamage, Scrubbed};
use types::{
    chain::Chain,
    chunk::ChunkId,
    id::{DiskIndex, InodeId, TargetId},
    status::Status,
};

use crate::{
    disk::Disk,
    metrics,
    node::{Damage, Node},
};

/// The lowest rate, with which small disks are scrubbed within hours.
const RATE_MIN: u64 = 1 << 20;
/// The bytes that one step reads. At the usual rates a step takes seconds.
const STEP: ScrubBudget = ScrubBudget {
    slot_bytes: 4 << 20,
    chunks: 64,
};
/// The shortest pause between two steps, even when there was nothing to read.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// How often the status is renewed between rounds.
const REST_MAX: Duration = Duration::from_secs(60);
/// How often chunks are checked that wait for their repair.
const REPAIR_PAUSE: Duration = Duration::from_secs(1);

/// Has the end of the last round in seconds since 1970. In a round, target, inode and index follow.
const FILE: &str = "SCRUB";
/// How often it is written in a round.
const STORE_EVERY: Duration = Duration::from_secs(60);

/// What was done by this process, or in one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) chunks: u64,
    pub(crate) bytes: u64,
    slot_bytes: u64,
    pub(crate) damaged: u64,
    pub(crate) repaired: u64,
    /// No other target serves the chunk, or its repair failed.
    pub(crate) unrepaired: u64,
}

#[derive(Debug)]
struct Round {
    /// When the next round may start.
    next: Instant,
    cursor: Option<ChunkKey>,
    counts: Counts,
}

/// The worker that verifies all chunks of one disk, and has damaged ones repaired.
#[derive(Debug)]
pub(crate) struct Scrubber {
    node: Arc<Node>,
    /// The files of a disk that has failed must not stay open for this.
    disk: Weak<Disk>,
    index: DiskIndex,
    /// The time from the start of one round to the start of the next.
    period: Duration,
    round: Option<Round>,
    next_round: Option<Instant>,
    rounds: u64,
    /// When the last round ended, and its counts.
    last: Option<(Instant, Counts)>,
    total: Counts,
    /// Damaged chunks that wait for their repair.
    repairing: BTreeSet<ChunkKey>,
    /// When `FILE` was read or written.
    stored: Option<Instant>,
    /// The end of the last round or the start of the first one, since 1970.
    completed: Duration,
}

impl Scrubber {
    /// Scrubs every chunk of `disk` within `interval`.
    pub(crate) fn new(node: Arc<Node>, disk: &Arc<Disk>, interval: Duration) -> Self {
        Self {
            node,
            disk: Arc::downgrade(disk),
            index: disk.index,
            // The rest of the interval is for pauses that are longer than planned, and for chunks
            // that are written meanwhile.
            period: interval / 8 * 7,
            round: None,
            next_round: None,
            rounds: 0,
            last: None,
            total: Counts::default(),
            repairing: BTreeSet::new(),
            stored: None,
            completed: Duration::ZERO,
        }
    }

    /// The counts of all rounds so far.
    #[cfg(test)]
    pub(crate) fn total(&self) -> Counts {
        self.total
    }

    /// The number of rounds that have ended.
    #[cfg(test)]
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds
    }

    async fn step_on(&mut self, engine: &Engine) -> Result<Next, engine::EngineError> {
        if self.stored.is_none() {
            self.resume(engine).await;
        }
        self.look_at_repairs(engine).await?;
        let now = self.node.env.now();
        if self.round.is_none()
            && let Some(start) = self.next_round.filter(|&start| start > now)
        {
            let rest = if self.repairing.is_empty() {
                REST_MAX
            } else {
                REPAIR_PAUSE
            };
            return Ok(Next::Wait(start.duration_since(now).min(rest)));
        }
        if (self.node.repairs.capacity() as u64) < STEP.chunks {
            return Ok(Next::Wait(REPAIR_PAUSE));
        }
        let round = self.round.get_or_insert_with(|| Round {
            next: now + self.period,
            cursor: None,
            counts: Counts::default(),
        });
        let scrubbed = engine.scrub(round.cursor, STEP).await?;
        round.cursor = scrubbed.next;
        let slot_bytes = scrubbed.slot_bytes;
        self.note(&scrubbed);
        for damage in scrubbed.damages {
            self.found(damage);
        }
        if scrubbed.next.is_none() {
            self.end_round();
        }
        if self.round.is_none() || self.stored.is_some_and(|at| at + STORE_EVERY <= now) {
            self.store(engine).await;
        }
        let rate = rate(engine.space().used_bytes, self.period);
        let spent = self.node.env.now().duration_since(now);
        Ok(Next::Wait(pause(slot_bytes, rate, spent)))
    }

    fn wall(&self) -> Duration {
        Duration::from_nanos(self.node.env.wall().0)
    }

    async fn resume(&mut self, engine: &Engine) {
        let (env, mut text) = (&self.node.env, String::new());
        if let Some(path) = engine.dir().map(|dir| dir.path().join(FILE)) {
            text = env
                .blocking(move || std::fs::read_to_string(path))
                .await
                .unwrap_or_default();
        }
        let numbers: Vec<u64> = text
            .split_whitespace()
            .map_while(|it| it.parse().ok())
            .collect();
        self.completed =
            Duration::from_secs(numbers.first().copied().unwrap_or(u64::MAX)).min(self.wall());
        self.stored = Some(env.now());
        if let [_, target, inode, index] = numbers[..] {
            let chunk = ChunkId {
                inode: InodeId(inode),
                index: index.try_into().unwrap_or(0),
            };
            let (cursor, now) = (
                Some(ChunkKey {
                    target: TargetId(target),
                    chunk,
                }),
                env.now(),
            );
            // It may have begun long ago, so the next round follows at once.
            self.round = Some(Round {
                next: now,
                cursor,
                counts: Counts::default(),
            });
        }
    }

    pub(crate) async fn store(&mut self, engine: &Engine) {
        self.stored = Some(self.node.env.now());
        if engine.dir().is_none() {
            return;
        }
        let cursor = self.round.as_ref().and_then(|it| it.cursor);
        let cursor =
            cursor.map(|it| format!(" {} {} {}", it.target.0, it.chunk.inode.0, it.chunk.index));
        let (engine, text) = (
            engine.clone(),
            format!(
                "{}{}\n",
                self.completed.as_secs(),
                cursor.unwrap_or_default()
            ),
        );
        if let Some(Err(error)) = self
            .node
            .env
            .blocking(move || Some(engine.dir()?.write(FILE, &text)))
            .await
        {
            tracing::warn!(disk = %self.index, %error, "cannot store the position of the scrub");
        }
    }

    fn note(&mut self, scrubbed: &Scrubbed) {
        metrics::scrubbed(self.index, scrubbed.chunks, scrubbed.bytes);
        self.count(|counts| {
            counts.chunks += scrubbed.chunks;
            counts.bytes += scrubbed.bytes;
            counts.slot_bytes += scrubbed.slot_bytes;
        });
    }

    fn count(&mut self, change: impl Fn(&mut Counts)) {
        change(&mut self.total);
        if let Some(round) = &mut self.round {
            change(&mut round.counts);
        }
    }

    /// Asks for the repair of a damaged chunk, if its chain has another target or is in a group.
    fn found(&mut self, damage: ScrubDamage) {
        metrics::scrub_damaged(self.index);
        self.count(|counts| counts.damaged += 1);
        let ScrubDamage { key, error } = damage;
        let status = Status::from(error);
        let target = self.node.target(key.target);
        let has_others = |chain: &Chain| chain.targets.len() > 1 || chain.group().is_some();
        match target.filter(|target| has_others(&target.view().chain)) {
            Some(target) => {
                self.node.report_damage(&target, key.chunk, &status);
                self.repairing.insert(key);
            }
            None => {
                tracing::error!(
                    target = key.target.0,
                    chunk = %key.chunk,
                    %status,
                    "scrub found damage, and the chain has no other target to repair it from"
                );
                let (target, chunk) = (key.target, key.chunk);
                self.node.note_unrepaired(Damage { target, chunk });
                self.settled(false);
            }
        }
    }

    fn settled(&mut self, repaired: bool) {
        metrics::scrub_settled(self.index, repaired);
        self.count(|counts| {
            if repaired {
                counts.repaired += 1;
            } else {
                counts.unrepaired += 1;
            }
        });
    }

    /// Reads the chunks again whose repair has ended.
    async fn look_at_repairs(&mut self, engine: &Engine) -> Result<(), engine::EngineError> {
        let is_done = |key: &ChunkKey| {
            let target = self.node.target(key.target);
            target.is_none_or(|target| !target.is_damaged(key.chunk))
        };
        let done: Vec<ChunkKey> = self.repairing.iter().copied().filter(is_done).collect();
        for key in done {
            self.repairing.remove(&key);
            let left = engine.scrub_chunk(key).await?;
            if let Some(error) = &left {
                tracing::error!(
                    target = key.target.0,
                    chunk = %key.chunk,
                    %error,
                    "damage that scrub found was not repaired; the next round tries again"
                );
            }
            self.settled(left.is_none());
        }
        Ok(())
    }

    fn end_round(&mut self) {
        let Some(round) = self.round.take() else {
            return;
        };
        let now = self.node.env.now();
        self.rounds += 1;
        self.completed = self.wall();
        metrics::scrub_round_ended(self.index);
        let Counts {
            chunks,
            bytes,
            damaged,
            ..
        } = round.counts;
        tracing::info!(disk = %self.index, chunks, bytes, damaged, "scrub has seen the whole disk");
        self.next_round = Some(round.next);
        self.last = Some((now, round.counts));
    }
}

impl Worker for Scrubber {
    fn name(&self) -> &'static str {
        "scrub"
    }

    fn instance(&self) -> Option<String> {
        Some(self.index.to_string())
    }

    async fn step(&mut self) -> Next {
        let Some(disk) = self.disk.upgrade() else {
            return Next::Done;
        };
        let Ok(engine) = disk.engine() else {
            return Next::Done;
        };
        let stepped = self.step_on(engine).await;
        let is_late = self.wall().saturating_sub(self.completed) > self.period / 7 * 16;
        disk.is_scrub_late
            .store(is_late, std::sync::atomic::Ordering::Relaxed);
        match stepped {
            Ok(next) => next,
            Err(error) => {
                // The disk stays out of service until another process opens it again.
                tracing::info!(disk = %disk.index, %error, "scrub ends with its disk");
                Next::Done
            }
        }
    }

    fn status(&self) -> String {
        let used = self.disk.upgrade().map_or(0, |disk| {
            disk.engine().map_or(0, |engine| engine.space().used_bytes)
        });
        let doing = match &self.round {
            Some(round) => format!(
                "round {}, {} % done, {}",
                self.rounds + 1,
                percent(round.counts.slot_bytes, used),
                seen(&round.counts)
            ),
            None => "resting".to_owned(),
        };
        let last = match &self.last {
            None => "no round has ended yet".to_owned(),
            Some((ended, counts)) => {
                let ago = self.node.env.now().duration_since(*ended).as_secs() / 60;
                format!("the last round ended {ago} min ago, {}", seen(counts))
            }
        };
        let Counts {
            damaged,
            repaired,
            unrepaired,
            ..
        } = self.total;
        format!(
            "{doing}; {last}; since the start {damaged} damaged, {repaired} repaired, {unrepaired} not repaired"
        )
    }
}

fn seen(counts: &Counts) -> String {
    let Counts {
        chunks,
        bytes,
        damaged,
        ..
    } = counts;
    format!(
        "{chunks} chunks of {} MiB verified, {damaged} damaged",
        bytes >> 20
    )
}

fn percent(done: u64, whole: u64) -> u64 {
    (done.saturating_mul(100) / whole.max(1)).min(100)
}

/// The bytes per second with which this many bytes are read within `period`.
fn rate(used_bytes: u64, period: Duration) -> u64 {
    (used_bytes / period.as_secs().max(1)).max(RATE_MIN)
}

/// The pause after a step that read this many bytes in this time.
fn pause(bytes: u64, rate: u64, spent: Duration) -> Duration {
    let due = Duration::from_millis(bytes.saturating_mul(1000) / rate.max(1));
    due.saturating_sub(spent).max(PAUSE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    #[test]
    fn the_rate_follows_what_is_used_and_has_a_minimum() {
        assert_eq!(rate(0, 14 * DAY), RATE_MIN);
        assert_eq!(rate(1 << 30, 14 * DAY), RATE_MIN);
        let full = 30_u64 << 40;
        let seconds = full / rate(full, 14 * DAY);
        assert!((14 * DAY.as_secs()).abs_diff(seconds) < 60, "{seconds}");
        assert_eq!(rate(full, Duration::ZERO), full);
    }

    #[test]
    fn pauses_make_the_rate_and_never_vanish() {
        let second = Duration::from_secs(1);
        assert_eq!(pause(4 << 20, 1 << 20, Duration::ZERO), 4 * second);
        assert_eq!(pause(4 << 20, 1 << 20, second), 3 * second);
        assert_eq!(pause(4 << 20, 1 << 20, 9 * second), PAUSE_MIN);
        assert_eq!(pause(0, 1 << 20, Duration::ZERO), PAUSE_MIN);
        assert!(pause(u64::MAX, 1, Duration::ZERO) > DAY);
    }
}
