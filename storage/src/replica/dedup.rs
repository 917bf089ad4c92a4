//! The table of channels, by which each update runs exactly once (protocol W2): for each channel of
//! a client, the last update and its result.
//!
//! A channel has one update under way. Every replica keeps the table: the head fills it when it
//! admits updates, the others when they commit them, and all of them read the tags of the chunk
//! records when they open. So a promoted or restarted head still knows the results. The table is
//! bounded by age and by length. It knows the age of the newest result that it has forgotten, so
//! that an older retry is refused instead of running again (protocol W15).

use std::{
    collections::{BTreeMap, btree_map},
    time::Duration,
};

use common::env::Instant;
use types::{
    chunk::{ChunkId, UpdateTag},
    id::{ChannelId, ChannelSeq, ClientId},
    rpc::storage::UpdateDone,
    status::Status,
    timeouts::{SEND_LIMIT, STALL_MAX, exceeds},
};

/// An entry that was not used for this long is removed. Longer than a client repeats an update
/// under its tag: for buffered data that is one hour.
const ENTRY_AGE_MAX: Duration = Duration::from_secs(4000);
const _: () = assert!(exceeds(ENTRY_AGE_MAX, &[SEND_LIMIT, STALL_MAX]));
/// Entries at most: 1,024 channels each of 128 clients. An entry has about 100 bytes.
const ENTRIES_MAX: usize = 128 << 10;
/// The shortest table that is cleaned up.
const SWEEP_LENGTH_MIN: usize = 4096;

/// What to do with an update that has arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// It is new, or an earlier attempt has ended without a result: run it.
    Run,
    /// It has run, with this result.
    Answer(UpdateDone),
    /// It was refused permanently. Its client knows that, so a late copy must not run.
    Refused(Status),
    /// The channel's update is still running.
    Busy,
    /// The channel has had a later update.
    Stale,
    /// The same number was used for another chunk, which is a bug of the client.
    Reused,
}

#[derive(Clone, Debug)]
enum State {
    Running,
    Done(UpdateDone),
    Refused(Status),
    /// An attempt ended without a result; it may have left a pending version.
    Open,
}

#[derive(Clone, Debug)]
struct Entry {
    seq: ChannelSeq,
    chunk: ChunkId,
    state: State,
    touched: Instant,
}

/// The newest result that was forgotten.
#[derive(Clone, Copy, Debug)]
struct Forgotten {
    /// It was at least `age` old at this time. A result can be older than this process.
    noted: Instant,
    age: Duration,
}

impl Forgotten {
    fn age_at(self, now: Instant) -> Duration {
        self.age + now.saturating_duration_since(self.noted)
    }
}

/// The channels of one target.
#[derive(Debug)]
pub(crate) struct DedupTable {
    /// What was forgotten of the clients of one key, or of any client (`None`).
    forgotten: BTreeMap<Option<u128>, Forgotten>,
    entries: BTreeMap<(ClientId, ChannelId), Entry>,
    sweep_at: usize,
}

impl Default for DedupTable {
    fn default() -> Self {
        Self {
            forgotten: BTreeMap::new(),
            entries: BTreeMap::new(),
            sweep_at: SWEEP_LENGTH_MIN,
        }
    }
}

impl DedupTable {
    /// An update has arrived at the head. After `Run` the caller has to call `finish`.
    pub(crate) fn begin(&mut self, tag: UpdateTag, chunk: ChunkId, now: Instant) -> Arrival {
        if let Some(entry) = self.entries.get_mut(&(tag.client, tag.channel)) {
            if tag.seq < entry.seq {
                return Arrival::Stale;
            }
            entry.touched = now;
            match &entry.state {
                State::Running => return Arrival::Busy,
                _ if tag.seq > entry.seq => {}
                _ if entry.chunk != chunk => return Arrival::Reused,
                State::Done(done) => return Arrival::Answer(done.clone()),
                State::Refused(status) => return Arrival::Refused(status.clone()),
                State::Open => {}
            }
        }
        self.put(tag, chunk, State::Running, now);
        Arrival::Run
    }

