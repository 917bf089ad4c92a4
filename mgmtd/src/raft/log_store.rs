//! The log of a member: its vote, its entries, up to where entries were purged, and up to where
//! they are known to be committed.
//!
//! All of it is in memory, and in a file (`log_file`) from which it is read at the start. A purge
//! after each snapshot keeps both small. Reads cannot fail while the manager runs, and a file that
//! cannot be read completely prevents the start.
//!
//! Invariants: the entries are contiguous and directly follow the purged ones. The file is synced
//! before the memory changes and before openraft is told. Only `committed` may be older on disk: it
//! just saves work at the start, except after the removal of a manager.

use std::{collections::BTreeMap, fmt::Debug, io, ops::RangeBounds, path::Path, sync::Arc};

use common::{env::Env, sync::Mutex};
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use serde::{Deserialize, Serialize};
use types::codec;

use super::{
    Entry, LogId, TypeConfig, Vote,
    log_file::{LogFile, Sync},
};
use crate::state::command::Command;

/// A record of the file. Encoded as postcard: new variants are only added at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Record {
    Vote(Vote),
    Entries(Vec<Entry>),
    /// The entries from this index on were removed.
    Truncated(u64),
    /// The entries up to this one were removed. A snapshot contains their result.
    Purged(LogId),
    Committed(Option<LogId>),
}

#[derive(Debug, Default)]
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    /// Only set by openraft's test suite, which appends entries with gaps between them.
    #[cfg(test)]
    gaps_allowed: bool,
}

/// The vote and the Raft log of this manager, in memory and in a file. Clones share the same log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    env: Env,
    memory: Arc<Mutex<Memory>>,
    /// Locked only in threads that may block.
    file: Arc<Mutex<LogFile>>,
}

impl LogStore {
    /// Reads the log in `dir`, or creates an empty one.
    pub(crate) async fn open(env: &Env, dir: &Path) -> io::Result<Self> {
        let path = dir.join("raft.log");
        let (file, memory) = env
            .blocking(move || -> io::Result<_> {
                let (file, bodies) = LogFile::open(&path)?;
                let mut memory = Memory::default();
                for body in bodies {
                    let record: Record = codec::decode_body(&body).map_err(io::Error::other)?;
                    memory.apply(record)?;
                }
                Ok((file, memory))
            })
            .await?;
        Ok(Self {
            env: env.clone(),
            memory: Arc::new(Mutex::new(memory)),
            file: Arc::new(Mutex::new(file)),
        })
    }

    /// Returns the id of the entry at an index, if it is known.
    pub(super) fn id_at(&self, index: u64) -> Option<LogId> {
        let memory = self.memory.lock();
        let entry = memory.entries.get(&index).map(|entry| entry.log_id);
        entry.or(memory.purged.filter(|purged| purged.index == index))
    }

    #[cfg(test)]
    pub(crate) fn allow_gaps(&self) {
        self.memory.lock().gaps_allowed = true;
    }

    /// Writes a record, and then applies it to the memory.
    async fn record(&self, record: Record, sync: Sync) -> io::Result<()> {
        self.memory.lock().check(&record)?;
        let file = self.file.clone();
        let body = codec::encode_body(&record);
        self.env
            .blocking(move || file.lock().append(&body, sync))
            .await?;
        self.memory.lock().apply(record)
    }

    /// Removes the purged entries from the file and from memory.
    async fn compact(&self, purged: LogId) -> io::Result<()> {
        let mut kept = self.memory.lock().kept_after(purged);
        let bodies: Vec<Vec<u8>> = kept.drain(..).map(|r| codec::encode_body(&r)).collect();
        let file = self.file.clone();
        self.env
            .blocking(move || file.lock().rewrite(&bodies))
            .await?;
        self.memory.lock().apply(Record::Purged(purged))
    }
}

impl Memory {
    fn last_index(&self) -> Option<u64> {
        let last = self.entries.keys().next_back().copied();
        last.or(self.purged.map(|id| id.index))
    }

