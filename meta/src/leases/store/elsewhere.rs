//! What a transaction does for the clients of other servers (protocol MS3, MS4 and MS9).
//!
//! It reads the marks of a unit together with the unit's first key, and below level 2 the sessions
//! of a file together with its inode. So neither costs a round trip.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use common::env::Mistake;
use futures::future::join_all;
use kv::{KeyRange, KvError, RangeOptions, ReadMode, Reads};
use types::{
    id::{ClientId, InodeId, ProcessId},
    lease::{Fact, Unit},
    rpc::meta::{Recall, RecallReply, RecallRequest, RecallWait, Tell, TellRequest},
    timeouts::META_ATTEMPT_LIMIT,
};

use super::{Author, LeasedTransaction, Scope, as_kv, delegated::add_delegations};
use crate::{
    leases::{recall::RECALL_LIMIT, removes, shared::Pending},
    metrics,
    store::{
        dentry, directory_times, inode,
        server::{leased, leased::Home, mark, process::State},
        session, split_inode_key,
    },
};

/// If so many neighbouring files are read together, one read shows whether any of them has a
/// session.
const NEIGHBOURS_MIN: usize = 4;
/// With more facts for one server, it is told that all names of their directories change.
const FACTS_MAX: usize = 1024;

/// The servers to tell, each with its facts.
pub(super) type Tells = Vec<(ProcessId, Vec<Fact>)>;

/// What a transaction knows of the writers of the files that it has read.
#[derive(Debug, Default)]
pub(super) struct Elsewhere {
    /// The inodes whose sessions need not be read: directories, and neighbourhoods without
    /// sessions.
    quiet: Arc<BTreeSet<InodeId>>,
    /// The inodes that were read.
    read: BTreeSet<InodeId>,
    /// The other clients that are the only writers of files.
    writers: BTreeMap<ClientId, Vec<InodeId>>,
}

impl Elsewhere {
    /// A rehearsal must not wait for sessions that the transaction itself will not read.
    pub(super) fn for_rehearsal(&self) -> Self {
        Self {
            quiet: self.quiet.clone(),
            ..Self::default()
        }
    }
}

fn inode_of(prefix: [u8; 4], key: &[u8]) -> Option<InodeId> {
    split_inode_key(prefix, key).map(|(inode, _)| inode)
}

impl LeasedTransaction {
    fn shared(&mut self) -> &mut Elsewhere {
        self.elsewhere.get_or_insert_default()
    }

    /// Adds the marks and sessions that belong to these keys.
    pub(super) async fn prefetch_shared(&mut self, mut reads: Reads) -> Result<(), KvError> {
        add_delegations(&mut reads);
        let author = self.scope.author;
        let is_of_directory = |key: &Vec<u8>| {
            inode_of(dentry::PREFIX, key).or_else(|| inode_of(directory_times::PREFIX, key))
        };
        let directories: BTreeSet<InodeId> =
            reads.keys.iter().filter_map(is_of_directory).collect();
        let shared = self.shared();
        if !directories.is_subset(&shared.quiet) {
            Arc::make_mut(&mut shared.quiet).extend(&directories);
        }
        let files = reads
            .keys
            .iter()
            .filter_map(|key| inode_of(inode::PREFIX, key));
        let files =
            files.filter(|file| !shared.quiet.contains(file) && !shared.read.contains(file));
        let mut neighbourhoods: BTreeMap<KeyRange, Vec<InodeId>> = BTreeMap::new();
        files.for_each(|file| {
            neighbourhoods
                .entry(session::range_of_neighbours(file))
                .or_default()
                .push(file)
        });
        if author.is_none_or(|author| !author.is_read) {
            let groups = neighbourhoods.values().map(|files| Unit::of_file(files[0]));
            let units = directories.into_iter().map(Unit::Directory).chain(groups);
            reads.ranges.extend(units.map(mark::range));
        }
        if self.scope.recaller.is_none() {
            return self.inner.prefetch(reads).await;
        }
        let (many, few): (Vec<_>, Vec<_>) = neighbourhoods
            .into_iter()
            .partition(|(_, files)| files.len() >= NEIGHBOURS_MIN);
        reads
            .ranges
            .extend(many.iter().map(|(range, _)| range.clone()));
        reads.ranges.extend(
            few.into_iter()
                .flat_map(|(_, files)| files)
                .map(session::range),
        );
        self.inner.prefetch(reads).await?;
        let mut rest = Reads::default();
        for (range, files) in many {
            let sessions = self
                .inner
                .get_range(range, RangeOptions::default(), ReadMode::Snapshot);
            if sessions.await?.items.is_empty() {
                Arc::make_mut(&mut self.shared().quiet).extend(files)
            } else {
                rest.ranges.extend(files.into_iter().map(session::range))
            }
        }
        if rest.ranges.is_empty() {
            Ok(())
        } else {
            self.inner.prefetch(rest).await
        }
    }