    /// Whether a retry may have run without a trace in this table. Its first attempt was sent `age`
    /// before the retry.
    pub(crate) fn may_have_forgotten(&self, tag: UpdateTag, age: Duration, now: Instant) -> bool {
        let keys = [None, Some(tag.client.key_part())];
        let mut forgotten = keys.iter().filter_map(|key| self.forgotten.get(key));
        // The retry itself may have waited in its connection.
        forgotten.any(|it| it.age_at(now) <= age + STALL_MAX)
            && self
                .entries
                .get(&(tag.client, tag.channel))
                .is_none_or(|entry| entry.seq < tag.seq)
    }

    /// Results that are at least this old may be missing, because the disk has forgotten them.
    pub(crate) fn note_forgotten(&mut self, age: Duration, now: Instant) {
        note(&mut self.forgotten, None, age, now);
    }

    /// The run that `begin` allowed has ended. `done` is `None` when its result is not known.
    pub(crate) fn finish(
        &mut self,
        tag: UpdateTag,
        chunk: ChunkId,
        done: Option<UpdateDone>,
        now: Instant,
    ) {
        match done {
            Some(done) => self.record(tag, chunk, done, now),
            None => {
                if let Some(entry) = self.entries.get_mut(&(tag.client, tag.channel))
                    && entry.seq == tag.seq
                    && matches!(entry.state, State::Running)
                {
                    entry.state = State::Open;
                }
            }
        }
    }

    /// The run that `begin` allowed has ended with a permanent refusal.
    pub(crate) fn refuse(&mut self, tag: UpdateTag, status: Status) {
        if let Some(entry) = self.entries.get_mut(&(tag.client, tag.channel))
            && entry.seq == tag.seq
            && matches!(entry.state, State::Running)
        {
            entry.state = State::Refused(status);
        }
    }

    /// The result of this update, when it is known. Ask again under the chunk lock: the predecessor
    /// may have sent the same update, and another update may have followed it since.
    pub(crate) fn done(&self, tag: UpdateTag) -> Option<UpdateDone> {
        let entry = self.entries.get(&(tag.client, tag.channel))?;
        match &entry.state {
            State::Done(done) if entry.seq == tag.seq => Some(done.clone()),
            State::Done(_) | State::Refused(_) | State::Running | State::Open => None,
        }
    }

    /// A version that `tag` made was committed here.
    pub(crate) fn record(
        &mut self,
        tag: UpdateTag,
        chunk: ChunkId,
        done: UpdateDone,
        now: Instant,
    ) {
        self.put(tag, chunk, State::Done(done), now);
    }

    /// A version that `tag` made was found when the target was opened.
    pub(crate) fn record_pending(&mut self, tag: UpdateTag, chunk: ChunkId, now: Instant) {
        self.put(tag, chunk, State::Open, now);
    }

    /// Does nothing if the channel has had a later update than `tag`.
    fn put(&mut self, tag: UpdateTag, chunk: ChunkId, state: State, now: Instant) {
        let entry = Entry {
            seq: tag.seq,
            chunk,
            state,
            touched: now,
        };
        match self.entries.entry((tag.client, tag.channel)) {
            btree_map::Entry::Occupied(known) if known.get().seq > tag.seq => return,
            known => drop(known.insert_entry(entry)),
        }
        if self.entries.len() >= self.sweep_at {
            self.sweep(now);
        }
    }

    /// Removes old entries, and the older half when that is not enough. The next cleanup runs when
    /// the table has doubled, so that the cost per update stays constant.
    fn sweep(&mut self, now: Instant) {
        self.forget(None, ENTRY_AGE_MAX, now);
        // Few keys can have had so many entries within this time.
        let old = self.forgotten.extract_if(.., |key, it| {
            key.is_some() && it.age_at(now) >= ENTRY_AGE_MAX
        });
        if let Some(age) = old.map(|(_, it)| it.age_at(now)).min() {
            self.note_forgotten(age, now);
        }
        if self.entries.len() >= ENTRIES_MAX {
            let largest = self.largest_key();
            let counts = |client: &ClientId| largest.is_none_or(|key| key == client.key_part());
            let counted = self
                .entries
                .iter()
                .filter(|((client, _), _)| counts(client));
            let mut ages: Vec<Instant> = counted.map(|(_, e)| e.touched).collect();
            ages.sort_unstable();
            let median = ages[ages.len() / 2];
            self.forget(largest, now.duration_since(median), now);
        }
        self.sweep_at = (self.entries.len() * 2).clamp(SWEEP_LENGTH_MIN, ENTRIES_MAX);
    }