    fn check(&self, record: &Record) -> io::Result<()> {
        let Record::Entries(entries) = record else {
            return Ok(());
        };
        #[cfg(test)]
        if self.gaps_allowed {
            return Ok(());
        }
        let mut last = self.last_index();
        for entry in entries {
            let index = entry.log_id.index;
            if let Some(last) = last.filter(|last| index != last + 1) {
                let text =
                    format!("entry {index} does not follow entry {last} of the manager's log");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            last = Some(index);
        }
        Ok(())
    }

    fn apply(&mut self, record: Record) -> io::Result<()> {
        self.check(&record)?;
        match record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Entries(entries) => {
                let keyed = entries.into_iter().map(|entry| (entry.log_id.index, entry));
                self.entries.extend(keyed);
            }
            Record::Truncated(from) => drop(self.entries.split_off(&from)),
            Record::Purged(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
            Record::Committed(committed) => self.committed = committed,
        }
        Ok(())
    }

    /// Returns the records of a file without the entries up to `purged`.
    fn kept_after(&self, purged: LogId) -> Vec<Record> {
        let mut records = Vec::new();
        records.extend(self.vote.map(Record::Vote));
        records.push(Record::Purged(purged));
        let entries: Vec<Entry> = self
            .entries
            .range(purged.index + 1..)
            .map(|(_, entry)| entry.clone())
            .collect();
        // Split, so that the size of a record does not grow with the log.
        records.extend(
            entries
                .chunks(64)
                .map(|piece| Record::Entries(piece.to_vec())),
        );
        records.push(Record::Committed(self.committed));
        records
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.lock().vote)
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let memory = self.memory.lock();
        Ok(memory
            .entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.memory.lock();
        let last = memory
            .entries
            .values()
            .next_back()
            .map(|entry| entry.log_id);
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: last.or(memory.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.record(Record::Vote(*vote), Sync::Now).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // A manager that forgot this after it has confirmed it would accept the removed key at its
        // next start (protocol AU4).
        let removes_key = {
            let memory = self.memory.lock();
            let first = memory.committed.map_or(0, |before| before.index + 1);
            let mut new = memory
                .entries
                .range(first..)
                .map(|(_, entry)| &entry.payload);
            new.any(|payload| matches!(payload, EntryPayload::Normal(Command::ForgetManager(_))))
        };
        let sync = if removes_key { Sync::Now } else { Sync::Later };
        self.record(Record::Committed(committed), sync).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.record(Record::Entries(entries), Sync::Now).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let from = kept.map_or(0, |id| id.index + 1);
        self.record(Record::Truncated(from), Sync::Now).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.compact(log_id).await
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, Membership};
    use types::id::{ChainTableId, ClientId, DiskIndex, NodeId, RequestId};

    use super::*;
    use crate::state::command::{Asked, Command, Location};

    fn log_id(index: u64) -> LogId {
        crate::raft::entry_id(1, 1, index)
    }

    fn entry(index: u64) -> Entry {
        Entry {
            log_id: log_id(index),
            payload: EntryPayload::Blank,
        }
    }

    fn indices(store: &LogStore) -> Vec<u64> {
        store.memory.lock().entries.keys().copied().collect()
    }

    #[tokio::test]
    async fn everything_is_there_after_a_restart() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let mut store = LogStore::open(&env, dir.path()).await.unwrap();
        let entries = (0..200).map(entry).collect();
        store
            .record(Record::Entries(entries), Sync::Now)
            .await
            .unwrap();
        store.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
        store.truncate_after(Some(log_id(189))).await.unwrap();
        store.save_committed(Some(log_id(150))).await.unwrap();
        store.purge(log_id(99)).await.unwrap();
        store
            .record(Record::Entries(vec![entry(190)]), Sync::Now)
            .await
            .unwrap();

        let mut again = LogStore::open(&env, dir.path()).await.unwrap();
        assert_eq!(indices(&again), (100..=190).collect::<Vec<u64>>());
        assert_eq!(
            again.read_vote().await.unwrap(),
            Some(Vote::new_committed(3, 2))
        );
        assert_eq!(again.read_committed().await.unwrap(), Some(log_id(150)));
        let state = again.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(log_id(99)));
        assert_eq!(state.last_log_id, Some(log_id(190)));
    }

    #[tokio::test]
    async fn only_the_commit_of_the_removal_of_a_manager_is_synced() {
        for (payload, is_synced) in [
            (EntryPayload::Blank, false),
            (
                EntryPayload::Normal(Command::ForgetManager(NodeId(202))),
                true,
            ),
        ] {
            let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
            let mut store = LogStore::open(&env, dir.path()).await.unwrap();
            let entries = vec![
                entry(0),
                Entry {
                    payload,
                    ..entry(1)
                },
                entry(2),
            ];
            store
                .record(Record::Entries(entries), Sync::Now)
                .await
                .unwrap();
            store.file.lock().fail_syncs();
            let saved = store.save_committed(Some(log_id(2))).await;
            assert_eq!(saved.is_err(), is_synced);
        }
    }

    #[tokio::test]
    async fn an_entry_after_a_gap_is_refused() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let mut store = LogStore::open(&env, dir.path()).await.unwrap();
        store
            .record(Record::Entries(vec![entry(0)]), Sync::Now)
            .await
            .unwrap();
        for wrong in [0, 2] {
            let refused = store
                .record(Record::Entries(vec![entry(wrong)]), Sync::Now)
                .await;
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        store.purge(log_id(10)).await.unwrap();
        assert!(
            store
                .record(Record::Entries(vec![entry(12)]), Sync::Now)
                .await
                .is_err()
        );
        store
            .record(Record::Entries(vec![entry(11)]), Sync::Now)
            .await
            .unwrap();
        assert_eq!(indices(&store), [11]);
    }

    #[test]
    fn the_encoding_of_records_does_not_change() {
        let asked = Asked {
            client: ClientId(1),
            request: RequestId(2),
        };
        let location = Location {
            node: NodeId(300),
            disk: DiskIndex(4),
        };
        let command = Command::CreateChains {
            table: ChainTableId(1),
            chains: vec![vec![location]],
            asked,
        };
        let created = Entry {
            log_id: log_id(7),
            payload: EntryPayload::Normal(command),
        };
        let nodes = BTreeMap::from([1, 2].map(|id| (id, openraft::BasicNode::new(""))));
        let membership = Membership::new(vec![[1, 2].into()], nodes).unwrap();
        let joined = Entry {
            log_id: log_id(8),
            payload: EntryPayload::Membership(membership),
        };
        let records = [
            Record::Vote(Vote::new_committed(3, 2)),
            Record::Entries(vec![created, joined]),
            Record::Truncated(9),
            Record::Purged(log_id(6)),
            Record::Committed(Some(log_id(7))),
        ];
        let hex = |bytes: Vec<u8>| -> String {
            assert!(codec::decode_body::<Record>(&bytes).is_ok());
            bytes.iter().map(|byte| format!("{byte:02x}")).collect()
        };
        let encoded: Vec<String> = records
            .iter()
            .map(|record| hex(codec::encode_body(record)))
            .collect();
        let pinned = [
            "00030201",
            "01020101070102010101ac0204010201010802010201020201000200",
            "0209",
            "03010106",
            "0401010107",
        ];
        assert_eq!(encoded, pinned);
    }
}