    pub(super) async fn get_shared(
        &mut self,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<Option<Bytes>, KvError> {
        let Some(inode) =
            inode_of(inode::PREFIX, key).filter(|it| !self.shared().read.contains(it))
        else {
            return self.inner.get(key, mode).await;
        };
        let mut sessions = Vec::new();
        if !self.shared().quiet.contains(&inode) {
            self.prefetch_shared(vec![key.to_vec()].into()).await?;
            if self.scope.recaller.is_some() {
                sessions = session::list(&mut *self.inner, inode, ReadMode::Snapshot)
                    .await
                    .map_err(as_kv)?;
            }
        }
        let client = self.scope.author.map(|author| author.client);
        self.shared().read.insert(inode);
        if let Some(writer) =
            session::only_writer_among(&sessions).filter(|writer| Some(*writer) != client)
        {
            self.shared().writers.entry(writer).or_default().push(inode);
        }
        let value = self.inner.get(key, mode).await?;
        if let Some(value) = value
            .as_ref()
            .filter(|_| self.scope.author.is_none_or(|it| !it.is_read))
        {
            self.changes.learn(key, value);
        }
        Ok(value)
    }

    /// Makes the only writers of the files that were read give back their write leases.
    ///
    /// # Errors
    /// `Conflict` if the transaction has to run again; `Busy`.
    pub(super) async fn recall_elsewhere(&mut self, author: Author) -> Result<(), KvError> {
        let writers = std::mem::take(&mut self.shared().writers);
        if writers.is_empty() {
            return Ok(());
        }
        let clients: Vec<ClientId> = writers.keys().copied().collect();
        let homes = leased::load(&mut *self.inner, &clients, ReadMode::Snapshot)
            .await
            .map_err(as_kv)?;
        // A client without a record has no write leases.
        let leased = writers
            .into_iter()
            .zip(homes)
            .filter_map(|(writer, home)| Some((writer, home?)));
        let (wait, mut recalls) = (self.wait(author), Vec::new());
        for ((writer, files), home) in leased {
            if author.is_batch {
                let reason = format!("client {writer} may have the write lease of a file");
                return Err(KvError::Busy { reason });
            }
            let request = RecallRequest {
                reader: author.client,
                writer,
                moves: home.moves,
                files,
                since: None,
                wait,
            };
            recalls.push(recall(&self.scope, home, request, self.begun, author));
        }
        let replies = join_all(recalls)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?;
        if replies.contains(&None) && wait != RecallWait::No {
            // A writer has left its server. The next attempt finds the new one.
            return Err(KvError::Conflict);
        }
        let was_written = replies
            .iter()
            .any(|reply| reply.is_none_or(|it| it.was_written));
        if was_written && self.was_written(wait) {
            Err(KvError::Conflict)
        } else {
            Ok(())
        }
    }

    /// Reads the marks of the units that change, for conflict, and marks a new directory. Returns
    /// the servers to tell.
    pub(super) async fn prepare(&mut self, facts: &[Fact]) -> Result<Tells, KvError> {
        let leases = self.scope.leases.clone();
        let (own, env) = (leases.process(), &leases.env);
        let mut units: BTreeMap<Unit, Vec<&Fact>> = BTreeMap::new();
        facts
            .iter()
            .for_each(|fact| units.entry(fact.unit()).or_default().push(fact));
        let ranges: Vec<KeyRange> = units.keys().map(|unit| mark::range(*unit)).collect();
        if !ranges.is_empty() {
            self.inner
                .prefetch(Reads {
                    keys: Vec::new(),
                    ranges,
                })
                .await?;
        }
        let mode = if env.makes_mistake(Mistake::MarksWithoutConflict) {
            ReadMode::Snapshot
        } else {
            ReadMode::Serializable
        };
        let count = if env.makes_mistake(Mistake::TellFirstUnit) {
            1
        } else {
            units.len()
        };
        let mut tells: BTreeMap<ProcessId, Vec<Fact>> = BTreeMap::new();
        for (unit, facts) in units.into_iter().take(count) {
            let marked = mark::list(&mut *self.inner, unit, mode)
                .await
                .map_err(as_kv)?;
            for process in marked.into_iter().filter(|process| Some(*process) != own) {
                tells
                    .entry(process)
                    .or_default()
                    .extend(facts.iter().copied().cloned());
            }
        }
        if let Some(author) = self
            .scope
            .author
            .filter(|it| self.changes.is_directory(it.fresh))
        {
            let (unit, now, table) = (
                Unit::Directory(author.fresh),
                env.now(),
                &mut *leases.table.lock(),
            );
            let is_repeated = self.scope.has_marked.swap(true, Relaxed);
            if let (Some(process), Some(marks)) = (table.process, &mut table.marks) {
                marks.add_new(unit, is_repeated, now);
                mark::store(&mut *self.inner, unit, process);
            }
        }
        Ok(tells.into_iter().collect())
    }
}

/// Asks the server that answers for a writer. `None` if the writer has left it. `begun` is this
/// server's count of ended leases from before the transaction.
async fn recall(
    scope: &Scope,
    home: Home,
    mut request: RecallRequest,
    begun: u64,
    author: Author,
) -> Result<Option<RecallReply>, KvError> {
    let (leases, process) = (&scope.leases, home.process);
    if let Some(peers) = leases.peers().filter(|_| leases.process() != Some(process)) {
        request.since = scope.ended.lock().get(&process).copied();
        let deadline = match request.wait {
            RecallWait::Needs => author.deadline,
            RecallWait::Looks | RecallWait::No => author
                .deadline
                .min(leases.env.now() + RECALL_LIMIT + RECALL_LIMIT / 4),
        };
        match peers
            .call::<Recall>(process, |state| state == State::Live, &request, deadline)
            .await
        {
            Ok(Some(reply)) => {
                scope
                    .ended
                    .lock()
                    .extend(reply.map(|reply| (process, reply.ended)));
                return Ok(reply);
            }
            Ok(None) => leases.adopt(request.writer, home),
            Err(_) if request.wait != RecallWait::Needs => {
                return Ok(Some(RecallReply {
                    was_written: true,
                    ended: 0,
                }));
            }
            Err(status) => {
                return Err(KvError::Busy {
                    reason: status.message.to_string(),
                });
            }
        }
    }
    request.since = Some(begun);
    leases.answer_recall(&request, author.deadline).await
}

/// Tells other servers, and returns when their clients no longer use these facts.
pub(super) async fn tell(scope: &Scope, tells: Tells) -> Result<Vec<Pending>, KvError> {
    let leases = &scope.leases;
    let Some(peers) = leases.peers() else {
        return Ok(Vec::new());
    };
    let deadline = scope
        .author
        .map_or_else(|| leases.env.now() + META_ATTEMPT_LIMIT, |it| it.deadline);
    let told = tells.into_iter().map(|(process, facts)| async move {
        // The clients of a server that has ended may still have files open.
        let removes = removes(&facts);
        let is_awaited = |state| state != State::Ended || removes;
        let mut pending = peers.pending(process);
        let changer = scope.author.map(Author::changer);
        let request = TellRequest {
            id: pending.id,
            process,
            changer,
            facts: shortened(facts),
        };
        let readers = match peers
            .call::<Tell>(process, is_awaited, &request, deadline)
            .await?
        {
            Some(Some(readers)) => readers,
            Some(None) => {
                peers.until_gone(process, is_awaited, deadline).await?;
                return Ok(None);
            }
            None => return Ok(None),
        };
        metrics::told();
        pending.has_readers = !readers.is_empty();
        if let Some(open) = &scope.open_elsewhere {
            readers
                .into_iter()
                .for_each(|reader| open.add_answer(reader));
        }
        Ok::<_, types::status::Status>(Some(pending))
    });
    let told = join_all(told)
        .await
        .into_iter()
        .filter_map(Result::transpose);
    told.collect::<Result<_, _>>()
        .map_err(|status| KvError::Busy {
            reason: status.message.to_string(),
        })
}

fn shortened(facts: Vec<Fact>) -> Vec<Fact> {
    if facts.len() <= FACTS_MAX {
        return facts;
    }
    let wide = facts.into_iter().map(|fact| match fact {
        Fact::Name(directory, _) => Fact::Names(directory),
        other => other,
    });
    wide.collect::<BTreeSet<_>>().into_iter().collect()
}