    /// Removes the entries that are at least this old: those of the clients of one key, or all.
    fn forget(&mut self, key: Option<u128>, age: Duration, now: Instant) {
        let old = self.entries.extract_if(.., |(client, _), entry| {
            !matches!(entry.state, State::Running)
                && key.is_none_or(|key| key == client.key_part())
                && now.duration_since(entry.touched) >= age
        });
        if let Some(newest) = old.map(|(_, entry)| entry.touched).max() {
            note(&mut self.forgotten, key, now.duration_since(newest), now);
        }
    }

    /// The key whose clients have the most entries, if that is a quarter of all or more. Then only
    /// they lose entries. Otherwise a client could make the retries of others fail.
    fn largest_key(&self) -> Option<u128> {
        let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
        for (client, _) in self.entries.keys() {
            *counts.entry(client.key_part()).or_default() += 1;
        }
        let (key, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        (count >= ENTRIES_MAX / 4).then_some(key)
    }
}

fn note(
    forgotten: &mut BTreeMap<Option<u128>, Forgotten>,
    key: Option<u128>,
    age: Duration,
    now: Instant,
) {
    let age = forgotten
        .get(&key)
        .map_or(age, |it| it.age_at(now).min(age));
    forgotten.insert(key, Forgotten { noted: now, age });
}

#[cfg(test)]
mod tests {
    use types::{
        checksum::Checksum,
        id::InodeId,
        status::StatusCode,
        version::{ChainVersion, ChunkVersion},
    };

    use super::*;

    fn tag(channel: u16, seq: u64) -> UpdateTag {
        UpdateTag {
            client: ClientId(1),
            channel: ChannelId(channel),
            seq: ChannelSeq(seq),
        }
    }

    fn chunk(index: u32) -> ChunkId {
        ChunkId {
            inode: InodeId(5),
            index,
        }
    }

    fn done(version: u32) -> UpdateDone {
        UpdateDone {
            length: 10,
            commit_version: ChunkVersion(version),
            chain_version: ChainVersion(1),
            checksum: Checksum(9),
        }
    }

    fn now() -> Instant {
        common::env::Env::seeded(1).now()
    }

    #[tokio::test]
    async fn a_channel_runs_one_update_once() {
        let (mut table, now) = (DedupTable::default(), now());
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Run);
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Busy);
        assert_eq!(table.begin(tag(0, 6), chunk(1), now), Arrival::Busy);
        assert_eq!(table.begin(tag(0, 4), chunk(0), now), Arrival::Stale);
        assert_eq!(table.begin(tag(1, 4), chunk(0), now), Arrival::Run);
        table.finish(tag(0, 5), chunk(0), Some(done(3)), now);
        assert_eq!(
            table.begin(tag(0, 5), chunk(0), now),
            Arrival::Answer(done(3))
        );
        assert_eq!(table.begin(tag(0, 5), chunk(1), now), Arrival::Reused);
        assert_eq!(table.begin(tag(0, 6), chunk(1), now), Arrival::Run);
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Stale);
    }

    #[tokio::test]
    async fn the_clients_of_one_key_cannot_push_out_the_entries_of_others() {
        let (mut table, now) = (DedupTable::default(), now());
        table.record(tag(0, 5), chunk(0), done(3), now);
        for number in 0..3 * ENTRIES_MAX as u128 {
            let client = ClientId(7 << 64 | number);
            let later = now + Duration::from_secs(1);
            table.record(
                UpdateTag {
                    client,
                    ..tag(0, 1)
                },
                chunk(1),
                done(1),
                later,
            );
        }
        assert!(table.entries.len() <= ENTRIES_MAX);
        assert_eq!(table.done(tag(0, 5)), Some(done(3)));
        assert!(!table.may_have_forgotten(tag(1, 1), SEND_LIMIT, now + Duration::from_secs(1)));
    }

    /// Checks protocol W15.
    #[tokio::test]
    async fn each_retry_is_answered_or_known_to_be_too_old() {
        let (mut table, start) = (DedupTable::default(), now());
        let of = |n: u32| UpdateTag {
            client: ClientId(u128::from(n % 8) << 64 | u128::from(n)),
            ..tag(0, 1)
        };
        let (count, step) = (200_000, Duration::from_millis(10));
        for n in 0..count {
            table.record(of(n), chunk(0), done(1), start + step * n);
        }
        let end = start + step * count;
        for n in 0..count {
            let is_too_old = table.may_have_forgotten(of(n), step * (count - n), end);
            assert_eq!(is_too_old, table.done(of(n)).is_none(), "{n}");
        }
        assert!(table.done(of(0)).is_none());
        // An update that has never arrived runs, if it is younger than all that was forgotten.
        assert!(!table.may_have_forgotten(of(count), Duration::from_secs(600), end));
    }

    #[tokio::test]
    async fn a_failed_attempt_may_run_again() {
        let (mut table, now) = (DedupTable::default(), now());
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Run);
        table.finish(tag(0, 5), chunk(0), None, now);
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Run);
    }

    #[tokio::test]
    async fn what_was_refused_for_good_stays_refused() {
        let (mut table, now) = (DedupTable::default(), now());
        let full = Status::new(StatusCode::NoSpace, "full");
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Run);
        table.refuse(tag(0, 5), full.clone());
        table.finish(tag(0, 5), chunk(0), None, now);
        let again = table.begin(tag(0, 5), chunk(0), now);
        assert_eq!(again, Arrival::Refused(full));
        assert_eq!(table.begin(tag(0, 6), chunk(0), now), Arrival::Run);
    }

    #[tokio::test]
    async fn a_commit_from_the_predecessor_answers_a_running_retry() {
        let (mut table, now) = (DedupTable::default(), now());
        assert_eq!(table.begin(tag(0, 5), chunk(0), now), Arrival::Run);
        assert_eq!(table.done(tag(0, 5)), None);
        table.record(tag(0, 5), chunk(0), done(3), now);
        assert_eq!(table.done(tag(0, 5)), Some(done(3)));
        assert_eq!(table.done(tag(0, 6)), None);
        table.finish(tag(0, 5), chunk(0), None, now);
        assert_eq!(
            table.begin(tag(0, 5), chunk(0), now),
            Arrival::Answer(done(3))
        );
    }

    #[tokio::test]
    async fn rebuilding_keeps_the_highest_number_of_a_channel() {
        let (mut table, now) = (DedupTable::default(), now());
        table.record(tag(0, 7), chunk(1), done(2), now);
        table.record(tag(0, 3), chunk(0), done(9), now);
        table.record_pending(tag(1, 2), chunk(2), now);
        assert_eq!(table.begin(tag(0, 3), chunk(0), now), Arrival::Stale);
        assert_eq!(
            table.begin(tag(0, 7), chunk(1), now),
            Arrival::Answer(done(2))
        );
        assert_eq!(table.begin(tag(1, 2), chunk(2), now), Arrival::Run);
    }

    #[tokio::test]
    async fn old_entries_are_forgotten_and_the_table_is_bounded() {
        let (mut table, start) = (DedupTable::default(), now());
        let client = |n: u32| UpdateTag {
            client: ClientId(u128::from(n)),
            channel: ChannelId(0),
            seq: ChannelSeq(1),
        };
        for n in 0..300_000_u32 {
            let at = start + Duration::from_millis(u64::from(n));
            table.record(client(n), chunk(n), done(1), at);
        }
        assert!(table.entries.len() <= ENTRIES_MAX);
        let (n, soon) = (299_999, start + Duration::from_secs(301));
        let newest = table.begin(client(n), chunk(n), soon);
        assert_eq!(newest, Arrival::Answer(done(1)));
        table.sweep(soon + ENTRY_AGE_MAX - Duration::from_millis(100));
        assert!(table.entries.len() <= 1, "{}", table.entries.len());
    }
}
